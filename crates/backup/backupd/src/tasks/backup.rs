//! Snapshots volumes, backs the snapshots up, and applies the retention on both sides.

use super::upkeep::apply_retention;
use crate::repositories::{self, Repo};
use crate::service::millis;
use crate::transfer::{self, BackupOptions};
use crate::{Daemon, Error, Job, Outcome, Result, hooks, volumes};
use api::v1;
use backup::{BackupWork, CatalogEntry, Incident, Policy, VolumeStatus, labels, volume_record_name};
use client::records::{self, Commit};
use proto::error::{ErrorCode, Failure};
use proto::exit;
use proto::text::format_size;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Instant;

/// The checkpoint with the backups that are complete.
const COMPLETE: &str = "complete";

pub async fn run(job: &Job, work: &BackupWork) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let mut names = work.volumes.clone();
    if work.policy.is_some() {
        // A volume may have been deleted or put on hold while the task was queued.
        let volumes = volumes::list(daemon).await?;
        names.retain(|name| volumes.iter().any(|volume| volume.name == *name && volume.hold.is_none()));
    }
    let snapshots = take_snapshots(job, work, &names).await?;
    let repo = repositories::open(daemon, &work.repository).await?;
    let mut complete: Vec<CatalogEntry> = job.recall(COMPLETE).unwrap_or_default();
    let mut first_error = None;
    for snapshot in &snapshots {
        let volume = volumes::names(snapshot).0;
        if complete.iter().all(|entry| entry.volume != volume) {
            match back_up(job, &repo, work, snapshot).await {
                Ok(entry) => complete.push(entry),
                // The other volumes of a group are still worth a backup.
                Err(error) if !error.is_temporary() && !error.is_lost() => {
                    first_error.get_or_insert(error);
                    continue;
                }
                Err(error) => return Err(error),
            }
            job.remember(COMPLETE, &complete).await?;
        }
        expire_snapshots(daemon, &work.repository, volume).await?;
        let policy =
            work.policy.as_deref().and_then(|name| Some((name, daemon.records().value::<Policy>(name)?)));
        if let Some((name, policy)) = policy.filter(|(_, policy)| policy.repository == work.repository) {
            apply_retention(daemon, &repo, volume, Some(name), &policy.keep).await?;
        }
        repo.refresh_catalog(daemon, Some(volume)).await?;
    }
    first_error.map_or_else(|| Ok(outcome(work, &complete)), Err)
}

fn outcome(work: &BackupWork, complete: &[CatalogEntry]) -> Outcome {
    let what = match complete {
        [] => return Outcome::new("The volumes no longer need a backup", json!({"backups": []})),
        [entry] => format!("{} to {} as {}", entry.volume, work.repository, entry.id),
        _ => format!("{} volumes to {}", complete.len(), work.repository),
    };
    let sum = |bytes: fn(&CatalogEntry) -> u64| format_size(complete.iter().map(bytes).sum());
    let (read, uploaded) = (sum(|entry| entry.read_bytes), sum(|entry| entry.uploaded_bytes));
    let message = format!("Backed up {what} (read {read}, uploaded {uploaded})");
    // Scheduled backups would crowd everything else out of the event log.
    let commit =
        if work.policy.is_none() { Commit::new().event("BackupCreated", &message) } else { Commit::new() };
    Outcome::new(message, json!({"backups": complete})).with(commit)
}

/// Returns the snapshots to back up, and creates them unless an earlier attempt has.
async fn take_snapshots(job: &Job, work: &BackupWork, names: &[String]) -> Result<Vec<v1::Snapshot>> {
    let (daemon, tag) = (&*job.daemon, job.tag());
    let name = work.snapshot.clone().unwrap_or_else(|| format!("backup-{tag}"));
    let mut snapshots = Vec::new();
    for volume in names {
        match volumes::snapshot(daemon, volume, &name).await {
            Ok(snapshot) if snapshot.sealed => snapshots.push(snapshot),
            Ok(_) => {
                let message = format!("snapshot {volume}@{name} is still being created");
                return Err(Error::new(ErrorCode::TRANSFER_FAILED, message)
                    .with_exit(exit::STATE)
                    .temporary());
            }
            Err(error) if error.is_not_found() && work.snapshot.is_none() && snapshots.is_empty() => {
                job.step("taking the snapshot");
                let policy = work.policy.as_deref().unwrap_or_default();
                let labels = [(labels::MANAGED, policy), (labels::MANAGED_FOR, &work.repository)];
                let create = volumes::create_snapshots(daemon, names, &name, &labels);
                return match &work.hooks {
                    Some(hooks) => hooks::while_frozen(&daemon.options, hooks, (&tag, names), create).await,
                    None => create.await,
                };
            }
            Err(error) => return Err(error),
        }
    }
    Ok(snapshots)
}

async fn back_up(job: &Job, repo: &Repo, work: &BackupWork, snapshot: &v1::Snapshot) -> Result<CatalogEntry> {
    let (daemon, volume, start) = (&*job.daemon, volumes::names(snapshot).0, Instant::now());
    if work.take_over {
        repo.promote(volume, &repo.cluster).await?;
    }
    let options = BackupOptions {
        policy: work.policy.clone(),
        members: work.volumes.clone(),
        full: work.full,
        bwlimit: work.bwlimit,
        is_current: work.snapshot.is_none(),
    };
    let manifest = transfer::back_up(job, repo, snapshot, &options).await?;
    let entry = repository::cluster::entry(&manifest, false);
    if manifest.is_historical() {
        return Ok(entry);
    }
    let (finished_ms, duration_ms) = (daemon.now_ms(), millis(start.elapsed()));
    let succeed = |status: &mut VolumeStatus| {
        // The backup of an old snapshot does not change the recovery point.
        if work.snapshot.is_none() || status.last.as_ref().is_none_or(|last| last.taken_ms <= entry.taken_ms)
        {
            let (repository, volume, last) = (repo.name.clone(), volume.to_owned(), Some(entry.clone()));
            *status = VolumeStatus { repository, volume, last, finished_ms, duration_ms, failure: None };
        }
    };
    records::update(&daemon.control, &volume_record_name(&repo.name, volume), succeed).await?;
    Ok(entry)
}

/// Returns those of a volume's snapshots, given oldest first, that were made for `repository` and are not retained.
/// `keep_local` gives the number that a policy retains.
fn expired<'a>(
    snapshots: &'a [v1::Snapshot],
    repository: &str,
    keep_local: impl Fn(&str) -> u32,
) -> Vec<&'a v1::Snapshot> {
    let key = labels::equals_backup(repository);
    let base = snapshots.iter().rfind(|snapshot| volumes::label(snapshot, &key).is_some());
    let mut newer: BTreeMap<&str, u32> = BTreeMap::new();
    let mut is_expired = |snapshot: &'a v1::Snapshot| {
        let Some(policy) = volumes::label(snapshot, labels::MANAGED) else { return false };
        if volumes::label(snapshot, labels::MANAGED_FOR) != Some(repository) {
            return false;
        }
        let count = newer.entry(policy).or_default();
        *count += 1;
        let is_base_elsewhere = snapshot
            .labels
            .keys()
            .any(|label| label.starts_with(labels::EQUALS_BACKUP_PREFIX) && *label != key);
        *count > keep_local(policy) && base != Some(snapshot) && !is_base_elsewhere
    };
    snapshots.iter().rev().filter(|snapshot| is_expired(snapshot)).collect()
}

async fn expire_snapshots(daemon: &Daemon, repository: &str, volume: &str) -> Result<()> {
    let (snapshots, records) = (volumes::snapshots(daemon, volume).await?, daemon.records());
    // The snapshots of a policy that was deleted are left to the administrator.
    let keep_local = |policy: &str| match policy {
        "" => 0,
        name => records.value::<Policy>(name).map_or(u32::MAX, |policy| policy.keep_local),
    };
    for snapshot in expired(&snapshots, repository, keep_local) {
        volumes::try_delete_snapshot(daemon, snapshot).await?;
    }
    Ok(())
}

pub async fn clean_up(job: &Job, work: &BackupWork, failure: Option<&Failure>) -> Result<()> {
    let daemon = &*job.daemon;
    let complete: Vec<CatalogEntry> = job.recall(COMPLETE).unwrap_or_default();
    let mut volumes = volumes::list(daemon).await?;
    volumes.retain(|volume| work.volumes.contains(&volume.name) && volume.hold.is_none());
    for v1::VolumeSummary { name: volume, .. } in &volumes {
        if let Some(failure) = failure
            && work.snapshot.is_none()
            && complete.iter().all(|entry| entry.volume != *volume)
        {
            let incident = Incident { time_ms: daemon.now_ms(), message: failure.summary() };
            let fail = |status: &mut VolumeStatus| {
                (status.repository, status.volume) = (work.repository.clone(), volume.clone());
                status.failure = Some(incident.clone());
            };
            records::update(&daemon.control, &volume_record_name(&work.repository, volume), fail).await?;
        }
        expire_snapshots(daemon, &work.repository, volume).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_snapshots_expire_and_never_the_base() {
        let snapshot =
            |(generation, (policy, repository, backed_up_to)): (u32, (Option<&str>, &str, &str))| {
                let mut labels = vec![(labels::MANAGED_FOR.to_owned(), repository)];
                labels.extend(policy.map(|policy| (labels::MANAGED.to_owned(), policy)));
                labels
                    .extend(backed_up_to.split_whitespace().map(|name| (labels::equals_backup(name), "id")));
                let labels = labels.into_iter().map(|(key, value)| (key, value.into())).collect();
                v1::Snapshot { generation, labels, ..Default::default() }
            };
        let history = [
            (None, "r", "r"),
            (Some("p"), "other", "other"),
            (Some("p"), "r", "r other"),
            (Some("p"), "r", "r"),
            (Some(""), "r", "r"),
            // This is the base, and the later backups have failed.
            (Some("p"), "r", "r"),
            (Some("p"), "r", ""),
            (Some("p"), "r", ""),
        ];
        let snapshots: Vec<_> = (0..).zip(history).map(snapshot).collect();
        let expired = expired(&snapshots, "r", |policy| u32::from(policy == "p"));
        assert_eq!(Vec::from_iter(expired.iter().map(|snapshot| snapshot.generation)), [6, 4, 3]);
    }
}
