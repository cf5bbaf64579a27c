//! The calls about backup policies, and the work that a policy has due.

use super::context::{BackupContext, check_name, invalid};
use super::plan::Plan;
use crate::core::calls::call::Result;
use crate::features::publications;
use errors::{ErrorCode, Failure, exit};
use proto::VolumeId;
use proto::text::{count, format_date};
use schedule::calendar::{HOUR, MINUTE};
use schema::backups::guard::is_in_future;
use schema::backups::state::Task;
use schema::backups::{Schedule, volume_record_name};
use schema::rows::task_work::Work;
use schema::rows::{
    BackupPolicy, BackupWork, DrillResult, DrillWork, Drills, Hooks, MetadataWork, PolicyStatus,
    RepositoryConfig, VolumeStatus,
};
use schema::v1::{self, EventKind};
use std::collections::BTreeSet;

/// A plan starts no more backups or drills after this many volumes, which keeps its commit below the limit of 1 MiB.
const TASKS_MAX: usize = 600;

fn find<'a>(cx: &'a BackupContext, name: &str) -> Result<&'a BackupPolicy> {
    let missing = || {
        Failure::new(ErrorCode::UNKNOWN_BACKUP_POLICY, format!("backup policy {name} does not exist"))
            .fix("blockctl backup policy list")
    };
    Ok(cx.tables.find(name).ok_or_else(missing)?)
}

fn spec(name: &str, policy: &BackupPolicy) -> v1::BackupPolicySpec {
    let hooks = policy.hooks.as_ref();
    let drills = policy.drills.as_ref();
    v1::BackupPolicySpec {
        name: name.into(),
        repository: Some(policy.repository.clone()),
        volumes: policy.volumes.clone(),
        selector: policy.selector.clone(),
        group: policy.group,
        schedule: policy.schedule.text().into(),
        keep: Some(policy.keep.into()),
        keep_local: policy.keep_local,
        freeze: hooks.and_then(|hooks| hooks.freeze.clone()),
        thaw: hooks.and_then(|hooks| hooks.thaw.clone()),
        hook_timeout_ms: hooks.map(|hooks| hooks.timeout_ms),
        drill_schedule: drills.map(|drills| drills.schedule.text().into()),
        drill_command: drills.and_then(|drills| drills.command.clone()),
        drill_timeout_ms: drills.map(|drills| drills.timeout_ms),
        bwlimit: policy.bwlimit,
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
    let policies = cx.tables.named::<BackupPolicy>().map(|(name, policy)| {
        let run: PolicyStatus = cx.tables.value(name).unwrap_or_default();
        let selected = policy.selected_volumes(&volumes).into_iter();
        v1::BackupPolicy {
            spec: Some(spec(name, policy)),
            selected: selected.map(|volume| results(cx, &policy.repository, volume)).collect(),
            last_run_ms: run.run_ms,
            next_run_ms: policy.next_run_ms(&run, cx.now_ms),
            overdue: backups.iter().any(|case| case.policy == name),
            drill_overdue: drills.iter().any(|case| case.policy == name),
        }
    });
    Ok(v1::BackupPolicies { policies: policies.collect() })
}

fn parse(cx: &BackupContext, spec: v1::BackupPolicySpec) -> Result<BackupPolicy> {
    let schedule = |text: &str| {
        Schedule::parse(text).map_err(|error| invalid(error.to_string(), "correct the schedule"))
    };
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
    if spec.drill_command.is_some() && spec.drill_schedule.is_none() {
        return Err(invalid(
            "the policy has a command for drills, but no drills",
            "give a schedule for them",
        ));
    }
    let hooks =
        Hooks { freeze: spec.freeze, thaw: spec.thaw, timeout_ms: spec.hook_timeout_ms.unwrap_or(MINUTE) };
    let drills = |schedule| Drills {
        schedule,
        command: spec.drill_command,
        timeout_ms: spec.drill_timeout_ms.unwrap_or(HOUR),
    };
    Ok(BackupPolicy {
        repository: cx.repository(spec.repository.as_deref())?,
        volumes: spec.volumes,
        selector: spec.selector,
        group: spec.group,
        schedule: schedule(&spec.schedule)?,
        keep: spec.keep.unwrap_or_default().into(),
        keep_local: spec.keep_local,
        hooks: (hooks.freeze.is_some() || hooks.thaw.is_some()).then_some(hooks),
        drills: spec.drill_schedule.as_deref().map(schedule).transpose()?.map(drills),
        bwlimit: spec.bwlimit,
        created_ms: cx.now_ms,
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
    let policy = parse(cx, spec)?;
    let verb = if exists { "Replaced" } else { "Created" };
    policy.check_claims(&cx.volumes())?;
    let volumes = count(policy.selected_volumes(&cx.volumes()).len(), "volume");
    let next = policy.next_run_ms(&PolicyStatus::default(), cx.now_ms).map(format_date).unwrap_or_default();
    let message =
        format!("{verb} backup policy {name}, which now selects {volumes}. It next runs at {next}.");
    Ok(Plan::new(cx)
        .depend_on::<RepositoryConfig>(&policy.repository)
        .put(&name, &policy)
        .report(EventKind::BackupPolicyCreated, message))
}

pub fn delete_backup_policy<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Plan<'a>> {
    let name = &request.name;
    find(cx, name)?;
    let message = format!("Deleted backup policy {name}; its backups and snapshots were kept");
    Ok(Plan::new(cx)
        .delete::<BackupPolicy>(name)
        .delete::<PolicyStatus>(name)
        .report(EventKind::BackupPolicyDeleted, message))
}

/// Every backup gets a task that the caller can follow, even if an equal one is queued.
pub fn run_backup_policy<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Plan<'a>> {
    let name = &request.name;
    let policy = find(cx, &request.name)?;
    Ok(backups(cx, name, policy, new_run(cx, name, policy), &[]))
}

fn new_run(cx: &BackupContext, name: &str, policy: &BackupPolicy) -> PolicyStatus {
    let volumes = policy.selected_volumes(&cx.volumes());
    let mut old: PolicyStatus = cx.tables.value(name).unwrap_or_default();
    old.covered.retain(|id| cx.state.any_volume(*id).is_some());
    old.covered.extend(volumes.iter().filter_map(|name| Some(cx.state.volume_named(name)?.0)));
    PolicyStatus { run_ms: cx.now_ms, unsubmitted: volumes.len() as u64, volumes, ..old }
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
    let selected = BTreeSet::from_iter(
        cx.tables.values::<BackupPolicy>().flat_map(|policy| policy.selected_volumes(&volumes)),
    );
    let names =
        Vec::from_iter(volumes.into_iter().map(|volume| volume.name).filter(|name| !selected.contains(name)));
    let action = format!("change a policy, or run blockctl backup policy release {}", names.first()?);
    let text = format!("No backup policy selects {} any more", proto::text::abbreviate(&names));
    Some(v1::HealthCheck::warning(errors::health_codes::BACKUP_UNCOVERED, text, action))
}

pub fn release_from_backups<'a>(cx: &'a BackupContext, request: v1::NameRequest) -> Result<Plan<'a>> {
    let name = request.name;
    let volume = [cx.volume(crate::core::calls::lookup::find_volume(cx.state, &name)?)];
    if let Some((policy, _)) =
        cx.tables.named::<BackupPolicy>().find(|(_, policy)| !policy.selected_volumes(&volume).is_empty())
    {
        return Err(invalid(
            format!("backup policy {policy} still selects volume {name}"),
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
    let groups = if policy.group && !rest.is_empty() { vec![rest] } else { cx.by_guest(&rest) };
    // The metadata goes first, because it holds the keys of the encrypted volumes.
    let mut works =
        vec![Work::Metadata(MetadataWork { repository: policy.repository.clone(), only_new_keys: true })];
    let mut submitted = 0;
    let mut unsubmitted = 0;
    for members in groups {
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

/// Starts the policy's backups or drills if they are due. A run that was missed is made up for once.
pub fn due<'a>(cx: &'a BackupContext, name: &str, policy: &BackupPolicy) -> Option<Plan<'a>> {
    let never = PolicyStatus::default();
    let run = cx.tables.find(name).unwrap_or(&never);
    let is_due = |time: Option<u64>| time.is_some_and(|time| time <= cx.now_ms);
    if run.unsubmitted > 0 || is_due(policy.next_run_ms(run, cx.now_ms)) {
        // Runs must not pile up behind a slow backup.
        let queued = cx
            .backups()
            .pending_tasks()
            .filter(|task| task.attempts.claims == 0 && !task.cancel_requested)
            .map(|task| &task.work);
        let run = if run.unsubmitted > 0 { run.clone() } else { new_run(cx, name, policy) };
        Some(backups(cx, name, policy, run, &Vec::from_iter(queued)))
    } else if is_due(policy.next_drill_ms(run, cx.now_ms)) {
        drills(cx, name, policy, run)
    } else {
        None
    }
}

fn drills<'a>(
    cx: &'a BackupContext,
    name: &str,
    policy: &BackupPolicy,
    run: &PolicyStatus,
) -> Option<Plan<'a>> {
    let drills = policy.drills.as_ref()?;
    let repository = &policy.repository;
    let mut tested = Vec::from_iter(run.volumes.iter().map(|volume| results(cx, repository, volume.clone())));
    tested.retain(|volume| volume.backup.is_some());
    // Drills wait for the backups that started at the same time, which may be a volume's first.
    let is_own =
        |task: &Task| matches!(&task.work, Work::Backup(work) if work.policy.as_deref() == Some(name));
    if tested.len() < run.volumes.len() && cx.backups().pending_tasks().any(is_own) {
        return None;
    }
    let due_ms = policy.next_drill_ms(run, cx.now_ms)?;
    let drill = |volume: v1::SelectedVolume| {
        Work::Drill(DrillWork {
            repository: repository.clone(),
            backup: volume.volume,
            command: drills.command.clone(),
            timeout_ms: drills.timeout_ms,
            bwlimit: policy.bwlimit,
        })
    };
    // An ended job may stay listed for years. If a wrong clock has dated it, it must not stand in for every later drill.
    let is_of_this_run = |task: &Task| task.created_ms >= due_ms && !is_in_future(task.created_ms, cx.now_ms);
    let started = cx.backups().tasks.values().filter(|task| !task.has_ended() || is_of_this_run(task));
    let started = Vec::from_iter(started.map(|task| &task.work));
    let mut works = tested.into_iter().map(drill).filter(|work| !started.contains(&work));
    let plan = Plan::new(cx).depend_on::<BackupPolicy>(name).start(works.by_ref().take(TASKS_MAX));
    // The drills stay due until all have been started.
    let drill_ms = if works.next().is_none() { cx.now_ms } else { run.drill_ms };
    Some(plan.put(name, &PolicyStatus { drill_ms, ..run.clone() }))
}
