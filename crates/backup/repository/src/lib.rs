//! The backup repository: encrypted, deduplicated images of volumes on S3 or in a directory.
//!
//! Only [`cluster`] knows of a cluster. Data comes from a [`Source`] and goes to a [`Sink`]. Any number of
//! processes on any number of hosts may use one repository at the same time, and any of them may pause or die at
//! any point. `docs/internals/backup-format.md` specifies the format and argues why this is safe. The order of
//! the requests in the modules `run`, `catalog`, `owner` and `prune` is part of that argument.
//!
//! # Where to start
//!
//! - [`Repository::init`] and [`Repository::open`] take a [`Location`] and a [`Key`].
//! - [`Repository::backup`] writes a backup and returns its [`Manifest`]. [`Repository::list`] finds it again.
//! - [`Repository::restore`], [`Repository::restore_to_file`] and [`Repository::reader`] read it.
//! - [`Repository::verify`], [`Repository::prune`], [`Repository::pin`] and [`Repository::promote`] maintain it.
//! - A [`Control`] limits the bandwidth of an operation, reports its progress and cancels it.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod backup;
mod catalog;
pub mod cluster;
mod control;
mod error;
mod format;
mod owner;
mod prune;
mod reader;
mod restore;
mod run;
mod storage;
#[cfg(test)]
mod tests;
mod verify;

use std::sync::Arc;

pub use backup::{BackupRequest, Source};
pub use catalog::{Listing, Pin, Usage};
pub use control::{Control, Progress};
pub use error::{Damage, Error, Problem, Result};
pub use format::config::{Geometry, Key};
pub use format::manifest::{Kind, Manifest};
pub use futures_util::future::BoxFuture;
pub use owner::Owner;
pub use prune::{PruneOptions, PruneReport};
pub use reader::{ChunkCache, Extent, Reader};
pub use restore::{RestoreOptions, Sink};
pub use storage::Location;
pub use verify::{DamagedBackup, Depth, VerifyReport};

use format::config::{self, Config};
use format::seal::Keys;
use storage::Storage;

/// The number of chunks that one operation has in flight. It bounds the memory of backups and restores.
const CONCURRENCY: usize = 16;

/// An open repository. Clones are cheap and share their connections.
#[derive(Clone)]
pub struct Repository {
    storage: Arc<Storage>,
    keys: Arc<Keys>,
    id: String,
    geometry: Geometry,
}

impl Repository {
    /// Creates a repository. The bucket, or the parent of the directory, must exist.
    ///
    /// # Errors
    ///
    /// [`Error::AlreadyExists`] if the location holds a repository, and [`Error::NotEmpty`] if it holds
    /// anything else.
    pub async fn init(location: &Location, key: &Key) -> Result<Self> {
        Self::init_with(location, key, Geometry::default()).await
    }

    /// Like [`Repository::init`], with other sizes of chunks and index pages.
    pub async fn init_with(location: &Location, key: &Key, geometry: Geometry) -> Result<Self> {
        Self::init_on(Storage::connect(location, true).await?, key, geometry).await
    }

    /// Opens a repository. It writes nothing, so read-only credentials are enough.
    ///
    /// # Errors
    ///
    /// [`Error::NoRepository`] and [`Error::WrongKey`], among others.
    pub async fn open(location: &Location, key: &Key) -> Result<Self> {
        Self::open_on(Storage::connect(location, false).await?, key).await
    }

    async fn init_on(storage: Storage, key: &Key, geometry: Geometry) -> Result<Self> {
        let key = key.clone();
        let (config, keys) = blocking(move || Config::create(&key, geometry)).await?;
        config::write(&storage, &config).await?;
        Ok(Self::new(storage, config, keys))
    }

    async fn open_on(storage: Storage, key: &Key) -> Result<Self> {
        let config = config::read(&storage).await?;
        let (key, locked) = (key.clone(), config.clone());
        let keys = blocking(move || Ok(locked.unlock(&key))).await?;
        let keys = keys.ok_or_else(|| Error::WrongKey { location: storage.url().to_owned() })?;
        Ok(Self::new(storage, config, keys))
    }

    fn new(mut storage: Storage, config: Config, keys: Keys) -> Self {
        storage.require_one_of([config::NAME.to_owned(), config::copy_name(&config.id)]);
        Self { storage: Arc::new(storage), keys: Arc::new(keys), geometry: config.geometry(), id: config.id }
    }

    /// The random ID that the repository got when it was created. It is the same for every cluster.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The URL or the path that the repository was opened with.
    pub fn url(&self) -> &str {
        self.storage.url()
    }

    /// The sizes of the repository's chunks and index pages.
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }
}

impl std::fmt::Debug for Repository {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Repository({})", self.url())
    }
}

/// Runs CPU-bound or blocking work off the async threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    #[cfg(test)]
    if tests::is_single_stepped() {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => Err(Error::Cancelled),
    }
}

/// The wall clock in milliseconds since 1970. No decision about safety depends on it.
fn now_ms() -> u64 {
    let elapsed = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a length or an index that the geometry bounds.
fn to_usize(value: u64) -> usize {
    usize::try_from(value).expect("the geometry bounds this value")
}

/// Locks a mutex whose data stays valid if a thread panics.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
