// The protection of the volumes, their backups, restore drills, standbys and tiers, and the work of the backup daemons.

import { get, getAll, now, ownProject } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import {
  addRepository,
  backUp,
  editRepository,
  removeRepository,
  takeOverRepository,
  testRepository,
} from '../tasks/backups.js';
import { cancelJob } from '../tasks/jobs.js';
import { importKit, saveKit } from '../tasks/kit.js';
import { protectGuests } from '../tasks/plans.js';
import { showGuestOf } from '../tasks/restore.js';
import {
  action,
  actionColumn,
  adminAction,
  badge,
  bar,
  card,
  empty,
  heading,
  muted,
  searchBox,
  table,
  time,
  usage,
  volumeLink,
} from '../widgets.js';

/** @typedef {Api.LatestBackup | Api.Drill | Api.Standby | Api.VolumeCoverage} VolumeRow */
/** @typedef {VolumeRow | Api.Job | Api.Repository | Api.Tier} AnyRow */

const SHOWN_MAX = 50;
/** Of the tasks that have ended, only the latest few failures are shown. */
const FAILURES_MAX = 3;
const FAILURE_SHOWN_MS = 86400000;
/** The states that need attention, which are listed first. */
const PROBLEMS = ['failed', 'damaged', 'overdue', 'lagging', 'behind'];

const none = () => muted(format.NONE);
/** @param {Api.Job} task */
const hasEnded = (task) => task.ended_ms > 0;
/** @param {VolumeRow} row */
const subject = ({ volume, repository }) => [volumeLink(volume), h('small', repository)];

/**
 * Returns the state of one entry of `/backups`.
 * @param {Api.LatestBackup} row
 */
export function backupState({ backup, failure, overdue_since_ms: overdue }) {
  if (failure) return 'failed';
  if (backup?.damaged) return 'damaged';
  if (overdue) return 'overdue';
  return backup ? 'current' : 'waiting';
}

/**
 * Returns the state of one entry of `/drills`.
 * @param {Api.Drill} drill
 */
export const drillState = (drill) => (drill.failure ? 'failed' : drill.overdue_since_ms ? 'overdue' : 'passed');

/**
 * A column with a badge, and the reason for a failure below it.
 * @template {Api.LatestBackup | Api.Drill | Api.Standby} Row
 * @param {(row: Row) => string} state
 * @returns {Column<Row>}
 */
const stateColumn = (state) => ({
  title: 'State',
  class: 'fill',
  cell: (row) => [badge(state(row)), row.failure && h('small.wide', format.sentence(row.failure))],
});

/** @param {Api.Job} task */
function progress(task) {
  const ratio = task.done_bytes / task.total_bytes;
  const isMeasured = task.state === 'running' && task.total_bytes > 0;
  const notes = [
    task.cancel_requested && 'cancelling',
    task.state === 'running' && task.message,
    isMeasured && `${format.bytes(task.done_bytes)} of ${format.bytes(task.total_bytes)}`,
    task.reason,
  ];
  return [
    isMeasured ? h('span.usage.long', bar(ratio), format.percent(ratio)) : badge(task.state),
    h('small', format.sentence(notes.filter(Boolean).join(' · '))),
  ];
}

/** @type {Column<Api.Job>[]} */
const TASKS = [
  {
    title: 'Job',
    cell: (task) => [h('strong', format.sentence(task.kind)), h('small.clipped', `${task.job} · ${task.target}`)],
  },
  { title: 'Progress', class: 'fill', cell: progress },
  { title: 'Host', class: 'wide', cell: ({ node }) => node ?? none() },
  { title: 'Started', class: 'wide', cell: (task) => time(task.started_ms) },
  actionColumn((task) => !hasEnded(task) && !task.cancel_requested && action('Cancel', () => cancelJob(task), 'small')),
];
/** @type {Column<Api.LatestBackup>[]} */
const BACKUPS = [
  { title: 'Volume', cell: subject },
  stateColumn(backupState),
  { title: 'Data from', cell: ({ backup }) => (backup ? time(backup.taken_ms) : none()) },
  { title: 'Plan', class: 'wide', cell: ({ backup }) => backup?.policy?.split('.')[0] ?? none() },
  {
    title: 'Uploaded',
    class: 'number wide',
    cell: ({ backup }) => (backup ? format.bytes(backup.uploaded_bytes) : none()),
  },
  { title: 'Took', class: 'number wide', cell: (row) => (row.backup ? format.elapsed(row.duration_ms) : none()) },
  actionColumn((row) => row.backup && action('Restore', () => showGuestOf(row.volume), 'small')),
];
/** @type {Column<Api.Drill>[]} */
const DRILLS = [
  { title: 'Volume', cell: subject },
  stateColumn(drillState),
  { title: 'Tested', cell: (drill) => time(drill.finished_ms) },
  { title: 'Command', class: 'wide', cell: ({ command }) => command ?? none() },
  { title: 'Restored', class: 'number wide', cell: (drill) => (drill.failure ? none() : format.bytes(drill.bytes)) },
  {
    title: 'Restore time',
    class: 'number wide',
    cell: (drill) => (drill.failure ? none() : format.elapsed(drill.restore_ms)),
  },
];
/** @type {Column<Api.Standby>[]} */
const STANDBYS = [
  { title: 'Volume', cell: subject },
  stateColumn(({ state }) => state),
  { title: 'From cluster', class: 'wide', cell: ({ cluster }) => cluster ?? none() },
  {
    title: 'Lag',
    class: 'number',
    cell: ({ lag_ms: lag, max_lag_ms: limit }) => [
      h('span', { class: lag > limit && 'short' }, format.duration(lag / 1000)),
      h('small', `Limit: ${format.duration(limit / 1000)}`),
    ],
  },
];

/** @type {Column<Api.VolumeCoverage>} */
const NEWEST = {
  title: 'Newest backup',
  cell: ({ backup, repository }) => (backup ? [time(backup.taken_ms), h('small', repository)] : muted('None')),
};
/** @type {Column<Api.VolumeCoverage>} */
const VOLUME = { title: 'Volume', class: 'fill', cell: ({ volume }) => volumeLink(volume) };
/** @param {Api.VolumeCoverage} row */
const restoreButton = (row) => row.backup && action('Restore', () => showGuestOf(row.volume), 'small');

/** @type {Column<Api.VolumeCoverage>[]} */
const UNPROTECTED = [
  VOLUME,
  NEWEST,
  actionColumn((row) => [action('Back up', () => backUp(row), 'small'), restoreButton(row)]),
];
/** @type {Column<Api.VolumeCoverage>[]} */
const SCHEDULED = [VOLUME, { title: 'State', cell: (row) => badge(row.state) }, NEWEST, actionColumn(restoreButton)];
/** @type {Column<Api.VolumeCoverage>[]} */
const DELETED = [
  {
    title: 'Volume',
    class: 'fill',
    cell: ({ volume, backup }) => [
      h('strong.name', volume),
      h('small', `${format.bytes(backup.size)}, from cluster ${backup.cluster}`),
    ],
  },
  {
    title: 'Backups',
    cell: ({ remaining }) =>
      remaining.map(({ repository, backups, bytes, expires_ms: expires }) => [
        `${format.count(backups, 'backup')} in ${repository}, about ${format.bytes(bytes)}`,
        h('small', expires ? `Kept until ${format.timestamp(expires)}` : 'Kept for ever'),
      ]),
  },
  NEWEST,
  actionColumn(restoreButton),
];

/** @param {Api.Repository} repository */
function upkeep(repository) {
  const { damaged, metadata_failure: failure, metadata_ms: metadata, node_failures: nodes } = repository;
  if (nodes.length > 0)
    return h(
      'span',
      { title: nodes.join('\n') },
      badge('failing'),
      h('small', `On ${format.count(nodes.length, 'host')}`),
    );
  if (damaged.length > 0) return [badge('damaged'), h('small', format.count(damaged.length, 'backup'))];
  if (failure) return h('span', { title: failure }, badge('failed'), h('small', 'Metadata backup'));
  if (repository.awaits_take_over) return ['Read-only', h('small', 'From a recovery kit')];
  return metadata ? ['Metadata saved', h('small', time(metadata))] : none();
}

/** @type {Column<Api.Repository>[]} */
const REPOSITORIES = [
  { title: 'Name', class: 'fill', cell: ({ name, url }) => [h('strong.name', name), h('small', url)] },
  {
    title: 'Verified',
    class: 'wide',
    cell: ({ verified_ms: verified }) => (verified ? time(verified) : muted('Never')),
  },
  { title: 'State', cell: upkeep },
  actionColumn((repository) => [
    repository.awaits_take_over && adminAction('Take over', () => takeOverRepository(repository.name), 'small'),
    adminAction('Test', () => testRepository(repository.name), 'small'),
    adminAction('Edit', () => editRepository(repository.name), 'small'),
    adminAction('Remove', () => removeRepository(repository), 'small danger'),
  ]),
];
/** @type {Column<Api.Tier>[]} */
const TIERS = [
  {
    title: 'Tier',
    class: 'fill',
    cell: ({ tier, location }) => [h('strong.name', format.sentence(tier)), h('small', location)],
  },
  { title: 'Volumes', class: 'number wide', cell: ({ volumes }) => format.integer(volumes) },
  { title: 'Data', cell: ({ used_bytes: used, max_bytes: max }) => (max ? usage(used, max) : format.bytes(used)) },
  { title: 'Cost per month', class: 'number wide', cell: (tier) => tier.cost_per_month.toFixed(2) },
];

/**
 * Returns the running tasks, then the queued ones, and then the latest failures.
 * @param {Api.Job[]} tasks
 */
function notableTasks(tasks) {
  /** @param {Api.JobState} state */
  const withState = (state) => tasks.filter((task) => task.state === state);
  // A failed connection has changed nothing, and its dialog or command has shown the error.
  const failures = withState('failed').filter(
    (task) => task.kind !== 'connect' && now() - task.ended_ms < FAILURE_SHOWN_MS,
  );
  return [...withState('running'), ...withState('queued'), ...failures.slice(-FAILURES_MAX).reverse()];
}

/** @param {AnyRow} row */
function keyOf(row) {
  if ('job' in row) return row.job;
  if ('name' in row) return row.name;
  if ('tier' in row) return row.tier;
  // Drills and standbys have only the ID of their backup.
  return `${row.repository} ${row.volume} ${typeof row.backup === 'string' ? undefined : row.backup?.lineage}`;
}

/**
 * @template {AnyRow} Row
 * @param {string} title
 * @param {Content} hint
 * @param {Column<Row>[]} columns
 * @param {Row[]} rows
 */
function section(title, hint, columns, rows) {
  const more =
    rows.length > SHOWN_MAX && h('footer', muted(`The first ${SHOWN_MAX} of ${format.integer(rows.length)}`));
  return rows.length > 0 && card(title, muted(hint), table(columns, rows.slice(0, SHOWN_MAX), keyOf), more);
}

/** @param {PageContext} context */
export function open({ reload }) {
  /** @type {Api.Jobs & Partial<Api.Repositories & Api.LatestBackups & Api.Drills & Api.Standbys & Api.Tiers>} */
  let data;
  /** @type {Api.VolumeCoverage[]} */
  let coverage;
  let search = '';

  /**
   * Returns the rows that match the search, with the problems first.
   * @template {VolumeRow} Row
   * @param {Row[]} rows
   * @param {(row: Row) => string} state
   */
  function matching(rows, state) {
    /** @param {Row} row */
    const hasProblem = (row) => PROBLEMS.includes(state(row));
    const found = rows.filter(({ volume }) => volume.toLowerCase().includes(search));
    return found.sort((a, b) => Number(hasProblem(b)) - Number(hasProblem(a)));
  }

  /** @param {...Api.CoverageState} states */
  const covered = (...states) =>
    matching(
      coverage.filter((row) => states.includes(row.state)),
      (row) => row.state,
    );

  const clusterSections = () => [
    section('Latest backups', null, BACKUPS, matching(data.volumes, backupState)),
    section('Waiting for a usable backup', null, SCHEDULED, covered('waiting')),
    section(
      'Standbys',
      null,
      STANDBYS,
      matching(data.standbys, (row) => row.state),
    ),
    section('Restore tests', null, DRILLS, matching(data.drills, drillState)),
    section('Repositories', null, REPOSITORIES, data.repositories),
    section('Tiers', null, TIERS, data.tiers),
  ];

  /** @param {string} text */
  function onsearch(text) {
    search = text.toLowerCase();
    reload();
  }

  function view() {
    const isEmpty = ownProject() ? !coverage.length : !data.repositories.length;
    /** @type {[string, string]} */
    const advice = ownProject()
      ? ['No volumes yet', 'The backups of your volumes will appear here.']
      : ['No backup repository', 'A repository keeps copies outside this cluster, on a NAS or an S3 server.'];
    return [
      heading(
        { title: 'Backups' },
        searchBox('Search volumes', '', onsearch),
        !isEmpty && adminAction('Protect guests', protectGuests, 'primary'),
        isEmpty ? adminAction('Recover from a kit', importKit) : adminAction('Save the kit', saveKit),
        adminAction('Add repository', addRepository, isEmpty ? 'primary' : ''),
      ),
      isEmpty && h('section.card', empty('backups', ...advice)),
      section('Jobs', null, TASKS, notableTasks(data.jobs.filter((job) => job.attempts > 0 || job.state === 'queued'))),
      section('Unprotected volumes', 'No plan backs them up', UNPROTECTED, covered('unprotected')),
      section(
        'Deleted volumes',
        h('a', { href: '#/trash' }, 'The trash may have newer data'),
        DELETED,
        covered('absent'),
      ),
      ownProject()
        ? section('Latest backups', null, SCHEDULED, covered('protected', 'waiting', 'behind', 'exempt'))
        : clusterSections(),
    ];
  }

  return {
    title: 'Backups',
    needsLeader: true,
    async load() {
      const lists = ownProject()
        ? get('/jobs')
        : getAll('/jobs', '/repositories', '/backups', '/drills', '/standbys', '/tiers');
      [data, { volumes: coverage }] = await Promise.all([lists, get('/backup-coverage')]);
    },
    view,
  };
}
