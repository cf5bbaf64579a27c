// The guests of Proxmox VE, which its plugin describes in the labels of their volumes, and the dialogs that act on all
// disks of one guest.

import { get, request } from '../api.js';
import { openDialog, toast } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { notice } from '../widgets.js';
import { repositoryField } from './backups.js';
import { chosenMinute, hasMinute, minuteOf, timeline } from './rewind.js';
import { snapshotName, snapshotNameField } from './volumes.js';

/**
 * @typedef {Pick<Dialog, 'text' | 'submit' | 'confirm'> & {
 *   fields: (values: Values) => Content,
 *   run: (values: Values, latest: Guest) => Promise<string>,
 * }} GuestDialog
 */

/** @type {Record<string, string>} */
const NO_REWIND = {
  hibernated: 'it is hibernated, and its saved memory would not match the disks. Resume it and shut it down first',
  template: 'it is a template, whose disks never change',
};

/** @param {{ name: string }[]} disks */
const namesOf = (disks) => disks.map(({ name }) => name);
/** @param {Api.VolumeSummary[]} disks */
const idsOf = (disks) => String(disks.map(({ id, name }) => `${id} ${name}`).sort());

/**
 * Returns the guests in the order of their IDs. Two Proxmox VE clusters can use the same ID.
 * @param {Api.VolumeSummary[]} volumes
 * @returns {Guest[]}
 */
export function groupByGuest(volumes) {
  const members = volumes.filter(({ labels }) => labels['pve.owner'] && labels['pve.guest']);
  const groups = Map.groupBy(members, ({ labels }) => `${labels['pve.guest']} ${labels['pve.owner']}`);
  const guests = Array.from(groups, ([key, disks]) => {
    // A new disk does not have all labels yet.
    /** @param {string} name */
    const label = (name) => disks.map(({ labels }) => labels[`pve.${name}`]).find(Boolean);
    const [id, owner, name, state, elsewhere] = ['guest', 'owner', 'name', 'state', 'elsewhere'].map(label);
    return { key, id, owner, state, elsewhere, disks, title: name ? `${id} (${name})` : id };
  });
  return guests.sort((a, b) => a.key.localeCompare(b.key, 'en', { numeric: true }));
}

/**
 * Asks the leader for the guest's present disks, because the page shows a cached list.
 * @param {Guest} guest
 */
async function fetchGuest({ key, id, owner }) {
  const { volumes } = await get('/volumes');
  const guest = groupByGuest(volumes).find((other) => other.key === key);
  if (!guest) throw { message: 'the guest no longer has disks in blockd' };
  /** @param {Api.VolumeSummary} volume */
  const isUnused = ({ name, labels }) =>
    !labels['pve.guest'] && (labels['pve.owner'] ?? owner) === owner && /\bvm-(\d+)-disk-\d+$/.exec(name)?.[1] === id;
  return { ...guest, unused: volumes.filter(isUnused) };
}

/** @param {Guest} guest */
function warnings({ elsewhere, unused }) {
  return [
    elsewhere &&
      notice(
        'warn',
        `Not included: ${elsewhere}`,
        'These disks are on other storages, or are shared with another guest. Their contents may not match the included disks.',
      ),
    unused.length > 0 &&
      notice(
        'warn',
        `Not included: ${namesOf(unused).join(', ')}`,
        'The guest does not use these volumes. If you have just attached one, open this dialog again in half a minute.',
      ),
  ];
}

/**
 * Opens the dialog that `describe` returns for the guest's present state. Its `run` receives the state at that time.
 * @param {string} verb
 * @param {Guest} listed
 * @param {(guest: Guest) => GuestDialog | Promise<GuestDialog>} describe
 */
async function openGuestDialog(verb, listed, describe) {
  try {
    const guest = await fetchGuest(listed);
    const dialog = await describe(guest);
    if (document.querySelector('dialog')) return;
    openDialog({
      ...dialog,
      title: `${verb} guest ${guest.title}`,
      fields: (values) => [warnings(guest), dialog.fields(values)],
      async run(values) {
        const latest = await fetchGuest(guest);
        if (idsOf(latest.disks) !== idsOf(guest.disks) || latest.elsewhere !== guest.elsewhere)
          throw { message: 'the disks of the guest have changed', remedy: 'close this dialog, and open it again' };
        return dialog.run(values, latest);
      },
    });
  } catch (error) {
    if (error instanceof Error) reportError(error);
    toast(`Cannot ${verb.toLowerCase()} guest ${listed.title}: ${error.message}`, 'error');
  }
}

/** @param {Guest} listed */
export function snapshotGuest(listed) {
  const nameField = snapshotNameField(listed.disks[0]);
  openGuestDialog('Snapshot', listed, ({ title, disks }) => ({
    text: `These disks are captured at one instant, without the guest's memory: ${namesOf(disks).join(', ')}.`,
    fields: () => nameField,
    submit: 'Take snapshot',
    async run({ name }) {
      const snapshot = snapshotName(disks[0], name);
      await request('POST', '/snapshots', { names: namesOf(disks).map((volume) => ({ volume, snapshot })) });
      return `Created snapshot ${snapshot} of guest ${title}`;
    },
  }));
}

/** @param {Guest} listed */
export function backUpGuest(listed) {
  openGuestDialog('Back up', listed, async ({ title, disks }) => {
    const choice = await repositoryField();
    return {
      text: `These disks are captured at one instant, without the guest's configuration: ${namesOf(disks).join(', ')}.`,
      fields: () => choice,
      submit: 'Back up',
      async run({ repository }) {
        await request('POST', '/backups', { repository: repository || null, volumes: namesOf(disks), group: true });
        return `Backing up guest ${title}. The Backups page shows the progress.`;
      },
    };
  });
}

/** @param {Api.VolumeDetail} disk */
const rangesOf = ({ rewind }) => rewind?.ranges ?? [];

/** @param {Api.VolumeDetail} disk */
function leaveOutField(disk) {
  const ranges = rangesOf(disk);
  const gaps = ranges.length > 1 ? `, with ${format.count(ranges.length - 1, 'gap')}` : '';
  return h(
    'label.field',
    h('span', h('input', { type: 'checkbox', name: `omit:${disk.name}` }), `Leave out ${disk.name}`),
    h(
      'small',
      ranges.length
        ? `History from ${minuteOf(ranges[0].first_ms)}Z to ${minuteOf(ranges.at(-1).last_ms)}Z${gaps}`
        : 'No history',
    ),
  );
}

/** @param {Guest} guest */
function checkState({ state }) {
  if (Object.hasOwn(NO_REWIND, state)) throw { message: NO_REWIND[state] };
}

/**
 * @param {Guest} guest
 * @param {Api.VolumeDetail[]} disks
 * @param {Values} values
 */
async function rewind(guest, disks, values) {
  checkState(guest);
  // metad checks only the disks that it rewinds.
  if (guest.disks.some((disk) => disk.in_use))
    throw { message: `the disks of guest ${guest.title} are in use`, remedy: 'stop the guest in Proxmox VE' };
  const ms = chosenMinute(values);
  const chosen = disks.filter(({ name }) => !values[`omit:${name}`]);
  if (!chosen.length) throw { message: 'all disks are left out', remedy: 'include at least one disk' };
  const lacking = chosen.filter((disk) => !hasMinute(rangesOf(disk), ms));
  if (lacking.length)
    throw {
      message: `there is no state of ${minuteOf(ms)}Z for ${namesOf(lacking).join(', ')}`,
      remedy: 'choose another minute, or leave those disks out, so that they keep their present contents',
    };
  await request('POST', '/rewind', { names: namesOf(chosen), minute_ms: ms });
  return `Rewound ${format.count(chosen.length, 'disk')} of guest ${guest.title} to ${minuteOf(ms)}Z`;
}

/** @param {Guest} listed */
export function rewindGuest(listed) {
  openGuestDialog('Rewind', listed, async (guest) => {
    checkState(guest);
    const disks = await Promise.all(guest.disks.map(({ name }) => get('/volumes/{name}', { name })));
    const ranges = disks.flatMap(rangesOf);
    const damaged = disks.flatMap(({ rewind }) => rewind?.damaged ?? []);
    if (!ranges.length) throw { message: 'its disks have no history. To record one, set their property rewind' };
    return {
      text: 'The guest must be stopped. Its disks return to one instant, and their present contents are kept in snapshots.',
      fields: (values) => [timeline(ranges, damaged, values), disks.map(leaveOutField)],
      confirm: guest.id,
      submit: 'Rewind',
      run: (values, latest) => rewind(latest, disks, values),
    };
  });
}
