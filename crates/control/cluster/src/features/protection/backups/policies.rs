//! Backup policies, and the actions of their schedules. A *policy* is the part of a protection plan that backs up to one
//! repository. `features/protection/plans/` decides which guests it has.

use super::Leader;
use super::check_writable;
use super::context::BackupContext;
use super::schedules::WAIT_INTERVAL;
use super::transaction::Transaction;
use crate::core::branches::seal::commands::GROUP_MAX;
use crate::core::calls::call::Result;
use crate::core::schedules::action::{Action, Run, Slot, WHOLE_CLUSTER};
use crate::features::protection::plans;
use crate::registry::Context;
use errors::{ErrorCode, Failure};
use protection_rules::backups::state::Task;
use protection_rules::backups::{Schedule, policy_name, volume_record_name};
use proto::compat::FeatureLevel;
use schedule::calendar::{HOUR, MINUTE};
use schema::clock::is_in_future;
use schema::rows::task_work::Work;
use schema::rows::{
    BackupPolicy, BackupWork, DrillWork, Drills, Hooks, MetadataWork, PolicyStatus, RepositoryConfig,
    ScheduleRow, StartBackups, StartDrills, VolumeStatus,
};
use schema::v1;

/// A transaction starts no more backups or drills after this many volumes, which keeps its commit below the limit of 1
/// MiB.
const TASKS_MAX: usize = 600;

/// A backup policy together with the schedule of its backups.
pub struct Policy<'a> {
    name: &'a str,
    settings: &'a BackupPolicy,
    schedule: &'a ScheduleRow,
    last_slot_ms: u64,
}

impl<'a> Policy<'a> {
    pub fn named(cx: &BackupContext<'a>, name: &str) -> Option<Policy<'a>> {
        let (id, schedule) = cx.state.schedule_named::<StartBackups>(name)?;
        Some(Policy {
            name: &schedule.name,
            settings: cx.tables.find(name)?,
            schedule,
            last_slot_ms: cx.state.schedule_run(id, WHOLE_CLUSTER)?.last_slot_ms,
        })
    }

    /// Returns whether the repository comes from a recovery kit, and the old site may still be using it.
    pub fn is_paused(&self, cx: &BackupContext) -> bool {
        check_writable(cx, &self.settings.repository).is_err()
    }

    /// Returns the first slot that has not been run. It is in the past if the backups are late.
    pub fn next_slot_ms(&self) -> Option<u64> {
        self.schedule.next_slot_after(self.last_slot_ms)
    }
}

/// Returns a schedule of a policy. If its times stay the same, a run that is late remains due.
fn schedule_row<A: prost::Name + Default>(cx: &BackupContext, name: &str, text: &str) -> ScheduleRow {
    let times = vec![Schedule::parse(text).expect("the plan has been checked")];
    let unchanged = cx.state.schedule_named::<A>(name).filter(|(_, row)| row.times == times);
    let run = unchanged.and_then(|(id, _)| cx.state.schedule_run(id, WHOLE_CLUSTER));
    ScheduleRow::new(name, times, &A::default(), run.map_or(cx.now_ms, |run| run.last_slot_ms))
}

/// Replaces the policies of the protection plan `owner` with those for `entries`, which must be valid.
pub fn replace<'a>(cx: &'a BackupContext, owner: &str, entries: &[v1::PlanBackups]) -> Transaction<'a> {
    let old = plans::all(cx.state).get(owner).map(|spec| spec.backups.as_slice()).unwrap_or_default();
    let mut transaction = Transaction::new(cx);
    for gone in old.iter().filter(|old| entries.iter().all(|new| new.repository != old.repository)) {
        let name = &policy_name(owner, &gone.repository);
        transaction = transaction
            .delete::<BackupPolicy>(name)
            .delete::<PolicyStatus>(name)
            .remove_schedule::<StartBackups>(name)
            .remove_schedule::<StartDrills>(name);
    }
    for entry in entries.iter().filter(|entry| !old.contains(entry)) {
        let name = &policy_name(owner, &entry.repository);
        let hooks =
            Hooks { freeze: entry.freeze_hook.clone(), thaw: entry.thaw_hook.clone(), timeout_ms: MINUTE };
        let drills = Drills { command: entry.test_hook.clone(), timeout_ms: HOUR };
        let settings = BackupPolicy {
            repository: entry.repository.clone(),
            keep_local: 1,
            hooks: (hooks.freeze.is_some() || hooks.thaw.is_some()).then_some(hooks),
            drills: entry.test_schedule.is_some().then_some(drills),
        };
        let keep = entry.keep.unwrap_or_default().into();
        transaction = transaction
            .depend_on::<RepositoryConfig>(&entry.repository)
            .put(name, &settings)
            .put_schedule(ScheduleRow { keep, ..schedule_row::<StartBackups>(cx, name, &entry.schedule) });
        transaction = match &entry.test_schedule {
            Some(text) => transaction.put_schedule(schedule_row::<StartDrills>(cx, name, text)),
            None => transaction.remove_schedule::<StartDrills>(name),
        };
    }
    transaction
}

/// Starts an extra run of all policies of a protection plan. Every backup gets a task that the caller can follow, even if
/// an equal one is queued. The runs claim no slots.
pub fn run_now<'a>(cx: &'a BackupContext, spec: &v1::PlanSpec) -> Result<Transaction<'a>> {
    let mut transaction = Transaction::new(cx);
    if cx.state.level() < FeatureLevel::V0_4 {
        transaction = transaction.respond(
            "Until the cluster's upgrade is complete, these are manual backups, which never expire"
                .to_owned(),
        );
    }
    for entry in &spec.backups {
        let Some(policy) = Policy::named(cx, &policy_name(&spec.name, &entry.repository)) else { continue };
        // A new run would replace the list of the volumes that the previous one has not reached.
        if cx.tables.find::<PolicyStatus>(policy.name).is_some_and(|run| run.unsubmitted > 0) {
            let message = format!("Plan {} is still starting the backups of its previous run", spec.name);
            let failure = Failure::new(ErrorCode::JOB_RUNNING, message);
            return Err(failure.fix("repeat the request in a few seconds").into());
        }
        let run = PolicyStatus { is_extra: Some(true), ..new_run(cx, &policy) };
        transaction = backups(cx, transaction, &policy, run, &[], TASKS_MAX / spec.backups.len());
    }
    Ok(transaction)
}

fn new_run(cx: &BackupContext, policy: &Policy) -> PolicyStatus {
    let is_owner = |spec: &v1::PlanSpec| policy_name(&spec.name, &policy.settings.repository) == policy.name;
    let mut volumes = Vec::new();
    for (name, &id) in &cx.state.index().volume_names {
        if plans::plan_of(cx.state, id).is_some_and(is_owner) && plans::is_captured(cx.state, id) {
            volumes.push(name.clone());
        }
    }
    PolicyStatus { unsubmitted: volumes.len() as u64, volumes, is_extra: None }
}

/// Adds the next backups of a run to `transaction`, except for those that are `queued`. It adds no guest after `room`
/// volumes.
fn backups<'a>(
    cx: &BackupContext,
    mut transaction: Transaction<'a>,
    policy: &Policy,
    mut run: PolicyStatus,
    queued: &[&Work],
    room: usize,
) -> Transaction<'a> {
    let name = policy.name;
    let policy = policy.settings;
    let is_extra = run.is_extra();
    // A cluster that cannot record an extra run makes manual backups, because those displace no scheduled one either.
    let records_extra = is_extra && cx.state.level() >= FeatureLevel::V0_4;
    let backup = |volumes: &[String]| {
        Work::Backup(BackupWork {
            repository: policy.repository.clone(),
            volumes: volumes.to_vec(),
            policy: (!is_extra).then(|| name.into()),
            extra_run_of: records_extra.then(|| name.into()),
            hooks: policy.hooks.clone(),
            ..BackupWork::default()
        })
    };
    let remaining = usize::try_from(run.unsubmitted).unwrap_or(usize::MAX);
    let rest = run.volumes.split_off(run.volumes.len().saturating_sub(remaining));
    // The metadata goes first, because it holds the keys of the encrypted volumes.
    let mut works =
        vec![Work::Metadata(MetadataWork { repository: policy.repository.clone(), only_new_keys: true })];
    let mut submitted = 0;
    let mut unsubmitted = 0;
    for mut members in cx.by_guest(&rest) {
        // The job of a group that is too large fails in any case, but must fit into the command that starts the others.
        members.truncate(GROUP_MAX + 1);
        if submitted < room {
            submitted += members.len();
            works.push(backup(&members));
        } else {
            unsubmitted += members.len() as u64;
        }
        // This order leaves whole groups at the end of the list, where the next transaction continues.
        run.volumes.extend(members);
    }
    works.retain(|work| !queued.contains(&work));
    transaction = transaction.depend_on::<BackupPolicy>(name).start(works);
    if unsubmitted > 0 {
        transaction = transaction.respond(format!(
            "The backups of {unsubmitted} more volumes follow; blockctl job list shows them"
        ));
    }
    let is_extra = (is_extra && unsubmitted > 0).then_some(true);
    transaction.put(name, &PolicyStatus { unsubmitted, is_extra, ..run })
}

/// Returns the work that no daemon has begun. A run does not repeat it, so that runs do not pile up behind a slow backup.
fn queued_work<'a>(cx: &'a BackupContext) -> Vec<&'a Work> {
    let queued =
        cx.backups().pending_tasks().filter(|task| task.attempts.claims == 0 && !task.cancel_requested);
    queued.map(|task| &task.work).collect()
}

/// Starts more backups of a run that did not fit into one command. Returns `None` if all have been started.
pub fn continue_run<'a>(cx: &'a BackupContext, name: &str, run: &PolicyStatus) -> Option<Transaction<'a>> {
    if run.unsubmitted == 0 {
        return None;
    }
    Some(backups(
        cx,
        Transaction::new(cx),
        &Policy::named(cx, name)?,
        run.clone(),
        &queued_work(cx),
        TASKS_MAX,
    ))
}

/// Returns the policy that owns a slot of the action `A`.
fn policy_of<'a, A: prost::Name>(cx: &BackupContext<'a>, slot: &Slot) -> Option<Policy<'a>> {
    let (_, row) = cx.state.schedules_of::<A>().find(|(id, _)| *id == slot.schedule)?;
    Policy::named(cx, &row.name)
}

impl Action for StartBackups {
    type Owner = Leader;

    fn run(&self, owner: &mut Leader, cx: &mut Context, slot: &Slot) -> Run {
        owner.turns.take(cx, |cx| start_backups(cx, slot))
    }
}

fn start_backups(cx: &BackupContext, slot: &Slot) -> Run {
    let Some(policy) = policy_of::<StartBackups>(cx, slot) else { return Run::Done };
    if policy.is_paused(cx) {
        return Run::Wait { retry: WAIT_INTERVAL, reason: None };
    }
    // A new run would replace the list of the volumes that the previous one has not reached.
    if cx.tables.find::<PolicyStatus>(policy.name).is_some_and(|run| run.unsubmitted > 0) {
        return Run::Wait { retry: WAIT_INTERVAL, reason: None };
    }
    backups(cx, Transaction::new(cx), &policy, new_run(cx, &policy), &queued_work(cx), TASKS_MAX)
        .claim(slot)
        .into_run()
}

impl Action for StartDrills {
    type Owner = Leader;

    fn run(&self, owner: &mut Leader, cx: &mut Context, slot: &Slot) -> Run {
        owner.turns.take(cx, |cx| start_drills(cx, slot))
    }
}

fn start_drills(cx: &BackupContext, slot: &Slot) -> Run {
    let Some(policy) = policy_of::<StartDrills>(cx, slot).filter(|policy| !policy.is_paused(cx)) else {
        return Run::Done;
    };
    let Some(drills) = &policy.settings.drills else { return Run::Done };
    let name = policy.name;
    let repository = &policy.settings.repository;
    let run: PolicyStatus = cx.tables.value(name).unwrap_or_default();
    // Backups that are due go first, because their run selects the volumes to test.
    if run.unsubmitted > 0 || policy.next_slot_ms().is_some_and(|slot_ms| slot_ms <= cx.now_ms) {
        return Run::Wait { retry: WAIT_INTERVAL, reason: None };
    }
    let mut tested = run.volumes.clone();
    tested.retain(|volume| {
        let status = cx.tables.find::<VolumeStatus>(&volume_record_name(repository, volume));
        status.is_some_and(|status| status.last.is_some() && !cx.is_misplaced(status))
    });
    // Drills wait for the backups that started at the same time, which may be a volume's first.
    let is_own = |task: &Task| matches!(&task.work, Work::Backup(work) if work.made_by() == Some(name));
    if tested.len() < run.volumes.len() && cx.backups().pending_tasks().any(is_own) {
        return Run::Wait { retry: WAIT_INTERVAL, reason: None };
    }
    let drill = |volume: String| {
        Work::Drill(DrillWork {
            repository: repository.clone(),
            backup: volume,
            command: drills.command.clone(),
            timeout_ms: drills.timeout_ms,
            bwlimit: None,
        })
    };
    // An ended job may stay listed for years. If a wrong clock has dated it, it must not stand in for every later drill.
    let is_of_this_run =
        |task: &Task| task.created_ms >= slot.slot_ms && !is_in_future(task.created_ms, cx.now_ms);
    let started = cx.backups().tasks.values().filter(|task| !task.has_ended() || is_of_this_run(task));
    let started = Vec::from_iter(started.map(|task| &task.work));
    let mut works = tested.into_iter().map(drill).filter(|work| !started.contains(&work));
    let mut transaction =
        Transaction::new(cx).depend_on::<BackupPolicy>(name).start(works.by_ref().take(TASKS_MAX));
    // The drills stay due until all have been started.
    if works.next().is_none() {
        transaction = transaction.claim(slot);
    }
    transaction.into_run()
}
