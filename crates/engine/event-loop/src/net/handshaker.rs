//! The threads that establish and authenticate all TCP connections of the data path.
//!
//! These are the *links* between nodes, which use the *data port*, and the connections of remote NBD clients. Each one
//! ends up in the mailbox of a *shard*, the event loop thread that does its I/O from then on.
//!
//! Handshakes cost far more CPU time than a guest request, and anyone can start one. On threads of their own they
//! delay neither the shards nor the heartbeats. The threads check the kind of a peer's certificate. The shard then
//! checks that the node or user still belongs to the cluster, because it also has to close established connections.
//! The threads also serve the [`probe`]s of other members.
//!
//! A peer selects shard N by negotiating `blockd-shard/N` with ALPN (RFC 7301). Shard 0 has no such name, as in releases
//! without shards, and also gets the NBD clients.

use super::accept::{Failures, Port};
use super::tls::{Session, Transport};
use super::{Socket, probe};
use crate::clients::ClientId;
use crate::group::Group;
use crate::net::stream::NbdClient;
use crate::sys;
use crate::to_shard::ToShard;
use grpc::listener::Connection;
use grpc::pki::{Certificate, Subject, Tls};
use nbd::{StartTls, StartTlsStep};
use node::LinkId;
use os::Resolver;
use proto::NodeId;
use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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

/// The other end of an outgoing link.
pub struct Target {
    /// The node.
    pub node: NodeId,
    /// The index of its shard.
    pub shard: u8,
    /// The node's `host:port`.
    pub address: String,
}

/// A handle of the threads, which end when the last clone is dropped.
#[derive(Clone)]
pub struct Handshaker {
    shared: Arc<Shared>,
    runtime: Handle,
    ports: Arc<Mutex<Ports>>,
    _stop: Arc<oneshot::Sender<()>>,
}

struct Ports {
    /// The task that accepts peers, until [`Handshaker::stop_listening`].
    peers: Option<AbortHandle>,
    /// The task that owns the NBD port, while that is open.
    clients: Option<AbortHandle>,
}

struct Shared {
    tls: Tls,
    encrypt_links: bool,
    shards: Group,
    /// The ALPN names that the data port accepts.
    protocols: Vec<Vec<u8>>,
    failures: Failures,
    resolver: Resolver,
    /// The nodes that may probe this one, with the ids of their keys.
    members: watch::Sender<BTreeMap<NodeId, u128>>,
    /// Whether [`Handshaker::admit_clients`] has been called.
    admits_clients: watch::Sender<bool>,
}

/// Returns the ALPN name that selects a shard.
fn shard_protocol(shard: u8) -> Option<Vec<u8>> {
    (shard > 0).then(|| format!("blockd-shard/{shard}").into_bytes())
}

impl Handshaker {
    /// Starts one thread for each of the `shards`, to which the connections go. A link is encrypted unless
    /// `encrypt_links` is false at both of its ends.
    ///
    /// # Errors
    /// Fails if a thread cannot be started or a listener cannot be registered.
    pub fn start(
        tls: Tls,
        encrypt_links: bool,
        data_port: TcpListener,
        shards: impl Into<Group>,
    ) -> io::Result<Handshaker> {
        let shards = shards.into();
        let count = shards.count();
        // Sessions wait only briefly for a lost link, and the number of links grows with the shards.
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(count.into()).thread_name("handshake").enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();

        let shared = Arc::new(Shared {
            tls,
            encrypt_links,
            shards,
            protocols: (0..count).filter_map(shard_protocol).chain([probe::PROTOCOL.into()]).collect(),
            failures: Failures::default(),
            resolver: Resolver::default(),
            members: watch::Sender::default(),
            admits_clients: watch::Sender::default(),
        });

        let data = {
            let _context = handle.enter();
            Port::new("data", data_port, count, shared.failures.clone())?
        };
        let acceptor = shared.clone();
        let peers = handle.spawn(data.serve(move |socket| acceptor.clone().accept_peer(socket)));

        // Dropping the runtime waits for its name lookups, so a thread of its own does that.
        std::thread::Builder::new().name("handshake".into()).spawn(move || runtime.block_on(stopped))?;
        let ports = Arc::new(Mutex::new(Ports { peers: Some(peers.abort_handle()), clients: None }));
        Ok(Handshaker { shared, runtime: handle, ports, _stop: Arc::new(stop) })
    }

    fn ports(&self) -> MutexGuard<'_, Ports> {
        self.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the nodes whose probes are served, with the ids of their keys.
    pub fn set_members(&self, nodes: &BTreeMap<NodeId, u128>) {
        self.shared.members.send_replace(nodes.clone());
    }

    /// Starts to accept NBD clients. Until then they wait in the kernel's backlog.
    pub fn admit_clients(&self) {
        self.shared.admits_clients.send_replace(true);
    }

    /// Replaces the NBD port, or closes it. Established connections continue. After [`Handshaker::stop_listening`], the
    /// port stays closed.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered.
    pub fn set_nbd_port(&self, listener: Option<TcpListener>) -> io::Result<()> {
        let mut ports = self.ports();
        if let Some(task) = ports.clients.take() {
            task.abort();
        }
        let has_stopped_listening = ports.peers.is_none();
        if has_stopped_listening {
            return Ok(());
        }
        let Some(listener) = listener else { return Ok(()) };

        let _context = self.runtime.enter();
        let port = Port::new("nbd", listener, 1, self.shared.failures.clone())?;
        let shared = self.shared.clone();
        let task = self.runtime.spawn(async move {
            let _ = shared.admits_clients.subscribe().wait_for(|admits| *admits).await;
            port.serve(move |socket| shared.clone().accept_client(socket)).await;
        });
        ports.clients = Some(task.abort_handle());
        Ok(())
    }

    /// Closes the ports, and the incoming connections that are not established yet.
    pub fn stop_listening(&self) {
        let mut ports = self.ports();
        if let Some(task) = ports.peers.take() {
            task.abort();
        }
        if let Some(task) = ports.clients.take() {
            task.abort();
        }
    }

    /// Connects the local shard `from` to `target`. [`ToShard::Dialled`] follows unless the task is aborted, which is
    /// also the only timeout.
    pub(super) fn dial(&self, from: u8, link: LinkId, target: Target) -> AbortHandle {
        let shared = self.shared.clone();
        let Target { node, shard, address } = target;
        let task = self.runtime.spawn(async move {
            let socket = match shared.clone().connect(&address).await {
                Ok(socket) => {
                    let result = shared.connect_peer(socket, node, shard).await;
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
            shared.shards.get(from).send(ToShard::Dialled { link, socket });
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
    /// Resolves `address` and connects to it. An outage of the name server does not affect a peer that was resolved before.
    async fn connect(self: Arc<Self>, address: &str) -> io::Result<TcpStream> {
        let previous = self.resolver.last(address);
        let name = address.to_owned();
        let lookup = async { tokio::task::spawn_blocking(move || self.resolver.resolve(&name)).await? };
        let resolved = match previous {
            Some(previous) => match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
                Ok(Ok(current)) => current,
                Ok(Err(_)) | Err(_) => previous,
            },
            None => lookup.await?,
        };
        TcpStream::connect(resolved).await
    }

    /// Performs the handshake of an outgoing link to the `shard` of `node`.
    async fn connect_peer(&self, mut socket: TcpStream, node: NodeId, shard: u8) -> io::Result<Socket> {
        socket.set_nodelay(true)?;
        let protocol = shard_protocol(shard);
        let (session, certificate) = Session::connect(&self.tls, &mut socket, protocol.as_deref()).await?;
        if session.protocol() != protocol.as_deref() {
            return Err(io::Error::other(format!("the peer has no shard {shard}")));
        }

        // The address may belong to another node by now.
        match self.subject(&certificate)? {
            Subject::Node(found) if found == node => {
                let session = self.agree_on_encryption(&mut socket, session).await?;
                hand_over(socket, session, &certificate)
            }
            other => Err(wrong_certificate(&other, &Subject::Node(node).to_string())),
        }
    }

    /// Performs the handshake on the data port, and then serves a probe or passes the link to its shard.
    async fn accept_peer(self: Arc<Self>, mut socket: Connection) -> io::Result<()> {
        let (session, certificate) = Session::accept(&self.tls, &mut socket, &self.protocols).await?;
        let peer = match self.subject(&certificate)? {
            Subject::Node(node) => node,
            other => return Err(wrong_certificate(&other, "a host")),
        };

        if session.protocol() == Some(probe::PROTOCOL) {
            // A probe never reaches a shard, so its membership must be checked here.
            if self.members.borrow().get(&peer) != Some(&certificate.key_id()) {
                return Err(io::Error::other(format!("host {} is not a member of the cluster", peer.0)));
            }
            probe::serve(session, &mut socket.into_tcp()).await;
            return Ok(());
        }

        let shard =
            (0..self.shards.count()).find(|shard| shard_protocol(*shard).as_deref() == session.protocol());
        let shard = shard.ok_or_else(|| io::Error::other("the peer has asked for an unknown shard"))?;
        let session = self.agree_on_encryption(&mut socket, session).await?;
        let socket = hand_over(socket.into_tcp(), session, &certificate)?;
        self.shards.get(shard).send(ToShard::Accepted { peer, socket });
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
        let both_allow_plaintext = ours == PLAINTEXT_ALLOWED && theirs == PLAINTEXT_ALLOWED;
        Ok(if both_allow_plaintext { None } else { Some(session) })
    }

    /// Performs the handshake on the NBD port, and passes the client to shard 0.
    async fn accept_client(self: Arc<Self>, mut socket: Connection) -> io::Result<()> {
        let prelude = await_starttls(&mut socket).await?;
        let (session, certificate) = Session::accept(&self.tls, &mut socket, &[]).await?;
        let name = match self.subject(&certificate)? {
            Subject::User(name) => name,
            other => return Err(wrong_certificate(&other, "a user")),
        };

        let socket = socket.into_tcp();
        sys::enable_keepalive(&socket)?;
        let client = ClientId::User { name, address: socket.peer_addr()?.ip().to_canonical() };
        let socket = hand_over(socket, Some(session), &certificate)?;
        self.shards.get(0).send(ToShard::NbdClient(NbdClient { socket, client, prelude }));
        Ok(())
    }

    /// Returns the node or user that a certificate of this cluster names.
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
    Ok(Socket { fd: socket.into(), tls: tls.map(|session| session.into_records()), key: Some(peer.key_id()) })
}
