//! Snapshots volumes, backs the snapshots up, and applies the retention on both sides.

use super::upkeep::apply_retention;
use crate::repositories::{self, Repo};
use crate::service::millis;
use crate::transfer::{self, BackupOptions};
use crate::{Daemon, Job, Outcome, Result, hooks, volumes};
use client::backup_rows;
use errors::{ErrorCode, Failure};
use grpc::v1::{self, EventKind, Marks, SnapshotPurpose};
use protection_rules::backups::retention::{GroupBackup, expired_snapshots};
use protection_rules::backups::volume_record_name;
use proto::text::format_size;
use schema::rows::{
    BackupPolicy, BackupResult, BackupWork, CatalogEntry, Incident, RepositoryStatus, VolumeStatus,
};
use std::collections::BTreeSet;
use std::time::Instant;

pub async fn run(job: &Job, work: &BackupWork) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let mut names = work.volumes.clone();
    if work.made_by().is_some() {
        // A volume may have been deleted or put on hold while the task was queued.
        let volumes = volumes::list(daemon).await?;
        names.retain(|name| volumes.iter().any(|volume| volume.name == *name && volume.hold.is_none()));
        let joined = joined_disks(job, &names, &volumes).await?;
        names.extend(joined);
    }
    // Waiting for an absent repository would block a restore under the same name from another one.
    if names.is_empty() {
        return Ok(outcome(daemon, work, &[]));
    }
    let snapshots = take_snapshots(job, work, &names).await?;
    let repo = repositories::open(daemon, &work.repository).await?;
    let mut complete = job.checkpoint().complete_backups;
    let mut errors = Vec::new();
    for snapshot in &snapshots {
        let volume = volumes::names(snapshot).0;
        if complete.iter().all(|entry| entry.volume != volume) {
            match back_up(job, &repo, work, &names, snapshot).await {
                Ok(entry) => complete.push(entry),
                Err(error) if error.is_outage() || error.is_lost() => return Err(error),
                // The other volumes of a group are still worth a backup, for example if this one has a bad block.
                Err(error) => {
                    // A policy does not need the backup of a volume that has been deleted meanwhile.
                    if work.made_by().is_none() || volumes::find(daemon, volume).await?.is_some() {
                        errors.push(error);
                    }
                    continue;
                }
            }
            job.remember(|saved| saved.complete_backups.clone_from(&complete)).await?;
        }
        expire_snapshots(daemon, &work.repository, volume).await?;
        repo.refresh_catalog(daemon, Some(volume)).await?;
    }
    // A temporary error takes precedence, so that its volume gets another attempt.
    if let Some(error) = errors.into_iter().min_by_key(|error| !error.is_temporary()) {
        // No backup expires, because the earlier ones are the only ones that show all volumes at one instant.
        return Err(error);
    }
    expire_backups(daemon, &repo, work, &names).await?;
    Ok(outcome(daemon, work, &complete))
}

fn snapshot_name(job: &Job) -> String {
    format!("backup-{}", job.tag())
}

/// Returns the IDs of the other disks that must be captured together with `names`.
fn other_disks(names: &[String], all: &[v1::VolumeSummary]) -> Vec<u64> {
    let guests = BTreeSet::from_iter(
        all.iter().filter(|volume| names.contains(&volume.name)).map(|volume| &volume.guest),
    );
    all.iter()
        .filter(|volume| guests.contains(&volume.guest) && !names.contains(&volume.name))
        .filter(|volume| {
            volume.hold.is_none() && volume.created_by_job.is_none() && volume.retired_name.is_empty()
        })
        .map(|volume| volume.id)
        .collect()
}

/// Returns the disks that the guest has gained while the task was queued, which can take hours. Once the snapshots
/// exist, no further disk can show their instant.
async fn joined_disks(job: &Job, names: &[String], all: &[v1::VolumeSummary]) -> Result<Vec<String>> {
    let Some(first) = names.first() else { return Ok(Vec::new()) };
    let mut joined = job.checkpoint().joined_volumes;
    let present = other_disks(names, all);
    if present != joined {
        match volumes::snapshot(&job.daemon, first, &snapshot_name(job)).await {
            Err(error) if error.is_not_found() => {
                joined = present;
                job.remember(|saved| saved.joined_volumes.clone_from(&joined)).await?;
            }
            taken => drop(taken?),
        }
    }
    Ok(all.iter().filter(|volume| joined.contains(&volume.id)).map(|volume| volume.name.clone()).collect())
}

/// Applies the retention of the job's policy, if it has one.
async fn expire_backups(daemon: &Daemon, repo: &Repo, work: &BackupWork, names: &[String]) -> Result<()> {
    let Some(name) = work.made_by() else { return Ok(()) };
    let Some(retention) = daemon.state().retention(name, &work.repository, daemon.now_ms()) else {
        return Ok(());
    };
    let select = |backups: &[GroupBackup]| {
        let mut expired = retention.expired(backups);
        // Only a scheduled backup may replace a scheduled one, even if the plan has been shortened since its last run.
        if work.extra_run_of.is_some() {
            expired.retain(|index| backups[*index].is_extra);
        }
        expired
    };
    if daemon.may_expire().await? {
        let group = Vec::from_iter(names.iter().map(String::as_str));
        apply_retention(daemon, repo, &group, Some(name), select).await?;
        for volume in group {
            repo.refresh_catalog(daemon, Some(volume)).await?;
        }
    }
    Ok(())
}

fn outcome(daemon: &Daemon, work: &BackupWork, complete: &[CatalogEntry]) -> Outcome {
    let what = match complete {
        [] => return Outcome::new("The volumes no longer need a backup", &BackupResult::default()),
        [entry] => format!("{} to {} as {}", entry.volume, work.repository, entry.id),
        _ => format!("{} volumes to {}", complete.len(), work.repository),
    };
    let sum = |bytes: fn(&CatalogEntry) -> u64| format_size(complete.iter().map(bytes).sum());
    let read = sum(|entry| entry.read_bytes);
    let uploaded = sum(|entry| entry.uploaded_bytes);
    let mut message = format!("Backed up {what} (read {read}, uploaded {uploaded})");
    if let Some(policy) = &work.extra_run_of
        && let Some(retention) = daemon.state().retention(policy, &work.repository, daemon.now_ms())
        && let Some(expiry) = retention.expiry_of_extra(complete[0].taken_ms, 0).describe()
    {
        message += &format!("; this extra backup {expiry}");
    }
    let outcome = Outcome::new(message, &BackupResult { backups: complete.to_vec() });
    // Scheduled backups would crowd everything else out of the event log.
    if work.made_by().is_none() { outcome.logged(EventKind::BackupCreated) } else { outcome }
}

/// Returns the snapshots to back up, and creates them unless an earlier attempt has.
async fn take_snapshots(job: &Job, work: &BackupWork, names: &[String]) -> Result<Vec<v1::Snapshot>> {
    let daemon = &*job.daemon;
    let tag = job.tag();
    let name = work.snapshot.clone().unwrap_or_else(|| snapshot_name(job));
    // Once a volume is backed up, new snapshots would give the other volumes a later instant.
    let may_create = work.snapshot.is_none() && job.checkpoint().complete_backups.is_empty();
    let mut snapshots = Vec::new();
    for volume in names {
        match volumes::sealed_snapshot(daemon, volume, &name).await {
            Ok(snapshot) => snapshots.push(snapshot),
            Err(error) if error.is_not_found() && may_create && snapshots.is_empty() => {
                job.step("taking the snapshot");
                // Only scheduled snapshots count towards `keep_local`, so an extra run displaces none of them.
                let policy = work.policy.clone();
                let marks = Marks { policy, repository: Some(work.repository.clone()), ..Marks::default() };
                let create = volumes::create_snapshots(daemon, names, &name, SnapshotPurpose::Backup, marks);
                return match &work.hooks {
                    Some(hooks) => hooks::while_frozen(&daemon.options, hooks, (&tag, names), create).await,
                    // With hooks, the attempts stay limited, because each one freezes the application.
                    None => create.await.map_err(|error| {
                        let unavailable = [
                            ErrorCode::SNAPSHOT_ABORTED,
                            ErrorCode::GROUP_NOT_READY,
                            ErrorCode::VOLUME_NOT_READY,
                        ];
                        if unavailable.contains(&error.failure().code) { error.outage() } else { error }
                    }),
                };
            }
            Err(error) => return Err(error),
        }
    }
    Ok(snapshots)
}

async fn back_up(
    job: &Job,
    repo: &Repo,
    work: &BackupWork,
    members: &[String],
    snapshot: &v1::Snapshot,
) -> Result<CatalogEntry> {
    let daemon = &*job.daemon;
    let volume = volumes::names(snapshot).0;
    let start = Instant::now();
    if work.take_over {
        repo.promote(volume, &repo.cluster).await?;
    }
    let options = BackupOptions {
        policy: work.policy.clone(),
        extra_run_of: work.extra_run_of.clone(),
        members: members.to_vec(),
        full: work.full,
        bwlimit: work.bwlimit,
        is_current: work.snapshot.is_none(),
        is_only_copy: false,
    };
    let manifest = transfer::back_up(job, repo, snapshot, &options).await?;
    let entry = repo.entry(&manifest);
    if manifest.is_historical() {
        return Ok(entry);
    }
    let finished_ms = daemon.now_ms();
    let duration_ms = millis(start.elapsed());
    let succeed = |status: &mut VolumeStatus| {
        // The backup of an old snapshot does not change the recovery point.
        if work.snapshot.is_none() || status.last.as_ref().is_none_or(|last| last.sequence <= entry.sequence)
        {
            let repository = repo.name.clone();
            let volume = volume.to_owned();
            let last = Some(entry.clone());
            *status = VolumeStatus { repository, volume, last, finished_ms, duration_ms, failure: None };
        }
    };
    backup_rows::update(&daemon.control, &volume_record_name(&repo.name, volume), succeed).await?;
    Ok(entry)
}

async fn expire_snapshots(daemon: &Daemon, repository: &str, volume: &str) -> Result<()> {
    let snapshots = volumes::snapshots(daemon, volume).await?;
    // The daemon's copy of this row may still lack the damage that the task has just recorded.
    let status = backup_rows::get::<RepositoryStatus>(&daemon.control, repository).await?;
    let damaged = status.map(|status| status.value.damaged).unwrap_or_default();
    let state = daemon.state();
    let keep_local =
        |policy: &str| Some(state.value::<BackupPolicy>(policy).filter(|_| !state.is_paused)?.keep_local);
    for snapshot in expired_snapshots(&snapshots, repository, &damaged, keep_local) {
        volumes::try_delete_snapshot(daemon, snapshot).await?;
    }
    Ok(())
}

pub async fn clean_up(job: &Job, work: &BackupWork, failure: Option<&Failure>) -> Result<()> {
    let daemon = &*job.daemon;
    let complete = job.checkpoint().complete_backups;
    let mut volumes = volumes::list(daemon).await?;
    let joined = job.checkpoint().joined_volumes;
    volumes.retain(|volume| {
        (work.volumes.contains(&volume.name) || joined.contains(&volume.id)) && volume.hold.is_none()
    });
    let is_backed_up = |volume: &str| complete.iter().any(|entry| entry.volume == volume);
    // If all have a backup, the retention has failed. No other warning would say that the repository keeps growing.
    let has_retention_failed =
        work.made_by().is_some() && volumes.iter().all(|volume| is_backed_up(&volume.name));
    for v1::VolumeSummary { name: volume, .. } in &volumes {
        if let Some(failure) = failure
            && work.snapshot.is_none()
            && (has_retention_failed || !is_backed_up(volume))
        {
            let incident = Incident { time_ms: daemon.now_ms(), message: failure.summary() };
            let fail = |status: &mut VolumeStatus| {
                status.repository = work.repository.clone();
                status.volume = volume.clone();
                status.failure = Some(incident.clone());
            };
            backup_rows::update(&daemon.control, &volume_record_name(&work.repository, volume), fail).await?;
        }
        expire_snapshots(daemon, &work.repository, volume).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queued_backup_takes_the_new_disks_of_its_guest() {
        let mut all = [(1, "shop"), (2, "shop"), (3, "shop"), (4, "mail")].map(|(id, guest)| {
            v1::VolumeSummary { id, name: format!("disk{id}"), guest: guest.into(), ..Default::default() }
        });
        all[2].hold = Some(v1::Hold::default());
        assert_eq!(other_disks(&["disk1".to_owned()], &all), [2]);
    }
}
