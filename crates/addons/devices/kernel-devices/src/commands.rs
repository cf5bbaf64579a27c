//! The operations of `blockctl`: map, unmap and list.
//!
//! They only read and write a mapping's files and wait for its mapper, so each of them returns in bounded time whatever
//! the state of blockd and of the device.

use crate::directory::{self, Directory, ignore_missing};
use crate::freezer;
use crate::keeper::Keeper;
use crate::launch;
use crate::program::{POLL_INTERVAL, wait_until};
use crate::record::{Method, Options, Phase, Problem, Record};
use crate::usage::{self, Obstacle};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Long enough for a blockd that is restarting to come back.
const MAP_TIMEOUT: Duration = Duration::from_secs(60);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// The flush of a broken device is only an attempt.
const BROKEN_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);
const RESIZE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an unmap waits for blockd to close the volume. The mapper keeps trying afterwards.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a forced unmap waits for another command, and for blockd to close the volume.
const FORCE_GRACE: Duration = Duration::from_secs(3);
/// How often a command starts a mapper that keeps exiting.
const STARTS_MAX: u32 = 5;
const RESTART_INTERVAL: Duration = Duration::from_millis(200);

/// A failed operation on a mapping.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant's message documents it and its fields")]
pub enum Error {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("the name is invalid")]
    InvalidName,
    #[error("it is not mapped on this host")]
    NotMapped,
    #[error("{0}")]
    NotCreated(Problem),
    #[error("its device is {phase}: {reason}")]
    Broken { phase: Phase, reason: String },
    #[error("it is mapped already, but {0}")]
    OtherOptions(&'static str),
    #[error("{device} is {user}")]
    InUse { device: PathBuf, user: String },
    #[error("cannot flush {device}: {reason}")]
    NotFlushed { device: PathBuf, reason: String },
    #[error("{reason}")]
    Unfinished { reason: String, log: String },
    #[error("{0}")]
    Persistence(String),
}

type Result<T> = std::result::Result<T, Error>;

/// A mapping as the user sees it.
#[derive(Clone, Debug)]
pub struct Status {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub name: String,
    /// Whether the volume is mapped at every boot.
    pub persistent: bool,
    /// The mapper's record. Its phase is `Failed` if the mapper has exited and nothing will restart it, and never `Stopped`.
    pub record: Record,
}

/// Lists the mappings of the blockd with this admin socket, sorted by name.
///
/// # Errors
/// Fails if their files are unreadable.
pub fn list(admin_socket: &Path) -> Result<Vec<Status>> {
    all(admin_socket)?.iter().filter_map(|mapping| mapping.status().transpose()).collect()
}

/// Returns the mappings that have a directory, sorted by name.
pub fn all(admin_socket: &Path) -> Result<Vec<Mapping>> {
    let path = directory::root(admin_socket);
    let mut names = Vec::new();
    let name = |entry: std::fs::DirEntry| directory::name_of_instance(&entry.file_name().to_string_lossy());
    let read = path.read_dir().map(|entries| names.extend(entries.flatten().map(name)));
    ignore_missing(read).map_err(|source| Error::Io { path, source })?;
    names.sort();
    Ok(names.iter().filter_map(|name| Mapping::new(admin_socket, name).ok()).collect())
}

/// The mapping of one volume or snapshot on one node, whether it exists or not.
pub struct Mapping(Directory);

impl Mapping {
    /// `name` is `VOLUME` or `VOLUME@SNAPSHOT`.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn new(admin_socket: &Path, name: &str) -> Result<Mapping> {
        let absolute = std::path::absolute(admin_socket);
        let socket = absolute.map_err(|source| Error::Io { path: admin_socket.into(), source })?;
        Directory::new(&socket, name).map(Mapping).ok_or(Error::InvalidName)
    }

    fn io<T>(&self, result: io::Result<T>) -> Result<T> {
        result.map_err(|source| Error::Io { path: self.0.path.clone(), source })
    }

    fn unfinished(&self, reason: impl ToString) -> Error {
        Error::Unfinished { reason: reason.to_string(), log: launch::log_location(&self.0) }
    }

    /// Returns the record, unless there is no device and none is being created.
    fn active_record(&self) -> Result<Option<Record>> {
        Ok(self.io(self.0.load())?.filter(|record| record.phase != Phase::Stopped))
    }

    /// Returns whether the volume is mapped at every boot.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        launch::is_persistent(&self.0)
    }

    /// Returns the file in which the mapper of a share records its reads, for [`read_proof`](crate::read_proof).
    #[must_use]
    pub fn proof_file(&self) -> PathBuf {
        self.0.proof()
    }

    /// Returns `None` if the volume is not mapped.
    ///
    /// # Errors
    /// Fails if the mapping's files are unreadable.
    pub fn status(&self) -> Result<Option<Status>> {
        let Some(mut record) = self.active_record()? else { return Ok(None) };
        if !matches!(record.phase, Phase::Starting | Phase::Fenced) && !self.0.has_mapper() {
            // Callers remove a failed device without waiting for its flush, but these devices will continue.
            let continues = Keeper::exists(&self.0)
                || (record.options.is_in_container() && record.phase != Phase::Failed);
            record.phase = if continues { Phase::Reconnecting } else { Phase::Failed };
            record.problem = Some(Problem::Other("blockd-map is not running".into()));
        }
        Ok(Some(Status { name: self.0.name.clone(), persistent: self.is_persistent(), record }))
    }

    /// Creates the device, or returns the one that exists. A mapper that has died is started again.
    ///
    /// # Errors
    /// Fails if the volume cannot be opened or no method works. Also fails if the existing device is fenced, has
    /// failed, belongs to another volume or lacks a requested option.
    pub fn map(&self, options: Options, persistent: bool) -> Result<Status> {
        if persistent && !launch::uses_systemd(&self.0) {
            return Err(Error::Persistence("this blockd is not the packaged one under systemd".into()));
        }
        let deadline = Instant::now() + MAP_TIMEOUT;
        let lock = self.io(self.0.lock(deadline))?;
        let _lock = lock.ok_or_else(|| self.unfinished("another command is working on the mapping"))?;
        let existing = self.active_record()?.filter(|_| !self.0.unmap_requested());
        let is_new = existing.is_none();
        match existing {
            Some(record) => check_reusable(&record, &options)?,
            None => self.replace_record(options, deadline)?,
        }
        let record = self.wait_until_mapped(deadline).inspect_err(|error| match error {
            Error::NotCreated(_) => self.clean_up(FORCE_GRACE),
            // Otherwise the device could appear long after the command has reported a failure.
            _ if is_new => drop(self.remove(FORCE_GRACE)),
            _ => {}
        })?;
        if persistent {
            // At boot, the name is looked up again.
            let options = Options { target: None, ..record.options.clone() };
            launch::persist(&self.0, &options).map_err(persistence_error)?;
        }
        Ok(Status { name: self.0.name.clone(), persistent: self.is_persistent(), record })
    }

    /// Starts the mapper of an existing mapping if it has died, unless a command is working on the mapping.
    pub fn revive(&self) -> Result<()> {
        let is_orphan = || self.active_record().map(|record| record.is_some() && !self.0.has_mapper());
        // An unmap may end before the lock is taken.
        if is_orphan()?
            && let Some(_lock) = self.io(self.0.lock(Instant::now()))?
            && is_orphan()?
        {
            tracing::info!(volume = self.0.name, "starting blockd-map for an existing device");
            self.start_mapper(launch::start_detached, &mut 0)?;
        }
        Ok(())
    }

    /// Ends a freeze whose process has died. `mapper` is the path of `blockd-map`.
    fn thaw(&self, mapper: &Path) {
        if let Err(error) = freezer::thaw_leftovers(&self.0, mapper) {
            tracing::warn!(volume = self.0.name, error = format!("{error:#}"), "cannot thaw the file system");
        }
    }

    /// Ends a freeze that no mapper is left to end. Only `blockd-map` may call this.
    pub fn thaw_if_orphaned(&self) {
        if !self.0.has_mapper() {
            self.thaw(freezer::OWN_PROGRAM.as_ref());
        }
    }

    /// Writes the record of a new mapping, once the previous one is completely gone.
    fn replace_record(&self, options: Options, deadline: Instant) -> Result<()> {
        if self.0.unmap_requested() {
            self.wait_until_removed()?;
        }
        if !wait_until(deadline.saturating_duration_since(Instant::now()), || !self.0.has_mapper()) {
            return Err(self.unfinished("blockd has not closed the volume's previous mapping yet"));
        }
        self.io(self.0.clear().and_then(|()| self.0.save(&Record::new(options, false)?)))
    }

    /// Starts a mapper a limited number of times. systemd ignores a start until it has noticed the previous exit.
    fn start_mapper(&self, launch: fn(&Directory) -> anyhow::Result<()>, starts: &mut u32) -> Result<()> {
        if *starts == STARTS_MAX {
            return Err(self.unfinished("blockd-map keeps exiting"));
        }
        std::thread::sleep(RESTART_INTERVAL * *starts);
        *starts += 1;
        launch(&self.0).map_err(|error| self.unfinished(format!("{error:#}")))
    }

    fn wait_until_mapped(&self, deadline: Instant) -> Result<Record> {
        let mut starts = 0;
        loop {
            // In this order, a mapper that gives up and exits is not mistaken for one that has crashed.
            let running = self.0.has_mapper();
            let record = self.io(self.0.load())?;
            let record = record.ok_or_else(|| self.unfinished("the volume was unmapped meanwhile"))?;
            let problem = |default: &str| record.problem.clone().unwrap_or(Problem::Other(default.into()));
            let is_fuse = record.device.is_some_and(|device| device.method == Method::Fuse);
            match record.phase {
                Phase::Stopped => return Err(Error::NotCreated(problem("blockd-map was stopped"))),
                phase @ (Phase::Fenced | Phase::Failed) => {
                    return Err(Error::Broken { phase, reason: problem("no reason is known").to_string() });
                }
                Phase::Connected | Phase::Reconnecting if running => return Ok(record),
                Phase::Connected | Phase::Reconnecting if is_fuse && !Keeper::exists(&self.0) => {
                    return Err(Error::Broken {
                        phase: Phase::Failed,
                        reason: "blockd-map has exited".into(),
                    });
                }
                _ if Instant::now() > deadline => {
                    return Err(self.unfinished(problem("blockd has not opened the volume yet")));
                }
                _ if running => std::thread::sleep(POLL_INTERVAL),
                _ => self.start_mapper(launch::start, &mut starts)?,
            }
        }
    }

    /// Removes the device. Without `force`, it must be unused, and is flushed first. With `forget`, the volume is
    /// also no longer mapped at boot, and need not be mapped now.
    ///
    /// # Errors
    /// Fails if the volume is not mapped, the device is in use or cannot be flushed, or the kernel does not remove it
    /// in time. In the last case, the mapper keeps trying.
    pub fn unmap(&self, force: bool, forget: bool) -> Result<()> {
        let forget = forget && self.is_persistent();
        if !self.0.path.exists() && !forget {
            return Err(Error::NotMapped);
        }
        let lock = self.io(self.0.lock(Instant::now() + if force { FORCE_GRACE } else { MAP_TIMEOUT }))?;
        if lock.is_none() && !force {
            return Err(self.unfinished("another command is working on the mapping"));
        }
        self.thaw(&launch::mapper_program());
        let status = self.status()?;
        if let Some(status) = status.as_ref().filter(|_| !force && !self.0.unmap_requested()) {
            prepare_removal(&status.record)?;
        }
        if forget {
            launch::forget(&self.0).map_err(persistence_error)?;
        }
        match (status, lock) {
            (Some(_), Some(_lock)) => self.remove(if force { FORCE_GRACE } else { CLOSE_TIMEOUT }),
            // The directory belongs to the command that holds the lock.
            (Some(_), None) => self.io(self.0.request_unmap()).and_then(|()| self.wait_until_removed()),
            (None, lock) => {
                if lock.is_some() {
                    self.clean_up(Duration::ZERO);
                }
                if forget { Ok(()) } else { Err(Error::NotMapped) }
            }
        }
    }

    fn remove(&self, close_timeout: Duration) -> Result<()> {
        self.io(self.0.request_unmap())?;
        self.wait_until_removed()?;
        self.clean_up(close_timeout);
        Ok(())
    }

    fn wait_until_removed(&self) -> Result<()> {
        let start = Instant::now();
        let mut starts = 0;
        loop {
            let running = self.0.has_mapper();
            let Some(record) = self.active_record()? else { return Ok(()) };
            if start.elapsed() > REMOVE_TIMEOUT {
                let waiting =
                    "the kernel is waiting for blockd, and removes the device when that responds or exits";
                return Err(
                    self.unfinished(record.problem.map_or(waiting.into(), |problem| problem.to_string()))
                );
            }
            if running {
                std::thread::sleep(POLL_INTERVAL);
            } else {
                self.start_mapper(launch::start_detached, &mut starts)?;
            }
        }
    }

    /// Deletes the directory, unless the mapper is still waiting for blockd to close the volume after `timeout`.
    fn clean_up(&self, timeout: Duration) {
        if wait_until(timeout, || !self.0.has_mapper()) {
            let _ = std::fs::remove_dir_all(&self.0.path);
        }
    }

    /// Makes a remote mapping ask metad about its volume now. A local blockd reports changes by itself.
    pub fn refresh(&self) {
        self.0.wake();
    }

    /// Waits until the device has at least `size` bytes. Returns at once if there is no working device.
    ///
    /// # Errors
    /// Fails if the device does not grow in time.
    pub fn wait_for_size(&self, size: u64) -> Result<()> {
        let start = Instant::now();
        self.refresh();
        while let Some(Status { record, .. }) = self.status()?
            && matches!(record.phase, Phase::Connected | Phase::Reconnecting)
            && record.size < size
            && record.options.published.as_ref().is_none_or(|published| published.snapshot.is_none())
        {
            if start.elapsed() > RESIZE_TIMEOUT {
                let unknown = Problem::Other("blockd has not reported the new size yet".into());
                return Err(self.unfinished(record.problem.unwrap_or(unknown)));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Checks that an existing device is what a caller with these options expects.
fn check_reusable(record: &Record, wanted: &Options) -> Result<()> {
    if let (Some(old), Some(new)) = (&record.options.target, &wanted.target)
        && old != new
    {
        let reason = "it shows an earlier volume or snapshot of that name".into();
        return Err(Error::Broken { phase: Phase::Failed, reason });
    }
    // The mapping service compares its own requests.
    if wanted.published.is_some() {
        return Ok(());
    }
    let method = record.device.map(|device| device.method);
    let differences = [
        (wanted.read_only && !record.read_only, "writable"),
        (!wanted.read_only && record.options.read_only, "read-only"),
        (wanted.no_scan && !record.options.no_scan, "without --no-scan"),
        (
            wanted.owner_file.is_some() && wanted.owner_file != record.options.owner_file,
            "without that --owner-file",
        ),
        (wanted.method.zip(method).is_some_and(|(wanted, used)| wanted != used), "with another method"),
    ];
    differences.iter().find(|(differs, _)| *differs).map_or(Ok(()), |(_, how)| Err(Error::OtherOptions(how)))
}

fn persistence_error(error: anyhow::Error) -> Error {
    Error::Persistence(format!("{error:#}"))
}

fn prepare_removal(record: &Record) -> Result<()> {
    let Some(device) = record.device.filter(|_| record.phase != Phase::Starting) else { return Ok(()) };
    let broken = matches!(record.phase, Phase::Fenced | Phase::Failed);
    let timeout = if broken { BROKEN_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT };
    match usage::prepare_removal(device, &launch::mapper_program(), timeout) {
        Err(Obstacle::InUse(user)) => Err(Error::InUse { device: device.path(), user }),
        Err(Obstacle::Flush(reason)) if !broken && !record.read_only => {
            Err(Error::NotFlushed { device: device.path(), reason })
        }
        Ok(()) | Err(Obstacle::Flush(_)) => Ok(()),
    }
}
