//! File operations for the daemons' state directories.

use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

/// Takes an exclusive `flock` on this open file, waiting up to `wait`. Returns false if the lock is still
/// held elsewhere.
///
/// # Errors
/// Fails if the file cannot be locked for any other reason.
pub fn lock(file: &File, wait: Duration) -> io::Result<bool> {
    let deadline = Instant::now() + wait;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::WouldBlock) if Instant::now() >= deadline => return Ok(false),
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(20)),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Returns the free and the total bytes of the file system that contains `path`, or `None` if it does not
/// report them. A file system without free inodes counts as having no free bytes.
#[must_use]
pub fn space(path: &Path) -> Option<(u64, u64)> {
    let stat = rustix::fs::statvfs(path).ok().filter(|stat| stat.f_blocks > 0)?;
    let free_blocks = if stat.f_files > 0 && stat.f_favail == 0 { 0 } else { stat.f_bavail };
    Some((free_blocks.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

/// Reads a text file, or returns `None` if it does not exist.
///
/// # Errors
/// Fails on any other I/O error.
pub fn read_optional(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Atomically replaces the file `name` in `dir`. The new content is durable when this returns.
///
/// # Errors
/// Fails on an I/O error. The file then has either its old or its new content.
pub fn replace(dir: &Path, name: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.new"));
    let mut file = File::create(&temporary)?;
    file.write_all(content.as_ref())?;
    file.sync_all()?;
    std::fs::rename(&temporary, dir.join(name))?;
    File::open(dir)?.sync_all()
}
