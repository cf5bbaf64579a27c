//! Connections to metad over TLS.

use crate::coalesce::Coalescing;
use crate::pki::rustls::ClientConfig;
use crate::pki::{Fingerprint, Subject, Tls};
use hyper_util::rt::TokioIo;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// How a client authenticates itself, and which servers it accepts.
#[derive(Clone, Debug)]
pub enum Security {
    /// Presents the current credential, and accepts any metad of its cluster.
    AnyMetad(Tls),
    /// Presents the current credential, and accepts only the metad with this id.
    Metad(Tls, u64),
    /// Presents no certificate, and accepts any metad of the authority with this fingerprint.
    Joining(Fingerprint),
}

impl Security {
    fn config(&self) -> Arc<ClientConfig> {
        match self {
            Security::AnyMetad(tls) | Security::Metad(tls, _) => tls.client(),
            Security::Joining(authority) => crate::pki::pinned_client(*authority),
        }
    }

    fn accepts(&self, server: &Subject) -> bool {
        match self {
            Security::Metad(_, id) => *server == Subject::Metad(*id),
            Security::AnyMetad(_) | Security::Joining(_) => matches!(server, Subject::Metad(_)),
        }
    }
}

/// Gives access to the current socket of a channel, for TCP's statistics. It keeps no connection open.
#[derive(Clone, Default)]
pub struct SocketObserver(Arc<Mutex<Weak<OwnedFd>>>);

impl SocketObserver {
    /// Returns the socket, unless the channel has no connection.
    #[must_use]
    pub fn socket(&self) -> Option<Arc<OwnedFd>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).upgrade()
    }

    /// Observes `socket` until the result is dropped.
    fn observe(&self, socket: &TcpStream) -> Option<Arc<OwnedFd>> {
        let copy = Arc::new(socket.as_fd().try_clone_to_owned().ok()?);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(&copy);
        Some(copy)
    }
}

/// Creates a channel to the metad at `address` (`host:port`) that connects on first use. A connection fails if
/// it is idle for `keepalive`, and a ping then gets no response for as long.
///
/// # Errors
/// Fails if the address is malformed.
pub fn channel(
    address: &str,
    security: Security,
    keepalive: Duration,
) -> Result<Channel, tonic::transport::Error> {
    observed_channel(address, security, keepalive, None)
}

/// Like [`channel`], and shows each of the channel's sockets to `observer`.
///
/// # Errors
/// Fails if the address is malformed.
pub fn observed_channel(
    address: &str,
    security: Security,
    keepalive: Duration,
    observer: Option<SocketObserver>,
) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .initial_connection_window_size(crate::CONNECTION_WINDOW)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(true);
    let address = address.to_owned();
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let address = address.clone();
        let security = security.clone();
        let observer = observer.clone();
        async move {
            let stream = connect(&address, &security).await?;
            let observed = observer.and_then(|observer| observer.observe(stream.get_ref().0));
            Ok::<_, io::Error>(TokioIo::new(Coalescing::new(stream, observed)))
        }
    })))
}

/// Connects to a metad and completes the handshake.
///
/// # Errors
/// Fails if the server is unreachable, is not a metad that `security` accepts, or rejects the certificate.
pub async fn connect(address: &str, security: &Security) -> io::Result<TlsStream<TcpStream>> {
    let timed_out = |text| move |_| io::Error::new(io::ErrorKind::TimedOut, text);
    let tcp = timeout(CONNECT_TIMEOUT, TcpStream::connect(address));
    let tcp = tcp.await.map_err(timed_out("the connection timed out"))??;
    tcp.set_nodelay(true)?;
    let handshake = async {
        let mut stream =
            TlsConnector::from(security.config()).connect(crate::pki::server_name(), tcp).await?;
        let server = crate::pki::peer(stream.get_ref().1).and_then(|c| Some(c.identity()?.subject.clone()));
        if !server.as_ref().is_some_and(|server| security.accepts(server)) {
            let server = server.map_or("unknown".into(), |server| server.to_string());
            return Err(io::Error::other(format!(
                "the server is {server}, not the expected metadata server"
            )));
        }
        // In TLS 1.3 a client learns only from the server's first message whether its certificate was accepted.
        // Waiting for it keeps a rejection from looking like a request with an unknown outcome.
        if stream.fill_buf().await?.is_empty() {
            return Err(io::Error::other("the server closed the connection"));
        }
        Ok(stream)
    };
    let result = timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(timed_out("no response"))?;
    result.map_err(|error| io::Error::new(error.kind(), format!("TLS handshake failed: {error}")))
}
