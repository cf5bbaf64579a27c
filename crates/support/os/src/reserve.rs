//! Space that a daemon sets aside in its state directory, so that it keeps working when the file system is full.
//!
//! The reserve is a directory of small files. A write that fails for lack of space deletes one of them and tries
//! again. Releasing everything at once would hand the space to the program that has filled the disk. Each file also
//! reserves an inode.

use crate::files;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const DIRECTORY: &str = "reserve";
const PIECE_BYTES: usize = 256 << 10;
/// A reserve takes at most this fraction of its file system. The health warning begins at a tenth, so it is in force
/// whenever there is too little space to rebuild the reserve.
const SHARE_DIVISOR: u64 = 16;
const REFILL_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the reserve of a state directory filled until this value is dropped. The files stay for the next start.
pub struct Reserve {
    _stop: mpsc::Sender<()>,
}

impl Reserve {
    /// Sets `bytes()` bytes aside in `state_dir`, as far as there is room, and starts the thread that replaces them.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn keep(state_dir: &Path, bytes: impl Fn() -> u64 + Send + 'static) -> io::Result<Reserve> {
        let dir = state_dir.to_owned();
        let mut was_complete = true;
        let mut maintain = move || {
            let result = refill(&dir, bytes());
            match &result {
                Err(error) if was_complete => tracing::warn!(%error, "cannot fill the reserve in state_dir"),
                Ok(()) if !was_complete => tracing::info!("the reserve in state_dir is complete again"),
                _ => {}
            }
            was_complete = result.is_ok();
        };
        maintain();
        let (stop, stopped) = mpsc::channel::<()>();
        std::thread::Builder::new().name("reserve".into()).spawn(move || {
            while stopped.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                maintain();
            }
        })?;
        Ok(Reserve { _stop: stop })
    }
}

/// Runs `write`, and repeats it with space from the reserve of `state_dir` while the file system is full.
///
/// `write` must be safe to repeat. An `fsync` alone is not, because a failed one may have dropped the data.
///
/// # Errors
/// Returns the error of `write` if it has another cause, or if the reserve is used up.
pub fn retry<T>(state_dir: &Path, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let is_full =
        |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    loop {
        match write() {
            Err(error) if is_full(&error) && release_piece(state_dir) => {}
            result => return result,
        }
    }
}

/// Returns false if no piece is left.
fn release_piece(state_dir: &Path) -> bool {
    let dir = state_dir.join(DIRECTORY);
    let Ok(pieces) = std::fs::read_dir(&dir) else { return false };
    let is_released = pieces.flatten().any(|piece| std::fs::remove_file(piece.path()).is_ok());
    if is_released {
        // A journaling file system reuses the blocks only once their release is committed.
        let _ = File::open(&dir).and_then(|dir| dir.sync_all());
        tracing::warn!(path = %state_dir.display(), "the file system is full; using the reserve. Free space now");
    }
    is_released
}

fn refill(state_dir: &Path, bytes: u64) -> io::Result<()> {
    let dir = state_dir.join(DIRECTORY);
    if !dir.exists() {
        std::fs::create_dir(&dir)?;
    }
    let bytes = files::space(&dir).map_or(bytes, |(_, total)| bytes.min(total / SHARE_DIVISOR));
    for index in 0..bytes.div_ceil(PIECE_BYTES as u64) {
        let path = dir.join(index.to_string());
        if path.metadata().is_ok_and(|piece| piece.len() == PIECE_BYTES as u64) {
            continue;
        }
        // The last free space may just have been released for a write, by this daemon or by another one.
        if files::space(&dir).is_some_and(|(free, _)| free <= bytes) {
            return Err(ErrorKind::StorageFull.into());
        }
        allocate_piece(&path)?;
    }
    Ok(())
}

fn allocate_piece(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    let length = PIECE_BYTES as u64;
    if fallocate(&file, FallocateFlags::empty(), 0, length).is_ok()
        && file.metadata()?.blocks() * 512 >= length
    {
        return Ok(());
    }
    // ZFS does not preallocate, and would compress zeroes.
    let mut noise = vec![0; PIECE_BYTES];
    getrandom::fill(&mut noise).map_err(|error| io::Error::other(error.to_string()))?;
    file.write_all(&noise)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_takes_only_what_it_needs_and_the_reserve_is_rebuilt() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let pieces = || std::fs::read_dir(dir.join(DIRECTORY)).unwrap().count();
        let fail = |kind: ErrorKind| Err::<(), _>(io::Error::from(kind));
        refill(dir, 1 << 20).unwrap();
        retry(dir, || fail(ErrorKind::PermissionDenied)).unwrap_err();
        assert_eq!(pieces(), 4);
        retry(dir, || if pieces() > 2 { fail(ErrorKind::StorageFull) } else { Ok(()) }).unwrap();
        assert_eq!(pieces(), 2);
        retry(dir, || fail(ErrorKind::StorageFull)).unwrap_err();
        assert_eq!(pieces(), 0);
        refill(dir, 1 << 20).unwrap();
        assert_eq!(pieces(), 4);
    }
}
