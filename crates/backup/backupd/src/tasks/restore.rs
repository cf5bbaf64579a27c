//! Restores a backup into a new volume, which is held until it is complete.

use crate::repositories::{self, Repo};
use crate::transfer;
use crate::volumes::{self, NewVolume};
use crate::{Daemon, Error, Job, Outcome, Result};
use api::v1::EventKind;
use backup::RestoreWork;
use backup::tiers::Start;
use client::records::Commit;
use proto::text::format_size;
use proto::{ErrorCode, exit};
use repository::{Kind, Manifest};
use serde_json::json;

/// The checkpoint with the ID of the backup, so that every attempt restores the same one.
pub const BACKUP: &str = "backup";
/// The checkpoint with the name of the backup's volume.
pub const SOURCE: &str = "source";
/// The checkpoint that is set once the backup has been pinned.
const PINNED: &str = "pinned";
/// The checkpoint that is set once the volume must no longer be deleted.
const COMPLETE: &str = "complete";
/// The checkpoint that is set once the task has found that it had already ended.
const REVIVED: &str = "revived";

const PIN_PREFIX: &str = "task ";
/// The age in seconds at which the pin of a restore or a drill is taken to be abandoned. Each attempt renews it.
const PIN_AGE_MAX: u64 = 30 * 86_400;

fn pin_name(job: &Job) -> String {
    format!("{PIN_PREFIX}{}", job.tag())
}

/// Removes the pins that restores and drills have left, for example because their cluster was lost.
pub async fn remove_abandoned_pins(daemon: &Daemon, repo: &Repo) -> Result<()> {
    let records = daemon.records();
    for pin in repo.pins().await? {
        if pin.name.starts_with(PIN_PREFIX)
            && pin.time.saturating_add(PIN_AGE_MAX) < daemon.now_ms() / 1000
            && records.pending_tasks().all(|task| !pin.name.ends_with(&format!("-{}", task.id)))
        {
            repo.unpin(&pin.backup, &pin.name).await?;
        }
    }
    Ok(())
}

/// Finds the backup of a volume, and pins it until [`unpin`], so that no retention deletes it meanwhile.
pub async fn find_and_pin(job: &Job, repo: &Repo, name: &str) -> Result<Manifest> {
    let manifest =
        repository::cluster::find(repo, &job.recall::<String>(BACKUP).unwrap_or_else(|| name.into())).await?;
    if manifest.kind != Kind::Volume {
        return Err(Error::new(
            ErrorCode::BACKUP_NOT_FOUND,
            format!("backup {} holds a cluster's metadata", manifest.id),
        )
        .with_exit(exit::USAGE)
        .fix("restore it with --to-file, and pass that file to `blockctl cluster restore`"));
    }
    job.note(SOURCE, &manifest.volume);
    job.remember(BACKUP, &manifest.id).await?;
    match repo
        .pin(&manifest.id, &pin_name(job), &format!("cluster {} is restoring it", repo.cluster_name))
        .await
    {
        // A repository that is read-only or full must still be restorable.
        Err(error @ (repository::Error::Denied { .. } | repository::Error::Storage { .. })) => {
            tracing::warn!(%error, "restoring without a pin");
        }
        result => result.map(|()| job.note(PINNED, true))?,
    }
    Ok(manifest)
}

/// Fails if the task has already ended once. A restore of the cluster's metadata brings back the tasks that were
/// running, and a guest may have written to the volume since. The pin tells, because it is not part of the metadata.
async fn check_not_revived(job: &Job, repo: &Repo, volume: &str) -> Result<()> {
    if job.recall(REVIVED) != Some(true)
        && (job.recall(PINNED) != Some(true)
            || job.recall(COMPLETE) == Some(true)
            || repo.pins().await?.iter().any(|pin| pin.name == pin_name(job)))
    {
        return Ok(());
    }
    job.note(REVIVED, true);
    job.remember(COMPLETE, true).await?;
    Err(Error::new(
        ErrorCode::UNUSABLE_RESTORE_TARGET,
        format!("the restore of {volume} had ended before the metadata was restored"),
    )
    .cause("the volume was left as it is, because a guest may have used it since")
    .fix("if that restore had not succeeded, delete the volume"))
}

/// Removes the task's pin. A failure is only logged, because a pin that remains costs nothing but space.
pub async fn unpin(job: &Job, repository: &str) {
    let Some(id) = job.recall::<String>(BACKUP) else { return };
    let unpin =
        async { Ok(repositories::open(&job.daemon, repository).await?.unpin(&id, &pin_name(job)).await?) };
    if let Result::Err(error) = unpin.await {
        tracing::warn!(%error, backup = id, "the backup may remain pinned");
    }
}

pub async fn run(job: &Job, work: &RestoreWork) -> Result<Outcome> {
    let repo = repositories::open(&job.daemon, &work.repository).await?;
    check_not_revived(job, &repo, &work.volume).await?;
    let manifest = find_and_pin(job, &repo, &work.backup).await?;
    let (name, size) = (&work.volume, work.size.unwrap_or(manifest.size));
    if size < manifest.size {
        return Err(Error::new(
            ErrorCode::UNUSABLE_RESTORE_TARGET,
            format!("backup {} does not fit into {size} bytes", manifest.id),
        )
        .with_exit(exit::USAGE)
        .fix(format!("omit --size, or give at least {}", manifest.size)));
    }
    let reason = format!("being restored; to follow that, run: blockctl job wait {}", job.id());
    let spec = transfer::spec_of(&manifest);
    let new = NewVolume {
        name,
        size,
        spec: &spec,
        overrides: &work.properties,
        kind: api::v1::HoldKind::Restoring,
        reason: &reason,
    };
    let volume = volumes::create_held(job, &new).await?;
    let applied = transfer::apply(job, &repo, &manifest, &volume, &Start::Zeroes, work.bwlimit).await?;
    job.remember(COMPLETE, true).await?;
    unpin(job, &work.repository).await;
    let omitted = volumes::omitted_properties(job);
    let mut message = format!(
        "Restored backup {} of {} as volume {name} ({})",
        manifest.id,
        manifest.volume,
        format_size(size)
    );
    if !omitted.is_empty() {
        message += &format!(", without the properties that this cluster refuses: {}", omitted.join(" "));
    }
    let result = json!({
        "backup": manifest.id, "volume": name, "size_bytes": size, "written_bytes": applied.written_bytes,
        "downloaded_bytes": applied.downloaded_bytes, "omitted_properties": omitted,
    });
    let commit = Commit::new().release(volume.id).event(EventKind::BackupRestored, &message);
    Ok(Outcome::new(message, result).with(commit))
}

pub async fn clean_up(job: &Job, work: &RestoreWork) -> Result<()> {
    if job.recall(COMPLETE) != Some(true) {
        volumes::erase_created(job, &work.volume).await?;
    } else if let Some(volume) = volumes::created_volume(job, &work.volume).await? {
        job.commit(Commit::new().release(volume.id)).await?;
    }
    unpin(job, &work.repository).await;
    Ok(())
}
