//! Binding Unix and TCP listening sockets, including right after the previous process was killed.
//!
//! blockd calls these functions at startup, and when it creates a vhost-user socket. A socket file is replaced only if no
//! process listens on it, and any other kind of file is never replaced.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The reason why a listening socket could not be bound.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum ListenError {
    /// A system call on a Unix socket or its directory failed.
    #[error("{path}: {source}")]
    Socket { path: PathBuf, source: io::Error },
    /// Another process is listening on the socket.
    #[error("{0}: another process is listening on this socket. Stop it, or configure another path")]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("{0}: the path exists and is not a socket. Move it away, or configure another path")]
    NotSocket(PathBuf),
    /// systemd has passed sockets, but none is at the configured path.
    #[error("{0}: systemd passed another socket. Set ListenStream= in blockd.socket to this path")]
    NotInherited(PathBuf),
    /// The TCP address could not be bound.
    #[error("{address}: {source}")]
    Port { address: SocketAddr, source: io::Error },
}

/// How long to wait for the listener of a killed process to close. The kernel tears down its io_uring
/// asynchronously, which keeps the socket open briefly.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the socket still accepts connections after `RELEASE_TIMEOUT`.
fn is_still_listening(path: &Path) -> bool {
    let start = Instant::now();
    while UnixStream::connect(path).is_ok() {
        if start.elapsed() > RELEASE_TIMEOUT {
            return true;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    false
}

/// Listens on a Unix socket, replacing a stale socket file. The new file appears atomically with permissions
/// `mode`.
///
/// # Errors
/// Fails if the path is in use, is not a socket, or cannot be created.
pub fn unix(path: &Path, mode: u32) -> Result<UnixListener, ListenError> {
    let failed = |source| ListenError::Socket { path: path.into(), source };
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::create_dir_all(parent).map_err(failed)?;
    check_replaceable(path)?;

    // Bind through the directory's descriptor, so that the longer temporary name cannot exceed the 107-byte
    // path limit.
    let name = path.file_name().ok_or_else(|| ListenError::NotSocket(path.into()))?;
    let dir = std::fs::File::open(parent).map_err(failed)?;
    let temporary = PathBuf::from(format!("/proc/self/fd/{}/.{}.new", dir.as_raw_fd(), name.display()));
    bind_and_rename(&temporary, path, mode).map_err(failed)
}

/// Checks that `path` does not exist, or is a socket on which no process listens.
fn check_replaceable(path: &Path) -> Result<(), ListenError> {
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(ListenError::Socket { path: path.into(), source }),
        Ok(metadata) if !metadata.file_type().is_socket() => Err(ListenError::NotSocket(path.into())),
        Ok(_) if is_still_listening(path) => Err(ListenError::InUse(path.into())),
        Ok(_) => Ok(()),
    }
}

/// Binds under a temporary name first, so that no client finds the socket at `path` with the wrong permissions.
fn bind_and_rename(temporary: &Path, path: &Path, mode: u32) -> io::Result<UnixListener> {
    if let Err(error) = std::fs::remove_file(temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let listener = UnixListener::bind(temporary)?;
    std::fs::set_permissions(temporary, std::fs::Permissions::from_mode(mode))?;
    std::fs::rename(temporary, path)?;
    Ok(listener)
}

/// Returns the Unix socket at `path` from among the `sockets` that systemd has passed, or `None` if it has passed
/// none.
///
/// # Errors
/// Fails if there are sockets but none is at `path`. Clients of the other sockets would wait forever.
pub fn inherited(sockets: Vec<OwnedFd>, path: &Path) -> Result<Option<UnixListener>, ListenError> {
    if sockets.is_empty() {
        return Ok(None);
    }
    // The paths may differ by a symbolic link such as /var/run.
    let file = |path: &Path| std::fs::metadata(path).ok().map(|m| (m.dev(), m.ino()));
    let is_at_path = |socket: &UnixListener| {
        let bound = socket.local_addr().ok().and_then(|address| file(address.as_pathname()?));
        bound.is_some() && bound == file(path)
    };
    let socket = sockets.into_iter().map(UnixListener::from).find(is_at_path);
    let socket = socket.ok_or_else(|| ListenError::NotInherited(path.into()))?;
    // io_uring waits only on blocking sockets.
    socket.set_nonblocking(false).map_err(|source| ListenError::Socket { path: path.into(), source })?;
    Ok(Some(socket))
}

/// Listens on a TCP address and returns the bound address. If the port is 0, `previous` is tried first.
///
/// # Errors
/// Fails if the address cannot be bound, or is still in use after three seconds.
pub fn tcp(
    address: SocketAddr,
    previous: Option<SocketAddr>,
) -> Result<(TcpListener, SocketAddr), ListenError> {
    let bound = if address.port() == 0
        && let Some(previous) = previous
        && previous.ip() == address.ip()
        && let Ok(listener) = TcpListener::bind(previous)
    {
        Ok(listener)
    } else {
        bind_when_free(address)
    };
    let listener = bound.map_err(|source| ListenError::Port { address, source })?;
    let actual = listener.local_addr().map_err(|source| ListenError::Port { address, source })?;
    Ok((listener, actual))
}

/// Binds `address`, waiting for the previous process to release it.
fn bind_when_free(address: SocketAddr) -> io::Result<TcpListener> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(20));
            }
            bound => return bound,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nbd.sock");
        let first = unix(&path, 0o660).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
        assert!(matches!(unix(&path, 0o660), Err(ListenError::InUse(_))));
        drop(first);
        let _second = unix(&path, 0o600).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(UnixStream::connect(&path).is_ok());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file remains");
    }

    #[test]
    fn an_inherited_socket_must_be_at_the_configured_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nbd.sock");
        let other = dir.path().join("other.sock");
        let socket = UnixListener::bind(&path).unwrap();
        let passed = || vec![socket.try_clone().unwrap().into()];
        assert!(matches!(inherited(Vec::new(), &path), Ok(None)));
        assert!(matches!(inherited(passed(), &path), Ok(Some(_))));
        assert!(matches!(inherited(passed(), &other), Err(ListenError::NotInherited(_))));
    }

    #[test]
    fn regular_file_is_not_replaced_by_a_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nbd.sock");
        std::fs::write(&path, "precious").unwrap();
        assert!(matches!(unix(&path, 0o660), Err(ListenError::NotSocket(_))));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    }

    #[test]
    fn busy_port_is_retried_until_a_timeout() {
        let (previous, address) = tcp("127.0.0.1:0".parse().unwrap(), None).unwrap();
        let Err(ListenError::Port { source, .. }) = tcp(address, None) else { panic!("the port is in use") };
        assert_eq!(source.kind(), io::ErrorKind::AddrInUse);
        let dying = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            drop(previous);
        });
        assert_eq!(tcp(address, None).unwrap().1, address);
        dying.join().unwrap();
    }

    #[test]
    fn previous_ephemeral_port_is_preferred() {
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let (first, a) = tcp(any, None).unwrap();
        let (_other, b) = tcp(any, Some(a)).unwrap();
        assert_ne!(a, b, "the port is in use");
        drop(first);
        assert_eq!(tcp(any, Some(a)).unwrap().1, a);
    }
}
