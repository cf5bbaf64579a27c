// The dialogs for hosts and drives.

import { dryRun, get, getAll, now, request, state } from '../api.js';
import { byName, checkbox, copyable, field, folded, select, task } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { effects, notice } from '../widgets.js';
import { jobDialog } from './jobs.js';

/** @typedef {Api.HostDevice & { node: string, label: string }} Device */

export const addHost = task(async () => {
  const hosts = () => getAll('/nodes', '/metads');
  const before = await hosts();
  const known = new Set([...before.nodes, ...before.metads].map(({ name }) => name));
  const { token, expires_ms: expires } = await request('POST', '/join-tokens');
  return {
    title: 'Add a host',
    text: `Install the package blockd on the new host, and run this there as root. The command admits one host, until ${format.timestamp(expires)}.`,
    fields: copyable(`blockctl cluster join ${token}`),
    async watch() {
      const { nodes, metads } = await hosts();
      const node = nodes.find(({ name, up }) => up && !known.has(name));
      if (node) return notice('ok', `${node.name} has joined`, 'Next, add its drives.');
      const metad = metads.find(({ name }) => !known.has(name));
      if (metad)
        return h(
          'p',
          `The metadata server of ${metad.name} is enrolled. Unless the host is a witness, its storage follows.`,
        );
      return h('p', now() > expires ? 'The command has expired. Open this dialog again.' : 'Waiting for the host…');
    },
  };
});

/**
 * A failed disk can look empty, and may have a new path. Its old path may in turn belong to the new disk.
 * @param {Api.Drive} drive
 * @param {Device} device
 */
const isDiskOf = (drive, device) => Boolean(device.serial) && device.serial === drive?.hardware?.serial;

/**
 * Returns the unused devices of some nodes, and the content that explains why there are no others. The disk of the
 * drive `replaced` does not count as unused.
 * @param {string[]} names
 * @param {Api.Drive} [replaced]
 */
async function findDevices(names, replaced) {
  /** @type {Content[]} */
  const problems = [];
  /** @param {string} node */
  const list = (node) =>
    get('/nodes/{node}/devices', { node }).then(
      ({ devices }) => devices.map((device) => ({ ...device, node, label: `${device.path} on ${node}` })),
      (/** @type {Failure} */ error) => {
        problems.push(
          notice('warn', `Cannot list the devices of ${node}`, format.sentence(error.message), error.remedy),
        );
        return /** @type {Device[]} */ ([]);
      },
    );
  const devices = (await Promise.all(names.map(list))).flat();
  for (const device of devices)
    if (isDiskOf(replaced, device)) Object.assign(device, { available: false, reason: 'the disk of the old drive' });
  const unused = devices.filter((device) => device.available);
  const others = devices.filter((device) => !device.available).map(({ label, reason }) => `${label}: ${reason}`);
  const notes = [
    problems,
    !unused.length && notice('warn', 'There is no unused device', 'Connect an empty disk, and open this dialog again.'),
    others.length > 0 && folded(`${format.count(others.length, 'device')} cannot be used`, effects(...others)),
  ];
  return { unused, notes };
}

/** @param {Device} device */
const deviceHint = (device) => [format.bytes(device.size_bytes), format.hardware(device)].filter(Boolean).join(', ');
/** @param {Api.Drive} drive */
const driveText = (drive) =>
  `${drive.path} on ${drive.node} (${format.hardware(drive.hardware) || format.bytes(drive.capacity_bytes)})`;

/**
 * Offers the devices of one node, or of all nodes if `node` is empty.
 * @type {Task<[node?: string]>}
 */
export const addDrives = task(async (node) => {
  const { nodes, pools } = await getAll('/nodes', '/pools');
  const { unused, notes } = await findDevices(node ? [node] : nodes.filter(({ up }) => up).map(({ name }) => name));
  if (!unused.length) return { title: 'Add drives', fields: notes };
  const added = new Set();
  /** @param {Device} device */
  const choice = (device) =>
    checkbox(
      device.label,
      device.label,
      { disabled: added.has(device) },
      added.has(device) ? 'Added' : deviceHint(device),
    );
  return {
    title: 'Add drives',
    text: 'The devices that you select are formatted. Any data on them is lost. While only one host has drives, volumes have one copy, and a failed drive loses their data.',
    fields: () => [
      unused.map(choice),
      notes,
      pools.length > 1 && field('Pool', select('pool', byName(pools), 'default')),
    ],
    confirm: 'format',
    submit: 'Add drives',
    async run(values, show) {
      const chosen = unused.filter(({ label }) => values[label]);
      if (!chosen.length) throw { message: 'no device is selected' };
      const pool = values.pool === 'default' ? null : values.pool;
      for (const device of chosen) {
        show(h('p', `Formatting ${device.label}…`));
        // With the serial number, the node refuses if the path names another disk by now.
        await request('POST', '/nodes/{node}/devices', {
          node: device.node,
          path: device.path,
          serial: device.serial,
          pool,
        });
        added.add(device);
      }
      return `Added ${format.count(added.size, 'drive')}`;
    },
  };
});

/** @type {Task<[id: string]>} */
export const replaceDrive = task(async (id) => {
  const drive = await get('/drives/{drive}', { drive: id });
  const { unused, notes } = await findDevices([drive.node], drive);
  const dialog = { title: `Replace drive ${id}`, text: `The old drive is ${driveText(drive)}.`, fields: notes };
  if (!unused.length) return dialog;
  /**
   * @param {Device} device
   * @param {number} value
   */
  const choice = (device, value) =>
    checkbox(device.label, 'device', { type: 'radio', required: true, value }, deviceHint(device));
  return {
    ...dialog,
    fields: [
      unused.map(choice),
      notes,
      effects(
        `The device that you select is formatted, and joins the pool ${drive.pool}. Any data on it is lost.`,
        `A job moves or rebuilds ${format.count(drive.replicas, 'copy')} of ${format.count(drive.volumes, 'volume')}, and then removes the old drive.`,
      ),
    ],
    confirm: 'format',
    submit: 'Replace',
    run({ device }) {
      const { path, serial } = unused[Number(device)];
      return request('POST', '/drives/{drive}/replace', { drive: id, path, serial }).then(jobDialog);
    },
  };
});

/** @type {Task<[id: string]>} */
export const scrubDrive = task((id) => ({
  title: `Scrub drive ${id}`,
  text: 'A background job verifies all data on the drive. Bad blocks are repaired from other copies.',
  submit: 'Scrub',
  run: () => request('POST', '/drives/{drive}/scrub', { drive: id }).then(jobDialog),
}));

/** @type {Task<[id: string]>} */
export const clearDriveErrors = task((id) => ({
  title: `Clear the errors of drive ${id}`,
  text: 'The counts return to zero, and the warning ends until the next error. If they keep growing, replace the drive instead.',
  submit: 'Clear errors',
  run: () => request('POST', '/drives/{drive}/clear', { drive: id }).then(() => `Cleared the errors of drive ${id}`),
}));

/** @type {Task<[id: string]>} */
export const growDrive = task(async (id) => {
  const drive = await get('/drives/{drive}', { drive: id });
  return {
    title: `Grow drive ${id}`,
    text: `The drive is ${driveText(drive)}.`,
    fields: effects(
      drive.unused_bytes > 0
        ? `The drive takes the ${format.bytes(drive.unused_bytes)} that were added to its device, and keeps serving.`
        : 'The host has reported no added space. First enlarge the logical volume, the partition or the virtual disk.',
      'A drive cannot shrink again.',
    ),
    submit: 'Grow',
    run: () => request('POST', '/drives/{drive}/grow', { drive: id }).then(() => `Drive ${id} uses its whole device`),
  };
});

/**
 * `kind` is `host` or `drive`, and `id` is the node's name or the drive's id.
 * @param {'host' | 'drive'} kind
 * @param {string} id
 */
const drainDialog = (kind, id) => ({
  title: `Drain ${kind} ${id}`,
  text: `A background job moves all copies off the ${kind}, which receives no new ones. The volumes stay available.`,
  submit: 'Drain',
  async run() {
    if (kind === 'host') await request('POST', '/nodes/{node}/drain', { node: id });
    else await request('POST', '/drives/{drive}/drain', { drive: id });
    return `Draining ${kind} ${id}. The Jobs page shows the progress.`;
  },
});

export const drain = task(drainDialog);

/** @type {Task<[kind: 'host' | 'drive', id: string]>} */
export const undrain = task((kind, id) => ({
  title: `Return ${kind} ${id} to service`,
  text: `A running drain stops, and the ${kind} accepts copies again.`,
  submit: 'Return to service',
  async run() {
    if (kind === 'host') await request('POST', '/nodes/{node}/undrain', { node: id });
    else await request('POST', '/drives/{drive}/undrain', { drive: id });
    return `Returned ${kind} ${id} to service`;
  },
}));

/**
 * @param {'host' | 'drive'} kind
 * @param {string} id
 * @param {number} replicas
 */
const drainFirst = (kind, id, replicas) => ({
  ...drainDialog(kind, id),
  fields: notice(
    'warn',
    `The ${kind} still holds ${format.count(replicas, 'copy')}`,
    'Drain it now, and remove it when the job has ended.',
  ),
});

/** @type {Task<[id: string]>} */
export const removeDrive = task(async (id) => {
  const drive = await get('/drives/{drive}', { drive: id });
  if (drive.replicas > 0) return drainFirst('drive', id, drive.replicas);
  return {
    title: `Remove drive ${id}`,
    text: `${driveText(drive)} holds no copies. The cluster loses ${format.bytes(drive.capacity_bytes)} of raw capacity, and the disk must be formatted to be used again.`,
    confirm: 'remove',
    submit: 'Remove',
    async run() {
      // Even an empty drive must first stop accepting replicas.
      await request('POST', '/drives/{drive}/drain', { drive: id });
      await request('DELETE', '/drives/{drive}', { drive: id });
      location.hash = '#/hosts';
      return `Removed drive ${id}`;
    },
  };
});

/**
 * Removes a host's node and its metad. A witness has no node.
 * @type {Task<[name: string]>}
 */
export const removeHost = task(async (name) => {
  const { nodes, metads } = await getAll('/nodes', '/metads');
  const node = nodes.find((one) => one.name === name);
  const metad = metads.find((one) => one.name === name);
  if (node?.replicas > 0) return drainFirst('host', name, node.replicas);
  if (node?.up) throw { message: `host ${name} is still running`, remedy: 'switch it off, and then remove it' };
  await dryRun('DELETE', '/nodes/{node}', { node: name });
  return {
    title: `Remove ${name}`,
    fields: effects(
      node &&
        `The cluster forgets the host and its ${format.count(node.drives.length, 'drive')}, which hold no copies.`,
      metad?.voter &&
        `Its metadata server is one of ${format.count(metads.filter((one) => one.voter).length, 'active metadata server')}. The cluster needs three to survive the loss of one.`,
      ['Before the host can join again, it needs ', h('code', 'blockctl host reset'), '.'],
    ),
    confirm: name,
    submit: 'Remove',
    async run() {
      const { clients } = await request('DELETE', '/nodes/{node}', { node: name });
      location.hash = '#/hosts';
      const note = clients.length ? `. These clients may still use its address: ${clients.join(', ')}` : '';
      return `Removed ${name}${note}`;
    },
  };
});

/** @type {Task<[node: string]>} */
export const startMaintenance = task(async (node) => {
  const check = await get('/nodes/{node}/ok-to-stop', { node });
  return {
    title: `Start the maintenance of ${node}`,
    text: 'Nothing is stopped. Until you end the maintenance, the copies of the host are not rebuilt elsewhere, however long it is down.',
    fields: [
      notice(
        check.ok ? 'ok' : 'error',
        check.ok ? 'The volumes stay available without this host' : 'Do not stop this host now',
      ),
      effects(
        check.losses.length > 0 && format.names(check.losses.map(({ volume, reason }) => `${volume} (${reason})`)),
        check.metads.length > 0 && 'The metadata servers would lose their quorum.',
        check.attached.length > 0 && `First move or stop the guests that use ${format.names(check.attached)}.`,
        check.single_copy.length > 0 && `These volumes would have a single copy: ${format.names(check.single_copy)}.`,
      ),
    ],
    submit: 'Start maintenance',
    run: () =>
      request('PUT', '/nodes/{node}/maintenance', { node, on: true }).then(() => `Host ${node} is in maintenance`),
  };
});

/** @type {Task<[node: string]>} */
export const endMaintenance = task((node) => ({
  title: `End the maintenance of ${node}`,
  text: 'If the host stays down, its copies are rebuilt on other hosts.',
  submit: 'End maintenance',
  run: () =>
    request('PUT', '/nodes/{node}/maintenance', { node, on: false }).then(() => `Ended the maintenance of ${node}`),
}));

export const balance = task(() => ({
  title: 'Balance the drives',
  text: 'A background job spreads the copies evenly over the drives. The volumes stay available.',
  submit: 'Balance',
  run: () => request('POST', '/balance').then(jobDialog),
}));

/** @type {Task<[node: string]>} */
export const reboot = task(async (node) => ({
  title: `Reboot ${node}`,
  text: node === state.overview.host && 'This host serves the page, so you must log in again afterwards.',
  fields: effects(...(await get('/nodes/{node}/reboot', { node })).effects),
  confirm: node,
  submit: 'Reboot',
  run: () => request('POST', '/nodes/{node}/reboot', { node }).then(jobDialog),
}));

export const upgrade = task(async () => ({
  title: 'Upgrade blockd on all hosts',
  text: `When ${state.overview.host} has had its turn, log in again. The Jobs page shows the progress.`,
  fields: effects(...(await get('/upgrade')).effects),
  confirm: 'upgrade',
  submit: 'Upgrade',
  run: () => request('POST', '/upgrade').then(jobDialog),
}));

export const shutDown = task(async () => ({
  title: 'Shut the cluster down',
  text: 'The dashboard stops too, and cannot switch the hosts on again.',
  fields: effects(...(await get('/shutdown')).effects),
  confirm: 'shut down',
  submit: 'Shut down',
  run: () => request('POST', '/shutdown').then(jobDialog),
}));

export const fireDrill = task(async () => ({
  title: 'Run a fire drill',
  fields: effects(...(await get('/fire-drill')).effects),
  confirm: 'drill',
  submit: 'Start the drill',
  run: () => request('POST', '/fire-drill').then(jobDialog),
}));
