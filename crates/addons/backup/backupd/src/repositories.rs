//! Opens repositories, and keeps the cluster's catalog of their backups.

use crate::{Daemon, Error, Result};
use client::backup_rows::{self, Commit};
use client::control::Rpc;
use errors::ErrorCode;
use grpc::v1;
use prost::Message;
use protection_rules::backups::state::BackupState;
use protection_rules::backups::volume_record_name;
use repository::{DamagedBackup, Key, Location, Manifest, Repository};
use schema::rows::{
    Catalog, CatalogEntry, MetadataKey, RepositoryConfig, RepositorySecret, RepositoryStatus,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The most backups in one catalog row, which keeps it below metad's limit.
const CATALOG_MAX: usize = 400;
/// The most bytes that those backups may take. With long names of volumes and claims, fewer of them fit.
const CATALOG_BYTES_MAX: usize = 250 << 10;
/// A repository that cannot be opened within this time counts as unreachable.
const OPEN_TIMEOUT: Duration = Duration::from_secs(45);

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
    state: watch::Receiver<Arc<BackupState>>,
}

impl std::ops::Deref for Repo {
    type Target = Repository;

    fn deref(&self) -> &Repository {
        &self.repository
    }
}

/// Returns the settings, the location and the key of the repository `name`.
pub(crate) async fn access(daemon: &Daemon, name: &str) -> Result<(RepositoryConfig, Location, Key)> {
    let config = backup_rows::get::<RepositoryConfig>(&daemon.control, name).await?;
    let secret = backup_rows::get::<RepositorySecret>(&daemon.control, name).await?;
    let Some((config, secret)) = config.zip(secret) else {
        let error = Error::new(ErrorCode::UNKNOWN_REPOSITORY, format!("repository {name} does not exist"));
        return Err(error.fix("blockctl repository list"));
    };
    let (location, key) = locate(daemon, &config.value, &secret.value).await?;
    Ok((config.value, location, key))
}

/// Returns the location and the key for these settings. The location refuses changes if it is on a share of this cluster.
pub(crate) async fn locate(
    daemon: &Daemon,
    config: &RepositoryConfig,
    secret: &RepositorySecret,
) -> Result<(Location, Key)> {
    let (mut location, key) = repository::cluster::access(config, secret)?;
    let shares = daemon.control.call(v1::ListSharesRequest {}, Rpc::list_shares).await?.shares;
    let addresses = shares.into_iter().filter_map(|share| share.floating?.address.parse().ok());
    location.floating_addresses = addresses.collect();
    Ok((location, key))
}

/// Opens whichever repository is at `location`. It returns even if the file system hangs.
pub(crate) async fn reach(location: Location, key: Key) -> Result<Repository> {
    let opened = tokio::time::timeout(OPEN_TIMEOUT, Box::pin(Repository::open(&location, &key))).await;
    Ok(opened.unwrap_or(Err(repository::Error::Unresponsive { location: location.url }))?)
}

/// Opens the repository `name`.
///
/// # Errors
///
/// Fails if the cluster has no such repository, if it cannot be reached, or if another one is at its address.
pub async fn open(daemon: &Daemon, name: &str) -> Result<Repo> {
    let (config, location, key) = access(daemon, name).await?;
    let tables = os::locked(&daemon.tables).entry(name.into()).or_default().clone();
    let repository = reach(location, key).await?.with_time(daemon.now_ms()).with_tables(tables);
    check_identity(name, &config, &repository)?;
    let (cluster, cluster_name) = identify_cluster(daemon).await?;
    Ok(Repo { name: name.into(), config, cluster, cluster_name, repository, state: daemon.state.subscribe() })
}

/// Returns the key for backups of the metadata, and creates it first if necessary.
pub(crate) async fn metadata_key(daemon: &Daemon) -> Result<Key> {
    loop {
        if let Some(stored) = backup_rows::get::<MetadataKey>(&daemon.control, "").await? {
            return Ok(Key::new(&stored.value.key)?);
        }
        let new = MetadataKey { key: Key::generate().expose().into() };
        Commit::new().replace("", 0, &new).try_send(&daemon.control).await?;
    }
}

/// Returns this cluster's ID in hexadecimal, and its name.
pub(crate) async fn identify_cluster(daemon: &Daemon) -> Result<(String, String)> {
    let status = daemon.control.call(v1::StatusRequest {}, Rpc::status).await?;
    Ok((Vec::from_iter(status.cluster.iter().map(|byte| format!("{byte:02x}"))).concat(), status.name))
}

/// Fails if `found` is not the repository that the cluster knows as `name`.
pub(crate) fn check_identity(name: &str, config: &RepositoryConfig, found: &Repository) -> Result<()> {
    if config.id.is_empty() || config.id == found.id() {
        return Ok(());
    }
    Err(Error::new(ErrorCode::WRONG_REPOSITORY, format!("the repository at {} is not {name}", config.url))
        .cause(format!("its ID is {}, but that of {name} is {}", found.id(), config.id))
        .fix(format!(
            "mount the right storage, or give its address: blockctl repository set {name} --url URL"
        )))
}

/// Changes the settings of a repository, unless they differ from `old` by now.
pub(crate) async fn update_config(
    daemon: &Daemon,
    name: &str,
    old: &RepositoryConfig,
    change: impl FnOnce(&mut RepositoryConfig),
) -> Result<()> {
    let stored = backup_rows::get::<RepositoryConfig>(&daemon.control, name).await?;
    if let Some(mut stored) = stored.filter(|stored| stored.value == *old) {
        change(&mut stored.value);
        Commit::new().replace(name, stored.version, &stored.value).try_send(&daemon.control).await?;
    }
    Ok(())
}

impl Repo {
    /// Returns the handle for one operation. It keeps to `bwlimit`, and to the task's share of the repository's limit.
    #[must_use]
    pub fn control(&self, bwlimit: Option<u64>) -> repository::Control {
        let state = self.state.clone();
        let name = self.name.clone();
        repository::Control::with_live_limit(move || {
            let share = state.borrow().bandwidth_share(&name);
            share.into_iter().chain(bwlimit.filter(|limit| *limit > 0)).min()
        })
    }

    /// Describes a backup with the fields that the cluster can store at its feature level.
    pub(crate) fn entry(&self, manifest: &Manifest) -> CatalogEntry {
        repository::cluster::entry(manifest, false).at_level(self.state.borrow().level)
    }

    /// Returns those of the backups `ids` that have lost an object, and records them as damaged.
    pub(crate) async fn find_incomplete(
        &self,
        daemon: &Daemon,
        ids: &[String],
    ) -> Result<Vec<DamagedBackup>> {
        let incomplete = self.incomplete(ids, &self.control(None)).await?;
        let damaged = Vec::from_iter(incomplete.iter().map(|damaged| damaged.backup.clone()));
        self.note_damage(daemon, &damaged, &[]).await?;
        Ok(incomplete)
    }

    /// Returns whether every object of a backup exists with its full length, so that it need not be made again.
    pub(crate) async fn is_complete(&self, daemon: &Daemon, backup: &Manifest) -> Result<bool> {
        Ok(self.find_incomplete(daemon, std::slice::from_ref(&backup.id)).await?.is_empty())
    }

    /// Fails unless every object of the backups `ids` exists with its full length. Call this just before deleting
    /// anything in their favour.
    pub(crate) async fn require_complete(&self, daemon: &Daemon, ids: &[String]) -> Result<()> {
        let Some(damaged) = self.find_incomplete(daemon, ids).await?.pop() else { return Ok(()) };
        let problem = damaged.damage.first().map(ToString::to_string).unwrap_or_default();
        Err(Error::new(ErrorCode::BACKUP_DAMAGED, format!("backup {} is damaged: {problem}", damaged.backup))
            .fix("check the storage of the repository, and make a new backup"))
    }

    /// Copies the list of one volume's backups, or of all, into the catalog, and returns it. Call this after adding,
    /// deleting or pinning a backup.
    ///
    /// # Errors
    ///
    /// Fails if the repository or metad cannot be reached.
    pub async fn refresh_catalog(&self, daemon: &Daemon, volume: Option<&str>) -> Result<Vec<CatalogEntry>> {
        // The versions are read first, so that a listing never replaces a later one.
        let prefix = volume_record_name(&self.name, volume.unwrap_or_default());
        let stored = backup_rows::list_prefixed::<Catalog>(&daemon.control, &prefix).await?;
        let stored = BTreeMap::from_iter(stored.into_iter().map(|row| (row.name.clone(), row)));
        let (entries, unreadable) = repository::cluster::entries(self, volume).await?;
        let level = self.state.borrow().level;
        let entries = Vec::from_iter(entries.into_iter().map(|entry| entry.at_level(level)));
        let mut commits = Vec::new();
        for backups in entries.chunk_by(|a, b| a.volume == b.volume) {
            let volume = backups[0].volume.clone();
            let largest = backups.iter().map(Message::encoded_len).fold(1, usize::max);
            let omitted = backups.len().saturating_sub(CATALOG_MAX.min(CATALOG_BYTES_MAX / largest));
            let name = volume_record_name(&self.name, &volume);
            let backups = backups[omitted..].to_vec();
            let catalog = Catalog { repository: self.name.clone(), volume, backups, omitted: omitted as u64 };
            let old = stored.get(&name);
            if old.is_none_or(|old| old.value != catalog) {
                let version = old.map_or(0, |old| old.version);
                commits.push(Commit::new().replace(&name, version, &catalog));
            }
        }
        for old in stored.values() {
            let was_listed = volume.is_none_or(|volume| volume == old.value.volume);
            if was_listed && entries.iter().all(|entry| entry.volume != old.value.volume) {
                commits.push(Commit::new().remove(old));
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

    /// Changes the repository's status row.
    pub(crate) async fn update_status(
        &self,
        daemon: &Daemon,
        change: impl Fn(&mut RepositoryStatus),
    ) -> Result<()> {
        Ok(backup_rows::update(&daemon.control, &self.name, change).await.map(drop)?)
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
