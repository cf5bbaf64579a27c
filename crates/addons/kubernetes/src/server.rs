//! The command line, and the servers for gRPC and HTTP.

use crate::calls::Calls;
use crate::controller::Controller;
use crate::failover::Kubernetes;
use crate::identity::Role;
use crate::node::{Host, Node};
use crate::v1::controller_server::ControllerServer;
use crate::v1::group_controller_server::GroupControllerServer;
use crate::v1::identity_server::IdentityServer;
use crate::v1::node_server::NodeServer;
use crate::v1::snapshot_metadata_server::SnapshotMetadataServer;
use anyhow::{Context, Result};
use axum::http::StatusCode;
use axum::routing::get;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::{TcpListenerStream, UnixListenerStream};
use tonic::service::Routes;
use tonic::transport::Server;

/// How long running calls may take after SIGTERM. Kubernetes sends SIGKILL after 30 seconds by default.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Provide blockd volumes to Kubernetes through the Container Storage Interface
#[derive(clap::Parser)]
#[command(name = "blockd-csi", version)]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Create, publish, snapshot and delete volumes
    Controller {
        #[command(flatten)]
        common: Common,
        /// Move the pods of dead nodes, as the Kubernetes service account whose token and ca.crt are in this directory
        #[arg(long, value_name = "DIR")]
        failover: Option<PathBuf>,
    },
    /// Format and mount volumes on this host
    Node {
        #[command(flatten)]
        common: Common,
        /// Name of this host in Kubernetes
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        node_id: String,
        /// Socket of the host's mapping service
        #[arg(long, value_name = "PATH", default_value = kernel_devices::host::DEFAULT_SOCKET)]
        mapping_socket: PathBuf,
        /// Number of volumes that Kubernetes may publish to this host, or 0 for no limit
        #[arg(long, value_name = "N", default_value_t = 0)]
        max_volumes: u32,
    },
}

#[derive(clap::Args)]
struct Common {
    /// Socket on which to serve CSI, such as unix:///csi/csi.sock
    #[arg(long, value_name = "URI", value_parser = parse_endpoint)]
    endpoint: PathBuf,
    /// Directory with the files that `blockctl user create --role provisioner` has written
    #[arg(long, value_name = "DIR")]
    credential: PathBuf,
    /// Address on which to serve /metrics and /healthz
    #[arg(long, value_name = "ADDR:PORT")]
    http: Option<SocketAddr>,
    /// Log filter, such as `info` or `info,csi=debug`
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
}

fn parse_endpoint(text: &str) -> Result<PathBuf, &'static str> {
    let path = Path::new(text.strip_prefix("unix://").unwrap_or(text));
    path.is_absolute().then(|| path.into()).ok_or("expected unix:// and an absolute path")
}

/// Runs the driver until it receives SIGTERM or SIGINT.
///
/// # Errors
///
/// Fails if the credential is unusable or a socket cannot be opened.
pub fn run(arguments: Arguments) -> Result<()> {
    let (Command::Controller { common, .. } | Command::Node { common, .. }) = &arguments.command;
    os::logging::start(&common.log, os::LogFormat::Logfmt);
    crate::credential::load(&common.credential).context("cannot load the credential")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(serve(arguments.command));
    // A thread may be waiting for a device that does not respond.
    runtime.shutdown_background();
    result
}

async fn serve(command: Command) -> Result<()> {
    let calls = Arc::new(Calls::new());
    let (common, role, routes) = match command {
        Command::Controller { common, failover } => {
            let account = failover.clone().or_else(Kubernetes::own_account);
            let kubernetes =
                account.map(Kubernetes::new).transpose().context("cannot use the Kubernetes API")?;
            if let Some(account) = failover {
                crate::failover::start(account, common.credential.clone())
                    .context("cannot start the failover")?;
            }
            let controller = Arc::new(Controller::new(calls.clone(), common.credential.clone(), kubernetes));
            let routes = Routes::new(ControllerServer::from_arc(controller.clone()))
                .add_service(SnapshotMetadataServer::from_arc(controller.clone()))
                .add_service(GroupControllerServer::from_arc(controller.clone()));
            (common, Role::Controller(controller), routes)
        }
        Command::Node { common, node_id, mapping_socket, max_volumes } => {
            let host = Arc::new(Host::new(node_id, &mapping_socket, common.credential.clone(), max_volumes));
            tokio::spawn(host.clone().forward_credential());
            let routes = Routes::new(NodeServer::new(Node { calls: calls.clone(), host: host.clone() }));
            (common, Role::Node(host), routes)
        }
    };
    if let Some(address) = common.http {
        serve_pages(address, calls, role.clone()).await?;
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let endpoint = common.endpoint.display();
    let socket = listen(&common.endpoint).with_context(|| format!("cannot listen on {endpoint}"))?;
    tracing::info!(version = env!("CARGO_PKG_VERSION"), %endpoint, "serving");
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let server = Server::builder()
        .add_routes(routes.add_service(IdentityServer::new(role)))
        .serve_with_incoming_shutdown(socket, async { stopped.await.unwrap_or_default() });
    tokio::pin!(server);
    tokio::select! {
        result = &mut server => return Ok(result?),
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    drop(stop);
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await.is_err() {
        tracing::warn!("stopping although calls are still running; Kubernetes will repeat them");
    }
    Ok(())
}

fn listen(path: &Path) -> std::io::Result<UnixListenerStream> {
    // The socket's directory outlives the container.
    let listener = os::files::listen(path, 0o660)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener).map(UnixListenerStream::new)
}

async fn serve_pages(address: SocketAddr, calls: Arc<Calls>, role: Role) -> Result<()> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    tracing::info!(address = %listener.local_addr()?, "serving /metrics and /healthz");
    let metrics = move || async move { (os::metrics::CONTENT_TYPE, calls.metrics_page()) };
    let health = move || async move {
        match role.check().await {
            Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
            Err(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", problem.message())),
        }
    };
    let pages = axum::Router::new().route("/metrics", get(metrics)).route("/healthz", get(health));
    let server = Server::builder().accept_http1(true).add_routes(Routes::from(pages));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    Ok(())
}
