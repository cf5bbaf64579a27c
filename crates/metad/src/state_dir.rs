//! metad's state directory: its lock and the recorded listen addresses.

use platform::files;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a new process waits for the previous one to release the directory.
const LOCK_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{0}: another metad is using this directory. Stop it, or configure a different state_dir")]
    InUse(PathBuf),
}

/// An open state directory, which stays locked until this value is dropped.
pub struct StateDir {
    path: PathBuf,
    _lock: File,
}

impl StateDir {
    /// Creates the directory if necessary, and locks it.
    pub fn open(path: &Path) -> Result<StateDir, StateError> {
        let at = |path: &Path| {
            let path = path.to_path_buf();
            move |source| StateError::Io { path, source }
        };
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(at(path))?;
        let file = path.join("lock");
        let mut options = OpenOptions::new();
        let lock = options.create(true).truncate(false).write(true).open(&file).map_err(at(&file))?;
        if !files::lock(&lock, LOCK_WAIT).map_err(at(&file))? {
            return Err(StateError::InUse(path.into()));
        }
        Ok(StateDir { path: path.into(), _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads a file, or returns `None` if it does not exist.
    pub fn read(&self, name: &str) -> Result<Option<String>, StateError> {
        let path = self.path.join(name);
        files::read_optional(&path).map_err(|source| StateError::Io { path, source })
    }

    /// Atomically replaces a file. The new content is durable when this returns.
    pub fn write(&self, name: &str, text: &str) -> Result<(), StateError> {
        files::replace(&self.path, name, text)
            .map_err(|source| StateError::Io { path: self.path.join(name), source })
    }

    /// Returns the address to bind. If `configured` has port 0, that is the address recorded in the file
    /// `name`, provided that its IP address matches.
    pub fn address(&self, name: &str, configured: SocketAddr) -> Result<SocketAddr, StateError> {
        if configured.port() != 0 {
            return Ok(configured);
        }
        let last = self.read(name)?.and_then(|t| t.trim().parse::<SocketAddr>().ok());
        Ok(last.filter(|l| l.ip() == configured.ip()).unwrap_or(configured))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_ephemeral_port_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        let any = "127.0.0.1:0".parse().unwrap();
        assert_eq!(state.address("metad.addr", any).unwrap(), any);
        state.write("metad.addr", "127.0.0.1:4711\n").unwrap();
        assert_eq!(state.address("metad.addr", any).unwrap().port(), 4711);
        let fixed = "127.0.0.1:7400".parse().unwrap();
        assert_eq!(state.address("metad.addr", fixed).unwrap(), fixed);
    }
}
