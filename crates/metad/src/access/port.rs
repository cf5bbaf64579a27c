//! metad's TCP port: TLS handshakes, and the separation of the cluster's members from everyone else.
//!
//! Raft's threads have real-time priority, and get a connection only after it has proved to be of a daemon or of a user
//! of the whole cluster. The handshakes and all other clients stay on a thread of normal priority.

use super::gate::{Peer, PeerInfo};
use crate::access::gate::admission::Gate;
use grpc::https::Stream;
use grpc::listener::{Connection, Listener};
use grpc::pki::Tls;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;

const KEEPALIVE: Duration = Duration::from_secs(5);
/// The open requests on one connection of a project. They use memory while they wait for its allowance.
const PROJECT_REQUESTS_MAX: u32 = 256;

type Queue = mpsc::Sender<io::Result<Stream<Connection, PeerInfo>>>;

/// Runs `serve` on a thread of normal priority. The thread and its tasks end when the result is dropped.
pub fn serve_apart<F: Future<Output = ()> + Send + 'static>(
    name: &str,
    listener: TcpListener,
    serve: impl FnOnce(TcpListener) -> F + Send + 'static,
) -> io::Result<oneshot::Sender<()>> {
    let listener = listener.into_std()?;
    let (running, stopped) = oneshot::channel::<()>();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _entered = runtime.enter();
        TcpListener::from_std(listener)?
    };
    std::thread::Builder::new().name(name.into()).spawn(move || {
        os::priority::lower();
        runtime.spawn(serve(listener));
        let _ = runtime.block_on(stopped);
        runtime.shutdown_background();
    })?;
    Ok(running)
}

/// Serves `routes` behind the gate until `stop` completes.
pub async fn serve(
    listener: TcpListener,
    tls: Tls,
    gate: Gate,
    routes: axum::Router,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let routes = gate.clone().guard(routes);
    let server = |mut builder: Server| builder.add_routes(routes.clone().into());
    let lasting =
        Server::builder().http2_keepalive_interval(Some(KEEPALIVE)).http2_keepalive_timeout(Some(KEEPALIVE));
    let for_members = server(lasting.clone());
    let for_projects = server(lasting.max_concurrent_streams(PROJECT_REQUESTS_MAX));
    let for_others = server(Server::builder().max_concurrent_streams(4));
    let (members, of_members) = mpsc::channel(1);
    let (projects, of_projects) = mpsc::channel(1);
    let (others, of_others) = mpsc::channel(1);
    let sorter = Sorter { tls, gate, raft_runtime: Handle::current(), members, projects, others };
    // These clients must not be able to delay the shutdown, so nothing waits for their servers.
    let _thread = serve_apart("port", listener, move |listener| async move {
        tokio::spawn(for_projects.serve_with_incoming(ReceiverStream::new(of_projects)));
        tokio::spawn(for_others.serve_with_incoming(ReceiverStream::new(of_others)));
        Arc::new(sorter).accept(Listener::new(listener)).await;
    })?;
    Ok(for_members.serve_with_incoming_shutdown(ReceiverStream::new(of_members), stop).await?)
}

/// Passes each connection to the server for its kind of client.
struct Sorter {
    tls: Tls,
    gate: Gate,
    raft_runtime: Handle,
    members: Queue,
    projects: Queue,
    /// These stay on probation (see [`grpc::listener`]).
    others: Queue,
}

impl Sorter {
    async fn accept(self: Arc<Self>, mut listener: Listener) {
        loop {
            let connection = tokio::select! {
                connection = listener.accept() => connection,
                () = self.members.closed() => return,
            };
            let sorter = self.clone();
            tokio::spawn(async move {
                if let Err(error) = sorter.sort(connection).await {
                    tracing::debug!(%error, "TLS handshake failed");
                }
            });
        }
    }

    async fn sort(&self, connection: Connection) -> io::Result<()> {
        let mut stream = TlsAcceptor::from(self.tls.open_server()).accept(connection).await?;
        let peer = grpc::pki::peer(stream.get_ref().1).and_then(|certificate| {
            let subject = certificate.identity()?.subject.clone();
            Some(Arc::new(Peer { subject, key: certificate.key_id(), certificate }))
        });
        let connection = stream.get_mut().0;
        let address = connection.tcp().peer_addr().ok().map(|address| address.ip());
        let member = peer.as_deref().filter(|peer| self.gate.is_member(peer));
        let queue = match member.map(|peer| self.gate.project_of(peer)) {
            None => &self.others,
            Some(Some(project)) => {
                connection.end_probation_within(self.gate.driver.allowances.of(&project).connections.clone());
                &self.projects
            }
            Some(None) => {
                connection.end_probation();
                connection.move_to(&self.raft_runtime)?;
                &self.members
            }
        };
        let client = Stream { tls: stream, client: PeerInfo { peer, address }, before_io: |_, _| {} };
        let _ = queue.send(Ok(client)).await;
        Ok(())
    }
}
