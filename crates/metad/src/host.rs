//! The metad process: its state directory, its listeners and its local socket.
//!
//! A metad needs a credential before it has a Raft id or can speak TLS. [`Host`] serves the local socket from
//! the start, and runs the `Metad` as soon as there is a credential.

use crate::access::gate::{Account, METAD_PATH, admission};
use crate::access::port;
use crate::access::upstream::{Advertised, redirect_in};
use crate::config::{Config, WEB_PORT};
use crate::metrics;
use crate::monitoring::http::{OwnCertificate, Site, Web};
use crate::raft::types::{Metrics, Raft};
use crate::rpc::dry_run::WithDryRuns;
use crate::rpc::local::LocalRpc;
use crate::server::{DATABASE_FILE, Metad};
use anyhow::{Context, bail};
use axum::body::Body;
use axum::extract::Request;
use axum::http::Uri;
use axum::response::Response;
use grpc::enroll::CREDENTIAL_FILE;
use grpc::listener::ACCEPT_BACKOFF;
use grpc::pki::{Credential, Subject, Tls};
use grpc::tls::Security;
use grpc::v1::local_service_server::LocalServiceServer;
use os::reserve::Reserve;
use os::state_dir::{CLONE_FILE, LOCK_WAIT, LockedDir};
use os::{Address, OptionalPort};
use std::fs::Permissions;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::UdsConnectInfo;

/// The space that is set aside for the growth of the Raft log. The size of the database is added, for a snapshot.
const RESERVE_BYTES: u64 = 32 << 20;
/// How long to wait for the previous process to release a listen address.
const BIND_WAIT: Duration = Duration::from_secs(10);
/// How long requests on the local socket may take to finish once Raft has stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long each step of the search for the original of a clone may delay the start.
const CLONE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The file in the state directory that holds the advertised address of the previous start.
const ADVERTISED_FILE: &str = "advertised";

/// A metad that has bound its listeners. Call [`Host::serve`] to accept requests.
pub struct Host {
    /// The advertised address, as `host:port`.
    pub address: String,
    local: LocalRpc,
    /// Yields the `Metad` once it has started.
    started: mpsc::Receiver<Metad>,
    socket: UnixListener,
    listener: TcpListener,
    metrics: Option<TcpListener>,
    site: Option<Site>,
    _reserve: Reserve,
    // Declared last so that the directory's lock is released after everything else is dropped.
    _state_dir: LockedDir,
}

impl Host {
    /// Locks the state directory and binds the listeners. If this metad is enrolled, also loads the state and
    /// starts Raft.
    ///
    /// # Errors
    /// Fails if the directory is in use, is a clone or belongs to another metad, if an address cannot be bound, or if
    /// the credential or the database is unreadable.
    pub async fn open(config: &Config) -> anyhow::Result<Host> {
        let dir = LockedDir::open(&config.state_dir, "metad", LOCK_WAIT)?;
        let database = dir.path().join(DATABASE_FILE);
        let bytes = move || RESERVE_BYTES + database.metadata().map_or(0, |file| file.len());
        let reserve = Reserve::keep(dir.path(), bytes).context("cannot start a thread")?;
        let credential = Credential::load(&dir.path().join(CREDENTIAL_FILE))?;
        let listener = bind(&dir, "metad.addr", &config.address, BIND_WAIT).await;
        if listener.is_err() {
            // The original may no longer respond by the time that someone corrects a clone's address.
            check_not_clone(&dir, None, credential.as_ref()).await?;
        }
        let listener = listener?;
        let bound = config.address.with_port(listener.local_addr()?.port());
        let address = config.advertise.clone().unwrap_or_else(|| bound.to_string());
        let metrics = match &config.metrics_address {
            Some(a) => Some(bind_movable(&dir, "metrics.addr", a, BIND_WAIT).await?),
            None => None,
        };
        let site = open_site(&dir, config).await?;
        let (local, started) = LocalRpc::new(config, advertised(config, &address, site.as_ref())?);
        check_not_clone(&dir, Some(&address), credential.as_ref()).await?;
        match credential {
            Some(credential) => local.start(credential).await?,
            None if dir.path().join(DATABASE_FILE).exists() => bail!(
                "{} has a database but no {CREDENTIAL_FILE}. Move the directory away, and replace this metadata server as \
                 docs/guides/metadata-recovery.md describes",
                dir.path().display()
            ),
            None => {}
        }
        let socket = bind_socket(&config.admin_socket)
            .with_context(|| format!("cannot listen on {}", config.admin_socket.display()))?;
        Ok(Host {
            address,
            local,
            started,
            socket,
            listener,
            metrics,
            site,
            _reserve: reserve,
            _state_dir: dir,
        })
    }

    /// Returns a function that yields the Raft instance once this metad is enrolled.
    pub fn raft(&self) -> impl Fn() -> Option<Raft> + Send + Sync + use<> {
        let local = self.local.clone();
        move || local.running().map(|running| running.members.raft.clone())
    }

    /// Returns a function that takes the write lock of an enrolled metad's database. To Raft, that is a hanging disk.
    pub fn database_lock(&self) -> impl Fn() -> Option<redb::WriteTransaction> + Send + Sync + use<> {
        let local = self.local.clone();
        move || local.running()?.backups.db.lock().ok()
    }

    /// Serves requests until `stop` completes, and then shuts Raft down.
    ///
    /// # Errors
    /// Fails if a gRPC server fails or Raft stops by itself, for example after a storage error.
    pub async fn serve(mut self, stop: impl Future<Output = ()> + Send + 'static) -> anyhow::Result<()> {
        let _metrics = if let Some(listener) = self.metrics {
            let local = self.local.clone();
            let current =
                move || local.running().map_or(Metrics::new_initial(0), |r| r.members.leadership.metrics());
            Some(port::serve_apart("metrics", listener, move |listener| metrics::serve(listener, current))?)
        } else {
            None
        };
        let (close, closed) = oneshot::channel::<()>();
        let incoming = UnixListenerStream::new(self.socket).then(async |accepted| {
            if accepted.is_err() {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
            accepted
        });
        let socket = Server::builder().add_routes(socket_routes(&self.local).into());
        let socket =
            tokio::spawn(socket.serve_with_incoming_shutdown(incoming, async { drop(closed.await) }));
        let mut stop = Box::pin(stop);
        let mut watchdog = crate::watchdog::Timer::new();
        let result = loop {
            tokio::select! {
                biased;
                Some(metad) = self.started.recv() => {
                    let web = Web::start(self.local.config(), metad.running.members.clone(), self.site)?;
                    let result = metad.serve(self.listener, stop).await;
                    web.stop().await;
                    break result;
                }
                () = &mut stop => break Ok(()),
                () = watchdog.tick() => os::notify_alive(),
                // Without a certificate there is nothing to offer, and a client should not have to wait.
                accepted = self.listener.accept() => if accepted.is_err() {
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                },
            }
        };
        drop(close);
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, socket).await;
        let _ = std::fs::remove_file(&self.local.config().admin_socket);
        result
    }
}

/// Fails if this metad already responds on another host at its previous address, or has ever done so. The
/// clone of a sole voter needs no votes, and would lead a second cluster with the same nodes.
///
/// `address` is the advertised address, or `None` if this metad cannot listen.
async fn check_not_clone(
    dir: &LockedDir,
    address: Option<&str>,
    credential: Option<&Credential>,
) -> anyhow::Result<()> {
    let previous = dir.read(ADVERTISED_FILE)?;
    let has_moved = previous.as_deref() != address;
    let is_suspect = match address {
        Some(address) => has_moved || is_elsewhere(address).await,
        None => true,
    };
    if is_suspect
        && dir.read(CLONE_FILE)?.is_none()
        && let (Some(previous), Some(credential)) = (previous, credential)
        && let Subject::Metad(id) = credential.identity().subject
    {
        // This process accepts no connections yet, so it cannot respond to itself under another name.
        let security = Security::Metad(Tls::new(credential.clone())?, id);
        let call = tokio::time::timeout(CLONE_CHECK_TIMEOUT, grpc::tls::connect(&previous, &security));
        if matches!(call.await, Ok(Ok(_))) {
            dir.write(CLONE_FILE, &format!("This host is a clone of metadata server {id} at {previous}"))?;
        }
    }
    if let Some(reason) = dir.read(CLONE_FILE)? {
        bail!(
            "{reason}. Run blockctl host reset on it, or see docs/guides/hosts-and-drives.md#after-cloning-a-host"
        );
    }
    if has_moved && let Some(address) = address {
        dir.write(ADVERTISED_FILE, address)?;
    }
    Ok(())
}

/// Returns whether `address` belongs to no interface of this host, as on a clone whose configuration is unchanged.
async fn is_elsewhere(address: &str) -> bool {
    let lookup = tokio::time::timeout(CLONE_CHECK_TIMEOUT, tokio::net::lookup_host(address));
    let Ok(Ok(mut found)) = lookup.await else { return false };
    found.all(|one| std::net::UdpSocket::bind((one.ip(), 0)).is_err())
}

/// Binds the dashboard's port. If that was not configured and is taken, metad runs without a dashboard, because an
/// upgrade must not keep it from starting.
async fn open_site(dir: &LockedDir, config: &Config) -> anyhow::Result<Option<Site>> {
    let Some(address) = config.web_address.address(&config.address, WEB_PORT) else { return Ok(None) };
    let certificate = OwnCertificate::load(config)?;
    let is_automatic = config.web_address == OptionalPort::Auto;
    let wait = if is_automatic { Duration::ZERO } else { BIND_WAIT };
    match bind_movable(dir, "web.addr", &address, wait).await {
        Ok(listener) => Ok(Some(Site { listener: listener.into_std()?, certificate })),
        Err(error) if is_automatic => {
            tracing::warn!(
                error = format!("{error:#}"),
                "the dashboard is off; set web_address to a free port"
            );
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns the names of a metad that others reach at `address`.
fn advertised(config: &Config, address: &str, site: Option<&Site>) -> anyhow::Result<Advertised> {
    let main = address.parse::<Address>().unwrap_or_else(|_| config.address.clone());
    let web = match &config.web_address {
        OptionalPort::At(web) if !web.is_wildcard() => web,
        _ => &main,
    };
    let dashboard = match site {
        Some(site) => format!("https://{}", web.with_port(site.listener.local_addr()?.port())),
        None => String::new(),
    };
    let hosts = [main.host().to_owned(), web.host().to_owned()].into_iter().chain(os::host_name());
    let hosts = hosts.chain(config.certificate_names.iter().cloned()).collect();
    let web_certificate = site.and(config.web_certificate.clone());
    Ok(Advertised { address: address.into(), dashboard, hosts, web_certificate })
}

/// Returns the router of the local socket.
fn socket_routes(local: &LocalRpc) -> axum::Router {
    let service = LocalServiceServer::new(local.clone()).max_decoding_message_size(grpc::MESSAGE_MAX);
    let own = Routes::new(WithDryRuns(service)).into_axum_router();
    let local = local.clone();
    axum::Router::new().fallback(move |request: Request| {
        let own = own.clone();
        let local = local.clone();
        async move { route(&local, &own, request).await.unwrap_or_else(Status::into_http) }
    })
}

/// Handles a local request here if possible, and otherwise forwards it to the leader.
async fn route(local: &LocalRpc, own: &axum::Router, mut request: Request) -> Result<Response, Status> {
    let uid = request.extensions().get::<UdsConnectInfo>().and_then(|info| Some(info.peer_cred?.uid()));
    // The socket's mode is set only after it has been bound.
    let user = match uid {
        Some(0) => "root".to_owned(),
        Some(uid) if uid == rustix::process::geteuid().as_raw() => format!("uid{uid}"),
        _ => {
            return Err(Status::permission_denied(
                "only root and the metadata server's own user may use this socket",
            ));
        }
    };
    // The dashboard names the token for which it acts, which can only reduce the rights of this socket's client.
    let account = match request.headers().get(grpc::tokens::CALLER_HEADER) {
        Some(value) => Account::from_token_header(value.to_str().unwrap_or_default()),
        None => Account::Local(user),
    };
    let host = local.host_name();
    if request.uri().path() == METAD_PATH && account.is_local() {
        *request.uri_mut() = Uri::from_static("/blockd.v1.LocalService/Metad");
    }
    if request.uri().path().starts_with("/blockd.v1.LocalService/") {
        return Ok(admission::serve_local((&account, &host), local.running(), own, request).await);
    }
    let running = local.running().ok_or_else(|| grpc::error::not_leader(None))?;
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(body, grpc::MESSAGE_MAX).await.map_err(crate::rpc::internal)?;
    // Only the leader can tell whether a token is valid.
    if account.is_local() || running.members.leadership.check().is_ok() {
        let request = Request::from_parts(head.clone(), Body::from(body.clone()));
        let response =
            admission::serve_local((&account, &host), Some(running), &running.admin, request).await;
        if redirect_in(&response).is_none() {
            return Ok(response);
        }
    }
    running.members.upstream.forward(head, body, &account).await
}

/// Binds the local socket, replacing one that a dead process has left behind.
fn bind_socket(path: &Path) -> std::io::Result<UnixListener> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err() {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Binds `configured` and records the address in `file`. With port 0, the previously recorded port is reused.
/// Waits for up to `wait` if the address is in use.
async fn bind(
    dir: &LockedDir,
    file: &str,
    configured: &Address,
    wait: Duration,
) -> anyhow::Result<TcpListener> {
    let address = dir.address(file, configured.resolve()?)?;
    let deadline = Instant::now() + wait;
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

/// Like [`bind`], for a port whose number the other daemons do not store. With port 0, a new port replaces a recorded
/// one that is in use, because the kernel may have given that to any other program while metad was stopped.
async fn bind_movable(
    dir: &LockedDir,
    file: &str,
    configured: &Address,
    wait: Duration,
) -> anyhow::Result<TcpListener> {
    if configured.port() != 0 {
        return bind(dir, file, configured, wait).await;
    }
    if let Ok(listener) = bind(dir, file, configured, Duration::ZERO).await {
        return Ok(listener);
    }

    let listener = TcpListener::bind(configured.resolve()?).await;
    let listener = listener.with_context(|| format!("cannot listen on {configured}"))?;
    dir.write(file, &format!("{}\n", listener.local_addr()?))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::is_elsewhere;

    #[tokio::test]
    async fn an_address_of_another_host_is_recognized() {
        assert!(is_elsewhere("203.0.113.77:7400").await);
        assert!(!is_elsewhere("127.0.0.1:7400").await);
    }
}
