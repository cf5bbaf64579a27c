//! Lists, examines and measures the block devices of a host, before they become drives.
//!
//! - [`signature`] recognizes the data that a device already holds. blockd checks it before it formats a drive.
//! - [`guests`] recognizes the disks of guests, which blockd refuses to format.
//! - [`inventory`] lists the devices, and gives the reason why a device cannot become a drive.
//! - [`media`] tells NVMe, other SSDs and hard disks apart.
//! - [`measure`] times reads, writes and flushes, and leaves the device's contents as they were.

pub mod guests;
pub mod inventory;
pub mod measure;
pub mod media;
pub mod signature;

use rustix::fs::OFlags;
use std::fs::{File, TryLockError};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// Opens a device or file for direct I/O, and returns it with its size in bytes, rounded down to whole blocks.
fn open(path: &Path, flags: OFlags) -> io::Result<(File, u64)> {
    let flags = flags | OFlags::DIRECT | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, rustix::fs::Mode::empty())?);
    let size = file.seek(SeekFrom::End(0))?;
    Ok((file, size - size % proto::limits::BLOCK as u64))
}

/// Like [`open`], but takes the lock that blockd takes. Fails with [`io::ErrorKind::ResourceBusy`] if blockd, a
/// mounted file system or another exclusive user holds the device.
fn open_exclusive(path: &Path, flags: OFlags) -> io::Result<(File, u64)> {
    if path.metadata()?.file_type().is_block_device() {
        return open(path, flags | OFlags::EXCL);
    }
    let (file, size) = open(path, flags)?;
    match file.try_lock() {
        Ok(()) => Ok((file, size)),
        Err(TryLockError::WouldBlock) => Err(io::ErrorKind::ResourceBusy.into()),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
