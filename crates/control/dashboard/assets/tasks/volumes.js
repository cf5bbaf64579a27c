// The dialogs for volumes and their snapshots.

import { absent, dryRun, get, now, ownProject, path, randomHex, request } from '../api.js';
import { field, openDialog, select, task, textInput } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { effects, notice } from '../widgets.js';
import { jobDialog, pause } from './jobs.js';

/** @type {Record<string, number>} */
const UNITS = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
/** A verification that reports nothing for this many seconds has not found a node. */
const VERIFY_START_POLLS = 60;
/** The number of snapshots whose space is listed. */
const SPACE_SNAPSHOTS_MAX = 5;

export const COMPRESSION_RISK = 'Overwriting compressed data needs new space, so it can fail on a full drive.';

const NAME = '[A-Za-z0-9_][A-Za-z0-9_.\\-]*';

/**
 * The names of Proxmox VE's own snapshots cannot contain a dot, so this prefix rules out a collision.
 * @param {Api.VolumeSummary | Api.VolumeDetail} volume
 * @param {string} name
 */
export const snapshotName = ({ labels }, name) => (labels['pve.owner'] ? `blockd.${name}` : name);

/** @param {Api.VolumeSummary | Api.VolumeDetail} volume */
export function snapshotNameField(volume) {
  const prefix = snapshotName(volume, '');
  const value = `manual-${format.timestamp(now()).replace(/[-:]/g, '').replace(' ', '-')}`;
  const input = textInput('name', { value, maxlength: 128 - prefix.length, pattern: NAME });
  const note = prefix && ` The name gets the prefix "${prefix}", and Proxmox VE does not list the snapshot.`;
  return field('Snapshot name', input, `Letters, digits, hyphens, underscores and dots.${note}`);
}

/**
 * @param {string} label
 * @param {string} value
 */
export function volumeNameField(label, value) {
  const input = textInput('name', { value, maxlength: 128, pattern: `(${NAME}\\/)?${NAME}` });
  return field(label, input, 'Letters, digits, hyphens, underscores and dots. In a project, use PROJECT/NAME.');
}

/**
 * @param {string} label
 * @param {number} bytes
 */
export function sizeField(label, bytes) {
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

/**
 * Rounds up to whole mebibytes, because a fraction such as 1.1 GiB is not a multiple of the block size.
 * @param {Values} values
 */
export const sizeOf = ({ size, unit }) => Math.ceil((Number(size) * UNITS[unit]) / UNITS.MiB) * UNITS.MiB;

/** @param {string} name */
export function showVolume(name) {
  location.hash = path`#/volumes/${name}`;
}

export async function createVolume() {
  // Without the list, the dialog still works, and its request reports the error.
  const classes = (await get('/classes').catch(absent))?.classes ?? [];
  const names = [['', 'Default'], ...classes.map((one) => [one.name, format.classLabel(one)])];
  const copies = [
    ['', 'Default (3, or as the class or project says)'],
    ['3', '3'],
    ['2', '2'],
    ['1', '1 (no redundancy)'],
  ];
  const switches = [
    ['', 'Default (off, or as the class or project says)'],
    ['on', 'On'],
  ];
  openDialog({
    title: 'Create volume',
    text: 'A volume takes space only for the data that is written to it.',
    fields: [
      volumeNameField('Name', ownProject() && `${ownProject()}/`),
      sizeField('Size', 32 * UNITS.GiB),
      field('Copies', select('copies', copies, '')),
      field('Class', select('class', names, '')),
      field('Encryption', select('encryption', switches, ''), 'It cannot be changed later.'),
      field('Compression', select('compression', switches, ''), `${COMPRESSION_RISK} It excludes encryption.`),
    ],
    submit: 'Create',
    async run(values) {
      await request('POST', '/volumes', {
        name: values.name,
        size_bytes: sizeOf(values),
        copies: Number(values.copies) || null,
        properties: {
          class: values.class || undefined,
          encryption: values.encryption || undefined,
          compression: values.compression || undefined,
        },
      });
      showVolume(values.name);
      return `Created volume ${values.name}`;
    },
  });
}

/** @param {Api.VolumeDetail} volume */
export function growVolume({ name, share, size_bytes: size }) {
  const effect = share
    ? 'Its file system grows with it.'
    : 'An attached NBD client sees the new size when it reconnects.';
  openDialog({
    title: `Grow ${name}`,
    text: `The volume has ${format.bytes(size)}. ${effect}`,
    fields: [sizeField('New size', size)],
    submit: 'Grow',
    async run(values) {
      await request('POST', '/volumes/{name}/grow', { name, size_bytes: sizeOf(values) });
      return `Resized volume ${name} to ${format.bytes(sizeOf(values))}`;
    },
  });
}

/** @param {Api.VolumeDetail} volume */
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

/**
 * Clones a snapshot, or the current state of the volume if `snapshot` is undefined.
 * @param {Partial<Api.Snapshot>} source
 */
export function cloneVolume({ volume, snapshot }) {
  openDialog({
    title: `Clone ${snapshot ? `${volume}@${snapshot}` : volume}`,
    text: 'A clone is a new, writable volume. It shares all unchanged data with its source.',
    fields: [volumeNameField('Name of the clone', `${volume}-clone`)],
    submit: 'Clone',
    async run({ name }) {
      await request('POST', '/volumes/{source}/clone', { source: volume, name, snapshot });
      showVolume(name);
      return `Created clone ${name}`;
    },
  });
}

/** @param {Api.Snapshot} snapshot */
export function rollBack({ volume, snapshot, created_ms: created, damaged }) {
  openDialog({
    title: `Restore ${volume}`,
    text: `The volume returns to snapshot ${snapshot} of ${format.timestamp(created)}. Its current state is kept as a new snapshot.`,
    fields: damaged && notice('error', 'This snapshot has lost data', 'Some reads will fail after the restore.'),
    confirm: volume,
    submit: 'Restore',
    async run() {
      const result = await request('POST', '/volumes/{volume}/rollback', { volume, snapshot });
      const previous = result.safety_snapshots.join(', ');
      return `Restored volume ${volume} to ${snapshot}. The previous contents are in ${previous}`;
    },
  });
}

/** @param {Api.Snapshot} snapshot */
export function deleteSnapshot({ name, volume, snapshot }) {
  openDialog({
    title: `Delete snapshot ${name}`,
    text: 'A snapshot does not go to the trash. This cannot be undone.',
    confirm: snapshot,
    submit: 'Delete snapshot',
    async run() {
      await request('DELETE', '/volumes/{volume}/snapshots/{snapshot}', { volume, snapshot });
      return `Deleted snapshot ${name}`;
    },
  });
}

/** @type {Task<[Api.VolumeDetail]>} */
export const deleteVolume = task(async ({ name, snapshots, used_bytes: used }) => {
  /** @type {Fields<'DELETE', '/volumes/{name}'>} */
  const deletion = { name, with_snapshots: snapshots.length > 0 };
  // A volume can be deleted even if its backups cannot be described.
  const coverage = get('/backup-coverage').catch(absent);
  const [{ settings }, covered] = await Promise.all([
    get('/settings'),
    coverage,
    dryRun('DELETE', '/volumes/{name}', deletion),
  ]);
  const row = covered?.volumes.find(({ volume, state }) => volume === name && state !== 'absent');
  const early = settings.trash_gives_way === 'on' ? ', or less if the drives fill up' : '';
  return {
    title: `Delete ${name}`,
    fields: effects(
      `The volume has ${format.count(snapshots.length, 'snapshot')}${used === null ? '' : ` and uses ${format.bytes(used)}`}.`,
      parseFloat(settings.trash) > 0
        ? `The trash keeps it for ${settings.trash}${early}.`
        : 'The trash is switched off, so the data is erased at once.',
      row && (row.backup ? `Its newest backup was taken ${format.ago(row.backup.taken_ms)}.` : 'It has no backup.'),
    ),
    confirm: name,
    submit: 'Delete volume',
    async run() {
      const { retained_until_ms: until } = await request('DELETE', '/volumes/{name}', deletion);
      location.hash = '#/volumes';
      return until ? `Moved volume ${name} to the trash until ${format.timestamp(until)}` : `Erased volume ${name}`;
    },
  };
});

/** @param {Api.TrashedVolume} volume */
export function undeleteVolume(volume) {
  openDialog({
    title: `Restore ${volume.name}`,
    text: 'The volume returns with its data and its snapshots.',
    fields: [volumeNameField('Name', volume.name)],
    submit: 'Restore',
    async run({ name }) {
      await request('POST', '/trash/{volume}/restore', { volume: `@${volume.id}`, name });
      showVolume(name);
      return `Restored volume ${name}`;
    },
  });
}

/** @type {Task<[Api.TrashedVolume]>} */
export const eraseVolume = task(async ({ id, name, snapshots, trashed_ms: trashed }) => {
  await dryRun('DELETE', '/trash/{name}', { name: `@${id}` });
  return {
    title: `Erase ${name}`,
    text: `The volume was deleted ${format.ago(trashed)}. Its data and its ${format.count(snapshots, 'snapshot')} are erased. Only a backup can then bring it back.`,
    confirm: name,
    submit: 'Erase',
    run: () => request('DELETE', '/trash/{name}', { name: `@${id}` }).then(() => `Erased volume ${name}`),
  };
});

/** @type {Task<[Api.VolumeDetail]>} */
export const renameVolume = task(({ name }) => ({
  title: `Rename ${name}`,
  text: 'Guests and plans that use the old name no longer find the volume.',
  fields: volumeNameField('New name', name),
  submit: 'Rename',
  async run({ name: to }) {
    await request('POST', '/volumes/{name}/rename', { name, to });
    showVolume(to);
    return `Renamed volume ${name} to ${to}`;
  },
}));

/** @type {Task<[Api.VolumeDetail]>} */
export const flattenVolume = task(({ name, parent }) => ({
  title: `Flatten ${name}`,
  text: `A job copies the data that the clone shares with ${format.relativeName(parent)}. The clone then takes more space, and no longer needs its source.`,
  submit: 'Flatten',
  run: () => request('POST', '/volumes/{name}/flatten', { name }).then(jobDialog),
}));

/**
 * Shows what the rewind history and the snapshots of a volume hold.
 * @type {Task<[name: string]>}
 */
export const showSpace = task(async (name) => {
  // With the same id, the call returns the progress.
  const measurement = { name, request_id: randomHex(16) };
  let space = await get('/volumes/{name}/space', measurement);
  while (!space.finished) {
    await pause();
    space = await get('/volumes/{name}/space', measurement);
  }
  const pending = space.snapshots_bytes - space.snapshots_free_bytes;
  const largest = space.snapshots.filter(({ frees_bytes: frees }) => frees > 0);
  largest.sort((a, b) => b.frees_bytes - a.frees_bytes);
  return {
    title: `Space of ${name}`,
    text: `Each copy uses ${format.bytes(space.used_bytes)}.`,
    fields: effects(
      `The present contents take ${format.bytes(space.referenced_bytes)}.`,
      `Dropping the rewind history frees ${format.bytes(space.history_bytes)}.`,
      `Deleting all snapshots frees ${format.bytes(space.snapshots_free_bytes)}.`,
      pending > 0 && `It frees another ${format.bytes(pending)} when the rewind history has expired.`,
      ...largest
        .slice(0, SPACE_SNAPSHOTS_MAX)
        .map(({ snapshot, frees_bytes: frees }) => `Deleting only ${snapshot} frees ${format.bytes(frees)}.`),
      space.missing_chunks > 0 && 'These figures are incomplete, because some data has no reachable copy.',
    ),
  };
});

/**
 * Compares the replicas, and with `repair`, resyncs those that differ.
 * @type {Task<[name: string, repair: boolean]>}
 */
export const verifyVolume = task((name, repair) => ({
  title: `${repair ? 'Repair' : 'Verify'} ${name}`,
  text: [
    'All copies are read and compared while the guest keeps running.',
    repair && ' Copies that differ from the newest one are overwritten with its data.',
  ],
  submit: repair ? 'Repair' : 'Verify',
  async run(_values, show) {
    // With the same id, the call returns the progress.
    const id = randomHex(16);
    for (let silent = 0; silent < VERIFY_START_POLLS; silent++) {
      const result = await request('POST', '/volumes/{name}/verify', { name, request_id: id, repair });
      if (result.error)
        throw { message: 'the verification has ended early', cause: result.error, remedy: 'start it again' };
      if (result.finished && !result.faulty.length) return `All copies of ${name} are intact and equal`;
      if (result.finished) return faultsDialog(name, result.faulty, repair);
      if (result.started) silent = 0;
      show(h('p', `Verified ${format.bytes(result.checked_bytes)} of ${format.bytes(result.total_bytes)}`));
      await pause();
    }
    throw { message: `no host has started to verify ${name}`, remedy: 'look for problems on the overview' };
  },
}));

/**
 * @param {string} name
 * @param {Api.FaultyDrive[]} faulty
 * @param {boolean} repair
 */
function faultsDialog(name, faulty, repair) {
  /** @param {Api.FaultyDrive} drive */
  const describe = ({ drive, node, differing_extents: differing, corrupt_extents: corrupt }) =>
    `Drive ${drive} on ${node}: ${format.count(differing, 'differing extent')}, and ${corrupt} with bad blocks`;
  return {
    title: `Faults in ${name}`,
    text: repair
      ? 'When the volume is healthy, verify it again.'
      : 'An administrator finds the remedy on the overview.',
    fields: effects(...faulty.map(describe)),
  };
}
