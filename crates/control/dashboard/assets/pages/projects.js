// The projects, pools and classes.

import { getAll, query } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { assignDrives, createDefinition, deleteDefinition, editDefinition } from '../tasks/catalog.js';
import { actionColumn, adminAction, heading, listCard, muted, usage } from '../widgets.js';

/**
 * @param {string} name
 * @param {Fields<'GET', '/search/volumes'>} selection
 */
const nameLink = (name, selection) => h('a.name', { href: `#/volumes${query(selection)}`, title: name }, name);

/** @type {Column<Api.Definition | Api.Pool>} */
const VOLUMES = { title: 'Volumes', class: 'number wide', cell: ({ volumes }) => format.integer(volumes) };
/** @type {Column<Api.Definition>[]} */
const DEFINITION = [
  VOLUMES,
  { title: 'Provisioned', class: 'number wide', cell: (row) => format.bytes(row.provisioned_bytes) },
  {
    title: 'Properties',
    class: 'fill',
    cell: ({ properties }) => format.pairs(properties) || muted(format.NONE),
  },
];
/**
 * @param {'project' | 'class'} kind
 * @returns {Column<Api.Definition>}
 */
const editColumn = (kind) =>
  actionColumn((row) => [
    adminAction('Edit', () => editDefinition(kind, row), 'small'),
    !row.preset && adminAction('Delete', () => deleteDefinition(kind, row.name), 'small danger'),
  ]);
/** @type {Column<Api.Definition>[]} */
const PROJECTS = [
  { title: 'Name', cell: ({ name }) => nameLink(name, { search: `${name}/` }) },
  ...DEFINITION,
  editColumn('project'),
];
/** @type {Column<Api.Definition>[]} */
const CLASSES = [
  { title: 'Name', cell: ({ name, preset }) => [h('strong.name', name), preset && h('small', 'Preset')] },
  ...DEFINITION,
  editColumn('class'),
];
/** @type {Column<Api.Pool>[]} */
const POOLS = [
  { title: 'Name', cell: ({ name }) => h('strong.name', name) },
  { title: 'Media', class: 'wide', cell: ({ media }) => media.join(', ') || muted(format.NONE) },
  { title: 'Drives', class: 'number wide', cell: ({ drives }) => drives.length },
  VOLUMES,
  { title: 'Provisioned', class: 'number wide', cell: (pool) => format.bytes(pool.provisioned_bytes) },
  { title: 'Stored', cell: (pool) => usage(pool.stored_bytes, pool.usable_bytes) },
  actionColumn(({ name }) => [
    adminAction('Drives', () => assignDrives(name), 'small'),
    name !== 'default' && adminAction('Delete', () => deleteDefinition('pool', name), 'small danger'),
  ]),
];

export function open() {
  /** @type {Api.Projects & Api.Pools & Api.Classes} */
  let data;
  return {
    title: 'Projects and pools',
    needsLeader: true,
    async load() {
      data = await getAll('/projects', '/pools', '/classes');
    },
    view: () => [
      heading({ title: 'Projects and pools' }),
      listCard(
        'Projects',
        adminAction('Create project', () => createDefinition('project')),
        PROJECTS,
        data.projects,
        'A project gives a team its own volumes, limits and members.',
      ),
      listCard(
        'Pools',
        adminAction('Create pool', () => assignDrives()),
        POOLS,
        data.pools,
      ),
      listCard(
        'Classes',
        adminAction('Create class', () => createDefinition('class')),
        CLASSES,
        data.classes,
      ),
    ],
  };
}
