//! Keeps inodes free for the recovery records of new clients.
//!
//! A client without a record loses its locks in a failover. ext4 reserves blocks for the server, but no inodes. The
//! directory `reserve/` therefore holds empty files, named by consecutive numbers, which are deleted when a record needs
//! their inodes. While the reserve is incomplete, it takes every free inode before a client can.

use std::fs::{self, File};
use std::path::Path;

const DIRECTORY: &str = "reserve";
/// The reserve is this fraction of all inodes, within the following bounds.
const DIVISOR: u64 = 32;
const FILES_MIN: u64 = 32;
const FILES_MAX: u64 = 1024;

/// The free inodes with which a record is created. It needs few, but several clients may connect at once.
pub(crate) const INODES_PER_RECORD: u64 = 8;

/// Takes free inodes of the file system at `root` until the reserve is complete. Returns whether it is.
pub(crate) fn fill(root: &Path) -> bool {
    let Ok(usage) = rustix::fs::statvfs(root) else { return false };
    let target = (usage.f_files / DIVISOR).clamp(FILES_MIN, FILES_MAX);
    let path = |number: u64| root.join(DIRECTORY).join(number.to_string());
    if path(target - 1).exists() {
        return true;
    }
    if usage.f_ffree == 0 {
        return false;
    }

    // Whatever fails now is tried again at the next call.
    let _ = fs::create_dir(root.join(DIRECTORY));
    (0..target).all(|number| path(number).exists() || File::create_new(path(number)).is_ok())
}

/// Returns whether the file system at `root` has too few free inodes for a record.
pub(crate) fn is_needed(root: &Path) -> bool {
    rustix::fs::statvfs(root).is_ok_and(|usage| usage.f_ffree < INODES_PER_RECORD)
}

/// Frees inodes of the reserve until the file system at `root` has `wanted`.
pub(crate) fn release(root: &Path, wanted: u64) {
    let free = rustix::fs::statvfs(root).map_or(wanted, |usage| usage.f_ffree);
    let mut lacking = wanted.saturating_sub(free);
    for number in (0..FILES_MAX).rev() {
        if lacking == 0 {
            break;
        }
        if fs::remove_file(root.join(DIRECTORY).join(number.to_string())).is_ok() {
            lacking -= 1;
        }
    }
}
