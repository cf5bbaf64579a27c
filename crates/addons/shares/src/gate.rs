//! The only way to nfs-ganesha: a forwarder that passes data only while the server's [`Lease`] is valid.

use crate::Error;
use crate::clock::WallClock;
use crate::ganesha;
use crate::keeper::CommitRequest;
use crate::lease::{self, Lease};
use crate::replies::Replies;
use crate::session::Session;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{broadcast, oneshot, watch};

/// The buffer for each direction of a connection. An NFS request of 1 MiB passes in four pieces.
const BUFFER_BYTES: usize = 256 << 10;

/// The trust that a connection gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Client {
    /// A host that has presented its credential. Its user root is root in the share.
    Authenticated,
    /// Such a host that may only read.
    Reader,
    /// A machine that is known only by its address. Its user root is mapped to user ID 65534.
    Anonymous,
}

impl Client {
    /// Returns the address from which nfs-ganesha sees the client.
    ///
    /// The address is part of the client's recovery record, so it must be the same on every server, and in every
    /// version of blockd.
    pub(crate) fn address(self) -> Ipv4Addr {
        match self {
            Client::Authenticated => Ipv4Addr::new(127, 0, 0, 2),
            Client::Anonymous => Ipv4Addr::new(127, 0, 0, 3),
            Client::Reader => Ipv4Addr::new(127, 0, 0, 4),
        }
    }
}

/// The state that a server shares with its gate.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub lease: Lease,
    /// Whether the server has ended. That is final.
    pub is_closed: bool,
    /// The first failure, unless the server was stopped before it.
    pub failure: Option<Error>,
    /// Whether nfs-ganesha accepts connections.
    pub is_ready: bool,
    /// The wall clock as nfs-ganesha knows it. Nothing passes between a jump and the restart of nfs-ganesha.
    pub clock: WallClock,
    /// The paths of the clients' recovery records, as they were before any such jump.
    pub records: Vec<PathBuf>,
    /// When the running commit of the journal began, on the clock of the lease.
    pub committing_since: Option<Duration>,
    /// The bytes that files can still use, once the file system is mounted.
    pub available: Option<u64>,
    /// A problem of the file system that does not stop the server.
    pub warning: Option<String>,
}

impl State {
    pub fn close(&mut self, failure: Option<Error>) {
        if !self.is_closed {
            self.is_closed = true;
            self.failure = failure;
        }
    }
}

/// A request for a socket in the network namespace of nfs-ganesha.
pub(crate) type SocketRequest = oneshot::Sender<io::Result<TcpSocket>>;

/// Connects clients to one [`Server`](crate::Server).
#[derive(Clone, Debug)]
pub struct Gate {
    pub(crate) state: watch::Receiver<State>,
    pub(crate) sockets: mpsc::Sender<SocketRequest>,
    pub(crate) commits: mpsc::Sender<CommitRequest>,
    /// Announces each session that a connection begins to use.
    pub(crate) arrivals: broadcast::Sender<Session>,
}

impl Gate {
    /// Forwards the connection of an NFS client, until either side closes it or the server ends.
    ///
    /// The connection pauses while the device does not respond, and for the first four seconds of a server. The caller
    /// must close it when another server has taken over, so that the client reconnects.
    ///
    /// Returns the session that the client has last used, if any.
    ///
    /// # Errors
    ///
    /// Fails if the client's host has gone silent, or if nfs-ganesha cannot be reached.
    pub async fn forward(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        client: Client,
    ) -> io::Result<Option<Session>> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};

        let mut state = self.state.clone();
        let mut replies = Replies::default();
        let result = tokio::select! {
            biased;
            _ = state.wait_for(|state| state.is_closed) => return Ok(None),
            result = self.connect_and_copy(stream, client, &mut replies) => result,
        };
        match result {
            // These are the ways in which the connection of a killed process ends.
            Err(error) if !matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => Err(error),
            _ => Ok(replies.session()),
        }
    }

    /// Keeps the locks of a client that has lost its connection, until it has connected again or its session has ended.
    ///
    /// # Errors
    ///
    /// Fails if nfs-ganesha has ended.
    pub async fn keep_locks(&self, session: Session, client: Client) -> io::Result<()> {
        let mut arrivals = self.arrivals.subscribe();
        let returned = async { while arrivals.recv().await != Ok(session) {} };
        tokio::select! {
            () = returned => Ok(()),
            result = async { session.keep_alive(self.connect(client).await?).await } => result,
        }
    }

    /// Returns whether this is the share's only server, as far as its lease proves.
    #[must_use]
    pub fn is_open(&self) -> bool {
        let state = self.state.borrow();
        !state.is_closed && state.lease.is_valid(lease::now())
    }

    async fn connect(&self, client: Client) -> io::Result<TcpStream> {
        let (request, response) = oneshot::channel();
        // A request to a server that has ended is dropped, which fails the response.
        let _ = self.sockets.send(request);
        let socket = response.await.map_err(io::Error::other)??;
        socket.bind(SocketAddr::from((client.address(), 0)))?;
        let server = socket.connect(ganesha::ADDRESS).await?;
        server.set_nodelay(true)?;
        Ok(server)
    }

    async fn connect_and_copy(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        client: Client,
        replies: &mut Replies,
    ) -> io::Result<()> {
        let mut server = self.connect(client).await?;
        let (from_client, to_client) = tokio::io::split(stream);
        let (from_server, to_server) = server.split();
        // NFS has no use for a half-closed connection.
        tokio::select! {
            result = copy(from_client, to_server, self.state.clone(), None) => result,
            result = copy(from_server, to_client, self.state.clone(), Some((self, replies))) => result,
        }
    }

    /// Takes the next bytes from nfs-ganesha. Waits until any change of attributes that they report is durable.
    async fn inspect(&self, replies: &mut Replies, bytes: &[u8]) -> io::Result<()> {
        let previous = replies.session();
        let needs_commit = replies.needs_commit(bytes);
        if let Some(session) = replies.session().filter(|session| Some(*session) != previous) {
            let _ = self.arrivals.send(session);
        }
        if needs_commit {
            let (request, committed) = oneshot::channel();
            let _ = self.commits.send(request);
            // Without the reply, the client repeats its request to the next server.
            committed.await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// Copies until `from` ends or the server closes. With `replies`, the gate inspects the data first.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut state: watch::Receiver<State>,
    mut replies: Option<(&Gate, &mut Replies)>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = from.read(&mut buffer).await?;
        if let Some((gate, replies)) = &mut replies {
            gate.inspect(replies, &buffer[..len]).await?;
        }
        // The check follows the read, so it proves that the data was produced before any successor responded. Such data
        // is correct even if this process is then frozen, and sends it much later.
        let decided = state.wait_for(|state| {
            state.is_closed || (state.lease.is_valid(lease::now()) && !state.clock.has_jumped())
        });
        let is_open = decided.await.is_ok_and(|state| !state.is_closed);
        if len == 0 || !is_open {
            return Ok(());
        }
        to.write_all(&buffer[..len]).await?;
        to.flush().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    /// Runs a future that does no real I/O for as long as it makes progress.
    fn poll<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    /// Returns the state of a server that has run since boot, and whose latest read starts at `time`.
    fn read_at(time: Duration) -> State {
        let mut state = State::default();
        state.lease.on_read(Duration::ZERO, Duration::ZERO);
        state.lease.on_read(time, time);
        state
    }

    /// A time until which no test runs.
    const LATE: Duration = Duration::from_secs(1 << 40);

    #[test]
    fn data_waits_while_the_lease_has_expired_and_passes_after_its_renewal() {
        let (sender, state) = watch::channel(read_at(Duration::ZERO));
        let (to, mut client) = tokio::io::duplex(64);
        let mut copying = pin!(copy(&b"reply"[..], to, state, None));
        let mut received = [0; 5];

        assert!(poll(copying.as_mut()).is_pending());
        assert!(poll(pin!(client.read(&mut received))).is_pending());

        sender.send_replace(read_at(LATE));
        assert!(poll(copying.as_mut()).is_ready());
        assert!(poll(pin!(client.read(&mut received))).is_ready());
        assert_eq!(&received, b"reply");
    }

    #[test]
    fn a_closed_server_sends_nothing_although_its_lease_is_valid() {
        let mut closed = read_at(LATE);
        closed.close(Some(Error::Device("fenced".into())));
        let (_sender, state) = watch::channel(closed);
        let mut received = Vec::new();
        assert!(poll(pin!(copy(&b"reply"[..], &mut received, state, None))).is_ready());
        assert_eq!(received, b"");
    }
}
