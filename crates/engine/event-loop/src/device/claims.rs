//! Prevents one process from mounting the same drive twice.
//!
//! A claim also outlasts a failed drive's last write in the kernel. A new mount therefore cannot start while such a write
//! could still land on top of it.
//!
//! The drive lock cannot tell this process from another one, so a second mount would wait for the lock and
//! then report a misleading error. A drive is therefore claimed here before it is locked. Claims identify the
//! underlying device or inode, so they also detect aliases such as symbolic links.

use super::DeviceError;
use proto::DriveId;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a claim may take to be released. This covers four heartbeats.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The device number of a block device, or the file system and inode of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Identity {
    /// A block device, by its number.
    Device(u64),
    /// A file, by its file system and its inode.
    File(u64, u64),
}

impl Identity {
    /// Identifies the device or file at `path`. Fails if its metadata cannot be read.
    pub fn of(path: &Path) -> io::Result<Identity> {
        let meta = std::fs::metadata(path)?;
        let is_device = meta.file_type().is_block_device();
        Ok(if is_device { Identity::Device(meta.rdev()) } else { Identity::File(meta.dev(), meta.ino()) })
    }
}

/// A claimed device or file.
#[derive(Clone, Debug)]
pub struct Claimed {
    /// The path under which it was claimed.
    pub path: PathBuf,
    /// The drive's id, once the superblock has been read.
    pub drive: Option<DriveId>,
}

type ClaimTable = BTreeMap<Identity, Claimed>;

/// The set of drives that this process has claimed. Clones share the set.
#[derive(Clone, Default, Debug)]
pub struct Claims(Arc<Mutex<ClaimTable>>);

/// A claim on one drive, which is released on drop.
#[derive(Debug)]
pub struct Claim {
    identity: Identity,
    claimed: Arc<Mutex<ClaimTable>>,
}

fn locked(claimed: &Mutex<ClaimTable>) -> MutexGuard<'_, ClaimTable> {
    claimed.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Claims {
    /// Claims the drive at `path`.
    ///
    /// # Errors
    /// Returns [`DeviceError::AlreadyClaimed`] if this process has claimed the drive, or an I/O error if
    /// `path` is inaccessible.
    pub fn claim(&self, path: &Path) -> Result<Claim, DeviceError> {
        let failed = |source: io::Error| DeviceError::Io { path: path.into(), source };
        let identity = Identity::of(path).map_err(failed)?;
        let mut claimed = locked(&self.0);
        if let Some(known) = claimed.get(&identity) {
            return Err(DeviceError::AlreadyClaimed { path: path.into(), known: known.path.clone() });
        }
        claimed.insert(identity, Claimed { path: path.into(), drive: None });
        Ok(Claim { identity, claimed: self.0.clone() })
    }

    /// Waits briefly while the drive at `path` is claimed. A drive that was just removed from the cluster is released
    /// only after the node's next heartbeat.
    pub fn wait_until_released(&self, path: &Path) {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        // A claim that succeeds here is dropped at once.
        while matches!(self.claim(path), Err(DeviceError::AlreadyClaimed { .. })) && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns all current claims.
    #[must_use]
    pub fn all(&self) -> Vec<Claimed> {
        locked(&self.0).values().cloned().collect()
    }

    /// Returns the path under which a drive was claimed, unless that path now names another device or none. This can
    /// block.
    #[must_use]
    pub fn current_path(&self, drive: DriveId) -> Option<PathBuf> {
        let table = locked(&self.0).clone();
        let (identity, claimed) = table.into_iter().find(|(_, claimed)| claimed.drive == Some(drive))?;
        let current = Identity::of(&claimed.path).ok()?;
        if current == identity { Some(claimed.path) } else { None }
    }

    /// Returns the drive on the device or file at `path`, if that is claimed. This can block.
    #[must_use]
    pub fn drive_at(&self, path: &Path) -> Option<DriveId> {
        let identity = Identity::of(path).ok()?;
        locked(&self.0).get(&identity)?.drive
    }

    /// Returns whether the drive with this id is mounted or being mounted, or has failed with writes in flight.
    #[must_use]
    pub fn holds(&self, drive: DriveId) -> bool {
        holds(&locked(&self.0), drive)
    }
}

fn holds(table: &ClaimTable, drive: DriveId) -> bool {
    table.values().any(|claimed| claimed.drive == Some(drive))
}

impl Claim {
    /// Records which drive the claimed device holds. Returns false if another claimed device holds the same drive.
    #[must_use]
    pub fn identify(&self, drive: DriveId) -> bool {
        let mut table = locked(&self.claimed);
        // Two devices hold the same drive if one is a copy of the other, or if a failed device has returned under
        // another name while its old writes are still in flight.
        let is_unique = !holds(&table, drive);
        if let Some(claimed) = table.get_mut(&self.identity) {
            claimed.drive = if is_unique { Some(drive) } else { None };
        }
        is_unique
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        locked(&self.claimed).remove(&self.identity);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_excludes_aliases_until_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let other = dir.path().join("alias");
        std::fs::write(&path, "x").unwrap();
        std::os::unix::fs::symlink(&path, &other).unwrap();
        let claims = Claims::default();
        let claim = claims.claim(&path).unwrap();
        let refused = claims.claim(&other).unwrap_err().to_string();
        assert!(
            refused.contains("alias: already in use by this blockd as ") && refused.contains("/drive"),
            "{refused}"
        );
        drop(claim);
        assert!(claims.claim(&other).is_ok());
        assert!(matches!(claims.claim(&dir.path().join("none")), Err(DeviceError::Io { .. })));
    }
}
