//! TCP listeners on which unauthenticated clients can use only a bounded amount of time, memory and files.
//!
//! A new connection is *on probation*: it is closed after [`DEADLINE`], or when it has sent [`BYTES_MAX`]. If
//! more than [`CONNECTIONS_MAX`] are on probation, the address that has the most loses its oldest one. Idle
//! connections therefore cannot lock a real client out.
//!
//! The server ends the probation once it knows that the client is a member of the cluster. Other authenticated clients
//! only get a *lease*, which each of their requests renews. It has the same kinds of limits, but lasts for [`LEASE`],
//! and anonymous connections cannot displace it.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::server::Connected;

/// The lifetime of a connection on probation.
pub const DEADLINE: Duration = Duration::from_secs(10);
/// The lifetime of a connection after its last authenticated request. It exceeds the usual scrape intervals.
pub const LEASE: Duration = Duration::from_mins(2);
/// The number of connections on probation that one listener keeps. It keeps the same number with a lease.
pub const CONNECTIONS_MAX: usize = 256;
/// The number of bytes that a client may send on probation, or between two renewals of its lease.
/// It exceeds the 64 KiB of a body that HTTP/2 lets a client send before the server has checked its token.
pub const BYTES_MAX: usize = 128 << 10;
/// The bytes that a connection may send within one lease. They cover the longest request, a configuration file.
const LEASE_BYTES_MAX: usize = 2 << 20;
/// The pause after `accept` has failed. At the limit of open files, it would fail again at once.
pub const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A bounded set of connections.
struct Pool {
    /// Oldest first. Dropping a sender closes its connection.
    members: BTreeMap<u64, (IpAddr, oneshot::Sender<()>)>,
    admitted: u64,
    limit: usize,
}

type SharedPool = Arc<Mutex<Pool>>;

fn new_pool(limit: usize) -> SharedPool {
    Arc::new(Mutex::new(Pool { members: BTreeMap::new(), admitted: 0, limit }))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Accepts connections and puts them on probation.
pub struct Listener {
    tcp: TcpListener,
    anonymous: SharedPool,
    leased: SharedPool,
}

impl Listener {
    /// Wraps a bound listener.
    #[must_use]
    pub fn new(tcp: TcpListener) -> Listener {
        Listener { tcp, anonymous: new_pool(CONNECTIONS_MAX), leased: new_pool(CONNECTIONS_MAX) }
    }

    /// Keeps at most `limit` connections on probation, instead of [`CONNECTIONS_MAX`].
    #[must_use]
    pub fn with_limit(self, limit: usize) -> Listener {
        Listener { anonymous: new_pool(limit), leased: new_pool(limit), ..self }
    }

    /// Waits for the next connection. It is safe to cancel.
    pub async fn accept(&mut self) -> Connection {
        // Let evicted connections close before more are opened.
        tokio::task::yield_now().await;
        let (tcp, peer) = loop {
            match self.tcp.accept().await {
                Ok(accepted) => break accepted,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
            }
        };
        // Without this option, the kernel delays the last packet of a response by 40 ms.
        let _ = tcp.set_nodelay(true);
        let probation = Some(Probation::begin(&self.anonymous, peer.ip(), DEADLINE, BYTES_MAX));
        Connection { tcp, probation, leased: self.leased.clone(), permit: None }
    }
}

impl From<TcpListener> for Listener {
    fn from(tcp: TcpListener) -> Listener {
        Listener::new(tcp)
    }
}

/// Serves `routes` without TLS or authentication. All connections stay on probation.
///
/// # Errors
/// Returns only if the server fails.
pub async fn serve_pages(mut listener: Listener, routes: Routes) -> Result<(), tonic::transport::Error> {
    let (sender, receiver) = mpsc::channel::<io::Result<Connection>>(1);
    tokio::spawn(async move { while sender.send(Ok(listener.accept().await)).await.is_ok() {} });
    // tonic's server can run any axum router, which saves linking a second HTTP server.
    let mut server = tonic::transport::Server::builder().accept_http1(true).max_concurrent_streams(4);
    server.add_routes(routes).serve_with_incoming(ReceiverStream::new(receiver)).await
}

struct Probation {
    pool: SharedPool,
    number: u64,
    address: IpAddr,
    /// Completes at the deadline or on eviction, and is `None` afterwards.
    end: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    received: usize,
    bytes_max: usize,
}

impl Probation {
    /// Adds a connection to `shared`. If that is full, the address with the most connections loses its oldest one.
    fn begin(shared: &SharedPool, address: IpAddr, lifetime: Duration, bytes_max: usize) -> Probation {
        let (evict, evicted) = oneshot::channel();
        let Pool { members, admitted, limit } = &mut *locked(shared);
        *admitted += 1;
        members.insert(*admitted, (address, evict));
        if members.len() > *limit {
            // The count and the oldest connection of each address.
            let mut by_address: HashMap<IpAddr, (usize, u64)> = HashMap::new();
            members.iter().for_each(|(number, (ip, _))| by_address.entry(*ip).or_insert((0, *number)).0 += 1);
            let busiest = by_address.into_values().max_by_key(|(count, oldest)| (*count, u64::MAX - oldest));
            members.remove(&busiest.map_or(0, |(_, oldest)| oldest));
        }
        let end = tokio::time::timeout(lifetime, evicted);
        let end = Some(Box::pin(async move { drop(end.await) }) as _);
        Probation { pool: shared.clone(), number: *admitted, address, end, received: 0, bytes_max }
    }
}

impl Drop for Probation {
    fn drop(&mut self) {
        locked(&self.pool).members.remove(&self.number);
    }
}

/// An accepted connection. Its reads and writes fail once it has violated its probation.
pub struct Connection {
    tcp: TcpStream,
    probation: Option<Probation>,
    leased: SharedPool,
    permit: Option<OwnedSemaphorePermit>,
}

impl Connection {
    /// Starts or renews the lease, because the client has made an authenticated request.
    pub fn renew_lease(&mut self) {
        // The old entry goes first, so that it does not count towards the limit.
        if let Some(address) = self.probation.take_if(|old| old.end.is_some()).map(|old| old.address) {
            self.probation = Some(Probation::begin(&self.leased, address, LEASE, LEASE_BYTES_MAX));
        }
    }

    /// Lifts all limits, because the client is a member of the cluster.
    pub fn end_probation(&mut self) {
        self.probation = None;
    }

    /// Lifts all limits if `allowance` has a permit, which the connection then holds until it is closed.
    pub fn end_probation_within(&mut self, allowance: Arc<Semaphore>) {
        self.permit = allowance.try_acquire_owned().ok();
        if self.permit.is_some() {
            self.end_probation();
        }
    }

    /// Makes `runtime` wait for the socket, instead of the runtime that has accepted it.
    ///
    /// # Errors
    /// Fails at the limit of open files.
    pub fn move_to(&mut self, runtime: &tokio::runtime::Handle) -> io::Result<()> {
        let _entered = runtime.enter();
        self.tcp = TcpStream::from_std(self.tcp.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Returns the socket, for its addresses and options.
    #[must_use]
    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Ends the probation and returns the socket.
    #[must_use]
    pub fn into_tcp(self) -> TcpStream {
        self.tcp
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        if let Some(probation) = &mut self.probation {
            probation.end.take_if(|end| end.as_mut().poll(cx).is_ready());
            if probation.end.is_none() || probation.received > probation.bytes_max {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
        }
        Ok(Pin::new(&mut self.tcp))
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.check(cx)?.poll_read(cx, buf))?;
        if let Some(probation) = &mut self.probation {
            probation.received += buf.filled().len() - before;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn connect(listener: &mut Listener) -> (TcpStream, Connection) {
        let client = TcpStream::connect(listener.tcp.local_addr().unwrap()).await.unwrap();
        (client, listener.accept().await)
    }

    async fn is_open(connection: &mut Connection) -> bool {
        connection.write_all(b"x").await.is_ok()
    }

    #[tokio::test]
    async fn a_connection_beyond_its_allowance_stays_on_probation() {
        let mut listener = Listener::new(TcpListener::bind("127.0.0.1:0").await.unwrap()).with_limit(1);
        let allowance = Arc::new(Semaphore::new(1));
        let (_client, mut first) = connect(&mut listener).await;
        first.end_probation_within(allowance.clone());
        let (_client, mut second) = connect(&mut listener).await;
        second.end_probation_within(allowance.clone());
        let _third = connect(&mut listener).await;
        assert_eq!([is_open(&mut first).await, is_open(&mut second).await], [true, false]);
        drop(first);
        assert_eq!(allowance.available_permits(), 1);
    }

    #[tokio::test]
    async fn a_lease_is_bounded_but_anonymous_clients_cannot_displace_it() {
        let mut listener = Listener::new(TcpListener::bind("127.0.0.1:0").await.unwrap()).with_limit(1);
        let (_client, mut first) = connect(&mut listener).await;
        first.renew_lease();
        first.renew_lease();
        let (_client, mut anonymous) = connect(&mut listener).await;
        let (mut client, mut second) = connect(&mut listener).await;
        assert_eq!([is_open(&mut first).await, is_open(&mut anonymous).await], [true, false]);

        second.renew_lease();
        assert_eq!([is_open(&mut first).await, is_open(&mut second).await], [false, true]);

        tokio::spawn(async move { client.write_all(&vec![0; 16 * LEASE_BYTES_MAX]).await });
        let error = second.read_exact(&mut vec![0; 16 * LEASE_BYTES_MAX]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    }
}
