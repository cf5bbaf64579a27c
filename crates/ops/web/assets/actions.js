// The dialogs that change the cluster.

import { get, now, path, request, state } from './api.js';
import { field, openDialog, select, textInput, toast } from './dialog.js';
import { h } from './dom.js';
import * as format from './format.js';

const UNITS = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };

const NAME = '[A-Za-z0-9_][A-Za-z0-9_.\\-]*';

/** The names of Proxmox VE's own snapshots cannot contain a dot, so this prefix rules out a collision. */
export const snapshotName = ({ labels }, name) => (labels['pve.owner'] ? `blockd.${name}` : name);

export function snapshotNameField(volume) {
  const prefix = snapshotName(volume, '');
  const value = `manual-${format.timestamp(now()).replace(/[-:]/g, '').replace(' ', '-')}`;
  const input = textInput('name', { value, maxlength: 128 - prefix.length, pattern: NAME });
  const note = prefix && ` The name gets the prefix "${prefix}", and Proxmox VE does not list the snapshot.`;
  return field('Snapshot name', input, `Letters, digits, hyphens, underscores and dots.${note}`);
}

function volumeNameField(label, value) {
  const input = textInput('name', { value, maxlength: 128, pattern: `(${NAME}\\/)?${NAME}` });
  return field(label, input, 'Letters, digits, hyphens, underscores and dots. In a project, use PROJECT/NAME.');
}

function sizeField(label, bytes) {
  const unit = Object.keys(UNITS).findLast((name) => bytes % UNITS[name] === 0) ?? 'MiB';
  const number = textInput('size', { type: 'number', min: 0, step: 'any', value: Math.ceil(bytes / UNITS[unit]) });
  const units = select(
    'unit',
    Object.keys(UNITS).map((name) => [name, name]),
    unit,
    { 'aria-label': 'Unit' },
  );
  return field(label, h('span.joined', number, units));
}

/** Rounds up to whole mebibytes, because a fraction such as 1.1 GiB is not a multiple of the block size. */
const sizeOf = ({ size, unit }) => Math.ceil((size * UNITS[unit]) / UNITS.MiB) * UNITS.MiB;

function showVolume(name) {
  location.hash = path`#/volumes/${name}`;
}

export async function createVolume() {
  // Without the list, the dialog still works, and its request reports the error.
  const { classes } = await get('/classes').catch(() => ({ classes: [] }));
  const names = [['', 'Default'], ...classes.map(({ name }) => [name, name])];
  const copies = [
    ['', 'Default (3, or as the class or project says)'],
    ['3', '3'],
    ['2', '2'],
    ['1', '1 (no redundancy)'],
  ];
  const encryption = [
    ['', 'Default (off, or as the class or project says)'],
    ['on', 'On'],
  ];
  openDialog({
    title: 'Create volume',
    text: 'A volume takes space only for the data that is written to it.',
    fields: [
      volumeNameField('Name'),
      sizeField('Size', 32 * UNITS.GiB),
      field('Copies', select('copies', copies, '')),
      field('Class', select('class', names, '')),
      field('Encryption', select('encryption', encryption, ''), 'It cannot be changed later.'),
    ],
    submit: 'Create',
    async run(values) {
      await request('POST', '/volumes', {
        name: values.name,
        size_bytes: sizeOf(values),
        copies: Number(values.copies) || null,
        properties: { class: values.class || undefined, encryption: values.encryption || undefined },
      });
      showVolume(values.name);
      return `Created volume ${values.name}`;
    },
  });
}

export function growVolume({ name, size_bytes: size }) {
  openDialog({
    title: `Grow ${name}`,
    text: `The volume has ${format.bytes(size)}. An attached NBD client sees the new size when it reconnects.`,
    fields: [sizeField('New size', size)],
    submit: 'Grow',
    async run(values) {
      await request('POST', path`/volumes/${name}/grow`, { size_bytes: sizeOf(values) });
      return `Resized volume ${name} to ${format.bytes(sizeOf(values))}`;
    },
  });
}

export function createSnapshot(volume) {
  const { name } = volume;
  openDialog({
    title: `Snapshot ${name}`,
    text: 'The snapshot is crash-consistent, and takes no space until the volume changes.',
    fields: [snapshotNameField(volume)],
    submit: 'Take snapshot',
    async run(values) {
      const snapshot = snapshotName(volume, values.name);
      await request('POST', '/snapshots', { names: [{ volume: name, snapshot }] });
      return `Created snapshot ${name}@${snapshot}`;
    },
  });
}

/** Clones a snapshot, or the current state of the volume if `snapshot` is undefined. */
export function cloneVolume({ volume, snapshot }) {
  openDialog({
    title: `Clone ${snapshot ? `${volume}@${snapshot}` : volume}`,
    text: 'A clone is a new, writable volume. It shares all unchanged data with its source.',
    fields: [volumeNameField('Name of the clone', `${volume}-clone`)],
    submit: 'Clone',
    async run({ name }) {
      await request('POST', path`/volumes/${volume}/clone`, { name, snapshot });
      showVolume(name);
      return `Created clone ${name}`;
    },
  });
}

export function rollBack({ volume, snapshot, created_ms: created }) {
  openDialog({
    title: `Roll back ${volume}`,
    text: `The volume returns to snapshot ${snapshot} of ${format.timestamp(created)}. Its current state is kept as a new snapshot.`,
    confirm: volume,
    submit: 'Roll back',
    async run() {
      await request('POST', path`/volumes/${volume}/rollback`, { snapshot });
      return `Rolled back volume ${volume} to ${snapshot}`;
    },
  });
}

export function deleteSnapshot({ name, volume, snapshot }) {
  openDialog({
    title: `Delete snapshot ${name}`,
    text: 'A snapshot does not go to the trash. This cannot be undone.',
    confirm: snapshot,
    submit: 'Delete snapshot',
    async run() {
      await request('DELETE', path`/volumes/${volume}/snapshots/${snapshot}`);
      return `Deleted snapshot ${name}`;
    },
  });
}

export function deleteVolume({ name, snapshots }) {
  const subject = snapshots.length
    ? `The volume and its ${format.count(snapshots.length, 'snapshot')} go`
    : 'The volume goes';
  openDialog({
    title: `Delete ${name}`,
    text: `${subject} to the trash. If the cluster's trash is switched off, the data is erased at once.`,
    confirm: name,
    submit: 'Delete volume',
    async run() {
      const { retained_until_ms: until } = await request(
        'DELETE',
        path`/volumes/${name}?with_snapshots=${snapshots.length > 0}`,
      );
      location.hash = '#/volumes';
      return until ? `Moved volume ${name} to the trash until ${format.timestamp(until)}` : `Erased volume ${name}`;
    },
  });
}

export function restoreVolume(volume) {
  openDialog({
    title: `Restore ${volume.name}`,
    text: 'The volume returns with its data and its snapshots.',
    fields: [volumeNameField('Name', volume.name)],
    submit: 'Restore',
    async run({ name }) {
      await request('POST', path`/trash/@${volume.id}/restore`, { name });
      showVolume(name);
      return `Restored volume ${name}`;
    },
  });
}

/** `kind` is `node` or `drive`, and `id` is the node's name or the drive's id. */
export function drain(kind, id) {
  openDialog({
    title: `Drain ${kind} ${id}`,
    text: `A background job moves all replicas off the ${kind}, which receives no new ones. The volumes stay available.`,
    submit: 'Drain',
    async run() {
      await request('POST', path`/${kind}s/${id}/drain`);
      return `Draining ${kind} ${id}. The Jobs page shows the progress.`;
    },
  });
}

export function undrain(kind, id) {
  openDialog({
    title: `Return ${kind} ${id} to service`,
    text: `A running drain stops, and the ${kind} accepts replicas again.`,
    submit: 'Return to service',
    async run() {
      await request('POST', path`/${kind}s/${id}/undrain`);
      return `Returned ${kind} ${id} to service`;
    },
  });
}

export function cancelJob({ job, kind, target }) {
  openDialog({
    title: `Cancel job ${job}`,
    text: `The ${kind} of ${target} stops. The work that is done is not reversed.`,
    submit: 'Cancel job',
    async run() {
      await request('POST', path`/jobs/${job}/cancel`);
      return `Cancelled job ${job}`;
    },
  });
}

/** Operators and administrators can start backups and restores. */
export const canBackUp = () => ['admin', 'operator'].includes(state.login.role);

export function backUp({ name }, repositories) {
  const names = repositories.map((repository) => [repository.name, repository.name]);
  openDialog({
    title: `Back up ${name}`,
    text: 'The backup is crash-consistent, and is kept until you delete it.',
    fields: [field('Repository', select('repository', names, names[0][0]))],
    submit: 'Back up',
    async run({ repository }) {
      await request('POST', '/backups', { repository, volumes: [name] });
      return `Backing up ${name}. The Backups page shows the progress.`;
    },
  });
}

export async function restoreBackup({ repository, volume }) {
  const { backups, message } = await get(path`/backups/${repository}/${volume}`).catch((error) => error);
  if (!backups?.length) return toast(`Cannot restore ${volume}: ${message ?? 'it has no backups'}`, 'error');
  const choices = backups
    .toReversed()
    .map(({ id, taken_ms: taken, damaged }) => [id, `${format.timestamp(taken)}${damaged ? ' (damaged)' : ''}`]);
  openDialog({
    title: `Restore ${volume}`,
    text: `The backup is copied from ${repository} into a new volume. No existing volume changes.`,
    fields: [
      volumeNameField('Name of the new volume', `${volume}-restored`),
      field('Backup', select('backup', choices, choices[0][0])),
    ],
    submit: 'Restore',
    async run({ name, backup }) {
      await request('POST', '/restores', { repository, backup, name });
      return `Restoring ${volume} as ${name}`;
    },
  });
}

export function cancelTask({ job, kind, target }) {
  openDialog({
    title: `Cancel job ${job}`,
    text: `The ${kind} of ${target} stops. ${kind === 'restore' ? 'The incomplete volume is erased.' : ''}`,
    submit: 'Cancel job',
    async run() {
      await request('POST', path`/jobs/${job}/cancel`);
      return `Cancelling job ${job}`;
    },
  });
}
