//! The only way to nfs-ganesha: a forwarder that passes data only while the server's [`Lease`] is valid.
//!
//! The gate also holds each reply until its changes are [durable](crate::replies), and [confines](crate::isolation) the
//! clients that have no certificate.

use crate::calls::Call;
use crate::clock::WallClock;
use crate::isolation::Issued;
use crate::keeper::{Task, TaskRequest};
use crate::lease::{self, Lease};
use crate::replies::{Named, Unanswered};
use crate::session::{RENEWAL_INTERVAL, Session};
use crate::xdr::{CALL_BYTES_MAX, REPLY_BYTES_MAX, read_record};
use crate::{Error, Restart, Space, ganesha};
use os::locked;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Mutex as AsyncMutex, broadcast, mpsc as queue, oneshot, watch};

/// The buffer for the small records of each direction of a connection. Large ones bypass it.
const BUFFER_BYTES: usize = 16 << 10;
/// The most replies of a connection that wait for a commit without holding up the others. It exceeds a session's slots.
const HELD_MAX: usize = 256;
/// The longest of those replies. A client could otherwise fill the daemon's memory with reads that it joins to a change.
const HELD_BYTES_MAX: usize = 4 << 10;

/// The trust that a connection gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Client {
    /// A host that has presented its credential. Its user root is root in the share.
    Authenticated,
    /// Such a host that may only read.
    Reader,
    /// A machine that is known only by its address. Its user root is mapped to user ID 65534.
    Anonymous,
    /// Such a machine whose user root an administrator has admitted as root.
    AnonymousRoot,
}

impl Client {
    /// Returns whether the client is known only by its address.
    pub(crate) fn is_anonymous(self) -> bool {
        matches!(self, Client::Anonymous | Client::AnonymousRoot)
    }

    /// Returns the address from which nfs-ganesha sees the client.
    ///
    /// The address is part of the client's recovery record, so it must be the same on every server, and in every
    /// version of blockd.
    pub(crate) fn address(self) -> Ipv4Addr {
        match self {
            Client::Authenticated => Ipv4Addr::new(127, 0, 0, 2),
            Client::Anonymous => Ipv4Addr::new(127, 0, 0, 3),
            Client::Reader => Ipv4Addr::new(127, 0, 0, 4),
            Client::AnonymousRoot => Ipv4Addr::new(127, 0, 0, 5),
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
    /// The latest restart of nfs-ganesha by this server.
    pub restart: Option<Restart>,
    /// The free space of the file system, once it is mounted.
    pub space: Option<Space>,
    /// Whether the [reserve](crate::reserve) of inodes is complete, so that a client may take any free inode.
    pub has_full_reserve: bool,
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
    pub(crate) tasks: mpsc::Sender<TaskRequest>,
    pub(crate) issued: Arc<Mutex<Issued>>,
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
    /// Fails if the client's host has gone silent, if the client violates the protocol, or if nfs-ganesha cannot be reached.
    pub async fn forward(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        client: Client,
    ) -> io::Result<Option<Session>> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};

        let mut state = self.state.clone();
        let connection =
            Connection { gate: self, client, unanswered: Mutex::default(), session: Mutex::default() };
        let result = tokio::select! {
            biased;
            _ = state.wait_for(|state| state.is_closed) => return Ok(None),
            result = connection.run(stream) => result,
        };
        match result {
            // These are the ways in which the connection of a killed process ends.
            Err(error) if !matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => Err(error),
            _ => Ok(*locked(&connection.session)),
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

    /// Passes a task to the keeper. The result fails if the server ends first.
    fn request(&self, task: Task) -> oneshot::Receiver<()> {
        let (done, result) = oneshot::channel();
        let _ = self.tasks.send(TaskRequest { task, done });
        result
    }
}

/// A reply, and the commit for which it waits.
type HeldReply = (oneshot::Receiver<()>, Vec<u8>);

/// The state that the two directions of a connection share.
struct Connection<'a> {
    gate: &'a Gate,
    client: Client,
    unanswered: Mutex<Unanswered>,
    /// The session of the latest reply that had one.
    session: Mutex<Option<Session>>,
}

impl Connection<'_> {
    async fn run(&self, stream: impl AsyncRead + AsyncWrite) -> io::Result<()> {
        let mut server = self.gate.connect(self.client).await?;
        let (from_server, to_server) = server.split();
        self.copy(stream, from_server, to_server).await
    }

    async fn copy(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        from_server: impl AsyncRead + Unpin,
        to_server: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let (from_client, to_client) = tokio::io::split(stream);
        let to_client = AsyncMutex::new(to_client);
        let (hold, held) = queue::channel(HELD_MAX);

        // NFS has no use for a half-closed connection.
        tokio::select! {
            result = self.copy_calls(from_client, to_server) => result,
            result = self.copy_replies(from_server, &to_client, &hold) => result,
            result = self.release_replies(held, &to_client) => result,
        }
    }

    async fn copy_calls(
        &self,
        from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let violation = |text| io::Error::new(io::ErrorKind::InvalidData, text);
        let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
        let mut state = self.gate.state.clone();
        let mut record = Vec::new();
        loop {
            read_record(&mut from, &mut record, CALL_BYTES_MAX).await?;
            let call = Call::parse(&record)
                .ok_or_else(|| violation("a call is not plain NFS 4, or states the server's own user"))?;
            locked(&self.gate.issued).confine(self.client, &call, &mut record);
            if !locked(&self.unanswered).add(&call) {
                return Err(violation("too many calls have had no reply"));
            }

            if call.records_client {
                self.gate.request(Task::FreeInodes).await.map_err(io::Error::other)?;
            }
            let has_full_reserve = state.borrow().has_full_reserve;
            if call.takes_inode && !has_full_reserve {
                self.gate.request(Task::FillReserve).await.map_err(io::Error::other)?;
            }
            send(&mut state, &mut to, &record).await?;
        }
    }

    /// Passes each reply on, or to `hold` if it must wait. It then delays no other, so the client can renew its lease.
    async fn copy_replies(
        &self,
        from: impl AsyncRead + Unpin,
        to: &AsyncMutex<impl AsyncWrite + Unpin>,
        hold: &queue::Sender<HeldReply>,
    ) -> io::Result<()> {
        let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
        let mut state = self.gate.state.clone();
        let mut record = Vec::new();
        loop {
            read_record(&mut from, &mut record, REPLY_BYTES_MAX).await?;
            self.note(Named::of(&record));

            let needs_commit = locked(&self.unanswered).answer(&record);
            if needs_commit {
                let committed = self.gate.request(Task::Commit);
                if record.len() <= HELD_BYTES_MAX {
                    hold.send((committed, record.clone())).await.map_err(io::Error::other)?;
                    continue;
                }
                self.wait_for_commit(committed).await?;
            }
            send(&mut state, &mut *to.lock().await, &record).await?;
        }
    }

    fn note(&self, named: Named) {
        if named.client.is_some() || named.created.is_some() {
            locked(&self.gate.issued).note(self.client, named);
        }
        if let Some(session) = named.used
            && locked(&self.session).replace(session) != Some(session)
        {
            let _ = self.gate.arrivals.send(session);
        }
    }

    async fn release_replies(
        &self,
        mut held: queue::Receiver<HeldReply>,
        to: &AsyncMutex<impl AsyncWrite + Unpin>,
    ) -> io::Result<()> {
        let mut state = self.gate.state.clone();
        while let Some((committed, record)) = held.recv().await {
            self.wait_for_commit(committed).await?;
            send(&mut state, &mut *to.lock().await, &record).await?;
        }
        Ok(())
    }

    /// Fails if the commit does. Without its reply, the client repeats its request to the next server.
    async fn wait_for_commit(&self, committed: oneshot::Receiver<()>) -> io::Result<()> {
        tokio::select! {
            result = committed => result.map_err(io::Error::other),
            never = self.renew_lease() => match never {},
        }
    }

    /// Keeps the client's locks during a long commit. The replies that wait may occupy all slots of its session.
    async fn renew_lease(&self) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            let session = *locked(&self.session);
            if let Some(session) = session
                && let Ok(server) = self.gate.connect(self.client).await
            {
                let _ = session.keep_alive(server).await;
            }
        }
    }
}

/// Sends a record once the lease is valid. Fails with `BrokenPipe` if the server closes first.
async fn send(
    state: &mut watch::Receiver<State>,
    to: &mut (impl AsyncWrite + Unpin),
    record: &[u8],
) -> io::Result<()> {
    // The record has been read already, so the check proves that it was produced before any successor responded. Such
    // data is correct even if this process is then frozen, and sends it much later.
    let decided = state.wait_for(|state| {
        state.is_closed || (state.lease.is_valid(lease::now()) && !state.clock.has_jumped())
    });
    let is_open = decided.await.is_ok_and(|state| !state.is_closed);
    if !is_open {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    to.write_all(record).await?;
    to.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::op;
    use crate::calls::tests::compound;
    use crate::replies::tests::reply;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, duplex};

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
        let (sender, mut state) = watch::channel(read_at(Duration::ZERO));
        let (mut to, mut client) = duplex(64);
        let mut copying = pin!(send(&mut state, &mut to, b"reply"));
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
        let (_sender, mut state) = watch::channel(closed);
        let mut received = Vec::new();
        assert!(poll(pin!(send(&mut state, &mut received, b"reply"))).is_ready());
        assert_eq!(received, b"");
    }

    #[tokio::test]
    async fn a_reply_that_waits_for_a_commit_holds_back_no_other() {
        let (_sender, state) = watch::channel(read_at(LATE));
        let (tasks, requests) = mpsc::channel();
        let arrivals = broadcast::Sender::new(1);
        let gate = Gate { state, sockets: mpsc::channel().0, tasks, issued: Arc::default(), arrivals };
        let client = Client::Authenticated;
        let connection =
            Connection { gate: &gate, client, unanswered: Mutex::default(), session: Mutex::default() };
        let ((mut client, stream), (mut server, upstream)) = (duplex(4096), duplex(4096));
        let (from_server, to_server) = tokio::io::split(upstream);

        let exchange = async {
            let mut record = Vec::new();
            let mut harmless = compound(&[&[op::GETFH]]);
            harmless[7] = 8;
            for call in [compound(&[&[op::REMOVE, 0]]), harmless] {
                client.write_all(&call).await.unwrap();
                read_record(&mut server, &mut record, CALL_BYTES_MAX).await.unwrap();
            }
            server.write_all(&[reply(7, &[]), reply(8, &[])].concat()).await.unwrap();

            read_record(&mut client, &mut record, CALL_BYTES_MAX).await.unwrap();
            assert_eq!(record, reply(8, &[]));
            requests.try_recv().unwrap().done.send(()).unwrap();
            read_record(&mut client, &mut record, CALL_BYTES_MAX).await.unwrap();
            assert_eq!(record, reply(7, &[]));
        };
        tokio::select! {
            result = connection.copy(stream, from_server, to_server) => panic!("{result:?}"),
            () = exchange => {}
        }
    }
}
