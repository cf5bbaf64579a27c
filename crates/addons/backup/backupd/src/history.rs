//! The backups that belong to one volume.
//!
//! A repository files backups by name, but a volume can be renamed, and its name can pass to another. Each backup
//! therefore carries the ID of a [`Lineage`]. At most one volume of all clusters adds backups to a lineage.

use crate::repositories::Repo;
use crate::{Daemon, Error, Job, Result, volumes};
use client::backup_rows::{self, Commit};
use errors::ErrorCode;
use repository::cluster::lineage;
use repository::{DamagedBackup, Manifest};
use schema::rows::{CatalogEntry, Lineage};
use std::collections::BTreeSet;

/// Orders the backups of one lineage from old to new.
pub fn order(backup: &Manifest) -> (bool, u64, u64) {
    (!backup.is_historical(), backup.sequence(), backup.finished_ms)
}

/// A volume's backups in one repository.
pub struct History {
    pub lineage: Lineage,
    /// Oldest first.
    pub backups: Vec<Manifest>,
    /// The unreadable backups that may be the volume's.
    unreadable: Vec<DamagedBackup>,
}

impl History {
    /// Lists the backups of the volume with this ID and current name.
    pub async fn load(daemon: &Daemon, repo: &Repo, id: u64, name: &str) -> Result<History> {
        let stored = backup_rows::get::<Lineage>(&daemon.control, &id.to_string()).await?;
        let own = || Lineage { id: Lineage::initial_id(&repo.cluster, id), ..Lineage::default() };
        let mut history = History {
            lineage: stored.map_or_else(own, |stored| stored.value),
            backups: Vec::new(),
            unreadable: Vec::new(),
        };
        history.lineage.names.insert(name.into());
        for name in &history.lineage.names {
            let listing = repo.list(Some(name)).await?;
            history
                .backups
                .extend(listing.backups.into_iter().filter(|backup| lineage(backup) == history.lineage.id));
            history.unreadable.extend(listing.unreadable);
        }
        history.backups.sort_by_key(order);
        Ok(history)
    }

    /// Like [`History::load`], before a backup under `name` is added.
    pub async fn extend(job: &Job, repo: &Repo, id: u64, name: &str) -> Result<History> {
        let mut history = History::load(&job.daemon, repo, id, name).await?;
        let loaded = history.lineage.id.clone();
        // After a failover, the old site may keep its diverged volume under another name.
        if let Some(newest) = history.backups.last().filter(|newest| newest.volume != name)
            && repo.owner(&newest.volume).await?.is_some_and(|owner| owner.cluster != repo.cluster)
        {
            history.lineage =
                Lineage { names: [name.into()].into(), ..fork(job, &history.lineage, &id.to_string()) };
            history.backups.clear();
        }
        backup_rows::update(&job.daemon.control, &id.to_string(), |old: &mut Lineage| {
            // A recovery may have passed the lineage to another volume while the repository was being listed.
            if old.id.is_empty() || old.id == loaded {
                old.clone_from(&history.lineage);
            }
        })
        .await?;
        Ok(history)
    }
}

/// Returns a new lineage for a volume that must no longer add to `old`.
fn fork(job: &Job, old: &Lineage, volume: &str) -> Lineage {
    Lineage { id: format!("{}/{volume}-{}", old.id, job.tag()), ..Lineage::default() }
}

/// Makes the volume `id` the only one in this cluster that continues the lineage of `backup`.
pub async fn inherit(job: &Job, id: u64, backup: &Manifest) -> Result<()> {
    let key = id.to_string();
    let old = backup_rows::get::<Lineage>(&job.daemon.control, &key)
        .await?
        .map(|old| old.value)
        .unwrap_or_default();
    let mut new = Lineage { id: lineage(backup), ..old.clone() };
    new.names.insert(backup.volume.clone());
    if new == old {
        return Ok(());
    }
    let mut commit = Commit::new().put(&key, &new);
    for rival in backup_rows::list::<Lineage>(&job.daemon.control).await? {
        if rival.value.id == new.id && rival.name != key {
            commit = commit.put(&rival.name, &fork(job, &new, &rival.name));
        }
    }
    job.commit(commit).await
}

/// Adds to `commit` that the volume `id` leaves its lineage, because the original continues it.
pub async fn leave(job: &Job, commit: Commit, id: u64) -> Result<Commit> {
    let old = backup_rows::get::<Lineage>(&job.daemon.control, &id.to_string()).await?;
    Ok(old.iter().fold(commit, |commit, old| commit.put(&old.name, &fork(job, &old.value, &old.name))))
}

/// Like [`repository::cluster::find`], but the name of an existing volume stands for that volume's own backups, if it
/// has any. It fails if the backup that the name stands for has vanished, so that no older one is restored unnoticed.
pub async fn find(daemon: &Daemon, repo: &Repo, name: &str) -> Result<Manifest> {
    let found = find_listed(daemon, repo, name).await;
    let is_wanted = |entry: &CatalogEntry| match &found {
        Ok(found) if !repository::cluster::is_id(name) && !name.contains('@') => {
            entry.lineage == Lineage::hash(&lineage(found)) && entry.sequence > found.sequence()
        }
        Ok(_) => false,
        Err(error) => error.failure().code == ErrorCode::BACKUP_NOT_FOUND && entry.is_named(name),
    };
    if found.as_ref().is_ok_and(|found| found.id == name) {
        return found;
    }

    let known = repo.catalogs(daemon, None).await?.into_iter().flat_map(|row| row.value.backups);
    for volume in BTreeSet::from_iter(known.filter(is_wanted).map(|entry| entry.volume)) {
        repo.refresh_catalog(daemon, Some(&volume)).await?;
        if let Some(missing) = repo.missing(daemon, Some(&volume)).await?.into_iter().rfind(is_wanted) {
            let message =
                format!("backup {} of {volume} has vanished from repository {}", missing.id, repo.name);
            let fix = format!("name an older backup by its ID; see blockctl backup list {volume}");
            return Err(Error::new(ErrorCode::BACKUP_DAMAGED, message).fix(fix));
        }
    }
    found
}

async fn find_listed(daemon: &Daemon, repo: &Repo, name: &str) -> Result<Manifest> {
    let (volume, snapshot) =
        name.split_once('@').map_or((name, None), |(volume, snapshot)| (volume, Some(snapshot)));
    if !repository::cluster::is_id(name)
        && let Some(volume) = volumes::find(daemon, volume).await?
    {
        let mut history = History::load(daemon, repo, volume.id, &volume.name).await?;
        let found =
            history.backups.into_iter().rfind(|backup| snapshot.is_none_or(|name| backup.snapshot == name));
        // It might be the newest, and an older one must not be restored unnoticed.
        if let Some(damaged) = history.unreadable.pop()
            && let Err(error) = repo.manifest(&damaged.backup).await
        {
            let error = Error::from(error);
            return Err(match found {
                Some(found) => error.fix(format!("give the ID of the newest readable backup, {}", found.id)),
                None => error,
            });
        }
        if let Some(found) = found {
            return Ok(found);
        }
    }
    Ok(repository::cluster::find(repo, name).await?)
}
