// The list of volumes. The server searches, sorts and pages it, so its cost does not depend on their number.

import { get, query } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { createVolume } from '../tasks/volumes.js';
import {
  action,
  badge,
  empty,
  heading,
  icon,
  lock,
  measured,
  muted,
  nodeLink,
  searchBox,
  segments,
  table,
  volumeLink,
} from '../widgets.js';

/** @typedef {Column<Api.VolumeMatch> & { sort?: Api.VolumeOrder }} SortableColumn */

const PAGE_SIZE = 50;
/** @type {[Api.VolumeFilter, string][]} */
const FILTERS = [
  [null, 'All'],
  ['attached', 'Attached'],
  ['detached', 'Detached'],
  ['unhealthy', 'Unhealthy'],
];
/** A request that is older than this marks its volume as stalled. */
const STALLED_MS = 5000;
/** After this time without input, a pointer over the table is considered to be resting there. */
const AIMING_MS = 5000;

let lastInputMs = 0;
for (const type of ['pointermove', 'keydown']) addEventListener(type, () => (lastInputMs = Date.now()));

/** @type {SortableColumn[]} */
const COLUMNS = [
  {
    title: 'Name',
    sort: 'name',
    cell: (volume) => [
      h('div.marked', volumeLink(volume.name), volume.encrypted && lock()),
      (volume.is_share || volume.class) &&
        h('small', [volume.is_share && 'Share', volume.class].filter(Boolean).join(', ')),
    ],
  },
  {
    title: 'State',
    sort: 'state',
    cell: (volume) =>
      badge(
        volume.oldest_request_ms > STALLED_MS
          ? 'stalled'
          : (volume.state === 'healthy' && volume.hold?.kind) || volume.state,
      ),
  },
  { title: 'Attached to', class: 'wide', cell: ({ attached }) => (attached ? nodeLink(attached) : muted(format.NONE)) },
  { title: 'Copies', class: 'number wide', cell: ({ copies }) => copies },
  { title: 'Size', sort: 'size', class: 'number wide', cell: (volume) => format.bytes(volume.size_bytes) },
  { title: 'Used', sort: 'used', class: 'number wide', cell: (volume) => format.bytes(volume.used_bytes) },
  { title: 'IOPS', sort: 'iops', class: 'number', cell: ({ io }) => measured(format.totalIops(io), format.iops) },
  {
    title: 'Throughput',
    sort: 'throughput',
    class: 'number wide',
    cell: ({ io }) => measured(format.totalThroughput(io), format.throughput),
  },
  {
    title: 'p99 latency',
    sort: 'latency',
    class: 'number wide',
    cell: ({ io }) => measured(io.p99_latency_seconds, format.latency),
  },
];

/** @param {PageContext} context */
export function open({ parameters, reload }) {
  const search = parameters.get('search') ?? '';
  /** @type {Fields<'GET', '/search/volumes'>} */
  const selection = {
    search,
    filter: /** @type {Api.VolumeFilter} */ (parameters.get('filter')) || null,
    sort: /** @type {Api.VolumeOrder} */ (parameters.get('sort')) || 'iops',
    reverse: parameters.get('reverse') === 'true',
    offset: Number(parameters.get('offset')),
  };
  /** @type {string} */
  let shown = null;
  /** @type {Api.VolumeMatches} */
  let list = null;

  /** @param {typeof selection} change */
  function select(change) {
    Object.assign(selection, { offset: 0 }, change);
    const chosen = Object.entries(selection).filter(([, value]) => value);
    history.replaceState(null, '', `#/volumes${query(Object.fromEntries(chosen))}`);
    reload();
  }

  async function load() {
    const target = query(selection);
    const fresh = await get('/search/volumes', { ...selection, limit: PAGE_SIZE });
    if (!fresh.volumes.length && selection.offset) {
      selection.offset = 0;
      return load();
    }
    // Rows must not move while the user is aiming at one.
    if (
      target === shown &&
      Date.now() - lastInputMs < AIMING_MS &&
      document.querySelector('tbody:is(:hover, :focus-within)')
    ) {
      const positions = new Map(list.volumes.map(({ id }, index) => [id, index]));
      fresh.volumes.sort((a, b) => (positions.get(a.id) ?? PAGE_SIZE) - (positions.get(b.id) ?? PAGE_SIZE));
    }
    shown = target;
    list = fresh;
  }

  /** @param {SortableColumn} column */
  function sortable(column) {
    if (!column.sort) return column;
    const isActive = column.sort === selection.sort;
    const ascends = (column.sort === 'name') !== Boolean(selection.reverse);
    const onclick = () => select({ sort: column.sort, reverse: isActive && !selection.reverse });
    return {
      ...column,
      title: h('button', { onclick }, column.title),
      sorted: isActive && (ascends ? 'ascending' : 'descending'),
    };
  }

  function pager() {
    const { offset } = selection;
    const end = Math.min(offset + PAGE_SIZE, list.total);
    /**
     * @param {string} label
     * @param {number} to
     * @param {boolean} disabled
     */
    const button = (label, to, disabled) =>
      h('button', { disabled, onclick: () => select({ offset: Math.max(to, 0) }) }, label);
    if (list.total <= PAGE_SIZE && !offset) return h('footer', muted(format.count(list.total, 'volume')));
    return h(
      'footer',
      muted(`${format.integer(offset + 1)}–${format.integer(end)} of ${format.count(list.total, 'volume')}`),
      h('div.controls', button('Previous', offset - PAGE_SIZE, !offset), button('Next', end, end === list.total)),
    );
  }

  function content() {
    if (list.total) return [table(COLUMNS.map(sortable), list.volumes, (volume) => volume.id), pager()];
    if (selection.search || selection.filter)
      return empty('search', 'No volume matches', 'Change the search or the filter.');
    return empty('volumes', 'No volumes yet', [
      'Proxmox VE and Kubernetes create their own. To add one by hand, use this page or ',
      h('code', 'blockctl volume create'),
      '.',
    ]);
  }

  const view = () => [
    heading({ title: 'Volumes' }, action([icon('plus'), 'Create volume'], createVolume, 'primary')),
    h(
      'section.card',
      h(
        'header',
        searchBox('Search volumes', search, (text) => select({ search: text })),
        segments('Filter', FILTERS, selection.filter, (value) => select({ filter: value })),
      ),
      content(),
    ),
  ];
  return { title: 'Volumes', needsLeader: true, load, view };
}
