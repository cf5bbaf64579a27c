//! The calls that start and cancel backups, restores, drills and the upkeep of repositories.

use super::context::{Context, Result, check_name, invalid};
use super::plan::Plan;
use crate::requests::find_volume;
use backup::{BackupWork, DrillWork, PruneWork, RestoreWork, Retention, VerifyWork, Work};
use meta::records::RecordRefusal;
use meta::refusal::{AdminRefusal, ObjectKind};
use proto::JobId;
use proto::error::{ErrorCode, Failure};
use proto::exit;
use proto::names::project_of;
use schedule::calendar::HOUR;
use schema::v1;
use std::collections::BTreeSet;
use tenancy::roles::privileges::{CANCEL_CLUSTER_JOB, COPY_OUT, DIRECT_BACKUPS};

pub fn start_backup<'a>(cx: &'a Context, request: v1::StartBackupRequest) -> Result<Plan<'a>> {
    let v1::StartBackupRequest { full, metadata, take_over, bwlimit, .. } = request;
    if metadata || take_over || bwlimit.is_some() {
        cx.require(DIRECT_BACKUPS)?;
    }
    let (repository, names) =
        (cx.repository(request.repository.as_deref())?, BTreeSet::from_iter(request.volumes));
    let backup = |volumes, snapshot| {
        Work::Backup(BackupWork {
            repository: repository.clone(),
            volumes,
            snapshot,
            full,
            take_over,
            bwlimit,
            ..BackupWork::default()
        })
    };
    let mut works = Vec::new();
    for name in &names {
        let (volume, snapshot) = name
            .split_once('@')
            .map_or((&**name, None), |(volume, snapshot)| (volume, Some(snapshot.into())));
        find_volume(cx.state, volume)?;
        works.push(backup(vec![volume.into()], snapshot));
    }
    if request.group && names.len() > 1 {
        if names.iter().any(|name| name.contains('@')) {
            return Err(invalid(
                "a backup of a group takes new snapshots",
                "give only volumes, or do not ask for a group",
            ));
        }
        works = vec![backup(Vec::from_iter(names), None)];
    }
    works.extend(metadata.then_some(Work::Metadata { repository, only_new_keys: false }));
    if works.is_empty() {
        return Err(invalid("there is nothing to back up", "name at least one volume"));
    }
    Ok(Plan::new(cx).start(works))
}

pub fn start_restore<'a>(cx: &'a Context, request: v1::StartRestoreRequest) -> Result<Plan<'a>> {
    let v1::StartRestoreRequest { repository, mut backup, name: volume, size, properties, bwlimit, .. } =
        request;
    if !properties.is_empty() || bwlimit.is_some() {
        cx.require(DIRECT_BACKUPS)?;
    }
    let repository = cx.repository(repository.as_deref())?;
    // The daemon would resolve a name later and with the rights of root, so other callers get a backup by its ID.
    if let Err(denial) = cx.require(COPY_OUT) {
        let backups = cx.catalogs(&repository).flat_map(|catalog| &catalog.backups);
        let missing = || {
            Failure::new(
                ErrorCode::BACKUP_NOT_FOUND,
                format!("repository {repository} has no backup {backup}"),
            )
            .fix("blockctl backup list")
        };
        let found =
            backups.filter(|entry| entry.is_named(&backup) && cx.sees(entry)).last().ok_or_else(missing)?;
        if cx
            .origin(found)
            .into_iter()
            .chain([&*found.volume])
            .any(|name| project_of(name) != project_of(&volume))
        {
            return Err(denial);
        }
        backup = found.id.clone();
    }
    if cx.state.volume_named(&volume).is_some() {
        let failure =
            Failure::new(ErrorCode::UNUSABLE_RESTORE_TARGET, format!("volume {volume} already exists"))
                .with_exit(exit::CONFLICT);
        return Err(failure
            .cause("a restore never overwrites a volume")
            .fix("restore under another name, and then rename the volumes")
            .into());
    }
    cx.state.check_new_name(&volume)?;
    Ok(Plan::new(cx).start([Work::Restore(RestoreWork {
        repository,
        backup,
        volume,
        size,
        properties,
        bwlimit,
    })]))
}

pub fn start_drill<'a>(cx: &'a Context, request: v1::StartDrillRequest) -> Result<Plan<'a>> {
    let v1::StartDrillRequest { repository, backup, command, timeout_ms, bwlimit, .. } = request;
    command.as_deref().map(check_name).transpose()?;
    let (repository, timeout_ms) = (cx.repository(repository.as_deref())?, timeout_ms.unwrap_or(HOUR));
    Ok(Plan::new(cx).start([Work::Drill(DrillWork { repository, backup, command, timeout_ms, bwlimit })]))
}

pub fn verify_backups<'a>(cx: &'a Context, request: v1::VerifyBackupsRequest) -> Result<Plan<'a>> {
    let v1::VerifyBackupsRequest { repository, backup, quick, bwlimit, .. } = request;
    let repository = cx.repository(repository.as_deref())?;
    Ok(Plan::new(cx).start([Work::Verify(VerifyWork { repository, backup, quick, bwlimit })]))
}

pub fn prune_backups<'a>(cx: &'a Context, request: v1::PruneBackupsRequest) -> Result<Plan<'a>> {
    let (volume, keep) = (request.volume, Retention::from(request.keep.unwrap_or_default()));
    if volume.is_some() == keep.keeps_all() {
        return Err(invalid(
            "a volume and the --keep-* options belong together",
            "give both, or neither to only free space",
        ));
    }
    let repository = cx.repository(request.repository.as_deref())?;
    Ok(Plan::new(cx).start([Work::Prune(PruneWork { repository, volume, keep })]))
}

pub fn delete_backups<'a>(cx: &'a Context, request: v1::DeleteBackupsRequest) -> Result<Plan<'a>> {
    let repository = cx.repository(request.repository.as_deref())?;
    request.backups.iter().try_for_each(|id| check_name(id))?;
    Ok(Plan::new(cx).start([Work::Delete { repository, backups: request.backups }]))
}

pub fn cancel_job<'a>(cx: &'a Context, request: v1::CancelJobRequest) -> Result<Plan<'a>> {
    let name = JobId(request.id).to_string();
    let Some(task) = cx.records.task(JobId(request.id)) else {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Job, name });
    };
    if !matches!(
        task.work,
        Work::Restore(_) | Work::Backup(BackupWork { policy: None, take_over: false, .. })
    ) {
        cx.require(CANCEL_CLUSTER_JOB)?;
    }
    if task.state.has_ended() {
        return Err(AdminRefusal::JobFinished { name, state: task.state.to_api().to_string() });
    }
    Ok(Plan::new(cx).cancel(task))
}

pub fn submit_work<'a>(cx: &'a Context, request: v1::SubmitWorkRequest) -> Result<Plan<'a>> {
    let work = serde_json::from_str(&request.work)
        .map_err(|error| RecordRefusal::Invalid { problem: error.to_string() })?;
    let mut plan = Plan::new(cx).start([work]);
    for (key, version) in request.expected {
        if cx.state.record(&key).map_or(0, |record| record.version) != version {
            // Planning again would not help, so this is not the refusal after which the I/O layer retries.
            return Err(AdminRefusal::from(RecordRefusal::Conflict { key }).failure().into());
        }
        plan = plan.depend_on(key);
    }
    Ok(request.put.into_iter().fold(plan, |plan, (key, value)| plan.write(key, Some(value))))
}

pub fn discard_record<'a>(cx: &'a Context, request: v1::NameRequest) -> Result<Plan<'a>> {
    let key = request.name;
    if !cx.records.unreadable().contains(&key) {
        return Err(Failure::new(ErrorCode::NOT_FOUND, format!("No such unreadable record: {key}"))
            .fix("blockctl cluster status")
            .into());
    }
    Ok(Plan::new(cx)
        .report("RecordDiscarded", format!("Discarded the unreadable record {key}"))
        .write(key, None))
}
