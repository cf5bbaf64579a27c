// The dialogs for snapshot and backup schedules, which the API calls policies.

import { dryRun, get, request } from '../api.js';
import { checkbox, field, folded, optionalField, select, task, textField, words } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { notice } from '../widgets.js';
import { repositoryField } from './backups.js';

/** @type {[keyof Api.Retention, string][]} */
const PERIODS = [
  ['last', 'Latest'],
  ['hourly', 'Hourly'],
  ['daily', 'Daily'],
  ['weekly', 'Weekly'],
  ['monthly', 'Monthly'],
  ['yearly', 'Yearly'],
];
/**
 * The last three fields of the cron expression for each frequency that has a time of day.
 * @type {Record<string, string>}
 */
const DAYS = { daily: '* * *', weekly: '* * 0', monthly: '1 * *' };
const FREQUENCIES = [
  ['hourly', 'Every hour'],
  ['daily', 'Every day'],
  ['weekly', 'Every Sunday'],
  ['monthly', 'On the first of every month'],
  ['custom', 'Custom'],
];
const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** @param {Partial<Api.Retention>} keep */
export function retentionText(keep) {
  const rules = PERIODS.filter(([period]) => keep?.[period] > 0);
  return rules.map(([period, label]) => `${keep[period]} ${label.toLowerCase()}`).join(', ') || 'All';
}

/**
 * Puts the expressions that the form produces into words, and returns others unchanged.
 * @param {string} schedule
 */
export function scheduleText(schedule) {
  const [, minute, hour, days, zone = 'UTC'] = /^(\d+) (\d+) (\S+ \S+ \S+)(?: (\S+))?$/.exec(schedule) ?? [];
  const frequency = days && FREQUENCIES.find(([key]) => DAYS[key] === days);
  return frequency ? `${frequency[1]} at ${hour.padStart(2, '0')}:${minute.padStart(2, '0')} ${zone}` : schedule;
}

/**
 * The part of a form that chooses the times and the retention.
 * @param {object} initial
 * @param {string} initial.frequency
 * @param {string} [initial.schedule]
 * @param {Partial<Api.Retention>} [initial.keep]
 * @param {Api.BackupPreset[]} [initial.presets]
 * @param {string} initial.hint
 */
function timing({ frequency, schedule, keep, presets = [], hint }) {
  /** @param {Values} values */
  const presetOf = (values) => presets.find(({ name }) => name === values.frequency);
  const options = [
    ...FREQUENCIES,
    ...presets.map(({ name, keep }) => [name, `Preset ${name}: ${retentionText(keep)}`]),
  ];
  /** @param {(typeof PERIODS)[number]} entry */
  const count = ([period, label]) => textField(label, period, { type: 'number', min: 0, value: keep?.[period] ?? 0 });

  /** @param {Values} values */
  function read(values) {
    const preset = presetOf(values);
    if (preset) return { schedule: preset.schedule, keep: preset.keep };
    const [hour, minute = 0] = (values.time ?? '').split(':').map(Number);
    const days = DAYS[values.frequency];
    return {
      schedule: days ? `${minute} ${hour} ${days} ${ZONE}` : (values.schedule ?? 'hourly'),
      keep: Object.fromEntries(PERIODS.map(([period]) => [period, Number(values[period])])),
    };
  }

  return {
    read,
    /** @param {Values} values */
    fields: (values) => [
      field('When', select('frequency', options, frequency)),
      DAYS[values.frequency] && textField(`Time (${ZONE})`, 'time', { type: 'time', value: '01:00' }),
      values.frequency === 'custom' &&
        textField(
          'Cron expression',
          'schedule',
          { value: schedule ?? '*/15 * * * *' },
          'A time zone may follow. The default is UTC.',
        ),
      !presetOf(values) &&
        h('fieldset', { key: 'keep' }, h('legend', 'How many to keep'), PERIODS.map(count), h('small', hint)),
    ],
    /** @param {Values} values */
    async preview(values) {
      const { runs_ms: runs } = await get('/schedule-preview', { schedule: read(values).schedule });
      return h(
        'small',
        `Next runs: ${runs
          .slice(0, 3)
          .map((ms) => format.timestamp(ms).slice(0, 16))
          .join(', ')}`,
      );
    },
  };
}

export const scheduleSnapshots = task(() => {
  const times = timing({
    frequency: 'hourly',
    keep: { hourly: 24, daily: 7 },
    hint: 'Older snapshots of this schedule are deleted.',
  });
  return {
    title: 'Schedule snapshots',
    text: 'You choose the volumes in the next step.',
    fields: (values) => [textField('Name', 'name'), times.fields(values)],
    preview: times.preview,
    submit: 'Create',
    async run(values) {
      const { schedule, keep } = times.read(values);
      await request('POST', '/policies', { name: values.name, schedules: [schedule], keep });
      return volumesDialog({ name: values.name, volumes: [] });
    },
  };
});

/**
 * @param {Pick<Api.Policy, 'name' | 'volumes'>} policy
 * @returns {Promise<Dialog>}
 */
async function volumesDialog({ name, volumes: members }) {
  const names = (await get('/volumes')).volumes.map((volume) => volume.name);
  const attached = new Set(members.map(({ volume }) => volume));
  return {
    title: `The volumes of schedule ${name}`,
    text: 'A volume that you take out keeps its snapshots, which then no longer expire.',
    fields: names.map((volume) => checkbox(volume, `volume:${volume}`, { checked: attached.has(volume) })),
    submit: 'Save',
    async run(values) {
      for (const volume of names) {
        const isWanted = Boolean(values[`volume:${volume}`]);
        if (isWanted === attached.has(volume)) continue;
        await request(isWanted ? 'PUT' : 'DELETE', '/volumes/{volume}/policies/{name}', { volume, name });
        if (isWanted) attached.add(volume);
        else attached.delete(volume);
      }
      return `Schedule ${name} has ${format.count(attached.size, 'volume')}`;
    },
  };
}

export const chooseVolumes = task(volumesDialog);

/** @type {Task<[Api.Policy]>} */
export const deleteSnapshotSchedule = task(async ({ name, volumes }) => {
  if (volumes.length)
    throw { message: `schedule ${name} still has volumes`, remedy: 'take them out with the button Volumes' };
  await dryRun('DELETE', '/policies/{name}', { name });
  return {
    title: `Delete schedule ${name}`,
    text: 'No volume uses it, and no snapshot is deleted.',
    submit: 'Delete',
    run: () => request('DELETE', '/policies/{name}', { name }).then(() => `Deleted schedule ${name}`),
  };
});

/**
 * Edits the policy `old`. If that has no name, it only supplies the initial values of a new one.
 * @type {Task<[old?: Partial<Api.BackupPolicy>]>}
 */
export const scheduleBackups = task(async (old = { volumes: ['*'] }) => {
  const [repository, { backup_presets: presets }] = await Promise.all([repositoryField(old.repository), get('/forms')]);
  const initial = old.name
    ? { ...old, frequency: 'custom' }
    : { frequency: 'daily', keep: { daily: 7, weekly: 4, monthly: 6 } };
  const times = timing({
    ...initial,
    presets,
    hint: 'Older backups of this schedule are deleted. With only zeros, all are kept.',
  });
  /** @param {Values} values */
  const kept = (values) => retentionText(times.read(values).keep);
  /** @param {Values} values */
  const changesRetention = (values) => Boolean(old.name) && kept(values) !== retentionText(old.keep);
  return {
    title: old.name ? `Edit schedule ${old.name}` : 'Schedule backups',
    fields: (values) => [
      !old.name && textField('Name', 'name'),
      repository,
      optionalField(
        'Volumes',
        'volumes',
        old.volumes.join(' '),
        'Names or patterns, such as vm-*. A single * selects all volumes, including future ones.',
      ),
      times.fields(values),
      folded(
        'More options',
        optionalField('Only volumes with these labels', 'selector', old.selector, 'Such as team=web.'),
        checkbox('Capture all volumes at the same instant', 'group', { checked: old.group }),
        optionalField('Test a restore', 'drill', old.drill_schedule, 'A schedule, such as weekly.'),
      ),
      changesRetention(values) &&
        notice(
          'warn',
          'Existing backups that the new rules do not keep will be deleted',
          `Before: ${retentionText(old.keep)}. After: ${kept(values)}.`,
        ),
    ],
    preview: times.preview,
    confirm: (values) => changesRetention(values) && old.name,
    submit: 'Save',
    async run(values) {
      const name = old.name ?? values.name;
      const { schedule, keep } = times.read(values);
      await request('POST', '/backup-policies', {
        name,
        schedule,
        keep,
        repository: values.repository,
        volumes: words(values.volumes),
        selector: values.selector || null,
        group: Boolean(values.group),
        drill_schedule: values.drill || null,
        replace: Boolean(old.name),
        // The form lacks these settings. An edit must send them again, because the request replaces the whole policy.
        keep_local: old.keep_local,
        freeze: old.freeze,
        thaw: old.thaw,
        hook_timeout_ms: old.hook_timeout_ms,
        drill_command: old.drill_command,
        drill_timeout_ms: old.drill_timeout_ms,
        bwlimit: old.bwlimit,
      });
      return `Saved schedule ${name}`;
    },
  };
});

/** @param {Api.BackupPolicy} policy */
const selection = ({ selected }) => format.names(selected.map(({ volume }) => volume)) || 'no volumes';

/** @type {Task<[Api.BackupPolicy]>} */
export const runBackupSchedule = task((policy) => ({
  title: `Run schedule ${policy.name}`,
  text: `It backs up ${selection(policy)}, and then deletes its expired backups.`,
  submit: 'Run now',
  run: () =>
    request('POST', '/backup-policies/{name}/run', { name: policy.name }).then(() => `Started schedule ${policy.name}`),
}));

/** @type {Task<[Api.BackupPolicy]>} */
export const deleteBackupSchedule = task((policy) => ({
  title: `Delete schedule ${policy.name}`,
  text: `It selects ${selection(policy)}, and makes no further backups. The existing ones are kept, and no longer expire.`,
  confirm: policy.name,
  submit: 'Delete',
  run: () =>
    request('DELETE', '/backup-policies/{name}', { name: policy.name }).then(() => `Deleted schedule ${policy.name}`),
}));
