//! The only way to nfs-ganesha: a forwarder that passes data only while the server's [lease] is valid.
//!
//! The gate also holds each reply until its changes are [durable](crate::replies), and [confines](crate::isolation) the
//! clients that have no certificate.

use crate::calls::Call;
use crate::isolation::Issued;
use crate::keeper::Task;
use crate::replies::{Named, Unanswered};
use crate::session::{RENEWAL_INTERVAL, Session};
use crate::worker::messages::{Need, Permit};
use crate::xdr::{CALL_BYTES_MAX, REPLY_BYTES_MAX, read_record};
use crate::{ganesha, lease};
use os::locked;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Mutex as AsyncMutex, broadcast, mpsc, oneshot, watch};

/// The buffer for the small records of each direction of a connection. Large ones bypass it.
const BUFFER_BYTES: usize = 16 << 10;
/// The most replies of a connection that wait for a commit without holding up the others. It exceeds a session's slots.
const HELD_MAX: usize = 256;
/// The longest of those replies. A client could otherwise fill the worker's memory with reads that it joins to a change.
const HELD_BYTES_MAX: usize = 4 << 10;
/// The new connections that can be announced at once. A client whose announcement is lost only keeps its locks longer.
const ARRIVALS_MAX: usize = 256;

/// The trust that a connection gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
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

/// A request to the daemon. Its answer carries the socket, if it has asked for one.
pub(crate) struct Request {
    pub need: Need,
    pub done: oneshot::Sender<Option<OwnedFd>>,
}

/// Connects clients to one [`Server`](crate::Server).
#[derive(Clone, Debug)]
pub struct Gate {
    /// The server has ended once this has no sender.
    permit: watch::Receiver<Permit>,
    requests: mpsc::UnboundedSender<Request>,
    issued: Arc<Mutex<Issued>>,
    /// Announces each session that a connection begins to use.
    arrivals: broadcast::Sender<Session>,
}

impl Gate {
    pub fn new(permit: watch::Receiver<Permit>, requests: mpsc::UnboundedSender<Request>) -> Gate {
        Gate { permit, requests, issued: Arc::default(), arrivals: broadcast::Sender::new(ARRIVALS_MAX) }
    }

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

        let mut permit = self.permit.clone();
        let connection =
            Connection { gate: self, client, unanswered: Mutex::default(), session: Mutex::default() };
        let result = tokio::select! {
            biased;
            () = async { while permit.changed().await.is_ok() {} } => return Ok(None),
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

    async fn connect(&self, client: Client) -> io::Result<TcpStream> {
        let socket = self.request(Need::Socket).await.map_err(io::Error::other)?;
        let socket = TcpSocket::from_std_stream(socket.ok_or(rustix::io::Errno::MFILE)?.into());
        socket.bind(SocketAddr::from((client.address(), 0)))?;
        let server = socket.connect(ganesha::ADDRESS).await?;
        server.set_nodelay(true)?;
        Ok(server)
    }

    /// Passes a request to the daemon. The result fails if the server ends first.
    fn request(&self, need: Need) -> Answer {
        let (done, answer) = oneshot::channel();
        let _ = self.requests.send(Request { need, done });
        answer
    }
}

type Answer = oneshot::Receiver<Option<OwnedFd>>;

/// A reply, and the commit for which it waits.
type HeldReply = (Answer, Vec<u8>);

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
        let (hold, held) = mpsc::channel(HELD_MAX);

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
        let mut permit = self.gate.permit.clone();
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
                self.gate.request(Need::Task(Task::FreeInodes)).await.map_err(io::Error::other)?;
            }
            let has_full_reserve = permit.borrow().has_full_reserve;
            if call.takes_inode && !has_full_reserve {
                self.gate.request(Need::Task(Task::FillReserve)).await.map_err(io::Error::other)?;
            }
            send(&mut permit, &mut to, &record).await?;
        }
    }

    /// Passes each reply on, or to `hold` if it must wait. It then delays no other, so the client can renew its lease.
    async fn copy_replies(
        &self,
        from: impl AsyncRead + Unpin,
        to: &AsyncMutex<impl AsyncWrite + Unpin>,
        hold: &mpsc::Sender<HeldReply>,
    ) -> io::Result<()> {
        let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
        let mut permit = self.gate.permit.clone();
        let mut record = Vec::new();
        loop {
            read_record(&mut from, &mut record, REPLY_BYTES_MAX).await?;
            self.note(Named::of(&record));

            let needs_commit = locked(&self.unanswered).answer(&record);
            if needs_commit {
                let committed = self.gate.request(Need::Task(Task::Commit));
                if record.len() <= HELD_BYTES_MAX {
                    hold.send((committed, record.clone())).await.map_err(io::Error::other)?;
                    continue;
                }
                self.wait_for_commit(committed).await?;
            }
            send(&mut permit, &mut *to.lock().await, &record).await?;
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
        mut held: mpsc::Receiver<HeldReply>,
        to: &AsyncMutex<impl AsyncWrite + Unpin>,
    ) -> io::Result<()> {
        let mut permit = self.gate.permit.clone();
        while let Some((committed, record)) = held.recv().await {
            self.wait_for_commit(committed).await?;
            send(&mut permit, &mut *to.lock().await, &record).await?;
        }
        Ok(())
    }

    /// Fails if the commit does. Without its reply, the client repeats its request to the next server.
    async fn wait_for_commit(&self, committed: Answer) -> io::Result<()> {
        tokio::select! {
            result = committed => result.map(drop).map_err(io::Error::other),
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
    permit: &mut watch::Receiver<Permit>,
    to: &mut (impl AsyncWrite + Unpin),
    record: &[u8],
) -> io::Result<()> {
    // The record has been read already, so the check proves that it was produced before any successor responded. Such
    // data is correct even if this process is then frozen, and sends it much later.
    let is_valid = |permit: &Permit| permit.lease.is_valid(lease::now()) && !permit.clock.has_jumped();
    let is_open = permit.wait_for(is_valid).await.is_ok() && permit.has_changed().is_ok();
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

    /// Returns the permit of a server that has run since boot, and whose latest read starts at `time`.
    fn read_at(time: Duration) -> Permit {
        let mut permit = Permit::default();
        permit.lease.on_read(Duration::ZERO, Duration::ZERO);
        permit.lease.on_read(time, time);
        permit
    }

    /// A time until which no test runs.
    const LATE: Duration = Duration::from_secs(1 << 40);

    #[test]
    fn data_waits_while_the_lease_has_expired_and_passes_after_its_renewal() {
        let (sender, mut permit) = watch::channel(read_at(Duration::ZERO));
        let (mut to, mut client) = duplex(64);
        let mut copying = pin!(send(&mut permit, &mut to, b"reply"));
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
        let (_, mut permit) = watch::channel(read_at(LATE));
        let mut received = Vec::new();
        assert!(poll(pin!(send(&mut permit, &mut received, b"reply"))).is_ready());
        assert_eq!(received, b"");
    }

    #[tokio::test]
    async fn a_reply_that_waits_for_a_commit_holds_back_no_other() {
        let (_sender, permit) = watch::channel(read_at(LATE));
        let (sender, mut requests) = mpsc::unbounded_channel();
        let gate = Gate::new(permit, sender);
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
            requests.try_recv().unwrap().done.send(None).unwrap();
            read_record(&mut client, &mut record, CALL_BYTES_MAX).await.unwrap();
            assert_eq!(record, reply(7, &[]));
        };
        tokio::select! {
            result = connection.copy(stream, from_server, to_server) => panic!("{result:?}"),
            () = exchange => {}
        }
    }
}
