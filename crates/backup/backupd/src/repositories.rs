//! Opens repositories, and keeps the cluster's catalog of their backups.

use crate::{Daemon, Error, Result};
use api::v1;
use backup::{
    Catalog, CatalogEntry, Record, RepositoryConfig, RepositorySecret, RepositoryStatus, volume_record_name,
};
use client::control::Rpc;
use client::records::{self, Commit};
use proto::ErrorCode;
use repository::{Key, Location, Repository};

/// The most backups in one catalog record, which keeps it below metad's limit.
const CATALOG_MAX: usize = 400;

/// An open repository. It dereferences to the [`Repository`].
#[derive(Clone)]
pub struct Repo {
    /// The cluster's name for it.
    pub name: String,
    /// Its settings.
    pub config: RepositoryConfig,
    /// This cluster's ID in hexadecimal, by which the repository knows it as an owner.
    pub cluster: String,
    /// This cluster's name.
    pub cluster_name: String,
    repository: Repository,
}

impl std::ops::Deref for Repo {
    type Target = Repository;

    fn deref(&self) -> &Repository {
        &self.repository
    }
}

/// Returns the settings, the location and the key of the repository `name`.
pub(crate) async fn access(daemon: &Daemon, name: &str) -> Result<(RepositoryConfig, Location, Key)> {
    let config = records::get::<RepositoryConfig>(&daemon.control, name).await?;
    let secret = records::get::<RepositorySecret>(&daemon.control, name).await?;
    let Some((config, secret)) = config.zip(secret) else {
        let error = Error::new(ErrorCode::UNKNOWN_REPOSITORY, format!("repository {name} does not exist"));
        return Err(error.fix("blockctl repository list"));
    };
    let (location, key) = repository::cluster::access(&config.value, &secret.value)?;
    Ok((config.value, location, key))
}

/// Opens the repository `name`.
///
/// # Errors
///
/// Fails if the cluster has no such repository, or if it cannot be reached.
pub async fn open(daemon: &Daemon, name: &str) -> Result<Repo> {
    let (config, location, key) = access(daemon, name).await?;
    let repository = Repository::open(&location, &key).await?;
    let status = daemon.control.call(v1::StatusRequest {}, Rpc::status).await?;
    let cluster = status.cluster.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    Ok(Repo { name: name.into(), config, cluster, cluster_name: status.name, repository })
}

impl Repo {
    /// Returns the handle for one operation, with the limit `bwlimit` or else that of the repository.
    #[must_use]
    pub fn control(&self, bwlimit: Option<u64>) -> repository::Control {
        repository::Control::new(bwlimit.or(self.config.bwlimit))
    }

    /// Copies the list of one volume's backups, or of all, into the catalog, and returns it. Call this after adding,
    /// deleting or pinning a backup.
    ///
    /// # Errors
    ///
    /// Fails if the repository or metad cannot be reached.
    pub async fn refresh_catalog(&self, daemon: &Daemon, volume: Option<&str>) -> Result<Vec<CatalogEntry>> {
        // The versions are read first, so that a listing never replaces a later one.
        let prefix = Catalog::key(&volume_record_name(&self.name, volume.unwrap_or_default()));
        let stored = records::read(&daemon.control, &prefix).await?;
        let (entries, unreadable) = repository::cluster::entries(self, volume).await?;
        let mut commits = Vec::new();
        for backups in entries.chunk_by(|a, b| a.volume == b.volume) {
            let (volume, omitted) = (backups[0].volume.clone(), backups.len().saturating_sub(CATALOG_MAX));
            let name = volume_record_name(&self.name, &volume);
            let backups = backups[omitted..].to_vec();
            let catalog = Catalog { repository: self.name.clone(), volume, backups, omitted: omitted as u64 };
            if stored.value::<Catalog>(&name).as_ref() != Some(&catalog) {
                let version = stored.version::<Catalog>(&name);
                commits.push(Commit::new().replace(&name, version, &catalog));
            }
        }
        for old in stored.all::<Catalog>() {
            let was_listed = volume.is_none_or(|volume| volume == old.value.volume);
            if was_listed && entries.iter().all(|entry| entry.volume != old.value.volume) {
                commits.push(Commit::new().remove(&old));
            }
        }
        for commit in commits {
            commit.try_send(&daemon.control).await?;
        }
        if volume.is_none() {
            let now = daemon.now_ms();
            self.update_status(daemon, |status| status.scanned_ms = now).await?;
        }
        self.note_damage(daemon, &unreadable, &[]).await?;
        Ok(entries)
    }

    /// Changes the repository's status record.
    pub(crate) async fn update_status(
        &self,
        daemon: &Daemon,
        change: impl Fn(&mut RepositoryStatus),
    ) -> Result<()> {
        Ok(records::update(&daemon.control, &self.name, change).await.map(drop)?)
    }

    /// Records that the backups `damaged` are damaged, and that the backups `cleared` are intact or deleted.
    pub(crate) async fn note_damage(
        &self,
        daemon: &Daemon,
        damaged: &[String],
        cleared: &[String],
    ) -> Result<()> {
        if damaged.is_empty() && cleared.is_empty() {
            return Ok(());
        }
        let change = |status: &mut RepositoryStatus| {
            status.damaged.retain(|id| !cleared.contains(id) && !damaged.contains(id));
            status.damaged.extend_from_slice(damaged);
            status.damaged.sort();
            status.damaged.truncate(repository::cluster::DAMAGED_MAX);
        };
        self.update_status(daemon, change).await
    }
}
