//! Mounting drives.
//!
//! A mount claims the drive within this process, locks it against other processes, checks its superblock,
//! queues it for registration with metad and hands it to the shard. These steps block, so they run outside
//! the control thread's runtime.
//!
//! A drive that cannot be mounted at startup is retried periodically. A drive that fails after it was mounted
//! is not retried, because only the operator can tell whether the device works again.

use super::ToShard;
use super::member::Member;
use crate::device::claims::{Claim, Claims};
use crate::device::{self, Access, DeviceError};
use crate::state_dir::StateError;
use crate::tools::format::{self, FormatError, SuperblockError, remedy};
use api::v1::RegisterDrive;
use proto::{DriveId, MountId};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};
use store::event::Failure;

/// Interval between attempts to mount a drive.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long an `AddDrive` call waits for the mount. The mount continues after the timeout.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);
/// An unchanged mount error is logged again after this many attempts.
const LOG_EVERY_ATTEMPTS: u32 = 20;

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

impl MountError {
    /// Returns whether the device is unreachable. If it comes back, it may have lost its write cache. Its id
    /// cannot be read, so the failure has to be recorded by path.
    fn is_unreachable(&self) -> bool {
        match self {
            // A permission error is no evidence about the device.
            MountError::Device(DeviceError::Io { source, .. }) => {
                source.kind() != io::ErrorKind::PermissionDenied
            }
            MountError::Superblock(SuperblockError::Io { .. } | SuperblockError::Truncated { .. }) => true,
            _ => false,
        }
    }
}

/// A configured drive that cannot be mounted.
#[derive(Clone, Debug)]
pub struct MissingDrive {
    /// Path of the drive.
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
    missing: Mutex<BTreeMap<PathBuf, MissingDrive>>,
}

impl Mounts {
    /// Returns the drives whose latest mount attempt failed.
    #[must_use]
    pub fn missing(&self) -> Vec<MissingDrive> {
        self.missing.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    fn clear_missing(&self, path: &Path) {
        self.missing.lock().unwrap_or_else(PoisonError::into_inner).remove(path);
    }

    /// Records a failed attempt. Returns true if the error differs from the previous one.
    fn record_missing(&self, path: &Path, error: String) -> bool {
        let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = missing.entry(path.into());
        let fresh = || MissingDrive { path: path.into(), error: String::new(), since: Instant::now() };
        let record = entry.or_insert_with(fresh);
        let changed = record.error != error;
        record.error = error;
        changed
    }
}

/// Makes the checks with which [`add`] begins, and writes nothing.
///
/// # Errors
/// Fails if the drive cannot be claimed or formatted, or if it is to be kept and does not belong to this node.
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
/// a minute.
///
/// # Errors
/// Fails if the drive cannot be claimed, formatted or mounted. After [`MountError::Slow`] the mount
/// continues.
pub fn add(
    member: &Member,
    path: &Path,
    options: Option<&format::FormatOptions>,
    force: &str,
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
    let mounted = mount(member, path, claim, Some(ADD_TIMEOUT))?;
    member.mounts.clear_missing(path);
    Ok(mounted)
}

/// Mounts a claimed drive and waits for the store's result, without a limit if `timeout` is `None`.
fn mount(
    member: &Member,
    path: &Path,
    claim: Claim,
    timeout: Option<Duration>,
) -> Result<(DriveId, u64), MountError> {
    let failed = |source| MountError::Io { path: path.into(), source };
    let mut drive = device::open(path, Access::ReadWrite, device::LOCK_WAIT)?;
    let path_text = path.display().to_string();
    let superblock = format::drive_superblock(&drive)?;
    let rejected = |source| MountError::Failed { path: path.into(), source };
    superblock.check_owner(member.cluster, member.node, drive.size).map_err(rejected)?;
    drive.claim = Some(claim);
    drive.id = superblock.drive;
    drive.failed =
        member.state.has_failed(&path_text)? | member.state.has_failed(&superblock.drive.to_string())?;
    let capacity = drive.size;
    member.add_drive(RegisterDrive { drive: superblock.drive.0, capacity, path: path.display().to_string() });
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
    Ok((result.map_err(rejected)?, capacity))
}

/// Mounts a drive at startup, retrying every `interval` until it succeeds. Run it on a dedicated thread.
pub fn mount_with_retry(member: &Member, path: &Path, interval: Duration) {
    for attempts in 0_u32.. {
        let claimed = member.mounts.claims.claim(path).map_err(MountError::from);
        match claimed.and_then(|claim| mount(member, path, claim, None)) {
            Ok((drive, _)) => {
                if attempts > 0 {
                    tracing::info!(%drive, path = %path.display(), attempts, "drive mounted after retries");
                }
                break;
            }
            // An operator has added the drive in the meantime, or the node is stopping.
            Err(MountError::Device(DeviceError::AlreadyClaimed { .. }) | MountError::Stopping(_)) => break,
            Err(error) => {
                if error.is_unreachable()
                    && let Err(error) = member.state.set_failed(&path.display().to_string())
                {
                    tracing::error!(%error, "cannot record in state_dir that the drive is unreachable");
                }
                let interval = interval.as_secs();
                if member.mounts.record_missing(path, error.to_string()) || attempts % LOG_EVERY_ATTEMPTS == 0
                {
                    tracing::error!(%error, attempts, "cannot mount the drive; retrying every {interval} s");
                }
            }
        }
        std::thread::sleep(interval);
    }
    member.mounts.clear_missing(path);
}
