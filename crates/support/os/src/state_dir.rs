//! A daemon's state directory: its lock, its format, its files and the recorded listen addresses.

use crate::state_format::{REMEDY, STATE_FORMAT};
use crate::{files, reserve};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a new process waits for the previous one to release the directory.
pub const LOCK_WAIT: Duration = Duration::from_secs(10);

/// The file that marks a directory as a copy of one that another host uses. It holds the reason. The mark lasts, so
/// that the clone does not take the original's place when that restarts.
pub const CLONE_FILE: &str = "clone";

/// The file that holds the directory's [`STATE_FORMAT`] in decimal.
const FORMAT_FILE: &str = "format";
/// A directory with any of these files belongs to a cluster.
const MEMBER_FILES: [&str; 3] = ["credential.pem", "metad.redb", "node.toml"];

/// An error in the state directory.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum StateError {
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// Another process holds the lock.
    #[error("{0}: another {1} is using this directory. Stop it, or configure a different state_dir")]
    InUse(PathBuf, &'static str),
    /// An older or a newer build has written the directory.
    #[error(
        "{path} has {found}, but this build reads only state format {STATE_FORMAT}. Nothing was changed. {REMEDY}"
    )]
    Format { path: PathBuf, found: String },
    /// A file could not be parsed.
    #[error("{path}: the file is corrupt: {detail}. Correct this text file, or restore it from a backup")]
    Damaged { path: PathBuf, detail: String },
    /// The configuration names a different node or cluster than the directory.
    #[error(
        "{path} records {stored}, but the configuration has {configured}. A state_dir cannot be reused for \
         another host or cluster"
    )]
    Mismatch { path: PathBuf, stored: String, configured: String },
}

/// An open state directory, which stays locked until this value is dropped.
pub struct LockedDir {
    path: PathBuf,
    _lock: File,
}

impl LockedDir {
    /// Creates the directory if necessary, and locks it for the program `daemon`.
    ///
    /// # Errors
    /// Fails if the directory is inaccessible, or stays locked for `wait`. A directory of another format is refused
    /// before anything in it changes.
    pub fn open(path: &Path, daemon: &'static str, wait: Duration) -> Result<LockedDir, StateError> {
        let at = |path: &Path| {
            let path = path.to_path_buf();
            move |source| StateError::Io { path, source }
        };
        check_format(path)?;
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at(path))?;
        let file = path.join("lock");
        let mut options = OpenOptions::new();
        let lock = options.create(true).truncate(false).write(true).open(&file).map_err(at(&file))?;
        if !files::lock(&lock, wait).map_err(at(&file))? {
            return Err(StateError::InUse(path.into(), daemon));
        }
        let dir = LockedDir { path: path.into(), _lock: lock };
        // Check again, because another build may have held the lock meanwhile.
        if !check_format(path)? {
            dir.write(FORMAT_FILE, &format!("{STATE_FORMAT}\n"))?;
        }
        Ok(dir)
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads a file, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails on any other I/O error.
    pub fn read(&self, name: &str) -> Result<Option<String>, StateError> {
        let path = self.path.join(name);
        files::read_optional(&path).map_err(|source| StateError::Io { path, source })
    }

    /// Atomically replaces a file. The new content is durable when this returns. On a full file system, the space
    /// comes from the [`reserve`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&self, name: &str, text: &str) -> Result<(), StateError> {
        reserve::retry(&self.path, || files::replace(&self.path, name, text))
            .map_err(|source| StateError::Io { path: self.path.join(name), source })
    }

    /// Returns the address to bind. If `configured` has port 0, that is the address recorded in the file
    /// `name`, provided that its IP address matches.
    ///
    /// # Errors
    /// Fails if the file is unreadable.
    pub fn address(&self, name: &str, configured: SocketAddr) -> Result<SocketAddr, StateError> {
        if configured.port() != 0 {
            return Ok(configured);
        }
        let last = self.read(name)?.and_then(|t| t.trim().parse::<SocketAddr>().ok());
        Ok(last.filter(|l| l.ip() == configured.ip()).unwrap_or(configured))
    }
}

/// Refuses a directory of another format. Returns whether the format is recorded, which it is not in a new directory.
///
/// The number has a file of its own, because opening metad's database can already write to it, and because
/// `deploy/debian/preinst` makes the same check without the programs.
fn check_format(dir: &Path) -> Result<bool, StateError> {
    let path = dir.join(FORMAT_FILE);
    let recorded = files::read_optional(&path).map_err(|source| StateError::Io { path, source })?;
    let found = match recorded {
        Some(text) if text.trim() == STATE_FORMAT.to_string() => return Ok(true),
        Some(text) => format!("state format {}", text.trim()),
        None if MEMBER_FILES.iter().any(|name| dir.join(name).exists()) => {
            "the state of version 0.2.0 or earlier".into()
        }
        None => return Ok(false),
    };
    Err(StateError::Format { path: dir.into(), found })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_ephemeral_port_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let state = LockedDir::open(dir.path(), "metad", LOCK_WAIT).unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        assert_eq!(state.address("metad.addr", any).unwrap(), any);
        state.write("metad.addr", "127.0.0.1:4711\n").unwrap();
        assert_eq!(state.address("metad.addr", any).unwrap().port(), 4711);
        let fixed = "127.0.0.1:7400".parse().unwrap();
        assert_eq!(state.address("metad.addr", fixed).unwrap(), fixed);
    }
}
