// All nodes with their drives and links, or one node or drive with its charts.

import { fullSample, IDLE, path, state } from '../api.js';
import { IoCharts } from '../charts.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import {
  addDrives,
  addHost,
  balance,
  clearDriveErrors,
  drain,
  endMaintenance,
  growDrive,
  reboot,
  removeDrive,
  removeHost,
  replaceDrive,
  scrubDrive,
  shutDown,
  startMaintenance,
  undrain,
  upgrade,
} from '../tasks/hosts.js';
import {
  actionColumn,
  adminAction,
  badge,
  card,
  empty,
  facts,
  heading,
  measured,
  muted,
  nodeLink,
  table,
  usage,
} from '../widgets.js';

/** @typedef {Omit<Api.LinkActivity, 'peer'> & { peer: string }} Link A link with the name of its peer. */
/** @typedef {Omit<Api.NodeSample, 'links'> & { links: Link[], release: Api.HostVersion }} LinkedNode */

const PARENT = ['#/hosts', 'Hosts and drives'];
/** A drive's latency is highlighted above this, where the default alert fires. */
const SLOW_SECONDS = 0.02;

/** @param {PageContext} context */
export function open({ kind, name, reload }) {
  const noun = kind === 'drives' ? 'drive' : 'host';
  const charts = name ? new IoCharts(noun === 'drive' ? { drive: name } : { node: name }) : null;
  /** @type {LinkedNode[]} */
  let nodes;
  /** @type {Api.DriveSample[]} */
  let drives;
  /** @type {Map<string, Api.HostVersion>} */
  let versions;
  const findNode = () => nodes.find((node) => node.name === name);
  const findDrive = () => drives.find((drive) => drive.id === name);

  async function load() {
    const [sample] = await Promise.all([fullSample(), charts?.load()]);
    const names = new Map(sample.nodes.map((node) => [node.id, node.name]));
    /** @param {Api.LinkActivity} link */
    const named = (link) => ({ ...link, peer: names.get(link.peer) ?? `n${link.peer}` });
    versions = new Map(sample.versions.map((release) => [release.host, release]));
    nodes = sample.nodes.map((node) => ({
      ...node,
      io: node.io ?? IDLE,
      links: node.links.map(named),
      release: versions.get(node.name),
    }));
    // A failed drive reports nothing, but the metadata remembers its disk.
    drives = sample.drives.map((drive) => ({
      ...drive,
      model: drive.model || drive.hardware?.model,
      serial: drive.serial || drive.hardware?.serial,
    }));
    const subject = noun === 'drive' ? findDrive() : findNode();
    if (name && !subject) throw { status: 404, message: `${noun} "${name}" not found` };
  }

  /**
   * @param {string} title
   * @param {Api.IoRates} io
   */
  const chartSection = (title, io) => [
    h('div.subheading', h('h2', title), charts.rangePicker(reload)),
    charts.view(io),
  ];

  /** @param {Cluster['metads'][number]} metad */
  const removeWitness = (metad) =>
    !nodes.some((node) => node.name === metad.name) &&
    adminAction('Remove', () => removeHost(metad.name), 'small danger');

  /** @type {Column<Cluster['metads'][number]>[]} */
  const metadColumns = [
    ...METAD_COLUMNS,
    // A witness is listed only here.
    { title: 'Version', class: 'wide', cell: (metad) => version(versions.get(metad.name)) },
    actionColumn(removeWitness),
  ];

  const allView = () => [
    heading(
      { title: PARENT[1] },
      adminAction('Add drives', () => addDrives(), 'primary'),
      adminAction('Add host', addHost),
      adminAction('Balance', balance),
      adminAction('Upgrade', upgrade),
      adminAction('Shut down', shutDown, 'danger'),
    ),
    card(
      'Hosts',
      null,
      nodes.length
        ? table(NODE_COLUMNS, nodes, (node) => node.id)
        : empty('hosts', 'No hosts yet', 'A host appears here when it has joined.'),
    ),
    driveCard(drives),
    h(
      'div.columns.two.uneven',
      nodes.length > 1 && card('Links', muted('Round trip from row to column'), linkMatrix(nodes)),
      card(
        'Metadata',
        muted(`This page is from ${state.overview.host}`),
        table(metadColumns, state.overview.cluster.metads, (metad) => metad.id),
      ),
    ),
  ];

  /** @param {LinkedNode} node */
  const nodeView = (node) => [
    heading(
      { title: name, parent: PARENT, status: nodeState(node) },
      adminAction('Add drives', () => addDrives(name), 'primary'),
      node.maintenance
        ? adminAction('End maintenance', () => endMaintenance(name))
        : adminAction('Maintenance', () => startMaintenance(name)),
      adminAction('Reboot', () => reboot(name)),
      drainButton('host', name, node.draining),
      adminAction('Remove', () => removeHost(name), 'danger'),
    ),
    h(
      'section.card.properties',
      facts(
        ['Address', node.data_address],
        ['Version', version(node.release)],
        node.zone && ['Zone', node.zone],
        ['Space', usage(node.used_bytes, node.capacity_bytes)],
        ['Stored chunks', format.integer(node.replicas)],
        node.reporting && ['CPU and memory', resources(node)],
        node.reporting && ['Clock offset', `${format.integer(node.clock_offset_ms)} ms`],
      ),
    ),
    chartSection('I/O of the guests on this host', node.reporting ? node.io : null),
    driveCard(drives.filter((drive) => drive.node === name)),
    node.links.length > 0 &&
      card(
        'Links',
        null,
        table(LINK_COLUMNS, node.links, (link) => link.peer),
      ),
  ];

  /** @param {Api.DriveSample} drive */
  const driveView = (drive) => [
    heading(
      { title: driveName(drive), parent: PARENT, status: driveState(drive) },
      adminAction('Replace', () => replaceDrive(name)),
      adminAction('Grow', () => growDrive(name)),
      adminAction('Scrub', () => scrubDrive(name)),
      drive.errors && adminAction('Clear errors', () => clearDriveErrors(name)),
      drainButton('drive', name, drive.state === 'draining'),
      adminAction('Remove', () => removeDrive(name), 'danger'),
    ),
    h(
      'section.card.properties',
      facts(
        ['Host', nodeLink(drive.node)],
        ['ID', drive.id],
        ['Pool', drive.pool],
        ['Space', usage(drive.used_bytes, drive.capacity_bytes)],
        drive.history_memory && [
          'History memory',
          usage(drive.history_memory.used_bytes, drive.history_memory.limit_bytes),
          drive.history_memory.volume && muted(` largest user: ${drive.history_memory.volume}`),
        ],
        ['Stored chunks', format.integer(drive.replicas), muted(` from ${format.count(drive.volumes, 'volume')}`)],
        ['Errors', drive.errors ? flagged(true, format.driveErrors(drive.errors)) : 'None'],
        drive.errors && ['Latest error', format.ago(drive.errors.last_ms)],
        drive.errors && ['Repaired blocks', format.integer(drive.errors.repaired_blocks)],
        drive.bad_blocks > 0 && ['Unrepaired blocks', flagged(true, format.integer(drive.bad_blocks))],
        ['Last scrub', lastScrub(drive)],
        drive.scrubbed_percent !== null && ['Scrub', `${drive.scrubbed_percent}% of this pass`],
        drive.flush_micros !== null && ['Flush', format.latency(drive.flush_micros / 1e6)],
        drive.slow_flushes && ['Speed', 'Slow', muted(' (volumes with latency=low avoid it)')],
        drive.model && ['Model', drive.model],
        drive.serial && ['Serial number', drive.serial],
        drive.wear_ratio !== null && ['Wear', wear(drive)],
        drive.media_errors !== null && ['Media errors', format.integer(drive.media_errors)],
        drive.temperature_celsius !== null && ['Temperature', `${Math.round(drive.temperature_celsius)} °C`],
      ),
    ),
    chartSection('I/O, including background work', drive.io),
  ];

  const view = () => (!name ? allView() : noun === 'drive' ? driveView(findDrive()) : nodeView(findNode()));
  return { title: name || PARENT[1], load, view, close: () => charts?.close() };
}

/**
 * @param {'host' | 'drive'} kind
 * @param {string} id
 * @param {boolean} isDraining
 * @param {string} [style]
 */
function drainButton(kind, id, isDraining, style) {
  return isDraining
    ? adminAction('Undrain', () => undrain(kind, id), style)
    : adminAction('Drain', () => drain(kind, id), style);
}

/**
 * Offers the way out of a host's special state, or else the most common task.
 * @param {LinkedNode} node
 */
function hostAction({ name, draining, maintenance }) {
  if (draining) return drainButton('host', name, true, 'small');
  if (maintenance) return adminAction('End maintenance', () => endMaintenance(name), 'small');
  return adminAction('Maintenance', () => startMaintenance(name), 'small');
}

/** @param {Api.Drive} drive */
const driveName = ({ node, path }) => `${node}:${path}`;
/** @param {Api.Node | Api.Drive} subject */
const downFor = ({ down_since_ms: since }) => since && h('small', `for ${format.since(since)}`);
/** @param {LinkedNode} node */
const nodeState = (node) => [badge(node.state), node.maintenance && [' ', badge('maintenance')], downFor(node)];
/** @param {Api.DriveSample} drive */
const driveState = (drive) => [
  badge(drive.state),
  drive.smart_passed === false && [' ', badge('failing')],
  drive.errors && h('small', flagged(true, 'has had errors')),
  downFor(drive),
];
/** @param {Api.HostVersion} release */
const version = (release) => [
  release?.version || muted(format.NONE),
  release?.pending && h('small', ` ${release.pending} after a restart`),
];
/** @param {LinkedNode} node */
const resources = (node) => `${node.cpu_cores.toFixed(2)} cores, ${format.bytes(node.memory_bytes)}`;
/**
 * @param {boolean} isBad
 * @param {string} text
 */
const flagged = (isBad, text) => h('span', { class: isBad && 'short' }, text);
/** @param {Api.DriveSample} drive */
const wear = ({ wear_ratio: ratio }) =>
  ratio === null ? muted(format.NONE) : flagged(ratio >= 0.8, format.percent(ratio));

/**
 * @param {string} title
 * @param {keyof Api.IoRates} field
 * @param {string} style
 * @returns {Column<Api.DriveSample>}
 */
const latencyColumn = (title, field, style) => ({
  title,
  class: style,
  cell: ({ recent }) =>
    measured(recent?.[field], (seconds) => flagged(seconds > SLOW_SECONDS, format.latency(seconds))),
});

/** @param {Api.DriveSample} drive */
const lastScrub = ({ last_scrub: scrub }) =>
  scrub ? `${format.ago(scrub.ended_ms)}, found ${format.count(scrub.bad_blocks, 'bad block')}` : 'None yet';

/** @param {Api.DriveSample} drive */
function errors({ errors: counts, bad_blocks: bad, media_errors: media }) {
  const parts = [
    counts && format.count(counts.read + counts.write + counts.checksum, 'error'),
    bad > 0 && format.count(bad, 'bad block'),
    media > 0 && format.count(media, 'media error'),
  ].filter(Boolean);
  return parts.length ? parts.map((part) => h('div', flagged(true, String(part)))) : muted('None');
}

/** @type {Column<LinkedNode>[]} */
const NODE_COLUMNS = [
  {
    title: 'Host',
    cell: (node) => [
      h('a.name', { href: path`#/hosts/${node.name}` }, node.name),
      h('small.wide', node.data_address, node.zone && ` · ${node.zone}`),
    ],
  },
  { title: 'State', cell: nodeState },
  { title: 'Version', class: 'wide', cell: (node) => version(node.release) },
  { title: 'Space', cell: (node) => usage(node.used_bytes, node.capacity_bytes) },
  { title: 'Guest IOPS', class: 'number wide', cell: ({ io }) => measured(format.totalIops(io), format.iops) },
  {
    title: 'Throughput',
    class: 'number wide',
    cell: ({ io }) => measured(format.totalThroughput(io), format.throughput),
  },
  {
    title: 'CPU and memory',
    class: 'number wide',
    cell: (node) => (node.reporting ? resources(node) : muted(format.NONE)),
  },
  { ...actionColumn(hostAction), class: 'actions wide' },
];

/** @type {Column<Api.DriveSample>[]} */
const DRIVE_COLUMNS = [
  {
    title: 'Drive',
    cell: (drive) => [
      h('a.name.clipped', { href: path`#/drives/${drive.id}`, title: driveName(drive) }, driveName(drive)),
      h('small.mono', drive.id),
      h('small.clipped', { title: format.hardware(drive) }, format.hardware(drive)),
    ],
  },
  { title: 'State', cell: driveState },
  { title: 'Space', class: 'wide', cell: (drive) => usage(drive.used_bytes, drive.capacity_bytes) },
  { title: 'IOPS', class: 'number wide', cell: ({ io }) => measured(io && format.totalIops(io), format.iops) },
  latencyColumn('Read', 'read_latency_seconds', 'number wide'),
  latencyColumn('Write', 'write_latency_seconds', 'number'),
  { title: 'Wear', class: 'number wide', cell: wear },
  { title: 'Errors', class: 'number wide', cell: errors },
  {
    ...actionColumn((drive) => adminAction('Replace', () => replaceDrive(drive.id), 'small')),
    class: 'actions wide',
  },
];

/** @type {Column<Link>[]} */
const LINK_COLUMNS = [
  { title: 'Peer', cell: ({ peer }) => nodeLink(peer) },
  { title: 'State', cell: ({ connected }) => badge(connected ? 'up' : 'not connected') },
  { title: 'Round trip', class: 'number', cell: (link) => measured(link.round_trip_seconds, format.latency) },
  { title: 'Loss', class: 'number', cell: (link) => measured(link.loss_ratio, format.percent) },
  { title: 'Sent', class: 'number wide', cell: (link) => measured(link.sent_bytes_per_second, format.throughput) },
  {
    title: 'Received',
    class: 'number wide',
    cell: (link) => measured(link.received_bytes_per_second, format.throughput),
  },
];

/** @type {Column<Cluster['metads'][number]>[]} */
const METAD_COLUMNS = [
  { title: 'Host', cell: ({ name, address }) => [h('strong', name), h('small', address)] },
  { title: 'Role', cell: ({ leader, voter }) => (leader ? 'Leader' : voter ? 'Active' : 'Spare') },
  { title: 'State', cell: ({ up }) => badge(up ? 'up' : 'down') },
];

/** @param {Api.DriveSample[]} drives */
function driveCard(drives) {
  if (!drives.length)
    return card(
      'Drives',
      null,
      empty('hosts', 'No drives yet', 'A drive is an empty disk, partition or logical volume.'),
    );
  return card(
    'Drives',
    muted('Mean latencies of the last minute'),
    table(DRIVE_COLUMNS, drives.toSorted(format.byNode), (drive) => drive.id),
  );
}

/** @param {LinkedNode[]} nodes */
function linkMatrix(nodes) {
  /**
   * @param {LinkedNode} from
   * @param {LinkedNode} to
   */
  const cell = (from, to) => {
    const link = from.links.find(({ peer }) => peer === to.name);
    if (!link) return from !== to && muted(format.NONE);
    const title = `Sent ${format.throughput(link.sent_bytes_per_second)}, received ${format.throughput(link.received_bytes_per_second)}`;
    return link.connected ? h('span', { title }, format.latency(link.round_trip_seconds)) : flagged(true, 'No link');
  };
  /** @type {Column<LinkedNode>[]} */
  const peers = nodes.map((to) => ({ title: to.name, class: 'number', cell: (from) => cell(from, to) }));
  return table([{ title: 'From', cell: (node) => nodeLink(node.name) }, ...peers], nodes, (node) => node.id);
}
