//! Restores a backup into a new volume, or over the disk from which it was made. The volume is held until it is complete.

use crate::format::{GROUP_MEMBERS, TASK_PIN_PREFIX, tag_suffix};
use crate::repositories::{self, Repo};
use crate::transfer::{Applied, ApplyOptions, UNKNOWN_CONTENTS};
use crate::volumes::{self, HeldVolume, NewVolume};
use crate::{Daemon, Error, Job, Outcome, Result, transfer};
use client::backup_rows::Commit;
use errors::{ErrorCode, exit};
use grpc::v1::{self, EventKind};
use protection_rules::backups::state::Task;
use proto::names::project_of;
use proto::text::{abbreviate, format_size};
use repository::cluster::SKIP_DAMAGED_ADVICE;
use repository::{Kind, Manifest};
use schema::rows::{RestoreResult, RestoreWork, Start};

/// An empty snapshot that exists while the volume is incomplete. The drives record its deletion, so it tells even after
/// a loss of the metadata whether the restore has ended.
const MARKER: &str = "restore-incomplete";
/// The age at which the pin of a restore or a drill is taken to be abandoned. Each attempt renews it.
const PIN_AGE_MAX_MS: u64 = 30 * schedule::calendar::DAY;

fn pin_name(job: &Job) -> String {
    format!("{TASK_PIN_PREFIX}{}", job.tag())
}

/// Removes the pins that restores and drills have left, for example because their cluster was lost.
pub async fn remove_abandoned_pins(daemon: &Daemon, repo: &Repo) -> Result<()> {
    let state = daemon.state();
    for pin in repo.pins().await? {
        if pin.name.starts_with(TASK_PIN_PREFIX)
            && daemon.has_expired(&pin, PIN_AGE_MAX_MS)
            && state.pending_tasks().all(|task| !pin.name.ends_with(&tag_suffix(task.id)))
        {
            repo.unpin(&pin.backup, &pin.name).await?;
        }
    }
    Ok(())
}

/// Finds the backup of a volume, and pins it until [`unpin`], so that no retention deletes it meanwhile.
pub async fn find_and_pin(job: &Job, repo: &Repo, name: &str) -> Result<Manifest> {
    // Every attempt must restore the same backup, even if the volume has a newer one by now.
    let chosen = job.checkpoint().backup;
    let manifest = crate::history::find(&job.daemon, repo, chosen.as_deref().unwrap_or(name)).await?;
    if manifest.kind != Kind::Volume {
        return Err(Error::new(
            ErrorCode::BACKUP_NOT_FOUND,
            format!("backup {} holds a cluster's metadata", manifest.id),
        )
        .with_exit(exit::USAGE)
        .fix("restore it with --to-file, and pass that file to `blockctl recovery restore-metadata`"));
    }
    job.note(|saved| saved.source = Some(manifest.volume.clone()));
    job.remember(|saved| saved.backup = Some(manifest.id.clone())).await?;
    match repo
        .pin(&manifest.id, &pin_name(job), &format!("cluster {} is restoring it", repo.cluster_name))
        .await
    {
        // A repository that is read-only or full must still be restorable. So must a backup that has outlived the
        // announcement of its deletion, as one does that was given up as missing and has returned.
        Err(
            error @ (repository::Error::Denied { .. }
            | repository::Error::Storage { .. }
            | repository::Error::BeingDeleted { .. }),
        ) => {
            tracing::warn!(%error, "restoring without a pin");
        }
        result => result?,
    }
    Ok(manifest)
}

/// Returns the volume's [`MARKER`], if it exists.
async fn marker(job: &Job, volume: &str) -> Result<Option<v1::Snapshot>> {
    match volumes::sealed_snapshot(&job.daemon, volume, MARKER).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => Ok(Some(found?).filter(|snapshot| snapshot.purpose() == v1::SnapshotPurpose::Incomplete)),
    }
}

async fn mark_incomplete(job: &Job, volume: &str) -> Result<()> {
    if marker(job, volume).await?.is_none() {
        let purpose = v1::SnapshotPurpose::Incomplete;
        match volumes::create_snapshots(&job.daemon, &[volume.into()], MARKER, purpose, v1::Marks::default())
            .await
        {
            // The volume may have reached its limit of snapshots, which must not prevent the restore.
            Err(error) if !error.is_temporary() => return Ok(()),
            created => drop(created?),
        }
    }
    job.remember(|saved| saved.is_marked = true).await
}

async fn remove_marker(job: &Job, volume: &str) -> Result<()> {
    match marker(job, volume).await? {
        Some(marker) => volumes::try_delete_snapshot(&job.daemon, &marker).await.map(drop),
        None => Ok(()),
    }
}

/// Returns whether a restore that outdated metadata has brought back had completed its volume.
async fn had_completed(job: &Job, name: &str) -> Result<bool> {
    let volume = volumes::created_volume(job, name).await?.filter(|volume| volume.hold.is_some());
    let Some(volume) = volume else { return Ok(false) };
    let reason = "left over from a restore that may be incomplete; see: blockctl recovery review";
    // This is refused until the drives have reported the volume, and with it the snapshots that it really has.
    match volumes::hold(job, Commit::new(), (volume.id, name), v1::HoldKind::Restoring, reason).await {
        Err(error) if error.failure().code == ErrorCode::VOLUME_FROZEN && job.task().cancel_requested => {
            return Ok(false);
        }
        held => drop(held?),
    }
    Ok(job.checkpoint().is_marked && marker(job, name).await?.is_none())
}

/// Removes the task's pin. A failure is only logged, because a pin that remains costs nothing but space.
pub async fn unpin(job: &Job, repository: &str) {
    let Some(id) = job.checkpoint().backup else { return };
    let unpin =
        async { Ok(repositories::open(&job.daemon, repository).await?.unpin(&id, &pin_name(job)).await?) };
    if let Result::Err(error) = unpin.await {
        tracing::warn!(%error, backup = id, "the backup may remain pinned");
    }
}

/// Returns the volumes that were captured together with a backup's volume, but have no backup of that instant.
async fn unmatched_members(repo: &Repo, manifest: &Manifest) -> Result<Vec<String>> {
    let mut unmatched = Vec::new();
    let Some(members) = manifest.properties.get(GROUP_MEMBERS) else { return Ok(unmatched) };
    for member in members.split(',') {
        let backups = repo.list(Some(member)).await?.backups;
        if !backups.iter().any(|other| other.cluster == manifest.cluster && other.group == manifest.group) {
            unmatched.push(member.to_owned());
        }
    }
    Ok(unmatched)
}

/// Replaces the names outside the project of `volume`. Its members can read the task, and a group can span projects.
fn hide_other_projects(volume: &str, names: &mut [String]) {
    let Some(project) = project_of(volume) else { return };
    for name in names {
        if project_of(name) != Some(project) {
            *name = v1::Relative::outside_project().to_string();
        }
    }
}

/// Becomes the writer of a volume that a recovery has saved and put on hold.
async fn take_over_hold(job: &Job, id: u64, name: &str, reason: &str) -> Result<HeldVolume> {
    // Without the recovery's hold, a guest may have written data that no snapshot has.
    let found = volumes::find(&job.daemon, name).await?.filter(|volume| volume.id == id);
    if found.and_then(|volume| volume.hold).is_none_or(|hold| hold.kind() != v1::HoldKind::Restoring) {
        let message = format!("volume {name} was deleted or released while it was being restored");
        return Err(Error::new(ErrorCode::UNUSABLE_RESTORE_TARGET, message).fix("run the command again"));
    }
    let volume = volumes::hold(job, Commit::new(), (id, name), v1::HoldKind::Restoring, reason).await?;
    volumes::wait_until_ready(&job.daemon, name).await?;
    Ok(volume)
}

async fn write(
    job: &Job,
    repo: &Repo,
    manifest: &Manifest,
    volume: &HeldVolume,
    work: &RestoreWork,
) -> Result<Applied> {
    let compares = work.in_place.is_some();
    let contents = if compares { UNKNOWN_CONTENTS } else { Start::zeroes() };
    let options = ApplyOptions {
        bwlimit: work.bwlimit,
        compares,
        uses_donors: true,
        skips_damaged: work.skips_damaged(),
    };
    transfer::apply(job, repo, manifest, volume, &contents, options).await.map_err(|error| {
        if error.failure().code == ErrorCode::BACKUP_DAMAGED && !work.skips_damaged() {
            error
                .cause("neither the volume, nor a snapshot, nor another backup has that data")
                .fix(SKIP_DAMAGED_ADVICE)
        } else {
            error
        }
    })
}

pub async fn run(job: &Job, work: &RestoreWork) -> Result<Outcome> {
    if job.task().attempts.revived {
        return Err(Task::revival().into());
    }
    let repo = repositories::open(&job.daemon, &work.repository).await?;
    let manifest = find_and_pin(job, &repo, &work.backup).await?;
    let name = &work.volume;
    let size = work.size.unwrap_or(manifest.size);
    if size < manifest.size {
        return Err(Error::new(
            ErrorCode::UNUSABLE_RESTORE_TARGET,
            format!("backup {} does not fit into {size} bytes", manifest.id),
        )
        .with_exit(exit::USAGE)
        .fix(format!("omit --size, or give at least {}", manifest.size)));
    }
    let holder = work.recovery.unwrap_or(job.id());
    let reason = format!("being restored; to follow that, run: blockctl job wait {holder}");
    let spec = transfer::spec_of(&manifest);
    let new = NewVolume {
        name,
        size,
        spec: &spec,
        overrides: &work.properties,
        kind: v1::HoldKind::Restoring,
        reason: &reason,
    };
    let mut unmatched = unmatched_members(&repo, &manifest).await?;
    hide_other_projects(name, &mut unmatched);
    let volume = match work.in_place {
        Some(id) => take_over_hold(job, id, name, &reason).await?,
        None => {
            let volume = volumes::create_held(job, &new).await?;
            mark_incomplete(job, name).await?;
            volume
        }
    };
    let applied = write(job, &repo, &manifest, &volume, work).await?;
    job.check_cancelled().await?;
    // A recovery takes the volume over only from a task that is done, so the cleanup must not leave it behind.
    if work.recovery.is_none() {
        job.remember(|saved| saved.is_complete = true).await?;
    }
    if work.in_place.is_none() {
        remove_marker(job, name).await?;
    }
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
    if let Some(lost) = &applied.lost {
        message += &format!(
            ". Warning: it has lost {lost}. Reads of those bytes, and thus backups, fail until they are overwritten"
        );
    }
    if !unmatched.is_empty() {
        message += &format!(
            ". Warning: the same instant has no backup of {}. For disks that match, restore an earlier backup",
            abbreviate(&unmatched)
        );
    }
    let result = RestoreResult {
        backup: manifest.id.clone(),
        volume: name.clone(),
        volume_id: volume.id,
        size_bytes: size,
        written_bytes: applied.written_bytes,
        downloaded_bytes: applied.downloaded_bytes,
        omitted_properties: omitted,
        unmatched_volumes: unmatched,
        lost: applied.lost,
    };
    let mut commit = Commit::new().event(EventKind::BackupRestored, &message);
    if work.recovery.is_none() {
        commit = commit.release(volume.id);
    }
    Ok(Outcome::new(message, &result).with(commit))
}

pub async fn clean_up(job: &Job, work: &RestoreWork) -> Result<()> {
    let is_revived = job.task().attempts.revived;
    let is_complete =
        job.checkpoint().is_complete || (is_revived && had_completed(job, &work.volume).await?);
    if is_complete && let Some(volume) = volumes::created_volume(job, &work.volume).await? {
        job.commit(Commit::new().release(volume.id)).await?;
        remove_marker(job, &work.volume).await?;
    } else if !is_revived {
        volumes::erase_created(job, &work.volume).await?;
    }
    unpin(job, &work.repository).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_into_a_project_names_only_the_volumes_of_that_project() {
        let mut names = ["lab/log", "shop/db", "db"].map(String::from);
        hide_other_projects("copy", &mut names);
        assert_eq!(names, ["lab/log", "shop/db", "db"]);
        hide_other_projects("lab/copy", &mut names);
        assert_eq!(names, ["lab/log", "(outside the project)", "(outside the project)"]);
    }
}
