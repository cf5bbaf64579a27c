//! Assembles a metad from its parts, serves its gRPC services and shuts it down.

use crate::access::gate::admission::Gate;
use crate::access::port;
use crate::access::upstream::{Advertised, Upstream};
use crate::config::Config;
use crate::driver::Driver;
use crate::features::access::issuer::Issuer;
use crate::features::keys::file::KeyFile;
use crate::monitoring::Observer;
use crate::raft::database::Db;
use crate::raft::election::Elections;
use crate::raft::network::{Network, Transport};
use crate::raft::peer_checks::PeerChecks;
use crate::raft::provenance::Provenance;
use crate::raft::snapshot::Snapshots;
use crate::raft::state_dirs::StateDirs;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{MetadId, Raft};
use crate::raft::{LogStore, settings};
use crate::rollback::Verdict;
use crate::rpc::backup::Backups;
use crate::rpc::dry_run::WithDryRuns;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::leadership::Leadership;
use crate::rpc::members::Members;
use crate::rpc::node::NodeRpc;
use crate::rpc::provisioning::NbdAddresses;
use crate::rpc::raft::RaftRpc;
use anyhow::{Context, anyhow};
use cluster::MetaState;
use grpc::pki::Tls;
use grpc::v1::enrollment_service_server::EnrollmentServiceServer;
use grpc::v1::node_service_server::NodeServiceServer;
use grpc::v1::raft_service_server::RaftServiceServer;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tonic::service::Routes;

/// The file in the state directory that holds the Raft log and the state.
pub const DATABASE_FILE: &str = "metad.redb";
/// How long requests in flight may take to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The size limit of enrollment requests, which anyone can send.
const ENROLLMENT_MESSAGE_MAX: usize = 16 << 10;

/// An enrolled metad whose Raft instance is running. Call [`Metad::serve`] to accept requests.
pub struct Metad {
    raft: Raft,
    pub running: Running,
    cluster: ClusterRpc,
    node: NodeRpc,
    peers: RaftRpc,
    elections: Elections,
    /// The task that makes the driver act as the leader.
    follow: tokio::task::AbortHandle,
    /// The task that renews this metad's certificate.
    renewal: tokio::task::AbortHandle,
    /// The task that delivers and mirrors audit records.
    audit: tokio::task::AbortHandle,
}

/// The parts of a [`Metad`] that the local socket needs.
#[derive(Clone)]
pub struct Running {
    pub driver: Driver,
    pub members: Members,
    pub backups: Backups,
    /// The services for administrators, without any access control.
    pub admin: axum::Router,
}

impl Metad {
    /// Loads the state and starts Raft. The caller has locked the state directory, and listens on the
    /// addresses in `own`.
    ///
    /// # Errors
    /// Fails if the database is unreadable.
    pub async fn start(config: &Config, id: MetadId, own: Advertised, tls: Tls) -> anyhow::Result<Metad> {
        let dir = &config.state_dir;
        let snapshots = Snapshots::open(&dir.join("snapshots"))?;
        let path = dir.join(DATABASE_FILE);
        let (db, state, provenance) = tokio::task::spawn_blocking(move || load(&path)).await??;
        let verdict = Arc::new(Verdict::load(dir, &state).context("cannot read the state directory")?);

        let election_timeout = Duration::from_millis(config.election_ms);
        let transport = Transport::new(id, StateDirs::new(dir), tls, db.timer.clone(), election_timeout);
        let (calls, machine) = mpsc::channel(16);
        let driver =
            Driver::start(state, machine, transport.raft.clone(), transport.cluster.clone(), verdict.clone());
        let raft = Raft::new(
            id,
            settings(config.heartbeat_ms, config.election_ms)?,
            Network::new(transport.clone()),
            LogStore::new(db.clone()),
            StateMachine::new(db.clone(), snapshots.clone(), calls),
        )
        .await
        .context("cannot start Raft")?;
        transport.raft.set(raft.clone()).map_err(|_| anyhow!("the Raft handle was already set"))?;
        let elections = Elections::new(raft.clone(), transport.clone(), provenance);
        tokio::spawn(elections.clone().run());
        let timeout = election_timeout * 3;
        let leadership =
            Leadership::new(raft.clone(), transport.clone(), elections.clone(), verdict, timeout);
        let observer = Arc::<Observer>::default();
        let follow = tokio::spawn(leadership.clone().follow(driver.clone(), observer.clone())).abort_handle();
        let upstream = Upstream::open(transport.clone(), leadership.clone(), dir, own.clone())?;
        let lifetime = config.certificate_lifetime();
        let renewal = tokio::spawn(upstream.clone().keep_renewed(driver.clone(), lifetime)).abort_handle();
        let members = Members {
            driver: driver.clone(),
            issuer: Issuer::new(driver.clone(), leadership.clone(), lifetime),
            upstream,
            id,
            address: own.address,
            web_url: config.web_url.as_ref().unwrap_or(&own.dashboard).trim_end_matches('/').into(),
            dashboard: own.dashboard,
            observer: observer.clone(),
            keys: Arc::new(KeyFile::new(config.key_file.clone())),
            raft: raft.clone(),
            leadership: leadership.clone(),
            transport: transport.clone(),
            peer_timeout: timeout,
            changing: Arc::default(),
        };
        let backups = Backups { members: members.clone(), db: db.clone(), snapshots: snapshots.clone() };
        let nbd_addresses = NbdAddresses::default();
        let cluster = ClusterRpc {
            driver: driver.clone(),
            leadership: leadership.clone(),
            members: members.clone(),
            backups: backups.clone(),
            nbd_addresses: nbd_addresses.clone(),
            files: Default::default(),
        };
        let admin = crate::rpc::routes::router(cluster.clone());
        Ok(Metad {
            cluster,
            audit: tokio::spawn(crate::audit::run(members.clone(), config.clone())).abort_handle(),
            running: Running { driver: driver.clone(), members: members.clone(), backups, admin },
            node: NodeRpc { driver, leadership, nbd_addresses, observer, members },
            peers: RaftRpc::new(transport, elections.clone(), raft.clone(), snapshots, db),
            elections,
            follow,
            renewal,
            raft,
        })
    }

    /// Serves requests until `stop` completes, and then hands over leadership and shuts Raft down.
    ///
    /// # Errors
    /// Fails if the gRPC server fails or Raft stops by itself, for example after a storage error.
    pub async fn serve(
        self,
        listener: TcpListener,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let db = self.running.backups.db.clone();
        tokio::spawn(crate::watchdog::feed(self.node.driver.clone(), self.raft.clone(), db.timer.clone()));
        let peer_checks = PeerChecks {
            raft: self.raft.clone(),
            transport: self.running.members.transport.clone(),
            elections: self.elections.clone(),
            driver: self.node.driver.clone(),
            db,
        };
        let peer_checks = tokio::spawn(peer_checks.run());
        tokio::spawn(crate::features::health::diagnosis::run(self.running.members.clone()));
        tokio::spawn(crate::features::volumes::growth::run(self.running.members.clone()));
        tokio::spawn(crate::versions::run(self.running.members.clone()));
        let (drained, drain) = tokio::sync::oneshot::channel();
        let follow = self.follow;
        let driver = self.node.driver.clone();
        let observer = self.node.observer.clone();
        let stop = async move {
            stop.await;
            // Heartbeats no longer arrive from here on. A driver that went on leading would mark every node down.
            follow.abort();
            driver.set_leader(false);
            observer.examinations.close();
            self.elections.hand_over().await;
            let _ = drained.send(());
        };
        let voters = tokio::spawn(crate::voters::run(self.running.members.clone(), self.node.driver.clone()));
        let space = tokio::spawn(self.running.members.transport.state_dirs.clone().keep_measured());
        let key_checks = tokio::spawn(crate::features::keys::run(self.running.members.clone()));
        let procedures = tokio::spawn(crate::features::hosts::runner::run(self.cluster.clone()));
        let restarts = tokio::spawn(crate::features::hosts::upgrades::run(self.cluster.clone()));
        let hardware = tokio::spawn(crate::features::hosts::drives::follow_hardware(self.cluster));
        let server = serve_port(listener, self.running, self.node, self.peers, stop);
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
        peer_checks.abort();
        voters.abort();
        space.abort();
        key_checks.abort();
        procedures.abort();
        restarts.abort();
        hardware.abort();
        self.renewal.abort();
        self.audit.abort();
        self.raft.shutdown().await.context("cannot shut down Raft")?;
        ended
    }
}

/// Opens the database and reads the state.
fn load(path: &Path) -> anyhow::Result<(Db, MetaState, Provenance)> {
    let db = Db::open(path)?;
    let state = MetaState::load(db.load()?.0).context("cannot load the metadata")?;
    let provenance = Provenance::examine(path, db.last_entry()?.or(db.purged()?))
        .with_context(|| format!("cannot record the creation time of {}", path.display()))?;
    Ok((db, state, provenance))
}

/// Serves all services over TLS until `stop` completes.
async fn serve_port(
    listener: TcpListener,
    running: Running,
    node: NodeRpc,
    peers: RaftRpc,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let Running { driver, members, admin, .. } = running;
    let limit = grpc::MESSAGE_MAX;
    let enrollment =
        EnrollmentServiceServer::new(members.issuer).max_decoding_message_size(ENROLLMENT_MESSAGE_MAX);
    let routes = Routes::from(admin)
        .add_service(
            RaftServiceServer::new(peers).max_decoding_message_size(limit).max_encoding_message_size(limit),
        )
        .add_service(
            NodeServiceServer::new(node).max_decoding_message_size(limit).max_encoding_message_size(limit),
        )
        .add_service(WithDryRuns(enrollment));
    let gate = Gate { driver, leadership: members.leadership, upstream: members.upstream };
    port::serve(listener, members.transport.tls, gate, routes.into_axum_router(), stop).await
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
