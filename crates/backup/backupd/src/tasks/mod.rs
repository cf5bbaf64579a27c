//! The code of each kind of task.

mod address;
mod backup;
mod drill;
mod metadata;
mod restore;
mod upkeep;

use crate::{Error, Job, Outcome, Result, tiers, volumes};
use api::v1::{EventKind, JobKind};
use client::records::Commit;
use errors::{ErrorCode, Failure};
use schema::backups::{BackupWork, Work};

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
        Work::Backup(backup) if backup.policy.is_some() || names.len() == backup.volumes.len() => {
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

/// Runs one attempt of a task.
pub async fn run(job: &Job, work: &Work) -> Result<Outcome> {
    match &for_same_volumes(job, work).await? {
        Work::Connect { repository, create } => Box::pin(upkeep::connect(job, repository, *create)).await,
        Work::Scan { repository } => Box::pin(upkeep::scan(job, repository)).await,
        Work::Backup(work) => Box::pin(backup::run(job, work)).await,
        Work::Metadata { repository, only_new_keys } => {
            Box::pin(metadata::run(job, repository, *only_new_keys)).await
        }
        Work::Restore(work) => Box::pin(restore::run(job, work)).await,
        Work::Drill(work) => Box::pin(drill::run(job, work)).await,
        Work::Verify(work) => Box::pin(upkeep::verify(job, work)).await,
        Work::Prune(work) => Box::pin(upkeep::prune(job, work)).await,
        Work::Delete { repository, backups } => Box::pin(upkeep::delete(job, repository, backups)).await,
        Work::Tier(work) => Box::pin(tiers::run(job, work)).await,
    }
}

/// Cleans up after a task that has failed for good, or with `None`, that was cancelled. The returned commit is sent
/// with the task's end.
pub async fn clean_up(job: &Job, work: &Work, failure: Option<&Failure>) -> Result<Commit> {
    let mut commit = Commit::new();
    match work {
        Work::Connect { repository, .. } => commit = upkeep::forget_unconnected(job, repository).await?,
        Work::Backup(work) => backup::clean_up(job, work, failure).await?,
        Work::Metadata { repository, .. } => metadata::clean_up(job, repository, failure).await?,
        Work::Restore(work) => restore::clean_up(job, work).await?,
        Work::Drill(work) => drill::clean_up(job, work, failure).await?,
        Work::Tier(work) => commit = Box::pin(tiers::clean_up(job, work, failure)).await?,
        Work::Prune(_) | Work::Verify(_) | Work::Scan { .. } | Work::Delete { .. } => {}
    }
    let Some(failure) = failure else { return Ok(commit) };
    let event = match work.kind() {
        JobKind::Backup => EventKind::BackupFailed,
        JobKind::Restore => EventKind::RestoreFailed,
        JobKind::Drill => EventKind::DrillFailed,
        JobKind::Prune | JobKind::Verify => EventKind::TaskFailed,
        JobKind::Sync | JobKind::Promote | JobKind::Remove => EventKind::StandbyFailed,
        JobKind::Archive | JobKind::Recall | JobKind::Lifecycle => EventKind::LifecycleFailed,
        _ => return Ok(commit),
    };
    Ok(commit
        .warning(event, &format!("Job {} ({}) failed: {}", job.id(), work.describe(), failure.summary())))
}
