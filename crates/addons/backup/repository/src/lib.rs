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
//! - [`Repository::scrub`] finds damage a part at a time, and [`Repository::heal`] repairs it.
//! - [`Repository::incomplete`] is the check that must precede any deletion in favour of a backup.
//! - A [`Control`] limits the bandwidth of an operation, reports its progress and cancels it.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod backup;
mod bucket;
mod catalog;
pub mod cluster;
mod compare;
mod control;
mod directory;
mod error;
mod format;
pub mod guest;
mod heal;
mod http;
mod link;
mod loophole;
pub mod metadata;
mod mount;
mod nas;
mod object_lock;
mod owner;
mod packer;
mod presence;
mod prune;
mod reader;
mod receipts;
mod renewal;
mod restore;
mod run;
mod scrub;
pub mod site;
mod storage;
mod summary;
#[cfg(test)]
mod tests;
mod threads;
mod verify;
mod witness;
mod workers;

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

pub use backup::{BackupRequest, Source};
pub use catalog::{Listing, Pin, Usage};
pub use control::{Control, Progress};
pub use error::{Damage, Error, Problem, Result};
pub use format::config::{Format, Geometry, Key};
pub use format::manifest::{Kind, Manifest};
pub use format::pack::TableCache;
pub use futures_util::future::BoxFuture;
pub use heal::Donors;
pub use link::Link;
pub use owner::Owner;
pub use prune::{PruneOptions, PruneReport};
pub use reader::{ChunkCache, Extent, Reader};
pub use receipts::Absence;
pub use restore::{RestoreOptions, Sink, join_ranges};
pub use scrub::{ScrubOptions, ScrubReport};
pub use storage::Location;
pub use verify::{DamagedBackup, Depth, VerifyReport};

use format::config::{self, Config};
use format::seal::Keys;
use storage::Storage;
use threads::{blocking, lock};

/// The number of chunks that one operation has in flight. It bounds the memory of backups and restores.
const CONCURRENCY: usize = 16;

/// An open repository. Clones are cheap and share their connections.
#[derive(Clone)]
pub struct Repository {
    storage: Arc<Storage>,
    keys: Arc<Keys>,
    id: String,
    geometry: Geometry,
    format: Format,
    /// A time in milliseconds since 1970, and the instant at which it was current.
    clock: (u64, Instant),
    tables: TableCache,
    link: Link,
    seen: Arc<Mutex<Seen>>,
}

/// Objects that never change and that a handle has read. A listing must still show that they exist.
#[derive(Default)]
struct Seen {
    /// By the prefix of the backups' IDs.
    summaries: HashMap<String, format::manifest::Summary>,
    /// By the name of the record.
    owners: HashMap<String, Owner>,
}

impl Repository {
    /// Creates a repository. The bucket, or the parent of the directory, must exist.
    ///
    /// # Errors
    ///
    /// [`Error::AlreadyExists`] if the location holds a repository, and [`Error::NotEmpty`] if it holds
    /// anything else.
    pub async fn init(location: &Location, key: &Key) -> Result<Self> {
        Self::init_with(location, key, Geometry::default(), Format::Patched).await
    }

    /// Like [`Repository::init`], with another format or other sizes of chunks and index pages.
    pub async fn init_with(
        location: &Location,
        key: &Key,
        geometry: Geometry,
        format: Format,
    ) -> Result<Self> {
        let storage = Storage::connect(location, true).await?;
        storage.check_lock(&format::unique()).await?;
        Self::init_on(storage, key, geometry, format).await
    }

    /// Opens a repository. It writes nothing, so read-only credentials are enough.
    ///
    /// # Errors
    ///
    /// [`Error::NoRepository`] and [`Error::WrongKey`], among others.
    pub async fn open(location: &Location, key: &Key) -> Result<Self> {
        Self::open_on(Storage::connect(location, false).await?, key).await
    }

    async fn init_on(storage: Storage, key: &Key, geometry: Geometry, format: Format) -> Result<Self> {
        let key = key.clone();
        let (config, keys) = blocking(move || Config::create(&key, geometry, format)).await?;
        config::write(&storage, &config).await?;
        let repository = Self::new(storage, config, keys);
        repository.fill_reserve(0).await?;
        Ok(repository)
    }

    async fn open_on(storage: Storage, key: &Key) -> Result<Self> {
        if storage.is_past()
            && let Some((config, keys)) = config::recover(&storage, key).await?
        {
            return Ok(Self::new(storage, config, keys));
        }
        let config = config::read(&storage).await?;
        let key = key.clone();
        let locked = config.clone();
        let keys = blocking(move || Ok(locked.unlock(&key))).await?;
        let keys = keys.ok_or_else(|| Error::WrongKey { location: storage.url().to_owned() })?;
        Ok(Self::new(storage, config, keys))
    }

    fn new(mut storage: Storage, config: Config, keys: Keys) -> Self {
        storage.require_one_of([config::NAME.to_owned(), config::copy_name(&config.id)]);
        Self {
            storage: Arc::new(storage),
            keys: Arc::new(keys),
            geometry: config.geometry(),
            format: config.format(),
            id: config.id,
            clock: (now_ms(), Instant::now()),
            tables: TableCache::default(),
            link: Link::default(),
            seen: Arc::default(),
        }
    }

    /// Sets the current time in milliseconds since 1970, by which backups, pins and owners are dated from now on.
    /// A caller that writes must pass its cluster's clock. Without this call, the host's clock counts.
    #[must_use]
    pub fn with_time(self, now_ms: u64) -> Self {
        Self { clock: (now_ms, Instant::now()), ..self }
    }

    /// Shares the tables of the packs with other handles, so that a process downloads and holds them only once.
    #[must_use]
    pub fn with_tables(self, tables: TableCache) -> Self {
        Self { tables, ..self }
    }

    /// Shares the record of the uploads with other handles, so that each backup need not find out how weak the link is.
    #[must_use]
    pub fn with_link(self, link: Link) -> Self {
        Self { link, ..self }
    }

    fn now_ms(&self) -> u64 {
        self.clock.0.saturating_add(u64::try_from(self.clock.1.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// The format that the repository had when it was opened.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Changes the format to [`Format::Patched`] for the handles that are opened from now on.
    /// The existing backups stay as they are. The call may be repeated.
    ///
    /// # Errors
    ///
    /// [`Error::WrongKey`], among others.
    pub async fn upgrade(&self, key: &Key) -> Result<()> {
        let config = config::read(&self.storage).await?;
        let key = key.clone();
        let config = blocking(move || Ok(config.upgraded(&key))).await?;
        let config = config.ok_or_else(|| Error::WrongKey { location: self.url().to_owned() })?;
        // A reader falls back to the copy, so the copy must have changed before any pack or patch is written.
        self.storage.put(&config::copy_name(&config.id), config.to_json()).await?;
        self.storage.put(config::NAME, config.to_json()).await
    }

    /// Checks that the storage can lock objects, if [`Location::lock_ms`] asks for that. It writes and deletes a few
    /// small objects.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the bucket does not have Object Lock, or if the credentials can get around it and the
    /// bucket has no tag that accepts this.
    pub async fn check_lock(&self) -> Result<()> {
        self.storage.check_lock(&format::unique()).await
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

/// The wall clock in milliseconds since 1970. It only stands in for [`Repository::with_time`].
fn now_ms() -> u64 {
    let elapsed = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a length or an index that the geometry bounds.
fn to_usize(value: u64) -> usize {
    usize::try_from(value).expect("the geometry bounds this value")
}
