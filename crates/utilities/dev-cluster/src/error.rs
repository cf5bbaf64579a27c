//! The errors of this crate, and file access that reports them.

use crate::layout::Daemon;
use client::control::ControlError;
use proto::text::format_size;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The longest path of a Unix socket on Linux, in bytes: `sun_path` without its terminating zero.
pub(crate) const SOCKET_PATH_MAX: usize = 107;

pub(crate) type Result<T> = std::result::Result<T, DevError>;

/// A failed operation on a development cluster.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each variant's message documents it and its fields")]
pub enum DevError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: std::io::Error },
    #[error("there is no development cluster in {0}")]
    NoCluster(PathBuf),
    #[error("the development cluster in {0} is incomplete")]
    Incomplete(PathBuf),
    #[error("{0} is not empty and does not hold a development cluster")]
    NotEmpty(PathBuf),
    #[error("the socket path {path} has {len} bytes, but the limit is {SOCKET_PATH_MAX}")]
    SocketPathTooLong { path: PathBuf, len: usize },
    #[error("{path} has {} free, but the cluster needs {}", format_size(*.free), format_size(*.needed))]
    NoSpace { path: PathBuf, free: u64, needed: u64 },
    #[error(
        "the existing cluster has {} with drives of {}",
        proto::text::count(nodes, "host"),
        format_size(*.drive_size)
    )]
    SizeMismatch { nodes: u32, drive_size: u64 },
    #[error("program {0} not found")]
    MissingProgram(PathBuf),
    #[error("unknown daemon \"{name}\": expected one of {known}")]
    UnknownDaemon { name: String, known: String },
    #[error("{daemon} exited during startup")]
    Exited { daemon: Daemon, log: PathBuf, tail: String },
    #[error("{daemon} did not become ready in time: {reason}")]
    NotReady { daemon: Daemon, reason: String, log: PathBuf },
    #[error("{daemon} (process {pid}) did not exit")]
    StillRunning { daemon: Daemon, pid: u32 },
    #[error("the metadata servers have no leader")]
    NoLeader,
    #[error("cannot format {path}: {stderr}")]
    Format { path: PathBuf, stderr: String },
    #[error("{0} is damaged")]
    Damaged(PathBuf),
    #[error("{}", .0.problem)]
    Unsuitable(#[from] requirements::Unmet),
    #[error("{error}")]
    Creation { dir: PathBuf, error: Box<DevError> },
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// Returns a function for `map_err` that attaches `path` to an I/O error.
pub(crate) fn io_error(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> DevError {
    let path = path.into();
    move |source| DevError::Io { path, source }
}

/// Reads a text file, replacing invalid UTF-8. Returns `None` if the file does not exist.
pub(crate) fn read_optional(path: &Path) -> Result<Option<String>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(path)(error)),
    }
}
