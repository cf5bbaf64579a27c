// All guests with their protection, including those that exist only in the trash or in backups.

import { get, onRevision } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { protectGuests } from '../tasks/plans.js';
import { adminAction, badge, card, empty, guestLink, heading, muted, searchBox, table, time } from '../widgets.js';

const SHOWN_MAX = 100;
const EXPLANATION = 'A guest is a VM, a container, a group of volumes with the same label "guest", or a single volume.';

/** @type {Column<Api.GuestSummary>} */
const NAME = { title: 'Guest', class: 'fill', cell: ({ name, title }) => [guestLink(name), h('small', title)] };
/** @type {Column<Api.GuestSummary>} */
const BACKUP = { title: 'Last backup', cell: ({ last_backup_ms: ms }) => (ms ? time(ms) : muted('None')) };
/** @type {Column<Api.GuestSummary>[]} */
const COLUMNS = [
  NAME,
  { title: 'Disks', class: 'number wide', cell: ({ disks }) => disks.length },
  { title: 'Plan', class: 'wide', cell: ({ plan }) => plan ?? muted('None') },
  { ...BACKUP, class: 'wide' },
  { title: 'Protection', cell: ({ state }) => badge(state) },
];

/**
 * @param {string} title
 * @param {Column<Api.GuestSummary>[]} columns
 * @param {Api.GuestSummary[]} guests
 */
function section(title, columns, guests) {
  const rows = table(columns, guests.slice(0, SHOWN_MAX), (guest) => guest.name);
  const total = muted(guests.length > SHOWN_MAX && `The first ${SHOWN_MAX} of `, format.count(guests.length, 'guest'));
  return guests.length > 0 && card(title, muted('Open one to restore it'), rows, h('footer', total));
}

/** @param {PageContext} context */
export function open({ reload }) {
  /** @type {Api.GuestSummary[]} */
  let guests = [];
  let search = '';

  /** @param {string} text */
  function onsearch(text) {
    search = text.toLowerCase();
    reload();
  }

  return {
    title: 'Guests',
    needsLeader: true,
    load: onRevision(async () => {
      ({ guests } = await get('/guests'));
    }),
    view() {
      const found = guests.filter(({ name, title }) => `${name} ${title ?? ''}`.toLowerCase().includes(search));
      const existing = found.filter(({ state }) => state !== 'absent');
      const deleted = found.filter(({ state }) => state === 'absent');
      const protect = existing.some(({ plan }) => !plan) && adminAction('Protect guests', protectGuests, 'primary');
      return [
        heading({ title: 'Guests' }, searchBox('Search by ID or name', '', onsearch), protect),
        section('In this cluster', COLUMNS, existing),
        section('Only in the trash or in backups', [NAME, BACKUP], deleted),
        found.length === 0 && h('section.card', empty('guests', 'No guests found', EXPLANATION)),
      ];
    },
  };
}
