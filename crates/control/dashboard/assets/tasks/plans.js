// The dialogs for protection plans. The leader estimates a plan's cost, and says which points it would delete.

import { get, getAll, request } from '../api.js';
import { checkbox, field, select, task, textField } from '../dialog.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import { effects, notice } from '../widgets.js';

/** @typedef {Awaited<ReturnType<typeof fetchChoices>>} Choices */

const HOUR_MS = 3600000;
const REWIND_HOURS = [0, 1, 6, 24, 48];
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
  ['daily', 'Every day'],
  ['weekly', 'Every Sunday'],
  ['monthly', 'On the first of every month'],
];
const ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** @param {Partial<Api.Retention>} keep */
export function retentionText(keep) {
  const rules = PERIODS.filter(([period]) => keep?.[period] > 0);
  return rules.map(([period, label]) => `${keep[period]} ${label.toLowerCase()}`).join(', ');
}

/**
 * Puts the expressions that the form produces into words, and returns others unchanged.
 * @param {string} schedule
 */
export function scheduleText(schedule) {
  const [, minute, hour, days, zone = 'UTC'] = /^(\d+) (\d+) (\S+ \S+ \S+)(?: (\S+))?$/.exec(schedule) ?? [];
  const frequency = days && FREQUENCIES.find(([key]) => DAYS[key] === days);
  if (!frequency) return format.sentence(schedule);
  return `${frequency[1]} at ${hour.padStart(2, '0')}:${minute.padStart(2, '0')} ${zone}`;
}

/** @param {number} ms */
export function rewindText(ms) {
  if (!ms) return 'None';
  return ms % HOUR_MS ? format.count(ms / 60000, 'minute') : format.count(ms / HOUR_MS, 'hour');
}

/** @param {string} target */
export const targetText = (target) => (target === 'cluster' ? 'All guests' : format.sentence(target.replace(':', ' ')));

/**
 * Returns the options of a `select`. An empty schedule means never.
 * @param {...string} schedules
 */
const scheduleOptions = (...schedules) =>
  Array.from(new Set(['', ...schedules]), (schedule) => [schedule, scheduleText(schedule) || 'Never']);

/**
 * The part of the form that chooses times and a retention. The names of its fields begin with `key`.
 * @param {string} label
 * @param {string} key
 * @param {string} schedule
 * @param {Api.Retention} keep
 */
function timing(label, key, schedule, keep) {
  // The present schedule is an option of its own, so that saving the form never moves it to the browser's time zone.
  const options = [
    ...scheduleOptions(schedule, 'hourly'),
    ...FREQUENCIES.map(([frequency, text]) => [`at ${frequency}`, `${text} at …`]),
    ['custom', 'Custom'],
  ];
  /** @param {Values} values */
  const daysOf = (values) => values[key]?.startsWith('at ') && DAYS[values[key].slice(3)];
  /** @param {(typeof PERIODS)[number]} entry */
  const count = ([period, text]) =>
    textField(text, `${key}:${period}`, { type: 'number', min: 0, value: keep?.[period] ?? 0 });
  const cronHint = 'A time zone may follow. The default is UTC.';

  /** @param {Values} values */
  function readSchedule(values) {
    if (values[key] === 'custom') return values[`${key}:cron`].trim();
    if (!daysOf(values)) return values[key];
    const [hour, minute = 0] = values[`${key}:time`].split(':').map(Number);
    return `${minute} ${hour} ${daysOf(values)} ${ZONE}`;
  }

  return {
    /** @param {Values} values */
    fields: (values) => [
      field(label, select(key, options, schedule)),
      daysOf(values) && textField(`Time (${ZONE})`, `${key}:time`, { type: 'time', value: '01:00' }),
      values[key] === 'custom' &&
        textField('Cron expression', `${key}:cron`, { value: schedule || '*/30 * * * *' }, cronHint),
      values[key] && h('fieldset.keep', { key }, h('legend', 'How many to keep'), PERIODS.map(count)),
    ],
    /**
     * @param {Values} values
     * @returns {Api.PlanSnapshots}
     */
    read(values) {
      if (!values[key]) return null;
      const [last, hourly, daily, weekly, monthly, yearly] = PERIODS.map(([name]) => Number(values[`${key}:${name}`]));
      return { schedule: readSchedule(values), keep: { last, hourly, daily, weekly, monthly, yearly } };
    },
  };
}

/**
 * The part of the form for one repository.
 * @param {string} repository
 * @param {Api.PlanSpec} spec
 * @param {Api.PlanSpec} suggested
 */
function backupPart(repository, spec, suggested) {
  const old = spec.backups.find((entry) => entry.repository === repository);
  const initial = old ?? suggested.backups[0];
  const key = `backups:${repository}`;
  const times = timing(`Backups to ${repository}`, key, old?.schedule ?? '', initial?.keep);
  const test = initial?.test_schedule ?? '';
  const tests = scheduleOptions('daily', 'weekly', 'monthly', test);
  return {
    /** @param {Values} values */
    fields: (values) => [
      times.fields(values),
      values[key] && field('Test a restore', select(`${key}:test`, tests, test)),
    ],
    /**
     * @param {Values} values
     * @returns {Api.PlanBackups}
     */
    read(values) {
      if (!values[key]) return null;
      const chosen = values[`${key}:test`] || null;
      // The form lacks the hooks. It must send them again, because the request replaces the whole plan.
      return { ...old, ...times.read(values), repository, test_schedule: chosen, test_hook: chosen && old?.test_hook };
    },
  };
}

/**
 * The part of the form that says to which guests a plan applies.
 * @param {string[]} initial
 * @param {Choices} choices
 */
function targetPart(initial, { projects, classes, guests }) {
  // A plan may name something that does not exist yet.
  const named = initial.filter((target) => target !== 'cluster');
  const others = new Set([
    ...named,
    ...projects.map(({ name }) => `project:${name}`),
    ...classes.map(({ name }) => `class:${name}`),
    ...guests.filter(({ state }) => state !== 'absent').map(({ name }) => `guest:${name}`),
  ]);
  /** @param {string} target */
  const box = (target) => checkbox(targetText(target), `for:${target}`, { checked: initial.includes(target) });
  const list = h('fieldset.choices', { key: 'targets' }, h('legend', 'Apply it to'), Array.from(others, box));
  const hint = 'This includes future guests. A plan for a project, a class or a guest takes precedence.';
  return {
    /** @param {Values} values */
    fields: (values) => [
      checkbox('Apply it to all guests', 'for:cluster', { checked: initial.includes('cluster') }, hint),
      (named.length > 0 || !values['for:cluster']) && list,
    ],
    /** @param {Values} values */
    read: (values) => ['cluster', ...others].filter((target) => values[`for:${target}`]),
  };
}

/** @param {Api.PlanLoss} loss */
function lossText({ guest, minutes, snapshots, backups, oldest_ms: oldest, newest_ms: newest }) {
  const parts = [
    minutes > 0 && format.count(minutes, 'minute'),
    snapshots > 0 && format.count(snapshots, 'snapshot'),
    backups > 0 && format.count(backups, 'backup'),
  ];
  return `${guest}: ${parts.filter(Boolean).join(', ')}, from ${format.minute(oldest)} to ${format.minute(newest)}`;
}

/** @param {Api.PlanPreview} preview */
const consequences = ({ notes, losses }) => [
  effects(...notes.map(format.sentence)),
  losses.length > 0 && notice('warn', 'These points will be deleted', ...losses.map(lossText)),
];

/** @param {Api.PlanPreview} preview */
function estimate({ guests, cost }) {
  if (!guests.length) return h('p', 'It applies to no guest yet, so it costs nothing until there is one.');
  const [data, local, remote] = [cost.data_bytes, cost.cluster_bytes, cost.repository_bytes].map(format.bytes);
  return h(
    'div',
    h('p', `It applies to ${format.count(guests.length, 'guest')} with ${data} of data: ${format.names(guests, 4)}.`),
    h('p', h('strong', 'Likely cost: '), `${local} in the cluster and ${remote} in repositories.`),
    h('small', format.sentence(cost.assumption)),
  );
}

/**
 * Shows the local times of the next runs, by which the user can check a cron expression or a time zone.
 * @param {Api.PlanSpec} spec
 */
async function nextRuns({ snapshots, backups }) {
  /**
   * @param {string} label
   * @param {string} schedule
   */
  async function line(label, schedule) {
    const { runs_ms: runs } = await get('/schedule-preview', { schedule });
    return h('div', h('small', `Next ${label}: ${runs.slice(0, 2).map(format.minute).join(', ')}`));
  }
  const lines = backups.map(({ repository, schedule }) => line(`backups to ${repository}`, schedule));
  return h('div', await Promise.all([snapshots && line('snapshots', snapshots.schedule), ...lines]));
}

/**
 * The preview in the form may lag behind the last keystroke, so the user confirms the losses of a new one.
 * @param {Api.PlanSpec} spec
 * @returns {Promise<string | Dialog>}
 */
async function save(spec) {
  const preview = await request('POST', '/plans/{name}/preview', spec);
  const fields = { ...spec, confirmation: preview.confirmation };
  const run = async () => (await request('PUT', '/plans/{name}', fields)).message;
  if (!preview.losses.length) return run();
  return {
    title: `Shorten plan ${spec.name}`,
    text: 'Deleted points cannot be brought back.',
    fields: consequences(preview),
    confirm: spec.name,
    submit: 'Save and delete',
    run,
  };
}

const fetchChoices = () => getAll('/plans', '/repositories', '/projects', '/classes', '/guests');

/**
 * @param {Api.PlanSpec} spec
 * @param {Choices} choices
 * @param {boolean} isNew
 * @returns {Dialog}
 */
function planDialog(spec, choices, isNew) {
  const { plans, suggested, repositories } = choices;
  const targets = targetPart(spec.applies_to, choices);
  const lengths = [...new Set([...REWIND_HOURS.map((hours) => hours * HOUR_MS), spec.rewind_ms])];
  const rewinds = lengths.sort((a, b) => a - b).map((ms) => [String(ms), rewindText(ms)]);
  const keep = (spec.snapshots ?? suggested.snapshots).keep;
  const snapshots = timing('Snapshots', 'snapshots', spec.snapshots?.schedule ?? '', keep);
  const places = new Set([...spec.backups.map((entry) => entry.repository), ...repositories.map(({ name }) => name)]);
  const backups = Array.from(places, (repository) => backupPart(repository, spec, suggested));

  /**
   * @param {Values} values
   * @returns {Api.PlanSpec}
   */
  function read(values) {
    const entries = backups.map((part) => part.read(values)).filter(Boolean);
    return {
      name: isNew ? values.name.trim() : spec.name,
      applies_to: targets.read(values),
      rewind_ms: Number(values.rewind),
      snapshots: snapshots.read(values),
      backups: entries,
      needs_no_backups: !entries.length && Boolean(values.needsNoBackups),
    };
  }

  /** @param {Api.PlanSpec} wanted */
  function obstacle({ name, applies_to: chosen }) {
    if (!name || !chosen.length) return 'The plan needs a name, and something to apply to.';
    // The request would replace that plan.
    return isNew && plans.some((plan) => plan.spec.name === name) && `Plan ${name} exists. Choose another name.`;
  }

  return {
    title: isNew ? 'Create a plan' : `Edit plan ${spec.name}`,
    text: 'Rewind and snapshots undo a mistake in seconds. Only backups survive the loss of the cluster.',
    fields: (values) => [
      isNew && textField('Name', 'name', { value: spec.name }),
      targets.fields(values),
      field('Rewind', select('rewind', rewinds, String(spec.rewind_ms)), 'For how long every minute is kept.'),
      snapshots.fields(values),
      backups.map((part) => part.fields(values)),
      !backups.some((part) => part.read(values)) &&
        checkbox('These guests need no backups', 'needsNoBackups', { checked: spec.needs_no_backups }),
      !backups.length && notice('warn', 'No backups', 'Add a repository on the Backups page, then edit this plan.'),
    ],
    async preview(values) {
      const message = obstacle(read(values));
      if (message) return h('small', message);
      const preview = await request('POST', '/plans/{name}/preview', read(values));
      return [await nextRuns(read(values)), estimate(preview), consequences(preview)];
    },
    submit: 'Save',
    async run(values) {
      const message = obstacle(read(values));
      if (message) throw { message };
      return save(read(values));
    },
  };
}

export const createPlan = task(async () => {
  const choices = await fetchChoices();
  return planDialog({ ...choices.suggested, name: '', applies_to: [] }, choices, true);
});

/** @type {Task<[name: string]>} */
export const editPlan = task(async (name) => {
  const choices = await fetchChoices();
  const plan = choices.plans.find(({ spec }) => spec.name === name);
  if (!plan) throw { message: `plan ${name} does not exist` };
  return planDialog(plan.spec, choices, false);
});

/** Proposes the suggested plan. If the cluster already has a plan, it proposes only the backups that this lacks. */
export const protectGuests = task(async () => {
  const choices = await fetchChoices();
  const { plans, suggested } = choices;
  const old = plans.find(({ spec }) => spec.applies_to.includes('cluster'))?.spec;
  if (!old) return planDialog(suggested, choices, true);
  return planDialog(old.backups.length ? old : { ...old, backups: suggested.backups }, choices, false);
});

/** @type {Task<[Api.ProtectionPlan]>} */
export const runPlan = task(({ spec: { name }, guests }) => ({
  title: `Back up the guests of plan ${name}`,
  text: `It backs up ${format.names(guests) || 'no guests'}, and then deletes its expired backups.`,
  submit: 'Back up now',
  run: () => request('POST', '/plans/{name}/run', { name }).then(() => `Started the backups of plan ${name}`),
}));

/** @type {Task<[Api.ProtectionPlan]>} */
export const deletePlan = task(({ spec: { name }, guests }) => ({
  title: `Delete plan ${name}`,
  text: `It applies to ${format.names(guests) || 'no guests'}.`,
  fields: effects(
    'Its guests get the plan of their class, their project or the cluster. Without one, they are unprotected.',
    'Its snapshots and backups are kept, and no longer expire.',
  ),
  confirm: name,
  submit: 'Delete',
  run: () => request('DELETE', '/plans/{name}', { name }).then(({ message }) => message),
}));
