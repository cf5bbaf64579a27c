//! Runs the handshakes of a TCP port, within the limits of [`grpc::listener`], and accounts for those that fail.
//!
//! The handshake threads serve one [`Port`] for the links between nodes, and one for remote NBD clients. Anyone can
//! connect, so the unauthenticated connections are limited in number, and their failures are logged at a limited rate.
//! A *shard* is one of the event loop threads, to which the authenticated connections go.

use crate::sys;
use grpc::listener::{CONNECTIONS_MAX, Connection, Listener};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Minimum interval between log messages about failed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Counts failed connections, and logs them at a limited rate. Clones share the count.
#[derive(Clone, Default)]
pub struct Failures(Arc<FailureLog>);

#[derive(Default)]
struct FailureLog {
    count: AtomicU64,
    /// When a failure was last logged.
    logged: Mutex<Option<Instant>>,
}

impl Failures {
    /// Records that a connection of the kind `port` with `peer` has failed.
    pub fn record(&self, port: &str, peer: impl std::fmt::Display, error: &io::Error) {
        let FailureLog { count, logged } = &*self.0;
        let total = count.fetch_add(1, Ordering::Relaxed) + 1;
        let mut logged = logged.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::warn!(port, %peer, %error, total, "connection closed before it was established");
        }
    }

    /// Returns the number of failures so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.count.load(Ordering::Relaxed)
    }
}

/// A listening socket.
pub struct Port {
    name: &'static str,
    listener: Listener,
    failures: Failures,
}

/// Registers `listener` with the current tokio runtime. Its unauthenticated connections get at most a sixteenth of the
/// limit on open files.
///
/// # Errors
/// Fails if the socket cannot be configured or registered.
pub fn bounded(listener: std::net::TcpListener) -> io::Result<Listener> {
    bounded_for(listener, 1)
}

/// Like [`bounded`], for a port to which each shard of a peer makes one connection for each of this node's `shards`.
fn bounded_for(listener: std::net::TcpListener, shards: u8) -> io::Result<Listener> {
    listener.set_nonblocking(true)?;
    sys::maximize_backlog(&listener)?;
    let shards = usize::from(shards);
    let allowance = usize::try_from(sys::descriptors() / 16).unwrap_or(usize::MAX);
    let limit = allowance.clamp(shards * shards, shards * CONNECTIONS_MAX);
    Ok(Listener::new(tokio::net::TcpListener::from_std(listener)?).with_limit(limit))
}

impl Port {
    /// Creates a port that the log calls `name`, and on which a peer can select one of `shards` shards.
    ///
    /// # Errors
    /// Fails as [`bounded`] does.
    pub fn new(
        name: &'static str,
        listener: std::net::TcpListener,
        shards: u8,
        failures: Failures,
    ) -> io::Result<Port> {
        Ok(Port { name, listener: bounded_for(listener, shards)?, failures })
    }

    /// Runs `handshake` for each connection. Never returns, and cancels the handshakes when it is dropped.
    pub async fn serve<F>(mut self, handshake: impl Fn(Connection) -> F)
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let mut tasks = JoinSet::new();
        loop {
            let connection = self.listener.accept().await;
            // Free the handshakes that have ended.
            while tasks.try_join_next().is_some() {}
            // This fails only if the connection has been reset already.
            let Ok(peer) = connection.tcp().peer_addr() else { continue };
            let work = handshake(connection);
            let failures = self.failures.clone();
            tasks.spawn(
                async move { work.await.inspect_err(|error| failures.record(self.name, peer, error)) },
            );
        }
    }
}
