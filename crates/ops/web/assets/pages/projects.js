// The projects, pools and classes. The navigation offers this page only in a cluster that uses any of them.

import { get, query } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { card, heading, muted, table, usage } from '../widgets.js';

async function fetchAll() {
  return Object.assign(...(await Promise.all(['/projects', '/pools', '/classes'].map(get))));
}

/** Returns whether the cluster has a project, a named pool, or a class that is customized or in use. */
export async function isRelevant() {
  const { projects, pools, classes } = await fetchAll();
  return projects.length > 0 || pools.length > 1 || classes.some(({ preset, volumes }) => !preset || volumes > 0);
}

const nameLink = (name, selection) => h('a.name', { href: `#/volumes${query(selection)}`, title: name }, name);

const VOLUMES = { title: 'Volumes', class: 'number', cell: ({ volumes }) => format.integer(volumes) };
const DEFINITION = [
  VOLUMES,
  { title: 'Provisioned', class: 'number wide', cell: (row) => format.bytes(row.provisioned_bytes) },
  {
    title: 'Properties',
    class: 'fill',
    cell: ({ properties }) => format.pairs(properties) || muted(format.NONE),
  },
];
const PROJECTS = [{ title: 'Name', cell: ({ name }) => nameLink(name, { search: `${name}/` }) }, ...DEFINITION];
const CLASSES = [
  { title: 'Name', cell: ({ name, preset }) => [h('strong.name', name), preset && h('small', 'Preset')] },
  ...DEFINITION,
];
const POOLS = [
  { title: 'Name', cell: ({ name }) => h('strong.name', name) },
  { title: 'Media', class: 'wide', cell: ({ media }) => media.join(', ') || muted(format.NONE) },
  { title: 'Drives', class: 'number wide', cell: ({ drives }) => drives.length },
  VOLUMES,
  { title: 'Provisioned', class: 'number wide', cell: (pool) => format.bytes(pool.provisioned_bytes) },
  { title: 'Stored', cell: (pool) => usage(pool.stored_bytes, pool.usable_bytes) },
];

export function open() {
  let data;
  const section = (title, command, columns, rows) =>
    rows.length > 0 &&
    card(
      title,
      muted(h('code', `blockctl ${command}`)),
      table(columns, rows, ({ name }) => name),
    );
  return {
    title: 'Projects and pools',
    needsLeader: true,
    async load() {
      data = await fetchAll();
    },
    view: () => [
      heading({ title: 'Projects and pools' }),
      section('Projects', 'project', PROJECTS, data.projects),
      section('Pools', 'pool', POOLS, data.pools),
      section('Classes', 'class', CLASSES, data.classes),
    ],
  };
}
