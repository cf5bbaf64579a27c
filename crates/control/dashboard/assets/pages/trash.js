// The deleted volumes that can still be restored.

import { get, isAdmin, isProjectAdmin, now } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { showGuestOf } from '../tasks/restore.js';
import { eraseVolume, undeleteVolume } from '../tasks/volumes.js';
import { action, actionColumn, empty, heading, muted, searchBox, table, time } from '../widgets.js';

const SHOWN_MAX = 100;

/** @param {Api.TrashedVolume} volume */
function expiry({ retained_until_ms: until, clones }) {
  const names = clones.map(format.relativeName).join(', ');
  const note = clones.length > 0 && h('small', `Kept while it has clones: ${names}`);
  return [
    h(
      'time',
      { title: format.timestamp(until) },
      until > now() ? `in ${format.duration((until - now()) / 1000)}` : 'Due',
    ),
    note,
  ];
}

/** @type {Column<Api.TrashedVolume>[]} */
const COLUMNS = [
  { title: 'Name', cell: ({ name, id }) => [h('strong.name', { title: name }, name), h('small', id)] },
  { title: 'Size', class: 'number wide', cell: (volume) => format.bytes(volume.size_bytes) },
  { title: 'Snapshots', class: 'number wide', cell: (volume) => volume.snapshots },
  { title: 'Deleted', class: 'wide', cell: (volume) => time(volume.trashed_ms) },
  { title: 'Erased', cell: expiry },
  actionColumn((volume) => [
    action('Timeline', () => showGuestOf(volume.name), 'small'),
    action('Restore', () => undeleteVolume(volume), 'small'),
    (isAdmin() || isProjectAdmin()) && action('Erase', () => eraseVolume(volume), 'small danger'),
  ]),
];

/** @param {PageContext} context */
export function open({ reload }) {
  /** @type {Api.TrashedVolume[]} */
  let volumes = [];
  let search = '';

  function content() {
    if (!volumes.length)
      return empty(
        'trash',
        'The trash is empty',
        'A deleted volume stays here for a while, and can be restored with its snapshots.',
      );
    const found = volumes.filter(({ name }) => name.toLowerCase().includes(search));
    /** @param {string} text */
    const onsearch = (text) => {
      search = text.toLowerCase();
      reload();
    };
    return [
      h('header', searchBox('Search the trash', '', onsearch)),
      table(COLUMNS, found.slice(0, SHOWN_MAX), (volume) => volume.id),
      h(
        'footer',
        muted(found.length > SHOWN_MAX && `The latest ${SHOWN_MAX} of `, format.count(found.length, 'volume')),
      ),
    ];
  }

  return {
    title: 'Trash',
    needsLeader: true,
    async load() {
      ({ volumes } = await get('/trash'));
    },
    view: () => [heading({ title: 'Trash' }), h('section.card', content())],
  };
}
