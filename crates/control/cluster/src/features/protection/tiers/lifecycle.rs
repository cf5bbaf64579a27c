//! The calls about lifecycle rules, and their hourly run.

use super::Leader;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::commands::op::Op;
use crate::core::schedules::action::{self, Run, Slot};
use crate::core::sessions::in_use::Part;
use crate::features::protection::backups::backup_state;
use crate::features::protection::backups::context::{BackupContext, check_name};
use crate::features::protection::backups::transaction::Transaction;
use crate::features::protection::snapshots::status::snapshot_views;
use crate::registry::Context;
use crate::stored::{SnapshotDelete, StartLifecycle, VolumeTrash};
use errors::{ErrorCode, Failure};
use protection_rules::backups::state::Stored;
use protection_rules::tiers::evaluation::{Inventory, Step};
use protection_rules::tiers::{Action, RuleMeaning, Tier};
use proto::{Span, VolumeId};
use schedule::Schedule;
use schedule::calendar::{HOUR, MINUTE};
use schema::rows::task_work::Work;
use schema::rows::{LifecycleWork, Rule, ScheduleRow};
use schema::v1::{self, EventKind};

/// The name of the one schedule of all rules. It exists while there is a rule.
const SCHEDULE_NAME: &str = "lifecycle";

/// A rule skips an object that is being read, so the rules avoid the round minutes at which most backups start.
const TIMES: &str = "43 * * * *";

fn find(cx: &BackupContext, name: &str) -> Result<Stored<Rule>> {
    let missing = || {
        Failure::new(ErrorCode::NOT_FOUND, format!("No such rule: {name}"))
            .fix("blockctl lifecycle rule list")
    };
    Ok(cx.tables.get(name).ok_or_else(missing)?)
}

fn enabled(cx: &BackupContext) -> Vec<Stored<Rule>> {
    cx.tables
        .all::<Rule>()
        .into_iter()
        .filter(|rule| rule.value.spec.enabled && rule.value.spec.validate().is_ok())
        .collect()
}

pub fn list_lifecycle_rules(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::LifecycleRules> {
    Ok(v1::LifecycleRules { rules: cx.tables.values::<Rule>().map(|rule| rule.spec.clone()).collect() })
}

pub fn set_lifecycle_rule<'a>(
    cx: &'a BackupContext,
    request: v1::SetLifecycleRuleRequest,
) -> Result<Transaction<'a>> {
    let spec = request.rule.unwrap_or_default();
    let name = &spec.name;
    check_name(name)?;
    let refusal = |cause: &str| {
        Failure::new(ErrorCode::INVALID_TIER_OR_RULE, format!("rule {name} is not valid"))
            .cause(cause)
            .fix("blockctl lifecycle rule set --help")
    };
    spec.validate().map_err(refusal)?;
    spec.check_pattern().map_err(|cause| refusal(&cause))?;
    let hourly = Schedule::parse(TIMES).expect("the text is valid");
    let transaction = Transaction::new(cx)
        .put_schedule(ScheduleRow::new(SCHEDULE_NAME, vec![hourly], &StartLifecycle {}, cx.now_ms))
        .report(EventKind::LifecycleRuleSet, format!("Set rule {name}: {}", spec.describe()));
    Ok(transaction.put(name, &Rule { spec: spec.clone(), changed_ms: cx.now_ms }))
}

pub fn enable_lifecycle_rule<'a>(
    cx: &'a BackupContext,
    request: v1::EnableLifecycleRuleRequest,
) -> Result<Transaction<'a>> {
    let v1::EnableLifecycleRuleRequest { name, enabled, .. } = request;
    let spec = v1::LifecycleRule { enabled, ..find(cx, &name)?.value.spec };
    let rule = Rule { spec, changed_ms: cx.now_ms };
    let verb = if enabled { "Enabled" } else { "Disabled" };
    Ok(Transaction::new(cx)
        .put(&name, &rule)
        .report(EventKind::LifecycleRuleSet, format!("{verb} rule {name}")))
}

pub fn delete_lifecycle_rule<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Transaction<'a>> {
    let name = find(cx, &request.name)?.name;
    let mut transaction = Transaction::new(cx).delete::<Rule>(&name);
    if cx.tables.named::<Rule>().all(|(other, _)| other == name) {
        transaction = transaction.remove_schedule::<StartLifecycle>(SCHEDULE_NAME);
    }
    Ok(transaction.report(EventKind::LifecycleRuleDeleted, format!("Deleted rule {name}")))
}

/// Returns why a step must not be taken now.
fn obstacle(cx: &BackupContext, step: &Step) -> Option<String> {
    match step.action {
        _ if step.obstacle.is_some() => step.obstacle.clone(),
        _ if cx.state.is_paused() => Some("the metadata was restored; see blockctl recovery review".into()),
        _ if !cx.core.clock_is_trusted(cx.state) => {
            Some("the hosts have not confirmed the leader's clock".into())
        }
        _ if !cx.state.is_clock_steady(cx.now_ms) => Some("the clock has jumped within the last hour".into()),
        _ if step.snapshot.is_some() => {
            let volume = VolumeId(step.volume_id);
            let (key, _) = cx.state.snapshot_named(volume, step.snapshot.as_deref()?)?;
            cx.state.check_unused(volume, Part::Snapshot(key)).is_err().then(|| "it is being read".into())
        }
        Action::Move(Tier::Hot | Tier::Warm) => None,
        Action::Delete if cx.state.settings().trash_ms == 0 => {
            Some("the cluster has no trash (trash=0)".into())
        }
        _ => cx.check_unneeded(VolumeId(step.volume_id)).err().map(|refusal| refusal.failure().message),
    }
}

pub fn plan_lifecycle(cx: &BackupContext, request: v1::PlanLifecycleRequest) -> Result<v1::LifecyclePlan> {
    let rules = match &request.rule {
        Some(name) => vec![find(cx, name)?],
        None => enabled(cx),
    };
    let steps = cx.inventory().evaluate(
        &rules,
        &snapshot_views(cx.state, None),
        cx.now_ms.saturating_add(request.later_ms),
    );
    let steps = steps.iter().map(|step| v1::LifecycleStep { obstacle: obstacle(cx, step), ..step.to_api() });
    Ok(v1::LifecyclePlan { steps: steps.collect() })
}

pub fn run_lifecycle<'a>(cx: &'a BackupContext, _: v1::ActionRequest) -> Result<Transaction<'a>> {
    Ok(Transaction::new(cx).start([Work::Lifecycle(LifecycleWork {})]))
}

/// Deletes an object if the rule asks for that now. The daemon's evaluation may be old, and the name may have been
/// reused.
pub fn delete_by_rule(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::DeleteByRuleRequest,
) -> Result<Reply<v1::Accepted>> {
    let cx = &BackupContext::new(cx.core, cx.state, Some(call));
    let v1::DeleteByRuleRequest { rule, object, .. } = request;
    let volume =
        crate::core::calls::lookup::find_volume(cx.state, object.split('@').next().unwrap_or_default())?;
    let inventory = Inventory { records: backup_state(cx.state), volumes: vec![cx.volume(volume)] };
    let steps = inventory.evaluate(&[find(cx, &rule)?], &snapshot_views(cx.state, Some(volume)), cx.now_ms);
    let is_enabled = enabled(cx).iter().any(|other| other.name == rule);
    let is_due = |step: &Step| {
        is_enabled && step.object() == object && step.action == Action::Delete && obstacle(cx, step).is_none()
    };
    let changed = || schema::refusal::AdminRefusal::Changed { name: object.clone() };
    let op = match steps.into_iter().find(is_due).ok_or_else(changed)?.snapshot {
        None => Op::from(VolumeTrash { volume, force: None, with_snapshots: true, allow_clones: false }),
        Some(name) => {
            let ((branch, generation), _) = cx.state.snapshot_named(volume, &name).ok_or_else(changed)?;
            Op::from(SnapshotDelete { branch, generation, name })
        }
    };
    // As a transaction, the deletion waits for a change of the rule that is in flight, and is then decided again.
    Ok(Reply::Transaction(op))
}

impl action::Action for StartLifecycle {
    type Owner = Leader;

    fn run(&self, _: &mut Leader, cx: &mut Context, slot: &Slot) -> Run {
        let cx = &BackupContext::new(cx.core, cx.state, None);
        let rules = enabled(cx);
        // A changed rule waits for an hour, in which its author can try it with a dry run.
        if rules.iter().any(|rule| cx.now_ms.abs_diff(rule.value.changed_ms) < HOUR) {
            return Run::Wait { retry: Span::millis(MINUTE), reason: None };
        }
        if rules.is_empty() || !may_have_steps(cx, rules) {
            return Run::Done;
        }
        Transaction::new(cx).start_unless_pending([Work::Lifecycle(LifecycleWork {})]).claim(slot).into_run()
    }
}

/// Returns whether a run of these rules may find something to do.
fn may_have_steps(cx: &BackupContext, mut rules: Vec<Stored<Rule>>) -> bool {
    // The sizes are not known here, so each rule is tried alone and without them. The run asks for the exact steps.
    rules.iter_mut().for_each(|rule| rule.value.spec.min_bytes = None);
    let inventory = cx.inventory();
    let snapshots = snapshot_views(cx.state, None);
    let mut steps = rules.chunks(1).flat_map(|rule| inventory.evaluate(rule, &snapshots, cx.now_ms));
    steps.any(|step| obstacle(cx, &step).is_none())
}
