// The guests of Proxmox VE, each with its disks.

import { absent, get, ownProject } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { backUpGuest, groupByGuest, rewindGuest, snapshotGuest } from '../tasks/guests.js';
import { action, badge, empty, heading, muted, nodeLink, searchBox, table, volumeLink } from '../widgets.js';

const SHOWN_MAX = 100;
const PAGE_MAX = 1000;

/**
 * @param {number} offset
 * @param {number} limit
 */
const findDisks = (offset, limit) => get('/search/volumes', { selector: 'pve.owner,pve.guest', offset, limit });

export const isRelevant = async () => (await findDisks(0, 1)).total > 0;

/** @type {Column<Api.VolumeSummary>[]} */
const COLUMNS = [
  { title: 'Disk', class: 'fill', cell: ({ name, labels }) => [volumeLink(name), h('small', labels['pve.disk'])] },
  { title: 'Attached', class: 'wide', cell: ({ attached }) => (attached ? nodeLink(attached) : muted(format.NONE)) },
  { title: 'State', cell: ({ state }) => badge(state) },
  { title: 'Size', class: 'number', cell: (disk) => format.bytes(disk.size_bytes) },
];

/** @param {PageContext} context */
export function open({ reload }) {
  /** @type {Guest[]} */
  let guests = [];
  /** @type {Api.Repository[]} */
  let repositories = [];
  let search = '';

  /** @param {Guest} guest */
  function guestCard(guest) {
    const notes = [
      guests.some(({ owner }) => owner !== guest.owner) && `Proxmox VE cluster ${guest.owner}`,
      guest.elsewhere && `Further disks that are not included: ${guest.elsewhere}`,
    ].filter(Boolean);
    const actions = [
      action('Snapshot', () => snapshotGuest(guest), 'small'),
      (ownProject() || repositories.length > 0) && action('Back up', () => backUpGuest(guest), 'small'),
      action('Rewind', () => rewindGuest(guest), 'small'),
    ];
    return h(
      'section.card',
      { key: guest.key },
      h('header', h('h2', guest.title), h('div.controls', guest.state && badge(guest.state), actions)),
      table(COLUMNS, guest.disks, (disk) => disk.id),
      notes.length > 0 && h('footer', muted(notes.join(' · '))),
    );
  }

  /** @param {string} text */
  function onsearch(text) {
    search = text.toLowerCase();
    reload();
  }

  return {
    title: 'Guests',
    needsLeader: true,
    async load() {
      /** @type {Api.VolumeMatch[]} */
      const disks = [];
      let page;
      do {
        page = await findDisks(disks.length, PAGE_MAX);
        disks.push(...page.volumes);
      } while (disks.length < page.total);
      guests = groupByGuest(disks);
      if (ownProject()) return;
      // The guests are shown even if the repositories cannot be listed.
      repositories = (await get('/repositories').catch(absent))?.repositories ?? [];
    },
    view() {
      const found = guests.filter(({ title }) => title.toLowerCase().includes(search));
      return [
        heading({ title: 'Guests' }, searchBox('Search by ID or name', '', onsearch)),
        found.slice(0, SHOWN_MAX).map(guestCard),
        found.length > SHOWN_MAX && muted(`The first ${SHOWN_MAX} of ${format.count(found.length, 'guest')}`),
        found.length === 0 &&
          h('section.card', empty('guests', 'No guests found', 'This page shows the guests of Proxmox VE.')),
      ];
    },
  };
}
