//! The write cache of a mounted drive: whether the operator has declared it safe, and whether it gets enabled.
//!
//! Writes to a drive without a volatile cache are durable when they complete. The same holds if the operator has listed
//! the device as protected against power loss. The shard checks both when it adds a drive, and tells the drive's store.
//! If the cache were then enabled unnoticed, a power failure could lose writes that the store regards as durable.

use super::{Drive, has_volatile_cache};
use crate::sys;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often the cache mode of a drive without a volatile cache is read again.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the device number of a block device, or `None` for anything else.
fn device_number(metadata: &Metadata) -> Option<u64> {
    metadata.file_type().is_block_device().then(|| metadata.rdev())
}

/// Returns the device number of an open drive, or `None` if it is a file.
fn number_of(drive: &Drive) -> io::Result<Option<u64>> {
    Ok(device_number(&File::from(drive.fd.try_clone()?).metadata()?))
}

/// Returns whether one of `paths` leads to the drive's block device.
///
/// A file never matches. Even on a protected device, its writes can depend on file system metadata that only a flush
/// makes durable.
#[must_use]
pub fn is_listed(drive: &Drive, paths: &[PathBuf]) -> bool {
    let Ok(Some(number)) = number_of(drive) else { return false };
    paths.iter().any(|path| path.metadata().is_ok_and(|metadata| device_number(&metadata) == Some(number)))
}

/// Notices when a device that had no volatile cache gets one, for example through `hdparm -W1`.
///
/// Reading from sysfs can block while the device is being reset, so a thread does it. The thread exits when the watch
/// is dropped.
pub struct CacheWatch(Arc<AtomicBool>);

impl CacheWatch {
    /// Starts watching the drive's block device.
    ///
    /// # Errors
    /// Fails if the drive is not a block device, or if the thread cannot be started.
    pub fn start(drive: &Drive) -> io::Result<CacheWatch> {
        let number = number_of(drive)?.ok_or(io::ErrorKind::Unsupported)?;
        CacheWatch::start_in("/sys".into(), sys::device_numbers(number))
    }

    /// Watches the device with these major and minor `numbers`. `sys` is the root of sysfs.
    fn start_in(sys: PathBuf, numbers: (u32, u32)) -> io::Result<CacheWatch> {
        let watch = CacheWatch(Arc::default());
        let shared = Arc::downgrade(&watch.0);
        std::thread::Builder::new().name("cache-watch".into()).spawn(move || {
            while let Some(enabled) = shared.upgrade() {
                if has_volatile_cache(&sys, numbers) {
                    enabled.store(true, Ordering::Relaxed);
                    return;
                }
                // The thread holds no strong reference while it sleeps, so the next upgrade fails if the watch is gone.
                drop(enabled);
                std::thread::sleep(POLL_INTERVAL);
            }
        })?;
        Ok(watch)
    }

    /// Returns whether the device has been seen with a volatile cache.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{Access, create_file, open};
    use std::time::Instant;

    #[test]
    fn a_file_cannot_be_declared_as_protected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        create_file(&path, 1 << 20, true).unwrap();
        let drive = open(&path, Access::ReadWrite, Duration::ZERO).unwrap();
        assert!(!is_listed(&drive, &[path]));
    }

    #[test]
    fn a_cache_that_is_enabled_later_is_noticed() {
        let sys = tempfile::tempdir().unwrap();
        let queue = sys.path().join("dev/block/8:0/queue");
        std::fs::create_dir_all(&queue).unwrap();
        std::fs::write(queue.join("write_cache"), "write through\n").unwrap();
        let watch = CacheWatch::start_in(sys.path().into(), (8, 0)).unwrap();
        assert!(!watch.is_enabled());
        std::fs::write(queue.join("write_cache"), "write back\n").unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !watch.is_enabled() {
            assert!(Instant::now() < deadline, "the change was not noticed");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
