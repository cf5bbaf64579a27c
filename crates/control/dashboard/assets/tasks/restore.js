// The dialogs that restore a point of a guest's timeline.

import { absent, get, isAdmin, path, request } from '../api.js';
import { checkbox, field, folded, optionalField, select, task } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { effects, muted, notice } from '../widgets.js';
import { errorOf, waitFor } from './jobs.js';

/** @typedef {Fields<'POST', '/guests/{name}/restore'>} Restore */

const MINUTE_MS = 60000;
const HOST_SETTINGS_UNCONFIRMED = 'E2861';

/** @param {string} name */
export function showGuest(name) {
  location.hash = path`#/guests/${name}`;
}

/**
 * Opens the timeline of the guest that has or had a volume, or else that of the volume alone.
 * @param {string} volume
 */
export async function showGuestOf(volume) {
  const listed = await get('/guests').catch(absent);
  showGuest(listed?.guests.find(({ disks }) => disks.some((disk) => disk.volume === volume))?.name ?? volume);
}

/**
 * Minutes are named in UTC, because daylight saving time makes some local ones ambiguous.
 * @param {number} ms
 */
export const minuteId = (ms) => `${new Date(ms).toISOString().slice(0, 16)}Z`;

/** @param {Api.TimelinePoint} point */
export const isRange = (point) => point.kind === 'minute' && point.first_ms < point.taken_ms;

/** @param {Api.TimelinePoint} point */
export function pointTime(point) {
  if (!isRange(point)) return format.timestamp(point.taken_ms);
  return `${format.minute(point.first_ms)} to ${format.minute(point.taken_ms)}`;
}

/** @param {Api.TimelinePoint} point */
export function pointName({ kind, id, repository }) {
  const names = {
    minute: 'Rewind to a minute',
    snapshot: `Snapshot ${id}`,
    backup: `Backup in ${repository}`,
    trash: 'In the trash',
    replaced: 'State before a restore',
  };
  return names[kind];
}

/**
 * @param {Api.TimelinePoint} range
 * @param {number} proposedMs
 * @param {Values} values
 */
function minuteSlider({ first_ms: first, taken_ms: last }, proposedMs, values) {
  const ms = Number(values.minute) * MINUTE_MS || proposedMs;
  const local = format.minute(ms);
  /**
   * A day has more minutes than the slider has pixels.
   * @param {string} label
   * @param {number} minutes
   */
  const step = (label, minutes) => {
    /** @param {EventOn<HTMLButtonElement>} event */
    const onclick = ({ target }) => {
      const slider = /** @type {HTMLInputElement} */ (target.form.elements.namedItem('minute'));
      slider.value = String(Number(slider.value) + minutes);
      slider.dispatchEvent(new Event('input', { bubbles: true }));
    };
    return h('button.small', { type: 'button', onclick }, label);
  };
  const limits = { min: first / MINUTE_MS, max: last / MINUTE_MS, value: proposedMs / MINUTE_MS };
  return h(
    'div.timeline',
    { key: 'timeline' },
    h('p', h('strong', local), muted(` ${format.zone()}, ${format.ago(ms)}`)),
    h('input', { type: 'range', name: 'minute', ...limits, 'aria-label': 'Minute', 'aria-valuetext': local }),
    h('div.ends', step('A minute earlier', -1), step('A minute later', 1)),
  );
}

/**
 * Escapes the characters with which an untrusted text could hide or reorder a part of itself.
 * @param {string} text
 */
const visible = (text) => text.replace(/[^ -~]/gu, (c) => `\\u{${c.codePointAt(0).toString(16)}}`);

/**
 * @param {Restore} fields
 * @param {Api.HostSetting[]} settings
 * @returns {Dialog}
 */
function hostSettingsDialog(fields, settings) {
  /** @param {Api.HostSetting} setting */
  const box = ({ id, name, value, reason }) =>
    checkbox(`Restore ${visible(name)}`, `allow:${id}`, {}, [reason, h('code.snippet', visible(value))]);
  const ids = settings.map(({ id }) => id);
  return {
    title: `These settings of ${fields.name} reach the host`,
    text: 'Nothing has changed yet. Anyone who can write backups could have added them, so tick only those that you recognize. The others are left out.',
    fields: settings.map(box),
    submit: 'Restore',
    run(values, show) {
      const allow = [...fields.allow, ...ids.filter((id) => values[`allow:${id}`])];
      const omit = [...fields.omit, ...ids.filter((id) => !values[`allow:${id}`])];
      return restore({ ...fields, allow, omit }, show);
    },
  };
}

/**
 * Runs a restore, and resolves to its report or to a further question.
 * @param {Restore} fields
 * @param {(progress: Content) => void} show
 * @returns {Promise<Dialog>}
 */
async function restore(fields, show) {
  const started = await request('POST', '/guests/{name}/restore', fields);
  const note = h('small', `Job ${started.job} continues if you close this dialog. The Jobs page keeps its result.`);
  const job = await waitFor(started.job, (progress) => show([progress, note]));
  if (job.state !== 'done') {
    const error = errorOf(job);
    if (error.code !== HOST_SETTINGS_UNCONFIRMED) throw error;
    const { settings } = await request('POST', '/jobs/{job}/host-settings', { job: job.job });
    return hostSettingsDialog(fields, settings);
  }
  const { guest, disks, previous, notes } = /** @type {Api.GuestRestored} */ (job.result);
  return {
    title: fields.copy ? `Restored ${fields.name} as ${guest}` : `Restored ${fields.name}`,
    fields: effects(
      `Disks: ${format.names(disks.map(({ volume }) => volume))}.`,
      previous && 'To undo this, restore the newest "State before a restore" in the timeline.',
      ...notes.map(format.sentence),
    ),
  };
}

/** @param {Values} values */
function configurationFields(values) {
  if (!isAdmin()) return h('p', 'Only the disks are restored. The configuration needs a cluster administrator.');
  const storage = optionalField('Proxmox VE storage for new disks', 'storage', '', 'Empty for the original one.');
  return folded(
    'More options',
    checkbox('Restore only the disks, without the configuration', 'disks_only'),
    !values.disks_only && storage,
  );
}

/**
 * `name` is that of the guest, or of one of its disks. For a range of minutes, the dialog proposes `minuteMs`.
 * @type {Task<[name: string, guest: Api.GuestSummary, point: Api.TimelinePoint, minuteMs?: number]>}
 */
export const restoreGuest = task((name, guest, point, minuteMs = point.taken_ms) => {
  const exists = guest.state !== 'absent';
  const modes = [['copy', 'As a new guest']];
  if (!point.other_guest) modes.push(['in-place', exists ? `In place of ${name}` : 'Under its old name']);
  const proposed = exists || point.other_guest ? 'copy' : 'in-place';
  /** @param {Values} values */
  const isCopy = ({ mode = proposed }) => mode === 'copy';
  /** @param {Values} values */
  const configures = (values) => point.has_configuration && isAdmin() && !values.disks_only;

  /** @param {Values} values */
  const copyFields = (values) => [
    configures(values)
      ? optionalField('ID of the new guest', 'name', '', 'Empty for a free one.')
      : optionalField('Name of the new guest', 'name', '', 'Empty to add "-copy" to the name.'),
    effects(
      point.other_guest && 'The point belongs to an earlier guest with this name, so it cannot replace this one.',
      'No existing guest changes.',
      configures(values) && 'The new guest gets its own MAC addresses, and does not start by itself.',
    ),
  ];
  /** @param {Values} values */
  const replacementFields = (values) => [
    guest.in_use && notice('warn', 'The guest is in use', 'Stop it first, or restore it as a new guest.'),
    effects(
      `All later writes disappear from ${format.names(point.disks.map(({ volume }) => volume))}.`,
      configures(values) && 'The configuration returns to that time too.',
      'The present state stays in the timeline, so you can undo this.',
    ),
  ];
  return {
    title: `Restore ${name}`,
    text: `${pointName(point)}, ${pointTime(point)}`,
    fields: (values) => [
      isRange(point) && minuteSlider(point, minuteMs, values),
      field('Restore it', select('mode', modes, proposed)),
      isCopy(values) ? copyFields(values) : exists && replacementFields(values),
      point.has_configuration && configurationFields(values),
    ],
    confirm: (values) => exists && !isCopy(values) && name,
    submit: 'Restore',
    run(values, show) {
      /** @type {Restore} */
      const fields = {
        name,
        point: isRange(point) ? minuteId(Number(values.minute) * MINUTE_MS) : point.id,
        copy: isCopy(values),
        new_name: values.name?.trim(),
        disks_only: !isAdmin() || Boolean(values.disks_only),
        storage: values.storage?.trim(),
        allow: [],
        omit: [],
      };
      return restore(fields, show);
    },
  };
});
