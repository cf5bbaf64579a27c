//! Mounting drives.
//!
//! A mount claims the drive within this process, locks it against other processes, checks its superblock,
//! queues it for registration with metad and hands it to the shard. These steps block, so they run outside
//! the control thread's runtime. At startup, [`super::search`] decides what to mount.

use super::ToShard;
use super::member::Member;
use super::pools;
use crate::device::claims::{Claim, Claims};
use crate::device::{self, Access, DeviceError};
use crate::state_dir::StateError;
use crate::tools::format::{self, FormatError, SuperblockError, remedy};
use proto::limits::BLOCK;
use proto::{DriveId, MountId};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};
use store::event::Failure;
use store::format::superblock::Superblock;

/// How long an `AddDrive` call waits for the mount. The mount continues after the timeout.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);
/// A device counts as enlarged if it has grown by at least this fraction of its formatted size.
const GROWTH_DIVISOR: u64 = 100;

/// The reason why a drive could not be mounted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum MountError {
    /// The device could not be opened or locked.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// Formatting failed.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The superblock is unreadable or invalid.
    #[error(transparent)]
    Superblock(#[from] SuperblockError),
    /// A system call failed.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The store rejected the drive, or the drive belongs to another node.
    #[error("{path}: {source}. {}", remedy(.source))]
    Failed { path: PathBuf, source: Failure },
    #[error(
        "{path}: journal replay is still running after {} s and continues in the background. Check \
         blockd's log or /healthz for the result", waited.as_secs()
    )]
    /// Journal replay did not finish in time. It continues in the background.
    Slow { path: PathBuf, waited: Duration },
    /// The device's name changed between the scan and the mount.
    #[error("{path}: no longer holds drive {drive}")]
    Renamed { path: PathBuf, drive: DriveId },
    /// The shard stopped before the mount finished.
    #[error("{0}: blockd is shutting down")]
    Stopping(PathBuf),
    #[error(
        "{0}: the drive was removed from the cluster and its replicas were moved. To reuse it, reformat \
         it: blockctl drive add --force=REASON"
    )]
    /// The drive was removed from the cluster.
    Removed(PathBuf),
    /// The state directory could not be read or written.
    #[error(transparent)]
    State(#[from] StateError),
}

/// A drive that cannot be mounted.
#[derive(Clone, Debug)]
pub struct MissingDrive {
    /// The drive's id, or 0 for a configured path that has never named a drive.
    pub drive: DriveId,
    /// The drive's last path.
    pub path: PathBuf,
    /// The latest error.
    pub error: String,
    /// When the first attempt failed.
    pub since: Instant,
}

/// Tracks the drives that this process has claimed and those that it could not mount.
#[derive(Default)]
pub struct Mounts {
    claims: Claims,
    missing: Mutex<BTreeMap<(DriveId, PathBuf), MissingDrive>>,
    /// The bytes that were added to each enlarged device, as of the last measurement.
    growth: Mutex<BTreeMap<DriveId, u64>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Mounts {
    /// Returns the devices that this process has claimed.
    #[must_use]
    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Returns the drives whose latest mount attempt failed, unless another attempt is in progress.
    #[must_use]
    pub fn missing(&self) -> Vec<MissingDrive> {
        locked(&self.missing).values().filter(|missing| !self.claims.holds(missing.drive)).cloned().collect()
    }

    /// Stops reporting the drive, and the configured `path`, as missing.
    pub(super) fn clear_missing(&self, drive: DriveId, path: &Path) {
        locked(&self.missing).retain(|(id, at), _| if id.0 == 0 { at != path } else { *id != drive });
    }

    /// Records a failed attempt. Returns true if the error differs from the previous one.
    pub(super) fn record_missing(&self, drive: DriveId, path: &Path, error: String) -> bool {
        let mut missing = locked(&self.missing);
        let fresh = || MissingDrive { drive, path: path.into(), error: String::new(), since: Instant::now() };
        let record = missing.entry((drive, path.into())).or_insert_with(fresh);
        let changed = record.error != error;
        record.error = error;
        changed
    }

    /// Compares the size of each mounted device with the size that it was formatted with. This can block.
    pub(super) fn measure_growth(&self) {
        let growth = self.claims.all().into_iter().filter_map(|claimed| {
            let (drive, formatted) = claimed.drive?;
            let added = device::current_size(&claimed.path)?.saturating_sub(formatted);
            (added >= formatted / GROWTH_DIVISOR).then_some((drive, added))
        });
        let growth = growth.collect();
        *locked(&self.growth) = growth;
    }

    /// Returns the bytes that were added to the drive's device after it was formatted.
    pub(super) fn grown_by(&self, drive: DriveId) -> u64 {
        locked(&self.growth).get(&drive).copied().unwrap_or(0)
    }
}

/// Makes the checks with which [`add`] begins, and writes nothing.
///
/// # Errors
/// Fails if the drive cannot be claimed or formatted, or if it is to be kept and does not belong to this
/// node.
pub fn check(
    member: &Member,
    path: &Path,
    options: Option<&format::FormatOptions>,
) -> Result<(), MountError> {
    // With `options`, `prepare` reports a missing path.
    let _claim =
        (path.exists() || options.is_none()).then(|| member.mounts.claims.claim(path)).transpose()?;
    if let Some(options) = options {
        return Ok(format::prepare(path, options).map(drop)?);
    }
    let drive = device::open(path, Access::ReadWrite, device::LOCK_WAIT)?;
    let owned = format::drive_superblock(&drive)?.check_owner(member.cluster, member.node, drive.size);
    owned.map_err(|source| MountError::Failed { path: path.into(), source })
}

/// Mounts a drive on an operator's request, and returns its id and its size in bytes.
///
/// If `options` is given, the drive is formatted first and `force` is logged as the reason. Blocks for up to
/// a minute. A drive that is new to the cluster joins `pool`, unless that is empty.
///
/// # Errors
/// Fails if the drive cannot be claimed, formatted or mounted. After [`MountError::Slow`] the mount
/// continues.
pub fn add(
    member: &Member,
    path: &Path,
    options: Option<&format::FormatOptions>,
    force: &str,
    pool: &str,
) -> Result<(DriveId, u64), MountError> {
    let claim = match (member.mounts.claims.claim(path), options) {
        // `format` has the better error for a missing path, which explains how to create a file.
        (Err(DeviceError::Io { source, .. }), Some(options)) if source.kind() == io::ErrorKind::NotFound => {
            format::format(path, options)?;
            member.mounts.claims.claim(path)?
        }
        (claim, Some(options)) => {
            let claim = claim?;
            let formatted = format::format(path, options)?;
            tracing::warn!(path = %path.display(), drive = %formatted.drive, reason = force, "drive formatted");
            claim
        }
        (claim, None) => claim?,
    };
    mount(member, path, claim, None, Some(ADD_TIMEOUT), pool)
}

/// Mounts the drive that a scan found at `path`, and waits for the result.
pub(super) fn mount_found(member: &Member, path: &Path, drive: DriveId) -> Result<(), MountError> {
    mount(member, path, member.mounts.claims.claim(path)?, Some(drive), None, "").map(drop)
}

/// Records the drive and its path in the state directory. Returns whether the drive may have lost unflushed
/// writes since its last mount.
fn remember(member: &Member, path: &Path, superblock: &Superblock) -> Result<bool, StateError> {
    let (state, name) = (&member.state, superblock.drive.to_string());
    if state.drives()?.contains_key(&superblock.drive) {
        // The next start finds the drive even with an outdated path, so a full system disk must not stop it.
        if let Err(error) = state.set_drive(superblock.drive, path) {
            tracing::warn!(%error, "cannot record the drive's new path in state_dir");
        }
    } else {
        // Another state directory has mounted this drive, and its record of failures is lost.
        if !superblock.mounts.is_empty() {
            state.set_failed(&name)?;
        }
        state.set_drive(superblock.drive, path)?;
    }
    state.has_failed(&name)
}

/// Mounts a claimed drive and waits for the store's result, without a limit if `timeout` is `None`.
fn mount(
    member: &Member,
    path: &Path,
    claim: Claim,
    expected: Option<DriveId>,
    timeout: Option<Duration>,
    pool: &str,
) -> Result<(DriveId, u64), MountError> {
    let failed = |source| MountError::Io { path: path.into(), source };
    let mut drive = device::open(path, Access::ReadWrite, device::LOCK_WAIT)?;
    let superblock = format::drive_superblock(&drive)?;
    let rejected = |source| MountError::Failed { path: path.into(), source };
    superblock.check_owner(member.cluster, member.node, drive.size).map_err(rejected)?;
    if let Some(drive) = expected.filter(|id| *id != superblock.drive) {
        return Err(MountError::Renamed { path: path.into(), drive });
    }
    if !claim.identify(superblock.drive, superblock.layout.pages * BLOCK as u64) {
        return Err(rejected(Failure::DuplicateId));
    }
    drive.claim = Some(claim);
    drive.id = superblock.drive;
    if !pool.is_empty() {
        // This precedes the drive's own record, so that no restart registers the drive without its pool.
        member.state.set_pool(superblock.drive, pool)?;
    }
    drive.failed = remember(member, path, &superblock)?;
    let capacity = drive.size;
    member.add_drive(pools::registration(&member.state, superblock.drive, capacity, path)?);
    let mount_id = MountId(daemon::random_u64().map_err(failed)?);
    let (result_tx, result_rx) = mpsc::channel();
    let on_mounted = Box::new(move |result| drop(result_tx.send(result)));
    member.shard().send(ToShard::Drive { drive, mount_id, on_mounted });
    let result = match timeout {
        None => result_rx.recv().map_err(|_| MountError::Stopping(path.into()))?,
        Some(waited) => result_rx.recv_timeout(waited).map_err(|e| match e {
            mpsc::RecvTimeoutError::Timeout => MountError::Slow { path: path.into(), waited },
            mpsc::RecvTimeoutError::Disconnected => MountError::Stopping(path.into()),
        })?,
    };
    let id = result.map_err(rejected)?;
    member.mounts.clear_missing(superblock.drive, path);
    Ok((id, capacity))
}
