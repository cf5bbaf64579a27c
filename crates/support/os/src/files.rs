//! File operations for the daemons' state directories.

use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixListener;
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

/// Atomically replaces the file `name` in `dir`. The new content is durable when this returns. Only one
/// process may replace the file at a time.
///
/// # Errors
/// Fails on an I/O error. The file then has either its old or its new content.
pub fn replace(dir: &Path, name: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
    replace_with_mode(dir, name, content.as_ref(), 0o666)
}

/// Like [`replace`], and gives the file the permissions `mode`, less the umask.
///
/// # Errors
/// Fails like [`replace`].
pub fn replace_with_mode(dir: &Path, name: &str, content: &[u8], mode: u32) -> io::Result<()> {
    replace_as(dir, name, content, mode, None)
}

/// Like [`replace`], for a secret that root passes to a daemon. Only the owner of `dir` can read the file.
///
/// # Errors
/// Fails like [`replace`].
pub fn replace_for_owner(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    replace_as(dir, name, content, 0o600, Some(dir.metadata()?.uid()))
}

fn replace_as(dir: &Path, name: &str, content: &[u8], mode: u32, owner: Option<u32>) -> io::Result<()> {
    // With a fixed name, crashes leave at most one temporary file behind.
    let temporary = format!("{name}.new");
    let _ = std::fs::remove_file(dir.join(&temporary));
    let mut file = tempfile::Builder::new()
        .prefix(&temporary)
        .rand_bytes(0)
        .permissions(PermissionsExt::from_mode(mode))
        .tempfile_in(dir)?;
    if owner.is_some() {
        std::os::unix::fs::fchown(file.as_file(), owner, None)?;
    }
    file.as_file_mut().write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// Listens on a Unix socket with the permissions `mode`, in place of one that an earlier process has left.
pub fn listen(path: &Path, mode: u32) -> io::Result<UnixListener> {
    if path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    Ok(listener)
}
