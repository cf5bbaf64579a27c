//! The tasks that concern a repository as a whole: connecting, listing, deleting and pruning.

use crate::format::{ARCHIVED, GROUP_MEMBERS};
use crate::history::History;
use crate::repositories::{self, Repo};
use crate::{Daemon, Error, Job, Outcome, Result, volumes};
use client::backup_rows::{self, Commit};
use errors::ErrorCode;
use grpc::v1::EventKind;
use protection_rules::backups::retention::{GroupBackup, expired_in_group, pruned_backups};
use proto::text::{count, format_size, text_if};
use repository::cluster::lineage;
use repository::{Manifest, PruneOptions, Repository};
use schema::rows::{
    CatalogEntry, DeleteWork, PruneResult, PruneWork, RepositoryConfig, RepositoryResult, RepositorySecret,
    RepositoryStatus,
};
use std::collections::{BTreeMap, BTreeSet};

/// The most IDs in a task's result, which must fit into a row.
const LISTED_MAX: usize = 1000;

pub async fn connect(job: &Job, name: &str, create: bool) -> Result<Outcome> {
    let daemon = &*job.daemon;
    super::address::resolve(job, name).await?;
    let (config, location, key) = repositories::access(daemon, name).await?;
    if config.connected {
        return super::address::change(job, name, config).await;
    }
    location.check_outside_cluster().await?;
    let created = create
        && match Repository::init(&location, &key).await {
            // An earlier attempt may have created it.
            Err(error @ repository::Error::AlreadyExists { .. }) => {
                match Repository::open(&location, &key).await {
                    Err(repository::Error::WrongKey { .. }) => {
                        return Err(Error::from(error).fix("to use it, add --kit or --key-file"));
                    }
                    opened => opened.map(|_| false)?,
                }
            }
            result => result.map(|_| true)?,
        };
    let repo = repositories::open(daemon, name).await?;
    let config = super::address::register(job, &repo).await?;
    let found = repo.refresh_catalog(daemon, None).await?.len();
    let mut message = match created {
        true => format!("Created repository {name} at {}", config.url),
        false => format!("Added repository {name} at {}, which holds {}", config.url, count(found, "backup")),
    };
    if config.recovered_from.is_some() {
        message += &format!(
            "\nIt is read-only. If the old site is gone, run: blockctl repository set {name} --take-over"
        );
    }
    if repo.format() < repository::Format::Patched {
        message += &format!(
            "\nIts format stores 1 MiB for each changed block. Once no cluster with blockd 0.2.0 uses it, run: \
             blockctl repository upgrade {name}"
        );
    }
    if let Some(warning) = crate::checks::wait_for_nodes(daemon, name).await? {
        message += &format!("\nWarning: {}\nFix: {}", warning.text, warning.action);
    }
    let result = RepositoryResult { url: config.url.clone(), created, backups: Some(found as u64) };
    let commit = Commit::new().put(name, &RepositoryConfig { connected: true, ..config });
    Ok(Outcome::new(&message, &result).with(commit.event(EventKind::RepositoryAdded, &message)))
}

/// Undoes a `repository add` or a `repository set` that has failed.
pub async fn forget_unconnected(job: &Job, name: &str) -> Result<Commit> {
    let secret = backup_rows::get::<RepositorySecret>(&job.daemon.control, name).await?;
    if let Some(secret) = secret.filter(|secret| secret.value.proposed.is_some()) {
        return Ok(Commit::new().put(name, &RepositorySecret { proposed: None, ..secret.value }));
    }
    let config = backup_rows::get::<RepositoryConfig>(&job.daemon.control, name).await?;
    Ok(config.filter(|config| !config.value.connected).map_or_else(Commit::new, |config| {
        Commit::new().remove(&config).delete::<RepositorySecret>(name).delete::<RepositoryStatus>(name)
    }))
}

pub async fn scan(job: &Job, name: &str) -> Result<Outcome> {
    let repo = repositories::open(&job.daemon, name).await?;
    let found = repo.refresh_catalog(&job.daemon, None).await?.len();
    let result =
        RepositoryResult { url: repo.config.url.clone(), created: false, backups: Some(found as u64) };
    Ok(Outcome::new(format!("Repository {name} holds {}", count(found, "backup")), &result))
}

/// Returns the backups of a volume to which a retention rule applies, in one list for each volume that has had the name.
async fn expirable_backups(
    daemon: &Daemon,
    repo: &Repo,
    volume: &str,
    policy: Option<&str>,
) -> Result<Vec<Vec<Manifest>>> {
    let mut backups = match volumes::find(daemon, volume).await? {
        Some(found) if found.hold.is_none() => History::load(daemon, repo, found.id, volume).await?.backups,
        None if policy.is_none() => repo.list(Some(volume)).await?.backups,
        _ => Vec::new(),
    };
    backups.retain(|backup| {
        policy.is_none_or(|policy| repo.entry(backup).policy == policy)
            && !backup.properties.contains_key(ARCHIVED)
    });
    backups.sort_by_cached_key(lineage);
    Ok(backups.chunk_by(|a, b| lineage(a) == lineage(b)).map(<[_]>::to_vec).collect())
}

fn group_backup<'a>(repo: &Repo, backup: &'a Manifest) -> GroupBackup<'a> {
    // Only a job for several volumes gives its snapshots a unique name.
    let group = backup.group.as_ref().filter(|_| backup.properties.contains_key(GROUP_MEMBERS));
    GroupBackup::of(&repo.entry(backup), group.unwrap_or(&backup.id))
}

/// Deletes the expired backups of a group of volumes, and returns their IDs. See [`expired_in_group`] for `select`. With a
/// `policy`, only its backups count. Pinned backups, archived snapshots and all backups of a held volume are left. If no
/// volume has a name, `select` applies separately to each one that has had it.
///
/// Every expiry of a backup goes through here. It fails and deletes nothing unless the newest backup of each volume is
/// seen to be complete, because the expired ones may otherwise be the last that can be restored.
pub async fn apply_retention(
    daemon: &Daemon,
    repo: &Repo,
    group: &[&str],
    policy: Option<&str>,
    select: impl Fn(&[GroupBackup]) -> Vec<usize>,
) -> Result<Vec<String>> {
    let mut histories = Vec::new();
    for volume in group {
        histories.extend(expirable_backups(daemon, repo, volume, policy).await?);
    }
    let mut dated = Vec::new();
    for backups in &histories {
        dated.push(Vec::from_iter(backups.iter().map(|backup| group_backup(repo, backup))));
    }
    let expired = expired_in_group(&dated, select);
    if expired.iter().all(Vec::is_empty) {
        return Ok(Vec::new());
    }
    let newest = Vec::from_iter(histories.iter().filter_map(|backups| Some(backups.last()?.id.clone())));
    let checked = repo.require_complete(daemon, &newest).await;
    checked
        .map_err(|error| error.cause("no older backup expires until the newest is known to be complete"))?;

    let mut deleted = Vec::new();
    let mut former_names = BTreeSet::new();
    for (backups, expired) in histories.iter().zip(expired) {
        for index in expired {
            assert!(index + 1 < backups.len(), "every retention keeps the newest backup");
            let backup = &backups[index];
            match repo.delete_backup(&backup.id).await {
                Err(repository::Error::Pinned { .. }) => {}
                result => result.map(|()| deleted.push(backup.id.clone()))?,
            }
            if !group.contains(&backup.volume.as_str()) {
                former_names.insert(backup.volume.as_str());
            }
        }
    }
    for name in former_names {
        repo.refresh_catalog(daemon, Some(name)).await?;
    }
    repo.note_damage(daemon, &[], &deleted).await?;
    Ok(deleted)
}

pub async fn prune(job: &Job, work: &PruneWork) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let repo = repositories::open(daemon, &work.repository).await?;
    if work.upgrade_format {
        repo.upgrade(&repositories::access(daemon, &repo.name).await?.2).await?;
    }
    super::restore::remove_abandoned_pins(daemon, &repo).await?;
    let mut deleted = Vec::new();
    if let Some(volume) = &work.volume {
        if let Some(hold) = volumes::find(daemon, volume).await?.and_then(|volume| volume.hold) {
            return Err(Error::new(
                ErrorCode::BACKUP_IN_USE,
                format!("the backups of volume {volume} cannot be pruned"),
            )
            .cause(format!("it is {}", hold.reason))
            .fix("delete single backups with `blockctl backup delete`"));
        }
        deleted =
            apply_retention(daemon, &repo, &[volume], None, |backups| pruned_backups(backups, &work.keep))
                .await?;
    }
    repo.refresh_catalog(daemon, None).await?;
    job.step("removing unused data");
    let report = repo.prune(&PruneOptions::default(), &repo.control(None)).await;
    // The renewal comes second so that it does not lock the packs that the prune replaces. It runs even after a failure.
    if repo.config.lock_ms.is_some() {
        job.step("renewing the locks");
        repo.renew_locks(None).await?;
    }
    let report = report?;
    let now = daemon.now_ms();
    repo.update_status(daemon, |status| status.pruned_ms = now).await?;
    let mut message = format!(
        "Pruned {}: deleted {}, freed {}",
        repo.name,
        count(deleted.len(), "backup"),
        format_size(report.freed_bytes)
    );
    if report.deferred_bytes > 0 {
        message += &format!(
            "; {} must wait until the running backups have ended, or for an hour after one was interrupted",
            format_size(report.deferred_bytes)
        );
    }
    if report.stranded_bytes > 0 {
        message += &format!(
            "; {} remain in packs that could not be rewritten. Make room for 34 MiB, or verify the backups",
            format_size(report.stranded_bytes)
        );
    }
    if work.upgrade_format {
        message += "\nThe repository now has format 3, so new backups store small changes as patches";
    }
    deleted.truncate(LISTED_MAX);
    let result =
        PruneResult { deleted, freed_bytes: report.freed_bytes, deferred_bytes: report.deferred_bytes };
    let outcome = Outcome::new(message, &result);
    Ok(if result.deleted.is_empty() { outcome } else { outcome.logged(EventKind::BackupDeleted) })
}

/// Returns whether the backup of an erased volume may expire, as far as only the repository can tell.
async fn may_expire(daemon: &Daemon, repo: &Repo, backup: &CatalogEntry) -> Result<bool> {
    // Another cluster that has taken the name over may have no backup of its own yet.
    let is_owned = repo.owner(&backup.volume).await?.is_none_or(|owner| owner.cluster == repo.cluster);
    let config = backup_rows::get::<RepositoryConfig>(&daemon.control, &repo.name).await?;
    let has_same_period =
        config.is_some_and(|config| config.value.keep_deleted_ms == repo.config.keep_deleted_ms);
    Ok(is_owned && has_same_period && repo.config.keep_deleted_ms.is_some() && daemon.may_expire().await?)
}

pub async fn delete(job: &Job, work: &DeleteWork) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let repo = repositories::open(daemon, &work.repository).await?;
    let catalogs = repo.catalogs(daemon, None).await?;
    let known = BTreeMap::from_iter(
        catalogs.iter().flat_map(|row| &row.value.backups).map(|entry| (&entry.id, entry)),
    );
    let is_repeated = job.task().attempts.claims > 1;

    let mut volumes = BTreeSet::new();
    let mut deleted = Vec::new();
    let mut result = Ok(());
    for id in &work.backups {
        let entry = known.get(id);
        if work.is_expiry() && !matches!(entry, Some(entry) if may_expire(daemon, &repo, entry).await?) {
            continue;
        }
        // `None` refreshes the whole catalog, because a damaged backup does not tell its volume.
        volumes.insert(entry.map(|entry| entry.volume.as_str()));
        let exists = entry.is_some() || is_repeated || repo.is_committed(id).await?;
        let outcome = if exists {
            repo.delete_backup(id).await
        } else {
            Err(repository::Error::NoSuchBackup { backup: id.clone() })
        };
        match outcome {
            Ok(()) => deleted.push(id.clone()),
            Err(repository::Error::Pinned { .. }) if work.is_expiry() => {}
            Err(error) => {
                result = Err(error);
                break;
            }
        }
    }
    repo.note_damage(daemon, &[], &deleted).await?;
    for volume in volumes {
        repo.refresh_catalog(daemon, volume).await?;
    }
    result?;

    let name = &repo.name;
    let reason = text_if(work.is_expiry(), " of deleted volumes");
    let message = format!(
        "Deleted {}{reason} from {name}; the next prune frees the space",
        count(deleted.len(), "backup")
    );
    let event = format!("Deleted from {name}: {}", deleted.join(", "));
    let commit = if deleted.is_empty() {
        Commit::new()
    } else {
        Commit::new().event(EventKind::BackupDeleted, &event)
    };
    Ok(Outcome::new(message, &PruneResult { deleted, ..PruneResult::default() }).with(commit))
}
