// One guest: its plan, its disks, and every point to which it can return. The name of a disk selects only that disk.

import { get, onRevision } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { momentFinder } from '../moment.js';
import { backUpGuest, snapshotGuest, unprotectedNotice } from '../tasks/guests.js';
import { protectGuests, targetText } from '../tasks/plans.js';
import { isRange, minuteId, pointName, pointTime, restoreGuest } from '../tasks/restore.js';
import {
  action,
  actionColumn,
  adminAction,
  badge,
  card,
  empty,
  facts,
  guestLink,
  heading,
  muted,
  notice,
  segments,
  table,
  time,
  volumeLink,
} from '../widgets.js';
import { mayReadFiles, showFiles } from './files.js';

const SHOWN_AT_FIRST = 20;
/** @type {[string, string][]} */
const FILTERS = [
  ['', 'All'],
  ['minute', 'Minutes'],
  ['snapshot', 'Snapshots'],
  ['backup', 'Backups'],
];

/** @type {Column<Api.GuestDisk>[]} */
const DISKS = [
  { title: 'Volume', class: 'fill', cell: ({ volume, slot }) => [volumeLink(volume), h('small', slot)] },
  { title: 'Size', class: 'number', cell: (disk) => format.bytes(disk.size_bytes) },
];

/** @param {Api.TimelinePoint} point */
function describeVerification({ verified_ms }) {
  return verified_ms ? `verified ${format.timestamp(verified_ms)}` : 'not verified yet';
}

/**
 * @param {string} name
 * @param {Api.TimelinePoint} point
 */
function describePoint(name, point) {
  const contents = [
    pointName(point),
    format.count(point.disks.length, 'disk'),
    point.has_configuration && 'with configuration',
    point.frozen && 'file systems frozen',
    point.repository && !point.problem && describeVerification(point),
    point.other_guest && 'of an earlier guest with this name',
    point.expires_ms && `expires ${format.timestamp(point.expires_ms)}`,
    point.expires_after_backups && `kept for ${format.count(point.expires_after_backups, 'more backup')}`,
  ];
  const disks = point.disks.filter(({ volume }) => volume !== name).map(({ volume }) => [' ', guestLink(volume)]);
  return [
    h('strong', pointTime(point)),
    h('small', contents.filter(Boolean).join(' · ')),
    point.problem && h('small.short', format.sentence(point.problem)),
    point.problem && disks.length > 0 && h('small', 'Restore a single disk instead:', disks),
  ];
}

/** @param {Api.GuestSummary} guest */
function properties(guest) {
  const { title, state, plan, plan_source: source, in_use: isInUse } = guest;
  /** @param {number | null} ms */
  const newest = (ms) => (ms ? time(ms) : muted('None'));
  return facts(
    title && ['Name', title],
    ['Plan', h('a', { href: '#/plans' }, plan ?? 'None')],
    source && ['Plan applies to', targetText(source)],
    ['Last minute', newest(guest.last_minute_ms)],
    ['Last snapshot', newest(guest.last_snapshot_ms)],
    ['Last backup', newest(guest.last_backup_ms)],
    ['Last verified backup', newest(guest.last_verified_backup_ms)],
    ['In use', isInUse ? 'Yes' : 'No'],
    state === 'waiting' && ['Waiting for', 'A minute, snapshot or backup that its plan asks for'],
  );
}

/** @param {PageContext} context */
export function open({ name, reload }) {
  /** @type {Api.GuestTimeline} */
  let timeline;
  let filter = '';
  let limit = SHOWN_AT_FIRST;

  /**
   * @param {Api.TimelinePoint} point
   * @param {number} minuteMs
   * @param {string} [style]
   */
  function filesButton(point, minuteMs, style) {
    const id = isRange(point) ? minuteId(minuteMs) : point.id;
    return mayReadFiles() && action('Files', () => showFiles(name, id), style);
  }

  const finder = momentFinder(
    reload,
    (point, minuteMs) => restoreGuest(name, timeline.guest, point, minuteMs),
    filesButton,
  );

  /** @param {Api.TimelinePoint} point */
  const restoreButton = (point) => action('Restore', () => restoreGuest(name, timeline.guest, point), 'small');
  /** @type {Column<Api.TimelinePoint>[]} */
  const columns = [
    { title: 'Point', class: 'fill', cell: (point) => describePoint(name, point) },
    { title: 'Age', class: 'wide', cell: (point) => time(point.taken_ms) },
    actionColumn((point) => [filesButton(point, point.taken_ms, 'small'), !point.problem && restoreButton(point)]),
  ];

  /** @param {string} kind */
  function choose(kind) {
    filter = kind;
    reload();
  }

  function showAll() {
    limit = Infinity;
    reload();
  }

  function timelineCard() {
    // A backup's snapshot may be the only way back, for example when the repository is gone.
    const hasOthers = timeline.points.some((point) => !point.is_internal && !point.problem);
    const points = timeline.points.filter((point) =>
      filter ? point.kind === filter : !(hasOthers && point.is_internal),
    );
    return card(
      'Timeline',
      segments('Kind of point', FILTERS, filter, choose),
      points.length > 0
        ? table(columns, points.slice(0, limit), (point) => point.id)
        : empty('snapshot', 'No points yet', 'Minutes, snapshots and backups appear here when they are taken.'),
      points.length > limit && h('footer', h('button.small', { onclick: showAll }, `Show all ${points.length}`)),
    );
  }

  function view() {
    const { guest, findings } = timeline;
    const exists = guest.state !== 'absent';
    const isOneDisk = guest.name !== name && guest.disks.some(({ volume }) => volume === name);
    const problems = [...guest.problems, ...findings].map(format.sentence);
    const disks = table(DISKS, guest.disks, (disk) => disk.volume);
    const controls = [
      !guest.plan && adminAction('Protect guests', protectGuests, 'primary'),
      action('Snapshot', () => snapshotGuest(guest.name)),
      action('Back up', () => backUpGuest(guest.name)),
    ];
    const browse = mayReadFiles() && timeline.points.length > 0 && action('Get a file back', () => showFiles(name));
    const status = badge(exists ? guest.state : 'deleted');
    return [
      heading({ title: name, parent: ['#/guests', 'Guests'], status }, browse, exists && !isOneDisk && controls),
      h(
        'div.problems',
        isOneDisk && notice('warn', 'This is the timeline of one disk', ['The whole guest: ', guestLink(guest.name)]),
        unprotectedNotice(guest),
        problems.length > 0 && notice('warn', 'This guest needs attention', ...problems),
      ),
      exists && h('section.card.properties', properties(guest)),
      exists && timeline.points.length > 0 && finder.view(timeline.points),
      timelineCard(),
      exists && card('Disks', null, disks),
    ];
  }

  const loadTimeline = onRevision(async () => {
    timeline = await get('/guests/{name}/timeline', { name });
  });

  async function load() {
    await loadTimeline();
    if (timeline.guest.state !== 'absent') await finder.load(timeline.guest.disks);
  }

  return { title: name, needsLeader: true, load, view, close: finder.close };
}
