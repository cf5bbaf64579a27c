//! Opening and locking the block devices and files that serve as drives.
//!
//! blockd calls [`open`] before it mounts a drive, and its offline tools do so before they format or inspect one. A
//! device can be divided into *slices*, each with a store of its own, so a [`Drive`] may also describe a part of a
//! device.
//!
//! Drives are opened with `O_DIRECT`. The lock (`O_EXCL` for a device, `flock` for a file) is taken on the
//! same descriptor that io_uring uses. If the process is killed, the kernel therefore holds the lock until
//! the last in-flight write has finished, and a new process cannot race with those writes.

pub mod cache;
pub mod claims;
pub mod growth;
pub mod slices;

pub use os::devices::signature;

use crate::sys;
use proto::DriveId;
use proto::limits::BLOCK;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a mount waits for the previous process to release the drive.
pub const LOCK_WAIT: Duration = Duration::from_secs(10);
/// How long a read-only tool waits for the lock. This is enough for a process that was just killed to release
/// it.
pub const READ_ONLY_LOCK_WAIT: Duration = Duration::from_secs(1);
/// The unit of `st_blocks` and of sizes in sysfs, in bytes.
const SECTOR: u64 = 512;

/// The reason why a drive could not be opened.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum DeviceError {
    /// A system call failed.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The path is neither a block device nor a regular file.
    #[error("{0}: not a block device or a regular file")]
    UnsupportedType(PathBuf),
    /// This process already uses the drive under the path `known`.
    #[error("{path}: already in use by this blockd as {known}")]
    AlreadyClaimed { path: PathBuf, known: PathBuf },
    #[error(
        "{path}: in use by another process, such as another blockd, a mounted file system or LVM (waited \
         {waited:?}). Remedy: stop the process that uses it (see lsof and lsblk), or choose another drive"
    )]
    /// Another process held the drive for the whole wait.
    InUse { path: PathBuf, waited: Duration },
    /// The file system does not support `O_DIRECT`.
    #[error("{0}: the file system does not support O_DIRECT. Remedy: use ext4, xfs or a block device")]
    NoDirectIo(PathBuf),
}

/// How a drive is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// For reading and writing, with an exclusive lock.
    ReadWrite,
    /// For reading, without a lock. `blockd inspect --force` uses it on a drive that is in use.
    ReadOnlyShared,
    /// For reading, with an exclusive lock.
    ReadOnly,
}

/// An open drive, or one slice of it, and its properties.
#[derive(Debug)]
pub struct Drive {
    /// The descriptor, which also holds the lock.
    pub fd: OwnedFd,
    /// The path under which the drive was opened.
    pub path: PathBuf,
    /// The byte offset of the slice on the device, which must be added to every offset of its store.
    pub offset: u64,
    /// Size in bytes, rounded down to a multiple of the block size.
    pub size: u64,
    /// The bytes from `offset` to the end of the device. A slice that has grown has parts beyond the other slices.
    pub reach: u64,
    /// Whether a power failure can lose writes that have not been flushed. Always true for a file.
    pub volatile_cache: bool,
    /// True for a block device, false for a file.
    pub is_device: bool,
    /// True for a file that has no holes.
    pub preallocated: bool,
    /// True if submitting an I/O can block. FUSE ignores io_uring's request not to.
    pub submission_blocks: bool,
    /// The claim on the drive, if this process is going to serve it.
    pub claim: Option<Arc<claims::Claim>>,
    /// Passes a failure on to the other slices of the device, and to the retries.
    pub failure_relay: Option<Arc<slices::FailureRelay>>,
    /// The number of slices on the device, which is 1 until it has been [split](slices::split).
    pub slices: u8,
    /// Drive id from the superblock, or 0 if the superblock has not been read.
    pub id: DriveId,
    /// Whether the drive has failed since it was last mounted.
    pub failed: bool,
    /// The kernel's sequence number of the disk, or of the disk that holds the file. It is 0 if unavailable.
    pub disk: u64,
}

/// Opens the drive at `path`, waiting up to `wait` for its lock.
///
/// # Errors
/// Fails if the path is inaccessible, is not usable as a drive, or stays locked.
pub fn open(path: &Path, access: Access, wait: Duration) -> Result<Drive, DeviceError> {
    let failed = |source| DeviceError::Io { path: path.into(), source };
    let kind = std::fs::metadata(path).map_err(failed)?.file_type();
    if !kind.is_block_device() && !kind.is_file() {
        return Err(DeviceError::UnsupportedType(path.into()));
    }

    // A block device is locked by opening it, and a file afterwards.
    let locked = access != Access::ReadOnlyShared;
    let file = open_when_free(path, access, kind.is_block_device(), wait)?;
    if kind.is_file() && locked && !os::files::lock(&file, wait).map_err(failed)? {
        return Err(DeviceError::InUse { path: path.into(), waited: wait });
    }

    let meta = file.metadata().map_err(failed)?;
    let is_device = meta.file_type().is_block_device();
    let size = if is_device { sys::device_size(&file).map_err(failed)? } else { meta.len() };
    let sysfs = Path::new("/sys");
    let numbers = sys::device_numbers(if is_device { meta.rdev() } else { meta.dev() });
    let volatile_cache = !is_device || has_volatile_cache(sysfs, numbers);
    let submission_blocks = !is_device && sys::is_on_fuse(&file).unwrap_or(false);
    let size = size / BLOCK as u64 * BLOCK as u64;

    Ok(Drive {
        fd: file.into(),
        path: path.into(),
        size,
        volatile_cache,
        is_device,
        preallocated: !is_device && meta.blocks() * SECTOR >= size,
        submission_blocks,
        offset: 0,
        reach: size,
        claim: None,
        failure_relay: None,
        slices: 1,
        id: DriveId(0),
        failed: false,
        disk: disk_number(sysfs, numbers),
    })
}

/// Opens `path`, and retries for up to `wait` while another process has the device open exclusively.
fn open_when_free(path: &Path, access: Access, is_device: bool, wait: Duration) -> Result<File, DeviceError> {
    let deadline = Instant::now() + wait;
    loop {
        let opened = match access {
            Access::ReadWrite => os::helper::open_drive(path, is_device),
            Access::ReadOnlyShared => os::helper::reopen_drive(path),
            // Only the offline tools open a drive in this way, and they have no helper.
            Access::ReadOnly => {
                let flags = libc::O_DIRECT | if is_device { libc::O_EXCL } else { 0 };
                OpenOptions::new().read(true).custom_flags(flags).open(path)
            }
        };
        let error = match opened {
            Ok(file) => return Ok(file),
            Err(error) => error,
        };
        match error.raw_os_error() {
            Some(libc::EBUSY) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(20)),
            Some(libc::EBUSY) => return Err(DeviceError::InUse { path: path.into(), waited: wait }),
            Some(libc::EINVAL) => return Err(DeviceError::NoDirectIo(path.into())),
            _ => return Err(DeviceError::Io { path: path.into(), source: error }),
        }
    }
}

/// Returns the current size in bytes of the device or file at `path`, without opening it.
#[must_use]
pub fn current_size(path: &Path) -> Option<u64> {
    let meta = std::fs::metadata(path).ok()?;
    if !meta.file_type().is_block_device() {
        return Some(meta.len());
    }
    let sectors: u64 =
        attribute(Path::new("/sys"), sys::device_numbers(meta.rdev()), "size")?.parse().ok()?;
    Some(sectors * SECTOR)
}

/// Reads the cache mode from sysfs. The cache counts as volatile unless the kernel reports `write through`.
fn has_volatile_cache(sys: &Path, numbers: (u32, u32)) -> bool {
    attribute(sys, numbers, "queue/write_cache").is_none_or(|text| text != "write through")
}

/// Reads `diskseq` (Linux 5.15 and later). The number changes when a disk is unplugged and plugged in again.
fn disk_number(sys: &Path, numbers: (u32, u32)) -> u64 {
    attribute(sys, numbers, "diskseq").and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Reads a sysfs attribute of a block device. For a partition, it falls back to the parent directory, which
/// is the disk.
fn attribute(sys: &Path, (major, minor): (u32, u32), name: &str) -> Option<String> {
    let device = sys.join(format!("dev/block/{major}:{minor}"));
    let read = |at: &Path| std::fs::read_to_string(at.join(name)).ok();
    read(&device).or_else(|| read(&device.join(".."))).map(|text| text.trim().to_owned())
}

/// Durably creates a file of `size` bytes, which is sparse unless `preallocate` is set.
///
/// # Errors
/// Fails if the file exists or cannot be created or allocated.
pub fn create_file(path: &Path, size: u64, preallocate: bool) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.set_len(size)?;
    if preallocate {
        sys::allocate(&file, size)?;
    }
    file.sync_all()?;

    // The file's name is durable only once its directory has been synced too.
    if let Some(folder) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        File::open(folder)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(dir: &tempfile::TempDir, size: u64) -> PathBuf {
        let path = dir.path().join("drive");
        create_file(&path, size, false).unwrap();
        path
    }

    #[test]
    fn file_is_locked_by_its_descriptor_and_has_a_volatile_cache() {
        let dir = tempfile::tempdir().unwrap();
        let path = file(&dir, (1 << 20) + 100);
        let drive = open(&path, Access::ReadWrite, Duration::ZERO).unwrap();
        assert_eq!((drive.size, drive.volatile_cache, drive.is_device), (1 << 20, true, false));
        let second = open(&path, Access::ReadWrite, Duration::from_millis(40)).unwrap_err();
        assert!(second.to_string().contains("in use by another process"), "{second}");
        assert!(open(&path, Access::ReadOnlyShared, Duration::ZERO).is_ok());
        // The lock is held until the last duplicate of the descriptor is closed, including io_uring's
        // reference.
        let copy = drive.fd.try_clone().unwrap();
        drop(drive);
        assert!(matches!(open(&path, Access::ReadWrite, Duration::ZERO), Err(DeviceError::InUse { .. })));
        drop(copy);
        assert!(open(&path, Access::ReadWrite, Duration::ZERO).is_ok());
    }

    #[test]
    fn open_waits_for_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = file(&dir, 1 << 20);
        let drive = open(&path, Access::ReadWrite, Duration::ZERO).unwrap();
        let holder = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(drive);
        });
        assert!(open(&path, Access::ReadWrite, LOCK_WAIT).is_ok());
        holder.join().unwrap();
    }

    #[test]
    fn unsupported_and_missing_paths_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(
            open(dir.path(), Access::ReadWrite, Duration::ZERO),
            Err(DeviceError::UnsupportedType(_))
        ));
        let missing = dir.path().join("gone");
        assert!(matches!(open(&missing, Access::ReadWrite, Duration::ZERO), Err(DeviceError::Io { .. })));
        assert!(matches!(
            open(Path::new("/dev/null"), Access::ReadWrite, Duration::ZERO),
            Err(DeviceError::UnsupportedType(_))
        ));
    }

    #[test]
    fn partition_inherits_the_attributes_of_its_disk() {
        let sys = tempfile::tempdir().unwrap();
        let partition = sys.path().join("dev/block/8:1");
        std::fs::create_dir_all(&partition).unwrap();
        assert_eq!(disk_number(sys.path(), (8, 1)), 0, "old kernels have no diskseq");
        std::fs::write(sys.path().join("dev/block/diskseq"), "13\n").unwrap();
        assert_eq!(disk_number(sys.path(), (8, 1)), 13);
    }

    #[test]
    fn only_write_through_counts_as_no_cache() {
        let sys = tempfile::tempdir().unwrap();
        let queue = sys.path().join("dev/block/8:1/queue");
        assert!(has_volatile_cache(sys.path(), (8, 1)), "an unknown cache mode counts as volatile");
        std::fs::create_dir_all(&queue).unwrap();
        std::fs::write(queue.join("write_cache"), "write back\n").unwrap();
        assert!(has_volatile_cache(sys.path(), (8, 1)));
        std::fs::write(queue.join("write_cache"), "write through\n").unwrap();
        assert!(!has_volatile_cache(sys.path(), (8, 1)));
    }
}
