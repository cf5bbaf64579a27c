//! Lists, examines and measures the block devices of a host, before they become drives.
//!
//! - [`usage`] defines when a device is unused. Start there.
//! - [`signature`] recognizes the data that a device already holds.
//! - [`guests`] recognizes the disks of guests.
//! - [`inventory`] lists the devices, and gives the reason why a device cannot become a drive.
//! - [`media`] tells NVMe, other SSDs and hard disks apart.
//! - [`measure`] times reads, writes and flushes, and leaves the device's contents as they were.

pub mod guests;
pub mod inventory;
pub mod measure;
pub mod media;
pub mod signature;
pub mod usage;

use rustix::fs::OFlags;
use std::fs::{File, TryLockError};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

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

fn at_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Treats a missing file as empty. Any other error stays one, because it could hide the user of a device.
fn empty_if_missing<T: Default>(path: &Path, result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result.map_err(|error| at_path(path, &error)),
    }
}

/// Lists a directory that need not exist.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let listed = std::fs::read_dir(dir).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    empty_if_missing(dir, listed)
}

/// Reads a file that need not exist.
fn text_of(file: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&empty_if_missing(file, std::fs::read(file))?).into_owned())
}
