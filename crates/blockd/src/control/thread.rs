//! The control thread: a single-threaded tokio runtime that serves the admin API, talks to metad and handles
//! signals.

use super::admin::{self, NodeInfo};
use super::devices::Devices;
use super::mappings::MappingTable;
use super::member::Member;
use super::sockets::Sockets;
use crate::config::Config;
use crate::monitoring;
use crate::shard_count::Policy;
use event_loop::export::vhost_user;
use event_loop::sys;
use event_loop::to_control::ToControl;
use event_loop::to_shard::ToShard;
use grpc::v1::blockd_devices_server::BlockdDevicesServer;
use os::logging::FilterHandle;
use std::future::Future;
use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

/// Time from the first SIGTERM until the process exits, even if the shard hangs.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The resources that the control thread takes over at startup.
pub struct Setup {
    /// The node's cluster membership.
    pub member: Arc<Member>,
    /// Constant properties of the node, for the status call.
    pub info: Arc<NodeInfo>,
    /// Messages from the shards, each with the index of its sender.
    pub from_shards: mpsc::UnboundedReceiver<(u8, ToControl)>,
    /// Decides the number of shards of the next process.
    pub shard_policy: Policy,
    /// The vhost-user-blk sockets that earlier processes have stored.
    pub vhost_user: Vec<vhost_user::Options>,
    /// The bound admin socket.
    pub admin_socket: UnixListener,
    /// The bound admin TCP port, if configured.
    pub admin_port: Option<TcpListener>,
    /// The resources of the metrics port, the reports and the examinations.
    pub monitoring: monitoring::Setup,
    /// Handle for changing the log filter on SIGHUP.
    pub log: FilterHandle,
    /// Path of the configuration file, which SIGHUP reloads.
    pub config: PathBuf,
}

/// Creates the control thread's runtime. Startup also uses it to join the cluster.
///
/// # Errors
/// Fails if the operating system cannot provide the runtime's resources.
pub fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Runs the control plane until the shards are dropped.
///
/// # Errors
/// Fails if a listening socket cannot be registered with the runtime.
pub fn run(runtime: &tokio::runtime::Runtime, setup: Setup) -> io::Result<()> {
    runtime.block_on(async move {
        let Setup { member, info, mut from_shards, admin_socket, .. } = setup;
        tokio::spawn(member.clone().registration_loop());
        tokio::spawn(member.clone().watch_loop(setup.monitoring.nbd_port.clone()));
        tokio::spawn(super::retry::run(member.clone()));
        super::upkeep::spawn(&member, setup.shard_policy);
        monitoring::start(&member, setup.monitoring)?;
        admin_socket.set_nonblocking(true)?;
        let socket = UnixListenerStream::new(tokio::net::UnixListener::from_std(admin_socket)?);
        let sockets = Sockets::restore(member.clone(), info.nbd_socket.as_ref(), setup.vhost_user).await;
        let mappings = Arc::new(MappingTable::new(member.shards().clone()));
        let devices =
            Devices { member: member.clone(), sockets, mappings, nbd_socket: info.nbd_socket.clone() };
        let routes = admin::routes(&member, &info).add_service(BlockdDevicesServer::new(devices));
        serve(Server::builder().accept_http1(true).add_routes(routes).serve_with_incoming(socket));
        if let Some(port) = setup.admin_port {
            let port = event_loop::net::accept::bounded(port)?;
            // The TCP port has no access control, so it serves only the read-only pages.
            serve(grpc::listener::serve_pages(port, admin::pages(&member)));
        }
        tokio::spawn(signals(member.clone(), setup.log, setup.config));
        while let Some((shard, message)) = from_shards.recv().await {
            tokio::spawn(member.clone().handle(shard, message));
        }
        Ok(())
    })
}

fn serve(server: impl Future<Output = Result<(), tonic::transport::Error>> + Send + 'static) {
    tokio::spawn(async move {
        if let Err(error) = server.await {
            tracing::error!(%error, "the admin server failed");
        }
    });
}

/// Handles signals. The first SIGTERM or SIGINT starts a clean shutdown and a second one exits immediately.
/// SIGHUP reloads the configuration.
async fn signals(member: Arc<Member>, log: FilterHandle, config: PathBuf) {
    let listen = |kind| signal(kind).expect("signal handlers can be installed");
    let mut term = listen(SignalKind::terminate());
    let mut int = listen(SignalKind::interrupt());
    let mut hup = listen(SignalKind::hangup());
    let mut stopping = false;
    loop {
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
            _ = hup.recv() => {
                reload(&member, &log, &config);
                continue;
            }
        }
        if stopping {
            tracing::warn!("received a second stop signal; exiting immediately");
            sys::exit_now(1);
        }
        stopping = true;
        tracing::info!("shutting down: draining sessions, flushing drives and returning leases");
        os::notify_stopping();
        member.shards().broadcast(|| ToShard::Stop);
        tokio::spawn(async {
            tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
            tracing::error!("shutdown timed out after 10 s; the next start will run crash recovery");
            sys::exit_now(1);
        });
    }
}

/// Applies the settings that can change at run time: the log filter and the metads' addresses.
fn reload(member: &Member, log: &FilterHandle, path: &Path) {
    match Config::load(path) {
        Ok(config) => {
            log.set(&config.log);
            member.metad.set_configured(config.metad);
            tracing::info!(log = config.log, "configuration reloaded");
        }
        Err(error) => tracing::error!(%error, "cannot reload the configuration; keeping the current one"),
    }
}
