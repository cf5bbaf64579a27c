// Backups, restore drills, standbys and tiers, and the work of the backup daemons.

import * as actions from '../actions.js';
import { get, now } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import {
  action,
  actionColumn,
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

const SHOWN_MAX = 50;
/** Of the tasks that have ended, only the latest few failures are shown. */
const FAILURES_MAX = 3;
const FAILURE_SHOWN_MS = 86400000;
/** The states that need attention, which are listed first. */
const PROBLEMS = ['failed', 'damaged', 'overdue', 'lagging'];

const none = () => muted(format.NONE);
const hasEnded = (task) => task.ended_ms > 0;
const subject = ({ volume, repository }) => [volumeLink(volume), h('small', repository)];

/** Returns the state of one entry of `/backups`. */
export function backupState({ backup, failure, overdue_since_ms: overdue }) {
  if (failure) return 'failed';
  if (backup?.damaged) return 'damaged';
  if (overdue) return 'overdue';
  return backup ? 'current' : 'waiting';
}

/** Returns the state of one entry of `/drills`. */
export const drillState = (drill) => (drill.failure ? 'failed' : drill.overdue_since_ms ? 'overdue' : 'passed');

/** A column with a badge, and the reason for a failure below it. */
const stateColumn = (state) => ({
  title: 'State',
  class: 'fill',
  cell: (row) => [badge(state(row)), row.failure && h('small.wide', format.sentence(row.failure))],
});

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

const TASKS = [
  {
    title: 'Job',
    cell: (task) => [h('strong', format.sentence(task.kind)), h('small.clipped', `${task.job} · ${task.target}`)],
  },
  { title: 'Progress', class: 'fill', cell: progress },
  { title: 'Node', class: 'wide', cell: ({ node }) => node ?? none() },
  { title: 'Started', class: 'wide', cell: (task) => time(task.started_ms) },
  actionColumn(
    (task) =>
      !hasEnded(task) &&
      !task.cancel_requested &&
      actions.canBackUp() &&
      action('Cancel', () => actions.cancelTask(task), 'small'),
  ),
];
const BACKUPS = [
  { title: 'Volume', cell: subject },
  stateColumn(backupState),
  { title: 'Data from', cell: ({ backup }) => (backup ? time(backup.taken_ms) : none()) },
  { title: 'Policy', class: 'wide', cell: ({ backup }) => backup?.policy ?? none() },
  {
    title: 'Uploaded',
    class: 'number wide',
    cell: ({ backup }) => (backup ? format.bytes(backup.uploaded_bytes) : none()),
  },
  { title: 'Took', class: 'number wide', cell: (row) => (row.backup ? format.elapsed(row.duration_ms) : none()) },
  actionColumn(
    (row) => row.backup && actions.canBackUp() && action('Restore', () => actions.restoreBackup(row), 'small'),
  ),
];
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

function nextRun({ next_run_ms: next, overdue, drill_overdue: drillOverdue }) {
  if (overdue || drillOverdue) return [badge('overdue'), !overdue && h('small', 'Drills')];
  if (next === null) return none();
  const text = next > now() ? `in ${format.duration((next - now()) / 1000)}` : 'Due';
  return h('time', { title: format.timestamp(next) }, text);
}

const retention = (keep) => format.pairs(Object.fromEntries(Object.entries(keep).filter(([, count]) => count > 0)));

const POLICIES = [
  { title: 'Name', cell: ({ name, repository }) => [h('strong.name', name), h('small', repository)] },
  {
    title: 'Selects',
    class: 'fill',
    cell: ({ volumes, selector, selected: { length: count }, last_run_ms: lastRun }) => [
      [...volumes, selector].filter(Boolean).join(' '),
      h('small', lastRun ? format.count(count, 'volume') : 'Has not run yet'),
    ],
  },
  { title: 'Schedule', class: 'wide', cell: ({ schedule }) => schedule },
  { title: 'Keeps', class: 'wide', cell: ({ keep }) => retention(keep) || 'All' },
  { title: 'Drills', class: 'wide', cell: (policy) => policy.drill_schedule ?? none() },
  { title: 'Next run', cell: nextRun },
];

function upkeep({ damaged, metadata_failure: failure, metadata_ms: metadata }) {
  if (damaged.length > 0) return [badge('damaged'), h('small', format.count(damaged.length, 'backup'))];
  if (failure) return h('span', { title: failure }, badge('failed'), h('small', 'Metadata backup'));
  return metadata ? ['Metadata saved', h('small', time(metadata))] : none();
}

const REPOSITORIES = [
  { title: 'Name', class: 'fill', cell: ({ name, url }) => [h('strong.name', name), h('small', url)] },
  { title: 'Verified', class: 'wide', cell: ({ verified_ms: verified }) => (verified ? time(verified) : muted('Never')) },
  { title: 'State', cell: upkeep },
];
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

/** Returns the running tasks, then the queued ones, and then the latest failures. */
function notableTasks(tasks) {
  const withState = (state) => tasks.filter((task) => task.state === state);
  const failures = withState('failed').filter((task) => now() - task.ended_ms < FAILURE_SHOWN_MS);
  return [...withState('running'), ...withState('queued'), ...failures.slice(-FAILURES_MAX).reverse()];
}

const keyOf = (row) => row.job ?? row.name ?? row.tier ?? `${row.repository} ${row.volume}`;

function section(title, command, columns, rows) {
  const more = rows.length > SHOWN_MAX && h('footer', muted(`The first ${SHOWN_MAX} of ${format.integer(rows.length)}`));
  const hint = muted(h('code', `blockctl ${command}`));
  return rows.length > 0 && card(title, hint, table(columns, rows.slice(0, SHOWN_MAX), keyOf), more);
}

export function open({ reload }) {
  let [data, search] = [null, ''];

  /** Returns the rows that match the search, with the problems first. */
  function matching(rows, state) {
    const hasProblem = (row) => PROBLEMS.includes(state(row));
    const found = rows.filter(({ volume }) => volume.toLowerCase().includes(search));
    return found.sort((a, b) => hasProblem(b) - hasProblem(a));
  }

  function view() {
    if (data.repositories.length + data.tiers.length === 0) {
      const advice = ['To keep copies outside this cluster, run ', h('code', 'blockctl repository add'), '.'];
      return [heading({ title: 'Backups' }), h('section.card', empty('backups', 'No backup repository', advice))];
    }
    const onsearch = (text) => {
      search = text.toLowerCase();
      reload();
    };
    const settings = [
      section('Repositories', 'repository', REPOSITORIES, data.repositories),
      section('Tiers', 'tier', TIERS, data.tiers),
    ];
    return [
      heading({ title: 'Backups' }, searchBox('Search volumes', '', onsearch)),
      section('Jobs', 'job', TASKS, notableTasks(data.jobs.filter((job) => job.attempts > 0 || job.state === 'queued'))),
      section('Latest backups', 'backup', BACKUPS, matching(data.volumes, backupState)),
      section(
        'Standbys',
        'standby',
        STANDBYS,
        matching(data.standbys, ({ state }) => state),
      ),
      section('Restore drills', 'backup drill', DRILLS, matching(data.drills, drillState)),
      section('Policies', 'backup policy', POLICIES, data.policies),
      h('div.columns', { class: settings.every(Boolean) && 'two' }, settings),
    ];
  }

  return {
    title: 'Backups',
    needsLeader: true,
    async load() {
      const routes = ['/repositories', '/backups', '/backup-policies', '/drills', '/standbys', '/tiers', '/jobs'];
      data = Object.assign(...(await Promise.all(routes.map(get))));
    },
    view,
  };
}
