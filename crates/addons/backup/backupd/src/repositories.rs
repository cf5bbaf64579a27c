//! Opens repositories, and records their damage.

use crate::{Daemon, Error, Job, Result};
use client::backup_rows::{self, Commit};
use client::control::Rpc;
use errors::ErrorCode;
use grpc::v1;
use protection_rules::backups::state::BackupState;
use proto::compat::FeatureLevel;
use repository::{DamagedBackup, Key, Location, Manifest, Repository};
use schema::rows::{CatalogEntry, MetadataKey, RepositoryConfig, RepositorySecret, RepositoryStatus};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The most damaged backups that a status row lists, which keeps it below half of metad's limit.
const DAMAGED_MAX: usize = 4000;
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
    let (tables, link) = os::locked(&daemon.tables).entry(name.into()).or_default().clone();
    let repository =
        reach(location, key).await?.with_time(daemon.now_ms()).with_tables(tables).with_link(link);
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

    /// Like [`Repo::control`], for the uploads of a backup. They take turns with those of other tasks on a weak link.
    pub(crate) fn upload_control(&self, job: &Job, bwlimit: Option<u64>) -> repository::Control {
        let daemon = job.daemon.clone();
        let name = self.name.clone();
        let id = job.id();
        self.control(bwlimit).with_turns(move || daemon.state().has_turn(&name, id, daemon.now_ms()))
    }

    pub(crate) fn level(&self) -> FeatureLevel {
        self.state.borrow().level
    }

    /// Describes a backup with the fields that the cluster can store at its feature level.
    pub(crate) fn entry(&self, manifest: &Manifest) -> CatalogEntry {
        repository::cluster::entry(manifest, false).at_level(self.level())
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
            let mut all = BTreeSet::from_iter(&status.damaged);
            for id in cleared {
                all.remove(id);
            }
            all.extend(damaged);
            status.damaged = all.into_iter().take(DAMAGED_MAX).cloned().collect();
        };
        self.update_status(daemon, change).await
    }
}
