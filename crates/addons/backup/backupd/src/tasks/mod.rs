//! The code of each kind of task.

mod address;
mod backup;
mod drill;
mod metadata;
mod restore;
mod upkeep;
mod verify;

use crate::tiers::{archive, failover, lifecycle, recall, standby};
use crate::{Error, Job, Outcome, Result, guests, volumes};
use client::backup_rows::Commit;
use errors::{ErrorCode, Failure};
use grpc::v1::{EventKind, JobKind};
use protection_rules::tiers::Tier;
use schema::rows::task_work::Work;
use schema::rows::{BackupWork, PromoteWork, SyncWork};

/// Returns the work for the volumes that its names denoted at its submission. A backup follows a volume that was
/// renamed, and a policy skips one that was deleted. Other work fails in both cases.
async fn for_same_volumes(job: &Job, work: &Work) -> Result<Work> {
    let ids = job.task().volume_ids.clone();
    // A standby knows the ID of its volume.
    if ids.is_empty() || matches!(work.kind(), JobKind::Sync | JobKind::Promote | JobKind::Remove) {
        return Ok(work.clone());
    }
    let volumes = volumes::list(&job.daemon).await?;
    let current =
        |name: &String| Some(volumes.iter().find(|volume| ids.get(name) == Some(&volume.id))?.name.clone());
    let names = Vec::from_iter(work.volumes().iter().filter_map(current));
    match work {
        Work::Backup(backup) if backup.made_by().is_some() || names.len() == backup.volumes.len() => {
            Ok(Work::Backup(BackupWork { volumes: names, ..backup.clone() }))
        }
        _ if names == work.volumes() => Ok(work.clone()),
        _ => Err(Error::new(
            ErrorCode::NOT_FOUND,
            format!("{} was renamed or deleted after the job was queued", work.volumes().join(" or ")),
        )
        .fix("run the command again")),
    }
}

/// Runs one attempt of a task. It may be stopped at any `await`, and run again.
pub async fn run(job: &Job, work: &Work) -> Result<Outcome> {
    match &for_same_volumes(job, work).await? {
        Work::Connect(work) => Box::pin(upkeep::connect(job, &work.repository, work.create)).await,
        Work::Scan(work) => Box::pin(upkeep::scan(job, &work.repository)).await,
        Work::Backup(work) => Box::pin(backup::run(job, work)).await,
        Work::Metadata(work) => Box::pin(metadata::run(job, &work.repository, work.only_new_keys)).await,
        Work::Restore(work) => Box::pin(restore::run(job, work)).await,
        Work::Guest(work) => Box::pin(guests::restore::run(job, work)).await,
        Work::Drill(work) => Box::pin(drill::run(job, work)).await,
        Work::Verify(work) => Box::pin(verify::run(job, work)).await,
        Work::Prune(work) => Box::pin(upkeep::prune(job, work)).await,
        Work::Delete(work) => Box::pin(upkeep::delete(job, work)).await,
        Work::Sync(work) => Box::pin(standby::sync(job, &work.repository, &work.volumes)).await,
        Work::Promote(work) => Box::pin(failover::run(job, work)).await,
        Work::RemoveStandbys(work) => Box::pin(standby::remove(job, &work.volumes)).await,
        Work::Archive(work) => Box::pin(archive::volume(job, &work.volume, work.rule.as_deref())).await,
        Work::ArchiveSnapshot(work) => {
            Box::pin(archive::snapshot(job, &work.volume, &work.snapshot, &work.rule)).await
        }
        Work::Recall(work) if work.abandon => Box::pin(recall::abandon(job, &work.volume)).await,
        Work::Recall(work) => {
            Box::pin(recall::run(job, &work.volume, Tier::from_api(work.tier()), work.skip_damaged)).await
        }
        Work::Lifecycle(_) => Box::pin(lifecycle::run(job)).await,
    }
}

/// Cleans up after a task that has failed for good, or with `None`, that was cancelled. The returned commit is sent
/// with the task's end.
pub async fn clean_up(job: &Job, work: &Work, failure: Option<&Failure>) -> Result<Commit> {
    let mut commit = Commit::new();
    match work {
        Work::Connect(work) => commit = upkeep::forget_unconnected(job, &work.repository).await?,
        Work::Backup(work) => backup::clean_up(job, work, failure).await?,
        Work::Metadata(work) => metadata::clean_up(job, &work.repository, failure).await?,
        // The recovery returns the volume to its safety snapshot.
        Work::Restore(work) if work.in_place.is_some() => restore::unpin(job, &work.repository).await,
        Work::Restore(work) => restore::clean_up(job, work).await?,
        // The restore's own job releases the guest, and logs the failure.
        Work::Guest(_) => return Ok(commit),
        Work::Drill(work) => drill::clean_up(job, work, failure).await?,
        Work::Sync(SyncWork { volumes, .. }) | Work::Promote(PromoteWork { volumes, offline: false, .. }) => {
            Box::pin(standby::clean_up(job, volumes, failure)).await?;
        }
        Work::Archive(work) => commit = Box::pin(archive::clean_up(job, &work.volume)).await?,
        Work::Recall(work) => commit = Box::pin(recall::clean_up(job, &work.volume)).await?,
        Work::Prune(_)
        | Work::Verify(_)
        | Work::Scan(_)
        | Work::Delete(_)
        | Work::Promote(_)
        | Work::RemoveStandbys(_)
        | Work::ArchiveSnapshot(_)
        | Work::Lifecycle(_) => {}
    }
    let Some(failure) = failure else { return Ok(commit) };
    let event = match work.kind() {
        JobKind::Backup => EventKind::BackupFailed,
        JobKind::Restore => EventKind::RestoreFailed,
        JobKind::RestoreTest => EventKind::DrillFailed,
        JobKind::Prune | JobKind::Verify => EventKind::TaskFailed,
        JobKind::Sync | JobKind::Promote | JobKind::Remove => EventKind::StandbyFailed,
        JobKind::Archive | JobKind::Recall | JobKind::Lifecycle => EventKind::LifecycleFailed,
        _ => return Ok(commit),
    };
    Ok(commit
        .warning(event, &format!("Job {} ({}) failed: {}", job.id(), work.describe(), failure.summary())))
}
