// The schedules of backups and snapshots.

import { get, now, ownProject } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import {
  chooseVolumes,
  deleteBackupSchedule,
  deleteSnapshotSchedule,
  retentionText,
  runBackupSchedule,
  scheduleBackups,
  scheduleSnapshots,
  scheduleText,
} from '../tasks/schedules.js';
import { action, actionColumn, adminAction, badge, heading, listCard, muted } from '../widgets.js';

/** @param {number} ms */
function nextRun(ms) {
  if (!Number.isFinite(ms)) return muted(format.NONE);
  return h('time', { title: format.timestamp(ms) }, ms > now() ? `in ${format.duration((ms - now()) / 1000)}` : 'Due');
}

/** @param {(Api.SelectedVolume | Api.PolicyVolume)[]} rows */
const volumeNames = (rows) =>
  format.names(
    rows.map(({ volume }) => volume),
    4,
  ) || 'No volumes';
/** @type {Column<Api.BackupPolicy | Api.Policy>} */
const KEEPS = { title: 'Keeps', class: 'wide', cell: ({ keep }) => retentionText(keep) };

/** @type {Column<Api.BackupPolicy>[]} */
const BACKUPS = [
  {
    title: 'Schedule',
    class: 'fill',
    cell: (policy) => [
      h('strong.name', policy.name),
      h('small', `${scheduleText(policy.schedule)}, to ${policy.repository}`),
      h('small', volumeNames(policy.selected)),
    ],
  },
  KEEPS,
  {
    title: 'Restore drills',
    class: 'wide',
    cell: (policy) => (policy.drill_overdue ? badge('overdue') : (policy.drill_schedule ?? muted(format.NONE))),
  },
  { title: 'Next run', cell: (policy) => (policy.overdue ? badge('overdue') : nextRun(policy.next_run_ms)) },
  actionColumn((policy) => [
    adminAction('Run now', () => runBackupSchedule(policy), 'small'),
    adminAction('Edit', () => scheduleBackups(policy), 'small'),
    adminAction('Delete', () => deleteBackupSchedule(policy), 'small danger'),
  ]),
];

/** @type {Column<Api.Policy>[]} */
const SNAPSHOTS = [
  {
    title: 'Schedule',
    class: 'fill',
    cell: ({ name, schedules, volumes }) => [
      h('strong.name', name),
      h('small', schedules.map(scheduleText).join('; ')),
      h('small', volumeNames(volumes)),
      h('small.short', volumes.find(({ late }) => late)?.blocked_reason),
    ],
  },
  KEEPS,
  {
    title: 'Next run',
    cell: ({ volumes }) =>
      volumes.some(({ late }) => late) ? badge('overdue') : nextRun(Math.min(...volumes.map((row) => row.next_run_ms))),
  },
  actionColumn((policy) => [
    action('Volumes', () => chooseVolumes(policy), 'small'),
    !ownProject() && action('Delete', () => deleteSnapshotSchedule(policy), 'small danger'),
  ]),
];

export function open() {
  /** @type {Api.Policies} */
  let snapshots;
  /** @type {Api.BackupPolicies} */
  let backups;
  return {
    title: 'Schedules',
    needsLeader: true,
    async load() {
      [snapshots, backups] = await Promise.all([get('/policies'), !ownProject() && get('/backup-policies')]);
    },
    view: () => [
      heading({ title: 'Schedules' }),
      backups &&
        listCard(
          'Backup policies',
          adminAction('Schedule backups', () => scheduleBackups(), 'primary'),
          BACKUPS,
          backups.policies,
          'No backups are scheduled. A backup survives the loss of the whole cluster.',
        ),
      listCard(
        'Snapshot policies',
        !ownProject() && action('Schedule snapshots', scheduleSnapshots),
        SNAPSHOTS,
        snapshots.policies,
        'No snapshots are scheduled. A snapshot undoes a mistake in seconds, but is lost with the cluster.',
      ),
    ],
  };
}
