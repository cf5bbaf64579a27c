//! Connections to the local sockets of the daemons.

use hyper_util::rt::TokioIo;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use tonic::transport::{Channel, Endpoint, Uri};

/// Returns a connection to the socket at a path. It may block.
pub type Opener = fn(&Path) -> io::Result<UnixStream>;

static OPENER: OnceLock<Opener> = OnceLock::new();

/// Makes all later channels of this process get their connections from `opener`, because the process may not open the
/// sockets by itself. Only the first call counts.
pub fn delegate_to(opener: Opener) {
    OPENER.get_or_init(|| opener);
}

/// Creates a channel to the socket at `path` that connects on first use. `configure` sets its options.
///
/// # Errors
/// Fails if the path is no valid part of a URI.
pub fn channel(
    path: &Path,
    configure: impl FnOnce(Endpoint) -> Endpoint,
) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", path.display()))?;
    let endpoint = configure(endpoint.initial_connection_window_size(crate::CONNECTION_WINDOW));
    let Some(&opener) = OPENER.get() else { return Ok(endpoint.connect_lazy()) };

    let path = PathBuf::from(path);
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let path = path.clone();
        async move {
            let stream = tokio::task::spawn_blocking(move || opener(&path)).await??;
            stream.set_nonblocking(true)?;
            io::Result::Ok(TokioIo::new(tokio::net::UnixStream::from_std(stream)?))
        }
    })))
}
