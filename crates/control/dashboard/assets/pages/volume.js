// One volume: its I/O, its attachment, its replicas, and the tree of its snapshots and clones.

import { fullSample, get, IDLE, now, ownProject, path, state } from '../api.js';
import { attachCard } from '../attach.js';
import { IoCharts } from '../charts.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { backUp } from '../tasks/backups.js';
import { editVolume, moveVolume } from '../tasks/catalog.js';
import { showGuest } from '../tasks/restore.js';
import {
  cloneVolume,
  createSnapshot,
  deleteSnapshot,
  deleteVolume,
  flattenVolume,
  growVolume,
  renameVolume,
  rollBack,
  showSpace,
  verifyVolume,
} from '../tasks/volumes.js';
import {
  action,
  badge,
  card,
  empty,
  facts,
  guestLink,
  heading,
  icon,
  lock,
  muted,
  nodeLink,
  notice,
  table,
  time,
  volumeLink,
} from '../widgets.js';
import { backupState, drillState } from './backups.js';
import { shareCard } from './shares.js';

/** @typedef {Awaited<ReturnType<typeof fetchBackups>>} Backups */
/** @typedef {{ drives: Api.DriveSample[], volumes: (Api.VolumeSample | Api.VolumeMatch)[] }} Sample */

/** The tree is expensive, so it is fetched this rarely unless there is a sign that it has changed. */
const TREE_INTERVAL_MS = 20000;
/** The number of volumes whose snapshots the tree shows. Each costs a request to the leader. */
const TREE_VOLUMES_MAX = 32;
/** The number of snapshots or clones that a branch of the tree shows at first. */
const BRANCH_MAX = 12;
/** The properties that the page shows unless they have their default value. */
const SETTINGS = {
  class: 'Class',
  pool: 'Pool',
  failure_domain: 'Failure domain',
  zones: 'Zones',
  iops: 'IOPS limit',
  throughput: 'Throughput limit',
  grow_up_to: 'Grows up to',
  compression: 'Compression',
  follow_after: 'Follows its guest after',
  expires: 'Expires',
};

/**
 * Returns whether the page of the volume with the relative's name shows that relative.
 * @param {Api.Relative} relative
 */
function hasPage(relative) {
  if (relative.hidden || relative.in_trash || relative.found_branch) return false;
  return Boolean(relative.snapshot) || !relative.replaced_branch;
}

/** @param {Api.Relative} relative */
function relativeLink(relative) {
  const text = format.relativeName(relative);
  return hasPage(relative) ? volumeLink(text) : text;
}

/**
 * Returns the snapshots of a volume and of its clones, by volume. Beyond the limit, a clone appears without any.
 * @param {string} root
 */
async function fetchTree(root) {
  /** @type {Map<string, Api.Snapshot[]>} */
  const tree = new Map([[root, []]]);
  let fetched = 0;
  // The iteration also visits the clones that it adds.
  for (const name of tree.keys()) {
    if (fetched++ === TREE_VOLUMES_MAX) break;
    /** @type {Api.Snapshot[]} */
    let snapshots = [];
    try {
      ({ snapshots } = await get('/volumes/{volume}/snapshots', { volume: name }));
    } catch (error) {
      if (error.status !== 404) throw error;
    }
    tree.set(name, snapshots);
    const clones = snapshots.flatMap((snapshot) => snapshot.clones).filter(hasPage);
    for (const clone of clones) tree.set(clone.name, tree.get(clone.name) ?? []);
  }
  return tree;
}

/**
 * Returns the parts of a sample that the page needs. A project's members see no drives.
 * @param {string} name
 * @returns {Promise<Sample>}
 */
async function fetchSample(name) {
  if (!ownProject()) return fullSample();
  return { drives: [], volumes: (await get('/search/volumes', { search: name })).volumes };
}

/** @param {string} volume */
async function fetchBackups(volume) {
  const [{ repositories }, { volumes }, { drills }] = await Promise.all([
    get('/repositories'),
    get('/backups', { volume }),
    get('/drills', { volume }),
  ]);
  return { repositories, volumes, drills };
}

/** @param {PageContext} context */
export function open({ name, reload }) {
  const charts = new IoCharts({ volume: name });
  const expanded = new Set();
  /** @type {Api.VolumeDetail} */
  let volume;
  /** @type {Sample} */
  let sample;
  /** @type {Api.VolumeProperties['properties']} */
  let settings;
  /** @type {Map<string, Api.Snapshot[]>} */
  let tree;
  /** @type {string} */
  let treeVersion;
  /** @type {Backups} */
  let backups;
  /** @type {Api.StorageNode[]} */
  let nodes;

  async function load() {
    [volume, sample] = await Promise.all([get('/volumes/{name}', { name }), fetchSample(name)]);
    const version = [
      volume.snapshots,
      state.overview?.cluster.last_event,
      state.changeCount,
      Math.floor(Date.now() / TREE_INTERVAL_MS),
    ].join();
    const loadTree = async () => {
      [{ properties: settings }, { nodes }] = await Promise.all([
        get('/volumes/{name}/properties', { name }),
        get('/storage'),
      ]);
      tree = await fetchTree(name);
      treeVersion = version;
    };
    const loadBackups = async () => {
      // The rest of the page works even if the backups cannot be listed.
      /** @type {Backups} */
      const none = { repositories: [], volumes: [], drills: [] };
      backups = ownProject() ? none : await fetchBackups(name).catch(() => none);
    };
    await Promise.all([charts.load(), loadBackups(), version !== treeVersion && loadTree()]);
  }

  /**
   * @template Item
   * @param {string} key
   * @param {Item[]} items
   * @param {(item: Item) => Content} describe
   */
  function branch(key, items, describe) {
    const visible = expanded.has(key) ? items : items.slice(0, BRANCH_MAX);
    const onclick = () => expanded.add(key) && reload();
    const more =
      visible.length < items.length &&
      h('li', h('div.row', h('button.small', { onclick }, `Show ${items.length - visible.length} more`)));
    return items.length > 0 && h('ul', visible.map(describe), more);
  }

  /**
   * `ancestors` guards against a cycle, which renames during the request could produce.
   * @param {string} owner
   * @param {string[]} ancestors
   * @returns {Content}
   */
  function snapshotsOf(owner, ancestors) {
    /** @param {Api.Relative} child */
    const clone = (child) =>
      h(
        'li',
        { key: format.relativeName(child) },
        h('div.row', icon('volumes'), h('div', relativeLink(child), h('small', 'Clone'))),
        hasPage(child) && !ancestors.includes(child.name) && snapshotsOf(child.name, [...ancestors, child.name]),
      );
    /** @param {Api.Snapshot} item */
    const snapshot = (item) => h('li', { key: item.name }, snapshotRow(item), branch(item.name, item.clones, clone));
    return branch(owner, (tree.get(owner) ?? []).toReversed(), snapshot);
  }

  function view() {
    const snapshots = snapshotsOf(name, [name]);
    const status = [volume.encrypted && lock(), badge(volume.state), volume.hold && badge(volume.hold.kind)];
    const canBackUp = !volume.hold && (ownProject() || backups.repositories.length > 0);
    return [
      heading(
        { title: name, parent: ['#/volumes', 'Volumes'], status },
        !volume.hold && action('Snapshot', () => createSnapshot(volume), 'primary'),
        canBackUp && action('Back up', () => backUp({ volume: name })),
        !volume.hold && action('Clone', () => cloneVolume({ volume: name })),
        action('Restore', () => showGuest(volume.guest)),
        action('Space', () => showSpace(name)),
        action('Grow', () => growVolume(volume)),
        action('Edit', () => editVolume(name)),
        action('Rename', () => renameVolume(volume)),
        action('Delete', () => deleteVolume(volume), 'danger'),
      ),
      h('div.problems', problems(volume)),
      h('section.card.properties', properties(volume, settings, backups)),
      volume.share ? shareCard(volume.share) : !volume.hold && attachCard(volume, nodes, reload),
      h('div.subheading', h('h2', 'Guest I/O'), charts.rangePicker(reload)),
      charts.view(sample.volumes.find((active) => active.name === name)?.io ?? IDLE),
      h(
        'div.columns.two.uneven',
        card(
          'Snapshots and clones',
          muted(format.count(volume.snapshots.length, 'snapshot')),
          snapshots
            ? h('div.tree', snapshots)
            : empty('snapshot', 'No snapshots', 'A snapshot keeps the current contents, to clone or restore later.'),
        ),
        card(
          'Copies',
          muted(`${format.count(volume.chunk_count, 'chunk')} of ${format.bytes(volume.chunk_bytes)}`),
          replicas(volume, sample.drives),
          h(
            'footer',
            h(
              'div.controls',
              action('Verify', () => verifyVolume(name, false), 'small'),
              action('Move', () => moveVolume(volume), 'small'),
              volume.parent && action('Flatten', () => flattenVolume(volume), 'small'),
            ),
            doctorLink(name, 'Test its path'),
          ),
        ),
      ),
    ];
  }

  return { title: name, needsLeader: true, load, view, close: () => charts.close() };
}

/**
 * @param {string} name
 * @param {string} label
 */
const doctorLink = (name, label) => !ownProject() && h('a', { href: path`#/doctor/${name}` }, label);

/** @param {Api.VolumeDetail} volume */
function lostData({ lost_data: lost }) {
  /** @param {Api.LostRange} range */
  const describe = ({ offset_bytes: offset, length_bytes: length, partial }) =>
    `${partial ? 'parts of ' : ''}${format.bytes(length)} at byte ${offset}`;
  const isCurrent = lost.ranges.length > 0;
  return notice(
    isCurrent ? 'error' : 'warn',
    isCurrent ? 'This volume has lost data' : 'Earlier states of this volume have lost data',
    isCurrent && `Unreadable: ${format.names(lost.ranges.map(describe))}.`,
    lost.earlier_ranges.length > 0 && `In earlier states: ${format.names(lost.earlier_ranges.map(describe))}.`,
    lost.snapshots.length > 0 && `Damaged snapshots: ${format.names(lost.snapshots)}.`,
    lost.rewind_points > 0 && `Damaged rewind points: ${format.integer(lost.rewind_points)}.`,
    format.sentence(lost.advice),
  );
}

/** @param {Api.VolumeDetail} volume */
function problems(volume) {
  const { name, hold, session, faults, resync, inherits_plaintext: inheritsPlaintext } = volume;
  /** @param {Api.Fault} fault */
  const fault = ({ node, reason, action: remedy }) =>
    `${node ? `${node}: ${reason}` : format.sentence(reason)}; ${remedy}.`;
  const progress =
    resync.left_bytes > 0 &&
    resync.rate > 0 &&
    `Resync: at most ${format.bytes(resync.left_bytes)} left, at ${format.throughput(resync.rate)}.`;
  return [
    volume.lost_data && lostData(volume),
    hold && notice('warn', 'Guests cannot open this volume', `It is ${hold.reason}`),
    volume.share?.problem && notice('warn', 'The share has a problem', format.sentence(volume.share.problem)),
    Boolean(session?.waiting) &&
      notice('error', `I/O is blocked: ${session.waiting}`, doctorLink(name, 'Find the cause')),
    faults.length > 0 && notice('warn', 'Some copies are not in sync', ...faults.map(fault), progress),
    inheritsPlaintext &&
      notice(
        'warn',
        'The data that this clone inherits is not encrypted',
        'Flattening encrypts it. The source keeps its unencrypted data until you delete it.',
        action('Flatten', () => flattenVolume(volume), 'small'),
      ),
  ];
}

/**
 * Returns the entries for the latest backup and drill in each repository.
 * @param {Backups} backups
 */
function backupFacts({ repositories, volumes, drills }) {
  /**
   * @param {string} term
   * @param {Api.LatestBackup | Api.Drill} row
   * @param {number} ms
   * @param {string} status
   */
  const entry = (term, { repository, failure }, ms, status) => [
    repositories.length > 1 ? `${term} (${repository})` : term,
    h('span.marked', { title: failure }, ms ? time(ms) : muted('None'), badge(status)),
  ];
  return [
    repositories.length > 0 && volumes.length === 0 && ['Last backup', muted('None')],
    ...volumes.map((row) => entry('Last backup', row, row.backup?.taken_ms, backupState(row))),
    ...drills.map((drill) => entry('Last restore test', drill, drill.finished_ms, drillState(drill))),
  ];
}

/**
 * @param {Api.VolumeDetail} volume
 * @param {Api.VolumeProperties['properties']} settings
 * @param {Backups} backups
 */
function properties(volume, settings, backups) {
  const { session, parent, guest, plan } = volume;
  const hosts = volume.publication?.hosts ?? [];
  const attachment =
    session?.kind === 'guest'
      ? [nodeLink(session.node), muted(session.node_up ? ` for ${format.since(session.since_ms)}` : ' (host is down)')]
      : muted('Not attached');
  /** @param {[string, string]} entry */
  const setting = ([key, label]) => {
    const { value, source, ignored_because: reason } = settings[key];
    if (reason) return [label, 'Does not apply', muted(` (${value} in ${source}, but ${reason})`)];
    return source !== 'default' && value !== 'none' && [label, value, source !== 'local' && muted(` (${source})`)];
  };
  return facts(
    !volume.share && ['Attached to', attachment],
    ['Size', format.bytes(volume.size_bytes)],
    ['Used, with snapshots', format.bytes(volume.used_bytes)],
    volume.saved_bytes > 0 && ['Saved by compression', format.saving(volume.used_bytes ?? 0, volume.saved_bytes)],
    ['Copies', volume.copies, muted(` (writes need ${volume.min_in_sync})`)],
    volume.encrypted && ['Encrypted with key', h('span.mono', volume.key)],
    ['Created', time(volume.created_ms)],
    parent && ['Based on', relativeLink(parent)],
    ['Guest', guestLink(guest)],
    ['Plan', h('a', { href: '#/plans' }, plan ?? 'None')],
    ...(volume.hold ? [] : backupFacts(backups)),
    !volume.share && hosts.length > 0 && ['Published to', hosts.join(', ')],
    ...Object.entries(SETTINGS).map(setting),
    Object.keys(volume.labels).length > 0 && ['Labels', format.pairs(volume.labels)],
  );
}

/**
 * @param {Api.VolumeDetail} volume
 * @param {Api.DriveSample[]} drives
 */
function replicas({ placement, faults }, drives) {
  /** @param {string} id */
  const find = (id) => drives.find((drive) => drive.id === id);
  /** @param {Api.DriveShare} share */
  const status = ({ drive }) => {
    const driveState = find(drive)?.state;
    if (driveState && !['up', 'draining'].includes(driveState)) return driveState;
    return faults.some((fault) => fault.drive === drive) ? 'stale' : 'in sync';
  };
  /** @type {Column<Api.DriveShare>[]} */
  const columns = [
    { title: 'Host', cell: ({ node }) => nodeLink(node) },
    {
      title: 'Drive',
      cell: ({ drive }) =>
        ownProject()
          ? h('span.mono', drive)
          : h('a.mono', { href: path`#/drives/${drive}`, title: find(drive)?.path }, drive),
    },
    { title: 'Chunks', class: 'number wide', cell: ({ chunks }) => format.integer(chunks) },
    { title: 'State', cell: (share) => badge(status(share)) },
  ];
  return table(columns, placement.toSorted(format.byNode), (share) => share.drive);
}

/** @param {Api.Snapshot} snapshot */
function snapshotRow(snapshot) {
  const { created_ms: created, policy, protect_until_ms: protectedUntil, labels, marks } = snapshot;
  const repositories = Object.keys(marks?.backups ?? {});
  const notes = [
    snapshot.sealed ? time(created) : 'In progress',
    policy && ` · plan ${policy}`,
    !policy && snapshot.purpose !== 'manual' && ` · ${snapshot.purpose} snapshot`,
    repositories.length > 0 && ` · in ${repositories.join(', ')}`,
    protectedUntil > now() && ` · protected until ${format.timestamp(protectedUntil)}`,
  ];
  const tags = Object.entries(labels).map(([key, value]) => h('span.tag', `${key}=${value}`));
  return h(
    'div.row',
    icon('snapshot'),
    h('div', h('strong', snapshot.snapshot), snapshot.damaged && [' ', badge('damaged')], tags, h('small', notes)),
    h(
      'div.actions',
      action('Clone', () => cloneVolume(snapshot), 'small'),
      action('Restore', () => rollBack(snapshot), 'small'),
      action('Delete', () => deleteSnapshot(snapshot), 'small danger'),
    ),
  );
}
