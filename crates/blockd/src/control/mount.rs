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
use crate::sys;
use crate::tools::format::{self, FormatError, SuperblockError, remedy};
use api::v1::RegisterDrive;
use proto::{DriveId, OpenId};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};
use store::event::Failure;

/// Interval between attempts to mount a drive.
pub const AGAIN: Duration = Duration::from_secs(30);
/// How long an `AddDrive` call waits for the mount. The mount continues after the timeout.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// An unchanged mount error is logged again after this many attempts.
const SAY_EACH: u32 = 20;

/// The reason why a drive could not be mounted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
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
        "{path}: its journal is still being read after {} s; that goes on. blockd says in its log, and in `/healthz`, \
         when it is over", waited.as_secs()
    )]
    /// Journal replay did not finish in time. It continues in the background.
    Slow { path: PathBuf, waited: Duration },
    /// The shard stopped before the mount finished.
    #[error("{0}: blockd is stopping")]
    Stopping(PathBuf),
    #[error(
        "{0}: was removed from the cluster. What it held is on other drives: format it anew \
         (blockctl drive add --force=REASON)"
    )]
    /// The drive was removed from the cluster.
    Removed(PathBuf),
    /// The state directory could not be read or written.
    #[error(transparent)]
    State(#[from] StateError),
}

impl OpenError {
    /// Returns whether the device is unreachable. If it comes back, it may have lost its write cache. Its id
    /// cannot be read, so the failure has to be recorded by path.
    fn is_away(&self) -> bool {
        match self {
            // A permission error is no evidence about the device.
            OpenError::Device(DeviceError::Io { source, .. }) => {
                source.kind() != io::ErrorKind::PermissionDenied
            }
            OpenError::Superblock(SuperblockError::Io { .. } | SuperblockError::Cut { .. }) => true,
            _ => false,
        }
    }
}

/// A configured drive that cannot be mounted.
#[derive(Clone, Debug)]
pub struct Missing {
    /// Path of the drive.
    pub path: PathBuf,
    /// The latest error.
    pub error: String,
    /// When the first attempt failed.
    pub since: Instant,
}

/// Tracks the drives that this process has claimed and those that it could not mount.
#[derive(Default)]
pub struct Openings {
    claims: Claims,
    missing: Mutex<BTreeMap<PathBuf, Missing>>,
}

impl Openings {
    /// Returns the drives whose latest mount attempt failed.
    #[must_use]
    pub fn missing(&self) -> Vec<Missing> {
        self.missing.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    fn found(&self, path: &Path) {
        self.missing.lock().unwrap_or_else(PoisonError::into_inner).remove(path);
    }

    /// Records a failed attempt. Returns true if the error differs from the previous one.
    fn missed(&self, path: &Path, error: String) -> bool {
        let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = missing.entry(path.into());
        let fresh = || Missing { path: path.into(), error: String::new(), since: Instant::now() };
        let m = entry.or_insert_with(fresh);
        let news = m.error != error;
        m.error = error;
        news
    }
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
    wish: Option<&format::Wish>,
    force: &str,
) -> Result<(DriveId, u64), OpenError> {
    let claim = match (member.openings.claims.claim(path), wish) {
        // `format` has the better error for a missing path, which explains how to create a file.
        (Err(DeviceError::Io { source, .. }), Some(wish)) if source.kind() == io::ErrorKind::NotFound => {
            format::format(path, wish)?;
            member.openings.claims.claim(path)?
        }
        (claim, Some(wish)) => {
            let claim = claim?;
            let done = format::format(path, wish)?;
            tracing::warn!(path = %path.display(), drive = done.drive.0, reason = force, "drive formatted");
            claim
        }
        (claim, None) => claim?,
    };
    let opened = open(member, path, claim, Some(ANSWER_WITHIN))?;
    member.openings.found(path);
    Ok(opened)
}

/// Mounts a claimed drive and waits for the store's result, without a limit if `timeout` is `None`.
fn open(
    member: &Member,
    path: &Path,
    claim: Claim,
    within: Option<Duration>,
) -> Result<(DriveId, u64), OpenError> {
    let failed = |source| OpenError::Io { path: path.into(), source };
    let mut drive = device::open(path, Access::ReadWrite, device::LOCK_WAIT)?;
    let place = path.display().to_string();
    let found = format::superblock_of(&drive)?;
    let foreign = |source| OpenError::Failed { path: path.into(), source };
    found.check_owner(member.cluster, member.node, drive.size).map_err(foreign)?;
    drive.claim = Some(claim);
    drive.id = found.drive;
    drive.failed = member.state.has_failed(&place)? | member.state.has_failed(&found.drive.to_string())?;
    let capacity = drive.size;
    member.add_drive(RegisterDrive { drive: found.drive.0, capacity, path: path.display().to_string() });
    let opening = OpenId(sys::random().map_err(failed)?);
    let (tell, told) = mpsc::channel();
    let opened = Box::new(move |result| drop(tell.send(result)));
    member.shard().send(ToShard::Drive { drive, opening, opened });
    let result = match within {
        None => told.recv().map_err(|_| OpenError::Stopping(path.into()))?,
        Some(waited) => told.recv_timeout(waited).map_err(|e| match e {
            mpsc::RecvTimeoutError::Timeout => OpenError::Slow { path: path.into(), waited },
            mpsc::RecvTimeoutError::Disconnected => OpenError::Stopping(path.into()),
        })?,
    };
    Ok((result.map_err(foreign)?, capacity))
}

/// Mounts a drive at startup, retrying every `interval` until it succeeds. Run it on a dedicated thread.
pub fn keep_opening(member: &Member, path: &Path, again: Duration) {
    for tries in 0_u32.. {
        let claimed = member.openings.claims.claim(path).map_err(OpenError::from);
        match claimed.and_then(|claim| open(member, path, claim, None)) {
            Ok((drive, _)) => {
                if tries > 0 {
                    tracing::info!(%drive, path = %path.display(), tries, "drive opened at last");
                }
                break;
            }
            // An operator has added the drive in the meantime, or the node is stopping.
            Err(OpenError::Device(DeviceError::Ours { .. }) | OpenError::Stopping(_)) => break,
            Err(error) => {
                if error.is_away()
                    && let Err(error) = member.state.set_failed(&path.display().to_string())
                {
                    tracing::error!(%error, "not written down that the drive was away");
                }
                let again = again.as_secs();
                if member.openings.missed(path, error.to_string()) || tries % SAY_EACH == 0 {
                    tracing::error!(%error, tries, "drive not opened; tried again every {again} s");
                }
            }
        }
        std::thread::sleep(again);
    }
    member.openings.found(path);
}
