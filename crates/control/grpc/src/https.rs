//! The HTTPS server of the dashboard and the metrics pages.
//!
//! A connection is on probation (see [`crate::listener`]) until a handler has authenticated one of its requests and
//! called [`Client::trust`]. Even then its resources are bounded, because a token can be revoked.

use crate::listener::{Connection, Listener};
use crate::pki::rustls::ServerConfig;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::Connected;

/// The first byte of every TLS connection: the record type of a handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;
/// The interval of HTTP/2 pings, which end the event streams of clients that have vanished.
const KEEPALIVE: Duration = Duration::from_secs(30);
const STREAMS_MAX: u32 = 32;

/// The client of a request. The server adds it to each request's extensions.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// Its IP address. The server sets that of the connection, which may be a proxy's.
    pub address: Option<std::net::IpAddr>,
    needs_renewal: Arc<AtomicBool>,
}

impl Client {
    /// Renews the lease of the client's connection, because the client has presented a valid token.
    pub fn trust(&self) {
        self.needs_renewal.store(true, Ordering::Relaxed);
    }
}

/// Serves `router` with HTTP/1.1 and HTTP/2 over TLS. `config` is called for each connection, so that a new
/// certificate takes effect without a restart.
///
/// # Errors
/// Returns only if the server fails.
pub async fn serve(
    listener: impl Into<Listener>,
    config: impl Fn() -> Arc<ServerConfig> + Send + 'static,
    router: axum::Router,
) -> Result<(), tonic::transport::Error> {
    let (sender, streams) = mpsc::channel::<io::Result<Stream<Buffered, Client>>>(1);
    let mut listener = listener.into();
    tokio::spawn(async move {
        while !sender.is_closed() {
            let connection = listener.accept().await;
            let acceptor = TlsAcceptor::from(config());
            let sender = sender.clone();
            tokio::spawn(async move {
                let address = connection.tcp().peer_addr().ok().map(|address| address.ip().to_canonical());
                if let Some(tls) = handshake(acceptor, connection).await {
                    let client = Client { address, ..Client::default() };
                    let _ = sender.send(Ok(Stream { tls, client, before_io: renew_lease })).await;
                }
            });
        }
    });
    // tonic's server can run any axum router, which saves linking a second HTTP server.
    Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(STREAMS_MAX)
        // A long body then waits for its handler, which first checks the token and renews the lease.
        .initial_connection_window_size(64 << 10)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .add_routes(router.into())
        .serve_with_incoming(ReceiverStream::new(streams))
        .await
}

async fn handshake(acceptor: TlsAcceptor, connection: Connection) -> Option<TlsStream<Buffered>> {
    let mut connection = BufReader::new(connection);
    let start = connection.fill_buf().await.ok()?;
    if *start.first()? == TLS_HANDSHAKE {
        return acceptor.accept(connection).await.ok();
    }
    let response = plaintext_response(&String::from_utf8_lossy(start));
    let _ = connection.write_all(response.as_bytes()).await;
    None
}

/// Returns the response to a request without TLS, which a browser sends when its user has omitted `https://`.
fn plaintext_response(request: &str) -> String {
    let is_host = |host: &&str| host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c));
    let mut headers = request.lines().filter_map(|line| line.split_once(": "));
    let host =
        headers.find(|(name, _)| name.eq_ignore_ascii_case("host")).map(|(_, host)| host).filter(is_host);
    let status = match host {
        Some(host) if request.starts_with("GET / ") => format!("302 Found\r\nLocation: https://{host}/"),
        _ => "400 Bad Request".to_owned(),
    };
    let body = "This port requires HTTPS.\n";
    format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// A connection whose first bytes can be examined before TLS consumes them.
type Buffered = BufReader<Connection>;

/// Renews the lease if a handler has called [`Client::trust`].
fn renew_lease(connection: &mut Buffered, client: &Client) {
    if client.needs_renewal.swap(false, Ordering::Relaxed) {
        connection.get_mut().renew_lease();
    }
}

/// A connection whose handshake is complete.
pub struct Stream<C, I> {
    /// The TLS session.
    pub tls: TlsStream<C>,
    /// Describes the client. The server adds it to each request's extensions.
    pub client: I,
    /// Runs before each read or write.
    pub before_io: fn(&mut C, &I),
}

impl<C: Unpin, I> Stream<C, I> {
    fn tls(&mut self) -> Pin<&mut TlsStream<C>> {
        (self.before_io)(self.tls.get_mut().0, &self.client);
        Pin::new(&mut self.tls)
    }
}

impl<C, I: Clone + Send + Sync + 'static> Connected for Stream<C, I> {
    type ConnectInfo = I;

    fn connect_info(&self) -> I {
        self.client.clone()
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin, I: Unpin> AsyncRead for Stream<C, I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.tls().poll_read(cx, buf)
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin, I: Unpin> AsyncWrite for Stream<C, I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.tls().poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tls().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tls().poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plaintext_request_for_the_start_page_is_redirected() {
        let response = plaintext_response("GET / HTTP/1.1\r\nhost: n1:7443\r\n\r\n");
        assert!(response.starts_with("HTTP/1.1 302 Found\r\nLocation: https://n1:7443/\r\n"), "{response}");
        for request in
            ["GET /metrics HTTP/1.1\r\nHost: n1\r\n\r\n", "GET / HTTP/1.1\r\nHost: a/<b>\r\n\r\n", "x"]
        {
            assert!(plaintext_response(request).starts_with("HTTP/1.1 400 "), "{request}");
        }
    }
}
