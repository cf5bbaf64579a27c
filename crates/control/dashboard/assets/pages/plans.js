// The protection plans, each with its guests and its problems.

import { get, now, onRevision } from '../api.js';
import { h } from '../dom.js';
import * as format from '../format.js';
import {
  createPlan,
  deletePlan,
  editPlan,
  protectGuests,
  retentionText,
  rewindText,
  runPlan,
  scheduleText,
  targetText,
} from '../tasks/plans.js';
import { adminAction, card, empty, facts, heading, muted, notice } from '../widgets.js';

/** @param {number} ms */
const nextRun = (ms) =>
  h('time', { title: format.timestamp(ms) }, ms > now() ? `in ${format.duration((ms - now()) / 1000)}` : 'Due');

/** @param {Api.PlanSnapshots | Api.PlanBackups} part */
const timing = ({ schedule, keep }) => [scheduleText(schedule), h('p', muted(`Keeps ${retentionText(keep)}`))];

/** @param {Api.PlanBackups} entry */
function backupFact(entry) {
  const test = entry.test_schedule ? scheduleText(entry.test_schedule) : 'Never';
  return [`Backups to ${entry.repository}`, timing(entry), h('p', muted(`Test restore: ${test}`))];
}

/** @param {Api.ProtectionPlan} plan */
function planCard(plan) {
  const { spec, guests, problems } = plan;
  const controls = [
    spec.backups.length > 0 && adminAction('Back up now', () => runPlan(plan), 'small'),
    adminAction('Edit', () => editPlan(spec.name), 'small'),
    adminAction('Delete', () => deletePlan(plan), 'small danger'),
  ];
  const settings = facts(
    ['Applies to', format.names(spec.applies_to.map(targetText)) || muted('Nothing')],
    ['Guests', format.names(guests) || muted('None')],
    ['Rewind', rewindText(spec.rewind_ms)],
    ['Snapshots', spec.snapshots ? timing(spec.snapshots) : 'None'],
    spec.backups.length === 0 && ['Backups', 'None'],
    ...spec.backups.map(backupFact),
    plan.next_snapshot_ms > 0 && ['Next snapshot', nextRun(plan.next_snapshot_ms)],
    plan.next_backup_ms > 0 && ['Next backup', nextRun(plan.next_backup_ms)],
  );
  const warning = problems.length > 0 && notice('warn', 'The plan is behind', ...problems.map(format.sentence));
  return card(spec.name, h('div.controls', controls), h('div.properties.fields', warning, settings));
}

function introduction() {
  const text = 'A plan says how far guests can rewind, which snapshots they keep, and where they are backed up.';
  const button = adminAction('Protect guests', protectGuests, 'primary');
  return h('section.card', empty('plans', 'No plan protects your guests', text, button));
}

export function open() {
  /** @type {Api.ProtectionPlan[]} */
  let plans;
  return {
    title: 'Plans',
    needsLeader: true,
    load: onRevision(async () => {
      ({ plans } = await get('/plans'));
    }),
    view: () => [
      heading({ title: 'Plans' }, adminAction('Create plan', createPlan)),
      plans.length > 0 ? plans.map(planCard) : introduction(),
    ],
  };
}
