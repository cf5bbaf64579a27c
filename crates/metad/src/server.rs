//! Assembles a metad from its parts, serves its gRPC services and shuts it down.

use crate::config::Config;
use crate::driver::Driver;
use crate::metrics;
use crate::raft::database::Db;
use crate::raft::election::Elections;
use crate::raft::network::{Network, Transport};
use crate::raft::snapshot::Snapshots;
use crate::raft::state_dirs::StateDirs;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::Raft;
use crate::raft::{LogStore, settings};
use crate::rpc::backup::Backups;
use crate::rpc::claims::Claims;
use crate::rpc::cluster::ClusterRpc;
use crate::rpc::dry_run::WithDryRuns;
use crate::rpc::leadership::Leadership;
use crate::rpc::members::Members;
use crate::rpc::node::NodeRpc;
use crate::rpc::raft::RaftRpc;
use crate::state_dir::StateDir;
use anyhow::{Context, anyhow};
use api::v1::cluster_service_server::ClusterServiceServer;
use api::v1::node_service_server::NodeServiceServer;
use api::v1::raft_service_server::RaftServiceServer;
use meta::MetaState;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

/// How long to wait for the previous process to release a listen address.
const BIND_WAIT: Duration = Duration::from_secs(10);
/// How long requests in flight may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const KEEPALIVE: Duration = Duration::from_secs(5);

/// A metad whose Raft instance is running. Call [`Metad::serve`] to accept requests.
pub struct Metad {
    /// The advertised address, as `host:port`.
    pub address: String,
    /// The Raft instance.
    pub raft: Raft,
    listener: TcpListener,
    metrics: Option<TcpListener>,
    cluster: ClusterRpc,
    node: NodeRpc,
    peers: RaftRpc,
    /// The task that makes the driver act as the leader.
    follow: tokio::task::AbortHandle,
    // Declared last so that the directory's lock is released after everything else is dropped.
    _state_dir: StateDir,
}

impl Metad {
    /// Locks the state directory, binds the listeners, loads the state and starts Raft.
    ///
    /// # Errors
    /// Fails if the directory is in use or belongs to another metad, if an address cannot be bound, or if the
    /// database is unreadable.
    pub async fn start(config: &Config) -> anyhow::Result<Metad> {
        let dir = StateDir::open(&config.state_dir, config.id)?;
        let listener = bind(&dir, "metad.addr", config.address).await?;
        let bound = listener.local_addr()?;
        let address = config.advertise.clone().unwrap_or_else(|| bound.to_string());
        let metrics = match config.metrics_address {
            Some(a) => Some(bind(&dir, "metrics.addr", a).await?),
            None => None,
        };
        let snapshots = Snapshots::open(&dir.path().join("snapshots"))?;
        let path = dir.path().join("metad.redb");
        let (db, state) = tokio::task::spawn_blocking(move || {
            let db = Db::open(&path)?;
            let (rows, _) = db.load()?;
            let state = MetaState::load(rows).context("cannot load the metadata")?;
            Ok::<_, anyhow::Error>((db, state))
        })
        .await??;

        let transport = Transport::new(config.id, StateDirs::new(dir.path()));
        let (calls, machine) = mpsc::channel(16);
        let driver = Driver::start(state, machine, transport.raft.clone(), transport.cluster.clone());
        let raft = Raft::new(
            config.id,
            settings(config.heartbeat_ms, config.election_ms)?,
            Network::new(transport.clone()),
            LogStore::new(db.clone()),
            StateMachine::new(db.clone(), snapshots.clone(), calls),
        )
        .await
        .context("cannot start Raft")?;
        transport.raft.set(raft.clone()).map_err(|_| anyhow!("the Raft handle was already set"))?;
        let elections = Elections::new(raft.clone(), transport.clone());
        tokio::spawn(elections.clone().run());
        let timeout = Duration::from_millis(3 * config.election_ms);
        let leadership = Leadership::new(raft.clone(), transport.clone(), elections.clone(), timeout);
        let follow = tokio::spawn(leadership.clone().follow(driver.clone())).abort_handle();
        let members = Members {
            id: config.id,
            address: address.clone(),
            raft: raft.clone(),
            leadership: leadership.clone(),
            transport: transport.clone(),
            peer_timeout: timeout,
        };
        let claims = Claims::default();
        let backups = Backups {
            id: config.id,
            address: address.clone(),
            raft: raft.clone(),
            leadership: leadership.clone(),
            db,
            snapshots: snapshots.clone(),
            claims: claims.clone(),
        };
        Ok(Metad {
            address,
            listener,
            metrics,
            cluster: ClusterRpc { driver: driver.clone(), leadership: leadership.clone(), members, backups },
            node: NodeRpc { driver, leadership, claims },
            peers: RaftRpc::new(transport, elections, raft.clone(), snapshots),
            follow,
            raft,
            _state_dir: dir,
        })
    }

    /// Serves requests until `stop` completes, and then shuts Raft down.
    ///
    /// # Errors
    /// Fails if the gRPC server fails or Raft stops by itself, for example after a storage error.
    pub async fn serve(self, stop: impl Future<Output = ()> + Send + 'static) -> anyhow::Result<()> {
        if let Some(listener) = self.metrics {
            let leadership = self.node.leadership.clone();
            tokio::spawn(metrics::serve(listener, move || leadership.metrics()));
        }
        let (drained, drain) = tokio::sync::oneshot::channel();
        let (follow, driver) = (self.follow, self.node.driver.clone());
        let stop = async move {
            stop.await;
            // Heartbeats no longer arrive from here on. A driver that went on leading would mark every node down.
            follow.abort();
            driver.set_leader(false);
            let _ = drained.send(());
        };
        let limit = api::MESSAGE_MAX;
        // tonic's own `TCP_NODELAY` setting does not apply to an external listener. Without the option, the
        // kernel delays the last packet of a response by 40 ms.
        let incoming = TcpIncoming::from(self.listener).with_nodelay(Some(true));
        let server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
            .add_service(
                RaftServiceServer::new(self.peers)
                    .max_decoding_message_size(limit)
                    .max_encoding_message_size(limit),
            )
            .add_service(
                NodeServiceServer::new(self.node)
                    .max_decoding_message_size(limit)
                    .max_encoding_message_size(limit),
            )
            .add_service(WithDryRuns(
                ClusterServiceServer::new(self.cluster)
                    .max_decoding_message_size(limit)
                    .max_encoding_message_size(limit),
            ))
            .serve_with_incoming_shutdown(incoming, stop);
        let drain_timeout = async move {
            // Watch streams never end by themselves, so a graceful shutdown needs a deadline.
            match drain.await {
                Ok(()) => tokio::time::sleep(DRAIN_TIMEOUT).await,
                Err(_) => std::future::pending().await,
            }
        };
        let ended = tokio::select! {
            result = server => result.context("the gRPC server failed"),
            () = drain_timeout => Ok(()),
            e = fatal(&self.raft) => Err(e),
        };
        self.raft.shutdown().await.context("cannot shut down Raft")?;
        ended
    }
}

/// Waits until Raft has stopped and returns the reason.
async fn fatal(raft: &Raft) -> anyhow::Error {
    let mut metrics = raft.metrics();
    loop {
        if let Err(e) = &metrics.borrow_and_update().running_state {
            return anyhow!("Raft has stopped: {e}");
        }
        if metrics.changed().await.is_err() {
            return anyhow!("Raft has stopped");
        }
    }
}

/// Binds `configured` and records the address in `file`. With port 0, the previously recorded port is reused.
async fn bind(dir: &StateDir, file: &str, configured: SocketAddr) -> anyhow::Result<TcpListener> {
    let address = dir.address(file, configured)?;
    let deadline = Instant::now() + BIND_WAIT;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(e) if e.kind() == std::io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(e) => return Err(e).with_context(|| format!("cannot listen on {address}")),
        }
    };
    dir.write(file, &format!("{}\n", listener.local_addr()?))?;
    Ok(listener)
}
