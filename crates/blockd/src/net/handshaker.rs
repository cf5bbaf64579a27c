//! The thread that establishes and authenticates all TCP connections of the data path.
//!
//! Handshakes cost far more CPU time than a guest request, and anyone can start one. On a thread of their own they
//! delay neither the shard nor the heartbeats. The thread checks the kind of a peer's certificate. The shard then
//! checks that the node or user still belongs to the cluster, because it also has to close established connections.
//! The thread also serves the [`probe`]s of other members.

use super::accept::{Failures, Port};
use super::tls::{Session, Transport};
use super::{Socket, probe};
use crate::clients::ClientId;
use crate::control::ToShard;
use crate::shard::mailbox::Sender;
use crate::sys;
use api::listener::Connection;
use daemon::Resolver;
use nbd::{StartTls, StartTlsStep};
use node::LinkId;
use pki::{Certificate, Subject, Tls};
use proto::NodeId;
use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;

/// The byte with which each end of a link states whether it requires encryption.
const ENCRYPT: [u8; 1] = [1];
const PLAINTEXT_ALLOWED: [u8; 1] = [0];
/// How long a connection waits for the name server before it uses the peer's previous address.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);

/// An NBD client that has completed `NBD_OPT_STARTTLS` with a user's certificate.
pub struct NbdClient {
    /// The connection.
    pub socket: Socket,
    /// The user and its host.
    pub client: ClientId,
    /// The protocol's state before the TLS handshake.
    pub prelude: StartTls,
}

/// The handle of the thread, which ends when the handle is dropped.
pub struct Handshaker {
    shared: Arc<Shared>,
    runtime: Handle,
    listeners: Vec<AbortHandle>,
    /// The NBD port, until [`Handshaker::admit_clients`].
    nbd_port: Option<Port>,
    _stop: oneshot::Sender<()>,
}

struct Shared {
    tls: Tls,
    encrypt_links: bool,
    shard: Sender<ToShard>,
    failures: Failures,
    resolver: Resolver,
    /// The nodes that may probe this one, with the ids of their keys.
    members: watch::Sender<BTreeMap<NodeId, u128>>,
}

impl Handshaker {
    /// Starts the thread, which sends its results to `shard`. A link is encrypted unless `encrypt_links` is false at
    /// both of its ends.
    ///
    /// # Errors
    /// Fails if the thread cannot be started or a listener cannot be registered.
    pub fn start(
        tls: Tls,
        encrypt_links: bool,
        data_port: TcpListener,
        nbd_port: Option<TcpListener>,
        shard: Sender<ToShard>,
    ) -> io::Result<Handshaker> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        let shared = Arc::new(Shared {
            tls,
            encrypt_links,
            shard,
            failures: Failures::default(),
            resolver: Resolver::default(),
            members: watch::Sender::default(),
        });
        let port = |name, listener| {
            let _context = handle.enter();
            Port::new(name, listener, shared.failures.clone())
        };
        let (data_port, nbd_port) = (port("data", data_port)?, nbd_port.map(|l| port("nbd", l)).transpose()?);
        let acceptor = shared.clone();
        let peers = handle.spawn(data_port.serve(move |socket| acceptor.clone().accept_peer(socket)));
        std::thread::Builder::new().name("handshake".into()).spawn(move || runtime.block_on(stopped))?;
        Ok(Handshaker {
            shared,
            runtime: handle,
            listeners: vec![peers.abort_handle()],
            nbd_port,
            _stop: stop,
        })
    }

    /// Sets the nodes whose probes are served, with the ids of their keys.
    pub fn set_members(&self, nodes: &BTreeMap<NodeId, u128>) {
        self.shared.members.send_replace(nodes.clone());
    }

    /// Starts to accept NBD clients. Until then they wait in the kernel's backlog.
    pub fn admit_clients(&mut self) {
        if let Some(port) = self.nbd_port.take() {
            let shared = self.shared.clone();
            let task = self.runtime.spawn(port.serve(move |socket| shared.clone().accept_client(socket)));
            self.listeners.push(task.abort_handle());
        }
    }

    /// Closes the ports, and the incoming connections that are not established yet.
    pub fn stop_listening(&mut self) {
        self.nbd_port = None;
        self.listeners.drain(..).for_each(|task| task.abort());
    }

    /// Connects to `node` at `address`, a `host:port`. [`ToShard::Dialled`] follows unless the task is aborted, which
    /// is also the only timeout.
    pub(super) fn dial(&self, link: LinkId, node: NodeId, address: String) -> AbortHandle {
        let shared = self.shared.clone();
        let task = self.runtime.spawn(async move {
            let socket = match shared.clone().connect(&address).await {
                Ok(socket) => {
                    let result = shared.connect_peer(socket, node).await;
                    result.inspect_err(|error| shared.failures.record("data", &address, error)).ok()
                }
                // The system's errors mean that the node is down, which is reported elsewhere.
                Err(error) if error.raw_os_error().is_some() => {
                    tracing::debug!(address, %error, "cannot connect to a peer");
                    None
                }
                Err(error) => {
                    shared.failures.record("data", &address, &error);
                    None
                }
            };
            shared.shard.send(ToShard::Dialled { link, socket });
        });
        task.abort_handle()
    }

    /// Returns the number of connections that ended before they were authenticated.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.shared.failures.count()
    }
}

impl Shared {
    async fn connect(self: Arc<Self>, address: &str) -> io::Result<TcpStream> {
        let (previous, name) = (self.resolver.last(address), address.to_owned());
        let lookup = async { tokio::task::spawn_blocking(move || self.resolver.resolve(&name)).await? };
        let resolved = match previous {
            Some(previous) => tokio::time::timeout(LOOKUP_TIMEOUT, lookup)
                .await
                .ok()
                .and_then(Result::ok)
                .unwrap_or(previous),
            None => lookup.await?,
        };
        TcpStream::connect(resolved).await
    }

    async fn connect_peer(&self, mut socket: TcpStream, node: NodeId) -> io::Result<Socket> {
        socket.set_nodelay(true)?;
        let (session, certificate) = Session::connect(&self.tls, &mut socket, None).await?;
        match self.subject(&certificate)? {
            Subject::Node(found) if found == node => {
                let session = self.agree_on_encryption(&mut socket, session).await?;
                hand_over(socket, session, &certificate)
            }
            other => Err(wrong_certificate(&other, &Subject::Node(node).to_string())),
        }
    }

    async fn accept_peer(self: Arc<Self>, mut socket: Connection) -> io::Result<()> {
        let (session, certificate) = Session::accept(&self.tls, &mut socket, Some(probe::PROTOCOL)).await?;
        let peer = match self.subject(&certificate)? {
            Subject::Node(node) => node,
            other => return Err(wrong_certificate(&other, "a node")),
        };
        if session.protocol() == Some(probe::PROTOCOL) {
            if self.members.borrow().get(&peer) != Some(&certificate.key_id()) {
                return Err(io::Error::other(format!("node {} is not a member of the cluster", peer.0)));
            }
            probe::serve(session, &mut socket.into_tcp()).await;
            return Ok(());
        }
        let session = self.agree_on_encryption(&mut socket, session).await?;
        let socket = hand_over(socket.into_tcp(), session, &certificate)?;
        self.shard.send(ToShard::Accepted { peer, socket });
        Ok(())
    }

    /// Exchanges the settings inside TLS, where an attacker cannot change them. Returns the session if it
    /// stays in use.
    async fn agree_on_encryption(
        &self,
        socket: &mut impl Transport,
        mut session: Box<Session>,
    ) -> io::Result<Option<Box<Session>>> {
        let ours = if self.encrypt_links { ENCRYPT } else { PLAINTEXT_ALLOWED };
        let theirs = session.exchange(socket, ours).await?;
        Ok(([ours, theirs] != [PLAINTEXT_ALLOWED; 2]).then_some(session))
    }

    async fn accept_client(self: Arc<Self>, mut socket: Connection) -> io::Result<()> {
        let prelude = await_starttls(&mut socket).await?;
        let (session, certificate) = Session::accept(&self.tls, &mut socket, None).await?;
        let name = match self.subject(&certificate)? {
            Subject::User(name) => name,
            other => return Err(wrong_certificate(&other, "a user")),
        };
        let socket = socket.into_tcp();
        sys::enable_keepalive(&socket)?;
        let client = ClientId::User { name, address: socket.peer_addr()?.ip().to_canonical() };
        let socket = hand_over(socket, Some(session), &certificate)?;
        self.shard.send(ToShard::NbdClient(NbdClient { socket, client, prelude }));
        Ok(())
    }

    fn subject(&self, certificate: &Certificate) -> io::Result<Subject> {
        let cluster = self.tls.credential().identity().cluster;
        let identity = certificate.identity().filter(|identity| identity.cluster == cluster);
        let subject = identity.map(|identity| identity.subject.clone());
        subject.ok_or_else(|| io::Error::other("the peer's certificate belongs to another cluster"))
    }
}

/// Negotiates with an NBD client until it asks for TLS.
async fn await_starttls(socket: &mut Connection) -> io::Result<StartTls> {
    let mut output = Vec::new();
    let (mut prelude, mut step) = StartTls::new(&mut output);
    loop {
        socket.write_all(&std::mem::take(&mut output)).await?;
        match step {
            StartTlsStep::Read(len) => {
                let mut input = vec![0; len];
                socket.read_exact(&mut input).await?;
                step = prelude.receive(&input, &mut output);
            }
            StartTlsStep::Handshake => return Ok(prelude),
            StartTlsStep::Close => return Err(io::Error::other("the NBD client does not use TLS")),
        }
    }
}

fn wrong_certificate(found: &Subject, expected: &str) -> io::Error {
    io::Error::other(format!("the peer has the certificate of {found}, but {expected} is expected"))
}

/// Detaches a socket from tokio. It becomes blocking, so that io_uring waits on it instead of returning EAGAIN.
fn hand_over(socket: TcpStream, tls: Option<Box<Session>>, peer: &Certificate) -> io::Result<Socket> {
    let socket = socket.into_std()?;
    socket.set_nonblocking(false)?;
    Ok(Socket { fd: socket.into(), tls, key: Some(peer.key_id()) })
}
