//! The calls about backup policies, and the actions of their schedules.

use super::Leader;
use super::context::{BackupContext, check_name, invalid};
use super::plan::Plan;
use super::schedules::WAIT_INTERVAL;
use crate::core::branches::seal::commands::GROUP_MAX;
use crate::core::calls::call::Result;
use crate::core::schedules::action::{Action, Run, Slot, WHOLE_CLUSTER};
use crate::features::publications;
use crate::registry::Context;
use errors::{ErrorCode, Failure, exit};
use proto::VolumeId;
use proto::names::project_of;
use proto::text::{count, format_date};
use schedule::calendar::{HOUR, MINUTE};
use schema::backups::guard::is_in_future;
use schema::backups::state::Task;
use schema::backups::{Schedule, volume_record_name};
use schema::rows::task_work::Work;
use schema::rows::{
    BackupPolicy, BackupWork, DrillResult, DrillWork, Drills, Hooks, MetadataWork, PolicyStatus,
    RepositoryConfig, ScheduleRow, Selection, StartBackups, StartDrills, VolumeStatus,
};
use schema::v1::{self, EventKind};
use std::collections::{BTreeMap, BTreeSet};

/// A plan starts no more backups or drills after this many volumes, which keeps its commit below the limit of 1 MiB.
const TASKS_MAX: usize = 600;

/// A backup policy together with the schedule of its backups.
pub struct Policy<'a> {
    pub name: &'a str,
    pub selection: &'a Selection,
    settings: &'a BackupPolicy,
    schedule: &'a ScheduleRow,
    last_slot_ms: u64,
}

impl<'a> Policy<'a> {
    fn named(cx: &BackupContext<'a>, name: &str) -> Option<Policy<'a>> {
        let (id, schedule) = cx.state.schedule_named::<StartBackups>(name)?;
        Some(Policy {
            name: &schedule.name,
            selection: schedule.selection.as_ref()?,
            settings: cx.tables.find(name)?,
            schedule,
            last_slot_ms: cx.state.schedule_run(id, WHOLE_CLUSTER)?.last_slot_ms,
        })
    }

    /// Returns the first slot that has not been run. It is in the past if the backups are late.
    fn next_slot_ms(&self) -> Option<u64> {
        self.schedule.next_slot_after(self.last_slot_ms)
    }
}

/// Returns all policies, by name.
pub fn all<'a>(cx: &BackupContext<'a>) -> impl Iterator<Item = Policy<'a>> {
    cx.tables.named::<BackupPolicy>().filter_map(move |(name, _)| Policy::named(cx, name))
}

fn find<'a>(cx: &BackupContext<'a>, name: &str) -> Result<Policy<'a>> {
    let missing = || {
        Failure::new(ErrorCode::UNKNOWN_BACKUP_POLICY, format!("backup policy {name} does not exist"))
            .fix("blockctl backup policy list")
    };
    Ok(Policy::named(cx, name).ok_or_else(missing)?)
}

fn spec(cx: &BackupContext, policy: &Policy) -> v1::BackupPolicySpec {
    let settings = policy.settings;
    let hooks = settings.hooks.as_ref();
    let drills = settings.drills.as_ref();
    // `parse_times` gives each schedule exactly one expression.
    let times = |row: &ScheduleRow| row.times.first().map(|times| times.text().to_owned());
    v1::BackupPolicySpec {
        name: policy.name.into(),
        repository: Some(settings.repository.clone()),
        volumes: policy.selection.patterns.clone(),
        selector: policy.selection.selector.clone(),
        group: settings.group,
        schedule: times(policy.schedule).unwrap_or_default(),
        keep: Some(policy.schedule.keep.into()),
        keep_local: settings.keep_local,
        freeze: hooks.and_then(|hooks| hooks.freeze.clone()),
        thaw: hooks.and_then(|hooks| hooks.thaw.clone()),
        hook_timeout_ms: hooks.map(|hooks| hooks.timeout_ms),
        drill_schedule: cx.state.schedule_named::<StartDrills>(policy.name).and_then(|(_, row)| times(row)),
        drill_command: drills.and_then(|drills| drills.command.clone()),
        drill_timeout_ms: drills.map(|drills| drills.timeout_ms),
        bwlimit: settings.bwlimit,
    }
}

fn results(cx: &BackupContext, repository: &str, volume: String) -> v1::SelectedVolume {
    let name = volume_record_name(repository, &volume);
    let status: VolumeStatus =
        cx.tables.value(&name).filter(|status| !cx.is_misplaced(status)).unwrap_or_default();
    v1::SelectedVolume {
        volume,
        backup: status.last.map(|backup| backup.to_api(cx.damaged(repository))),
        failure: status.failure.map(|failure| failure.message),
        drill: cx.tables.find(&name).map(DrillResult::to_api),
    }
}

pub fn list_backup_policies(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::BackupPolicies> {
    let backups = cx.backups().overdue_backups(cx.now_ms);
    let drills = cx.backups().overdue_drills(cx.now_ms);
    let volumes = cx.volumes();
    let policies = all(cx).map(|policy| {
        let name = policy.name;
        let selected = policy.selection.selected_volumes(&volumes).into_iter();
        v1::BackupPolicy {
            spec: Some(spec(cx, &policy)),
            selected: selected.map(|volume| results(cx, &policy.settings.repository, volume)).collect(),
            last_run_ms: cx.tables.find::<PolicyStatus>(name).map_or(0, |run| run.started_ms),
            next_run_ms: policy.next_slot_ms(),
            overdue: backups.iter().any(|case| case.policy == name),
            drill_overdue: drills.iter().any(|case| case.policy == name),
        }
    });
    Ok(v1::BackupPolicies { policies: policies.collect() })
}

fn parse_times(text: &str) -> Result<Vec<Schedule>> {
    let times = Schedule::parse(text).map_err(|error| invalid(error.to_string(), "correct the schedule"))?;
    Ok(vec![times])
}

fn parse_selection(spec: &v1::BackupPolicySpec) -> Result<Selection> {
    if spec.volumes.is_empty() && spec.selector.is_none() {
        return Err(invalid(
            "the policy names no volumes",
            "give a selector or a pattern, such as * for all volumes",
        ));
    }
    for pattern in &spec.volumes {
        schema::backups::check_pattern(pattern, false)
            .map_err(|problem| invalid(problem, "correct the pattern"))?;
    }
    Ok(Selection { patterns: spec.volumes.clone(), selector: spec.selector.clone() })
}

fn parse_settings(cx: &BackupContext, spec: &v1::BackupPolicySpec) -> Result<BackupPolicy> {
    if spec.drill_command.is_some() && spec.drill_schedule.is_none() {
        return Err(invalid(
            "the policy has a command for drills, but no drills",
            "give a schedule for them",
        ));
    }
    let hooks = Hooks {
        freeze: spec.freeze.clone(),
        thaw: spec.thaw.clone(),
        timeout_ms: spec.hook_timeout_ms.unwrap_or(MINUTE),
    };
    let drills =
        Drills { command: spec.drill_command.clone(), timeout_ms: spec.drill_timeout_ms.unwrap_or(HOUR) };
    Ok(BackupPolicy {
        repository: cx.repository(spec.repository.as_deref())?,
        group: spec.group,
        keep_local: spec.keep_local,
        hooks: (hooks.freeze.is_some() || hooks.thaw.is_some()).then_some(hooks),
        drills: spec.drill_schedule.is_some().then_some(drills),
        bwlimit: spec.bwlimit,
    })
}

pub fn set_backup_policy<'a>(cx: &'a BackupContext, request: v1::SetBackupPolicyRequest) -> Result<Plan<'a>> {
    let spec = request.spec.unwrap_or_default();
    let name = spec.name.clone();
    let exists = find(cx, &spec.name).is_ok();
    check_name(&name)?;
    if exists && !request.replace {
        let failure =
            Failure::new(ErrorCode::UNKNOWN_BACKUP_POLICY, format!("backup policy {name} already exists"));
        return Err(failure.with_exit(exit::CONFLICT).fix("add --replace, or choose another name").into());
    }
    let selection = parse_selection(&spec)?;
    let settings = parse_settings(cx, &spec)?;
    let schedule = ScheduleRow {
        keep: spec.keep.unwrap_or_default().into(),
        selection: Some(selection.clone()),
        ..ScheduleRow::new(&name, parse_times(&spec.schedule)?, &StartBackups {}, cx.now_ms)
    };
    let drill_times = spec.drill_schedule.as_deref().map(parse_times).transpose()?;
    let volumes = cx.volumes();
    selection.check_claims(&volumes)?;

    let verb = if exists { "Replaced" } else { "Created" };
    let selected = count(selection.selected_volumes(&volumes).len(), "volume");
    let next = schedule.next_slot_after(cx.now_ms).map(format_date).unwrap_or_default();
    let message =
        format!("{verb} backup policy {name}, which now selects {selected}. It next runs at {next}.");
    let plan = Plan::new(cx)
        .depend_on::<RepositoryConfig>(&settings.repository)
        .put(&name, &settings)
        .put_schedule(schedule)
        .report(EventKind::BackupPolicyCreated, message);
    Ok(match drill_times {
        Some(times) => plan.put_schedule(ScheduleRow::new(&name, times, &StartDrills {}, cx.now_ms)),
        None => plan.remove_schedule::<StartDrills>(&name),
    })
}

pub fn delete_backup_policy<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Plan<'a>> {
    let name = &request.name;
    find(cx, name)?;
    let message = format!("Deleted backup policy {name}; its backups and snapshots were kept");
    Ok(Plan::new(cx)
        .delete::<BackupPolicy>(name)
        .delete::<PolicyStatus>(name)
        .remove_schedule::<StartBackups>(name)
        .remove_schedule::<StartDrills>(name)
        .report(EventKind::BackupPolicyDeleted, message))
}

/// Every backup gets a task that the caller can follow, even if an equal one is queued. The run claims no slot.
pub fn run_backup_policy<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Plan<'a>> {
    let policy = find(cx, &request.name)?;
    Ok(backups(cx, policy.name, policy.settings, new_run(cx, &policy), &[]))
}

fn new_run(cx: &BackupContext, policy: &Policy) -> PolicyStatus {
    let volumes = policy.selection.selected_volumes(&cx.volumes());
    let mut old: PolicyStatus = cx.tables.value(policy.name).unwrap_or_default();
    old.covered.retain(|id| cx.state.any_volume(*id).is_some());
    old.covered.extend(volumes.iter().filter_map(|name| Some(cx.state.volume_named(name)?.0)));
    PolicyStatus { started_ms: cx.now_ms, unsubmitted: volumes.len() as u64, volumes, ..old }
}

/// Warns of the volumes that a policy has backed up, and that none selects now.
pub fn uncovered(cx: &BackupContext) -> Option<v1::HealthCheck> {
    let covered =
        BTreeSet::from_iter(cx.tables.values::<PolicyStatus>().flat_map(|run| &run.covered).copied());
    let is_in_service = |id: &VolumeId| {
        cx.state.volumes().contains_key(id)
            && cx.state.hold(*id).is_none()
            && publications::retired_name(cx.state, *id).is_none()
    };
    let volumes = Vec::from_iter(covered.into_iter().filter(is_in_service).map(|id| cx.volume(id)));
    let selected =
        BTreeSet::from_iter(all(cx).flat_map(|policy| policy.selection.selected_volumes(&volumes)));
    let names =
        Vec::from_iter(volumes.into_iter().map(|volume| volume.name).filter(|name| !selected.contains(name)));
    let action = format!("change a policy, or run blockctl backup policy release {}", names.first()?);
    let text = format!("No backup policy selects {} any more", proto::text::abbreviate(&names));
    Some(v1::HealthCheck::warning(errors::health_codes::BACKUP_UNCOVERED, text, action))
}

pub fn release_from_backups<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Plan<'a>> {
    let name = request.name;
    let volume = [cx.volume(crate::core::calls::lookup::find_volume(cx.state, &name)?)];
    if let Some(policy) = all(cx).find(|policy| !policy.selection.selected_volumes(&volume).is_empty()) {
        return Err(invalid(
            format!("backup policy {} still selects volume {name}", policy.name),
            "first change the policy, or the volume's labels",
        ));
    }
    let mut plan = Plan::new(cx)
        .respond(format!("Volume {name} no longer needs a backup policy; its backups were kept"));
    for mut run in cx.tables.all::<PolicyStatus>() {
        if run.value.covered.remove(&VolumeId(volume[0].id)) {
            plan = plan.put(&run.name, &run.value);
        }
    }
    Ok(plan)
}

/// Splits a group by project. Its members fail together, and any project can give its volumes the selected labels.
fn by_project(volumes: Vec<String>) -> Vec<Vec<String>> {
    let mut groups = BTreeMap::<Option<String>, Vec<String>>::new();
    for name in volumes {
        groups.entry(project_of(&name).map(String::from)).or_default().push(name);
    }
    groups.into_values().collect()
}

/// Starts the next backups of a run, except for those that are `queued`.
fn backups<'a>(
    cx: &'a BackupContext,
    name: &str,
    policy: &BackupPolicy,
    mut run: PolicyStatus,
    queued: &[&Work],
) -> Plan<'a> {
    let backup = |volumes: &[String]| {
        Work::Backup(BackupWork {
            repository: policy.repository.clone(),
            volumes: volumes.to_vec(),
            policy: Some(name.into()),
            hooks: policy.hooks.clone(),
            bwlimit: policy.bwlimit,
            ..BackupWork::default()
        })
    };
    let remaining = usize::try_from(run.unsubmitted).unwrap_or(usize::MAX);
    let rest = run.volumes.split_off(run.volumes.len().saturating_sub(remaining));
    let groups = if policy.group { by_project(rest) } else { cx.by_guest(&rest) };
    // The metadata goes first, because it holds the keys of the encrypted volumes.
    let mut works =
        vec![Work::Metadata(MetadataWork { repository: policy.repository.clone(), only_new_keys: true })];
    let mut submitted = 0;
    let mut unsubmitted = 0;
    for mut members in groups {
        // The job of a group that is too large fails in any case, but must fit into the command that starts the others.
        members.truncate(GROUP_MAX + 1);
        if submitted < TASKS_MAX {
            submitted += members.len();
            works.push(backup(&members));
        } else {
            unsubmitted += members.len() as u64;
        }
        // This order leaves whole groups at the end of the list, where the next plan continues.
        run.volumes.extend(members);
    }
    works.retain(|work| !queued.contains(&work));
    let mut plan = Plan::new(cx).depend_on::<BackupPolicy>(name).start(works);
    if unsubmitted > 0 {
        plan = plan.respond(format!(
            "The backups of {unsubmitted} more volumes follow; blockctl job list shows them"
        ));
    }
    plan.put(name, &PolicyStatus { unsubmitted, ..run })
}

/// Returns the work that no daemon has begun. A run does not repeat it, so that runs do not pile up behind a slow backup.
fn queued_work<'a>(cx: &'a BackupContext) -> Vec<&'a Work> {
    let queued =
        cx.backups().pending_tasks().filter(|task| task.attempts.claims == 0 && !task.cancel_requested);
    queued.map(|task| &task.work).collect()
}

/// Starts more backups of a run that did not fit into one command. Returns `None` if all have been started.
pub fn continue_run<'a>(cx: &'a BackupContext, name: &str, run: &PolicyStatus) -> Option<Plan<'a>> {
    if run.unsubmitted == 0 {
        return None;
    }
    Some(backups(cx, name, cx.tables.find(name)?, run.clone(), &queued_work(cx)))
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
    // A new run would replace the list of the volumes that the previous one has not reached.
    if cx.tables.find::<PolicyStatus>(policy.name).is_some_and(|run| run.unsubmitted > 0) {
        return Run::Wait { retry: WAIT_INTERVAL, reason: None };
    }
    backups(cx, policy.name, policy.settings, new_run(cx, &policy), &queued_work(cx)).claim(slot).into_run()
}

impl Action for StartDrills {
    type Owner = Leader;

    fn run(&self, owner: &mut Leader, cx: &mut Context, slot: &Slot) -> Run {
        owner.turns.take(cx, |cx| start_drills(cx, slot))
    }
}

fn start_drills(cx: &BackupContext, slot: &Slot) -> Run {
    let Some(policy) = policy_of::<StartDrills>(cx, slot) else { return Run::Done };
    let Some(drills) = &policy.settings.drills else { return Run::Done };
    let name = policy.name;
    let repository = &policy.settings.repository;
    let run: PolicyStatus = cx.tables.value(name).unwrap_or_default();
    // Backups that are due go first, because their run selects the volumes to test.
    if run.unsubmitted > 0 || policy.next_slot_ms().is_some_and(|slot_ms| slot_ms <= cx.now_ms) {
        return Run::Wait { retry: WAIT_INTERVAL, reason: None };
    }
    let mut tested = Vec::from_iter(run.volumes.iter().map(|volume| results(cx, repository, volume.clone())));
    tested.retain(|volume| volume.backup.is_some());
    // Drills wait for the backups that started at the same time, which may be a volume's first.
    let is_own =
        |task: &Task| matches!(&task.work, Work::Backup(work) if work.policy.as_deref() == Some(name));
    if tested.len() < run.volumes.len() && cx.backups().pending_tasks().any(is_own) {
        return Run::Wait { retry: WAIT_INTERVAL, reason: None };
    }
    let drill = |volume: v1::SelectedVolume| {
        Work::Drill(DrillWork {
            repository: repository.clone(),
            backup: volume.volume,
            command: drills.command.clone(),
            timeout_ms: drills.timeout_ms,
            bwlimit: policy.settings.bwlimit,
        })
    };
    // An ended job may stay listed for years. If a wrong clock has dated it, it must not stand in for every later drill.
    let is_of_this_run =
        |task: &Task| task.created_ms >= slot.slot_ms && !is_in_future(task.created_ms, cx.now_ms);
    let started = cx.backups().tasks.values().filter(|task| !task.has_ended() || is_of_this_run(task));
    let started = Vec::from_iter(started.map(|task| &task.work));
    let mut works = tested.into_iter().map(drill).filter(|work| !started.contains(&work));
    let mut plan = Plan::new(cx).depend_on::<BackupPolicy>(name).start(works.by_ref().take(TASKS_MAX));
    // The drills stay due until all have been started.
    if works.next().is_none() {
        plan = plan.claim(slot);
    }
    plan.into_run()
}
