//! Startup and shutdown of the daemon.
//!
//! [`run`] locks the state directory, binds the data port, joins the cluster if necessary, binds the
//! remaining sockets, starts the search for drives and the control thread, and then runs the shards, the first of
//! them on the calling thread.

use crate::config::Config;
use crate::control::admin::NodeInfo;
use crate::control::enrollment::{self, Hosts};
use crate::control::member::Member;
use crate::control::metad_client::{CallError, MetadClient};
use crate::control::nbd_port::NbdPort;
use crate::control::search::Search;
use crate::control::thread::{self, Setup};
use crate::monitoring::{self, METRICS_PORT};
use crate::orders::Orders;
use crate::shard_count::Policy;
use crate::state_dir::{Identity, StateDir, format_cluster};
use anyhow::{Context, bail};
use errors::ErrorCode;
use event_loop::export::NodeWide;
use event_loop::export::nbd::Limits;
use event_loop::group::Group;
use event_loop::machine::StateMachine;
use event_loop::mailbox::Mailbox;
use event_loop::net::{Handshaker, listener};
use event_loop::ring::Ring;
use event_loop::ring::tag::Tag;
use event_loop::sys;
use event_loop::to_control::ToControl;
use event_loop::to_shard::ToShard;
use event_loop::{Shard, StopOutcome};
use grpc::pki::{Credential, Subject};
use grpc::v1::{RegisterRequest, RegistrationAttempt};
use node::NodeParams;
use os::logging::FilterHandle;
use os::reserve::Reserve;
use os::state_dir::CLONE_FILE;
use os::{Address, OptionalPort, boot_id};
use proto::{DriveId, ProcessNumber, ShardId};
use std::net::{TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Interval between warnings while the node waits to join the cluster.
const JOIN_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How often a clone tells metad that it is still running.
const CLONE_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a host that lacks its address waits for the leader's verdict, which can take four seconds.
const CLONE_CHECK_WAIT: Duration = Duration::from_secs(6);

/// The space that is set aside for the small files in the state directory.
const RESERVE_BYTES: u64 = 16 << 20;
/// The stack of a shard's thread, in bytes. It equals the usual limit of the main thread, which runs shard 0.
const SHARD_STACK_BYTES: usize = 8 << 20;

/// The remaining listeners. They are bound only after the node has joined, so that an early client gets a
/// connection error instead of hanging.
struct Listeners {
    nbd: UnixListener,
    nbd_port: Option<TcpListener>,
    admin: UnixListener,
    admin_port: Option<TcpListener>,
}

/// Runs the node until it is asked to stop. `new_machine` creates each shard's state machine, on that
/// shard's thread.
///
/// # Errors
/// Fails if a resource cannot be set up, if metad refuses to let the node join, or if io_uring is
/// unavailable. A later failure of a shard ends the process.
pub fn run<C: StateMachine>(
    config: &Config,
    config_path: PathBuf,
    log: FilterHandle,
    new_machine: impl Fn(NodeParams) -> C + Sync,
) -> anyhow::Result<StopOutcome> {
    let started = Instant::now();
    sys::raise_limits();
    let sockets = sys::inherited_sockets().context("cannot take the sockets from systemd")?;
    let inherited_nbd = listener::inherited(sockets, &config.nbd_socket).context("cannot use nbd_socket")?;
    let owns_nbd_socket = inherited_nbd.is_none();
    let ring = Ring::new().context("cannot set up io_uring")?;
    let mut state = StateDir::open(&config.state_dir).context("cannot open state_dir")?;
    state.check_machine(os::helper::machine_fingerprint().context("cannot identify this machine")?)?;
    let _reserve = Reserve::keep(&config.state_dir, || RESERVE_BYTES).context("cannot start a thread")?;
    let runtime = thread::runtime().context("cannot start the control thread")?;
    // The listener for other nodes is bound first, because the registration includes its address.
    let data_port = bind_port(&state, "data.addr", &config.data_address);
    if data_port.is_err() {
        ask_whether_clone(config, &mut state, &runtime)?;
    }
    let (data_listener, data_address) = data_port.context("cannot listen on data_address")?;
    let request = registration(config, &data_address);
    let hosts = Hosts::new(config, &request);
    let (identity, request, metad) = identify(config, &mut state, &runtime, request, &hosts)?;
    let state = Arc::new(state);
    let listeners = bind_listeners(config, &state, inherited_nbd)?;
    let shard_policy = Policy { setting: config.shards, configured_drives: config.drives.len() };
    let mailboxes = create_mailboxes(shard_policy, &state)?;
    let shards = Group::new(mailboxes.iter().map(|(mailbox, _)| mailbox.sender()).collect());
    log_start(&identity, &state, &data_address, shards.count());
    let member = Arc::new(Member::new(metad, request, state.clone(), shards.clone()));
    runtime.spawn(enrollment::keep_renewed(member.clone(), hosts));
    let (to_control, from_shards) = mpsc::unbounded_channel();
    let bound = data_listener.local_addr().context("cannot read the address of data_address")?;
    let tls = member.metad.tls().clone();
    let encrypt = config.encrypt_replication;
    let handshaker = Handshaker::start(tls, encrypt, data_listener, shards.clone())
        .context("cannot start the handshake threads")?;
    let nbd_port = NbdPort::new(config, listeners.nbd_port, bound, handshaker.clone());
    let exports = NodeWide::new(state.clients()?);
    let monitoring = monitoring::Setup {
        metrics_port: bind_metrics(config, &state, &data_address)
            .context("cannot listen on metrics_address")?,
        data_address: bound,
        nbd_port: Arc::new(nbd_port.context("cannot listen on nbd_tcp")?),
        drive_health_file: config.drive_health_file.clone(),
        orders: Orders::new(member.clone(), config, config_path.clone(), exports.clients(), owns_nbd_socket),
    };
    runtime.spawn(member.clone().report_clients(exports.clients()));
    let launcher = Launcher { config, member: &member, handshaker, exports, to_control, new_machine };
    mount_drives(config, &member)?;
    let info = Arc::new(NodeInfo { nbd_socket: config.nbd_socket.display().to_string(), started });
    let control = runtime.handle().clone();
    let setup = Setup {
        member: member.clone(),
        info,
        from_shards,
        shard_policy,
        vhost_user: state.vhost_user_sockets()?,
        admin_socket: listeners.admin,
        admin_port: listeners.admin_port,
        monitoring,
        log,
        config: config_path,
    };
    start_control(runtime, setup, shards)?;
    os::notify_ready();
    let outcome = launcher.run_all(ring, mailboxes, listeners.nbd);
    // Remove the socket files that this process has created.
    let _ = std::fs::remove_file(&config.admin_socket);
    if owns_nbd_socket {
        let _ = std::fs::remove_file(&config.nbd_socket);
    }
    if outcome == StopOutcome::Clean {
        state.set_stopped();
        member.clone().report_stopped(&control);
    }
    Ok(outcome)
}

fn log_start(identity: &Identity, state: &StateDir, data_address: &Address, shards: u8) {
    tracing::info!(
        version = crate::VERSION,
        node_id = identity.node.0,
        cluster = format_cluster(identity.cluster),
        process = state.process.0,
        %data_address,
        shards,
        "blockd starting"
    );
}

/// A shard's mailbox, and the eventfd that signals its messages.
type Inbox = (Mailbox<ToShard>, OwnedFd);

/// Decides the number of shards, and returns a mailbox for each.
fn create_mailboxes(policy: Policy, state: &StateDir) -> anyhow::Result<Vec<Inbox>> {
    let count = policy.wanted(state)?;
    (0..count).map(|_| Mailbox::new().context("cannot create an eventfd")).collect()
}

/// Everything from which the shards' threads build their shards.
struct Launcher<'a, F> {
    config: &'a Config,
    member: &'a Member,
    handshaker: Handshaker,
    exports: NodeWide,
    to_control: mpsc::UnboundedSender<(u8, ToControl)>,
    new_machine: F,
}

impl<C: StateMachine, F: Fn(NodeParams) -> C + Sync> Launcher<'_, F> {
    /// Runs all shards until they have stopped. Shard 0 runs on this thread, which has created `ring`, and accepts the
    /// clients on `nbd`.
    fn run_all(&self, ring: Ring<Tag>, mailboxes: Vec<Inbox>, nbd: UnixListener) -> StopOutcome {
        let mut mailboxes = (0..).zip(mailboxes);
        let (_, first) = mailboxes.next().expect("there is at least one shard");
        std::thread::scope(|scope| {
            let spawn = |(index, mailbox)| {
                let run = move || {
                    let ring = or_exit(index, Ring::new().context("cannot set up io_uring"));
                    or_exit(index, self.run(index, ring, mailbox, None))
                };
                let thread =
                    std::thread::Builder::new().name(format!("shard-{index}")).stack_size(SHARD_STACK_BYTES);
                or_exit(index, thread.spawn_scoped(scope, run).context("cannot start a thread"))
            };
            let threads: Vec<_> = mailboxes.map(spawn).collect();
            let own = or_exit(0, self.run(0, ring, first, Some(nbd)));
            let others = threads.into_iter().map(|thread| thread.join().expect("a panic aborts the process"));
            others.fold(own, |so_far, next| if so_far == StopOutcome::Clean { next } else { so_far })
        })
    }

    fn run(
        &self,
        index: u8,
        ring: Ring<Tag>,
        mailbox: Inbox,
        nbd: Option<UnixListener>,
    ) -> anyhow::Result<StopOutcome> {
        let config = self.config;
        let member = self.member;
        let count = self.member.shards().count();
        let machine = (self.new_machine)(NodeParams {
            cluster: member.cluster,
            node: member.node,
            process: member.process,
            shard: ShardId { index, count },
            boot_id: boot_id().context("cannot read the kernel's boot id")?,
            seed: os::random_u64().context("cannot get random bytes from the kernel")?,
            new_cipher: cipher::new_cipher,
            host_memory: os::process::memory_limit().unwrap_or(0),
        });
        let to_control = self.to_control.clone();
        // Sending cannot fail in practice, because the control thread runs until the process exits.
        let control = move |message| drop(to_control.send((index, message)));
        let mut shard = Shard::new(machine, ring, mailbox, self.handshaker.clone(), control);
        shard.join(member.node, index, member.shards().clone(), self.exports.clone());
        let name = Some(member.registration.name.clone()).filter(|name| !name.is_empty());
        let limits = Limits {
            connections: config.nbd_clients,
            tcp_connections: config.nbd_tcp_clients,
            unsafe_reconnect: config.nbd_tcp_unsafe_reconnect,
            ..Limits::default()
        }
        .divided_among(count);
        shard.configure_exports(&name.unwrap_or_else(|| member.node.to_string()), limits);
        shard.configure_drives(config.device_settings());
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        shard.configure_polling(config.poll_limit(count, cores));
        shard.declare_protected_drives(config.power_loss_protected.clone());
        shard.set_members(member.state.members()?);
        nbd.into_iter().for_each(|listener| shard.listen(listener.into()));
        let outcome = shard.run().context("the event loop failed")?;
        // The control thread may not have recorded the latest failures, and the process does not wait for it.
        shard.failed_drives().try_for_each(|drive| member.state.set_failed(&drive.to_string()))?;
        Ok(outcome)
    }
}

/// Ends the process after an error in a shard, because the others cannot work without it.
fn or_exit<T>(shard: u8, result: anyhow::Result<T>) -> T {
    result.unwrap_or_else(|error| {
        let _ = os::finish(Err(error.context(format!("shard {shard} has failed"))));
        sys::exit_now(1)
    })
}

fn start_control(runtime: tokio::runtime::Runtime, setup: Setup, shards: Group) -> anyhow::Result<()> {
    let run = move || {
        if let Err(error) = thread::run(&runtime, setup) {
            tracing::error!(%error, "the control thread failed; shutting down");
            shards.broadcast(|| ToShard::Stop);
        }
    };
    std::thread::Builder::new()
        .name("control".into())
        .spawn(run)
        .context("cannot start the control thread")?;
    Ok(())
}

/// Binds a TCP port and records the address in `file`. With port 0, the previously recorded port is
/// preferred. In the returned address, a host name stays a name.
fn bind_port(state: &StateDir, file: &str, address: &Address) -> anyhow::Result<(TcpListener, Address)> {
    let previous = state.dir.read(file)?.and_then(|t| t.trim().parse().ok());
    let (listener, actual) = listener::tcp(address.resolve()?, previous)?;
    // Each write takes two flushes of the system disk, for which guests wait.
    if previous != Some(actual) {
        state.dir.write(file, &format!("{actual}\n"))?;
    }
    Ok((listener, address.with_port(actual.port())))
}

fn bind_listeners(
    config: &Config,
    state: &StateDir,
    inherited_nbd: Option<UnixListener>,
) -> anyhow::Result<Listeners> {
    let port = |file: &str, address: Option<&Address>| {
        address.map(|a| anyhow::Ok(bind_port(state, file, a)?.0)).transpose()
    };
    Ok(Listeners {
        nbd: inherited_nbd
            .map_or_else(|| listener::unix(&config.nbd_socket, 0o660), Ok)
            .context("cannot listen on nbd_socket")?,
        nbd_port: port("nbd.addr", config.nbd_tcp.as_ref()).context("cannot listen on nbd_tcp")?,
        admin: listener::unix(&config.admin_socket, 0o600).context("cannot listen on admin_socket")?,
        admin_port: port("admin.addr", config.admin_address.as_ref())
            .context("cannot listen on admin_address")?,
    })
}

/// Binds `metrics_address`, and returns the address at which clients reach it. If the port was not configured and is
/// taken, the node runs without it, because an upgrade must not keep it from starting.
fn bind_metrics(
    config: &Config,
    state: &StateDir,
    data_address: &Address,
) -> anyhow::Result<Option<(TcpListener, String)>> {
    let Some(address) = config.metrics_address.address(&config.data_address, METRICS_PORT) else {
        return Ok(None);
    };
    let is_automatic = config.metrics_address == OptionalPort::Auto;
    // `bind_port` would wait for a port that is in use, while the guests wait for blockd.
    let bound = if is_automatic && address.port() != 0 {
        address.resolve().and_then(TcpListener::bind).map_err(anyhow::Error::from)
    } else {
        bind_port(state, "metrics.addr", &address).map(|(listener, _)| listener)
    };
    match bound {
        Ok(listener) => {
            let host = if address.is_wildcard() { data_address } else { &address };
            let advertised = host.with_port(listener.local_addr()?.port()).to_string();
            Ok(Some((listener, advertised)))
        }
        Err(error) if is_automatic => {
            let error = format!("{error:#}");
            tracing::warn!(%address, error, "metrics are not served over HTTPS; set metrics_address to a free port");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Builds the registration request, without node id, cluster id and process number.
fn registration(config: &Config, data_address: &Address) -> RegisterRequest {
    RegisterRequest {
        name: config.name.clone().or_else(os::host_name).unwrap_or_default(),
        zone: config.zone.clone(),
        data_address: data_address.to_string(),
        version: crate::VERSION.into(),
        level_min: proto::compat::SUPPORTED.min.0.into(),
        level_max: proto::compat::SUPPORTED.max.0.into(),
        attempt: RegistrationAttempt::First.into(),
        boot_id: boot_id().map(Vec::from).unwrap_or_default(),
        ..RegisterRequest::default()
    }
}

/// Determines the node id, cluster id and process number and adds them to `request`, and creates the client for
/// metad. A new node joins the cluster first, which blocks until it has a token and metad responds.
fn identify(
    config: &Config,
    state: &mut StateDir,
    runtime: &tokio::runtime::Runtime,
    mut request: RegisterRequest,
    hosts: &Hosts,
) -> anyhow::Result<(Identity, RegisterRequest, MetadClient)> {
    let known = state.identity(config.node_id, config.cluster)?;
    // The configuration and the host name only propose a name for a node that joins.
    if let Some(name) = state.name()?.filter(|_| known.is_some()) {
        request.name = name;
    }
    let stored = Credential::load(&state.dir.path().join(grpc::enroll::CREDENTIAL_FILE))?;
    let is_new = known.is_none() || stored.is_none();
    let credential = match stored {
        Some(credential) => credential,
        None => {
            request.node = known.as_ref().map(|known| known.node).or(config.node_id).map_or(0, |node| node.0);
            let cluster = known.as_ref().map(|known| known.cluster).or(config.cluster);
            request.cluster = cluster.map(|cluster| cluster.0.to_be_bytes().to_vec()).unwrap_or_default();
            runtime.block_on(enrollment::enroll(state, &request, hosts))?
        }
    };
    let identity = match *credential.identity() {
        grpc::pki::Identity { cluster, subject: Subject::Node(node) }
            if known.is_none_or(|k| k == Identity { cluster, node }) =>
        {
            Identity { cluster, node }
        }
        ref other => bail!("the credential in state_dir is that of {other}, not of this host"),
    };
    request.node = identity.node.0;
    request.cluster = identity.cluster.0.to_be_bytes().to_vec();
    let metad =
        MetadClient::new(config.metad.clone(), config.metad_file.clone(), grpc::pki::Tls::new(credential)?);
    metad.restore_members(state.metads()?);
    wait_while_clone(state, runtime, &metad, &request)?;
    if is_new {
        let response = join(runtime, &metad, &request)?;
        // A reinstalled host continues where its predecessor stopped. The predecessor's record of drive
        // failures is lost, so every drive may have lost unflushed writes.
        state.continue_after(ProcessNumber(response.process))?;
        for known in &response.drives {
            state.set_failed(&DriveId(known.drive).to_string())?;
            state.set_drive(DriveId(known.drive), Path::new(&known.path))?;
        }
    }
    if is_new {
        state.set_identity(&identity)?;
    }
    request.process = state.process.0;
    Ok((identity, request, metad))
}

/// Asks the leader whether this host lacks `data_address` because it is a clone, and if so marks it and blocks.
///
/// The original may be silent by the time that someone corrects the address. The mark of this host's metad is no
/// help, because the systemd unit hides metad's files from blockd.
fn ask_whether_clone(
    config: &Config,
    state: &mut StateDir,
    runtime: &tokio::runtime::Runtime,
) -> anyhow::Result<()> {
    let is_foreign =
        || config.data_address.resolve().is_ok_and(|address| UdpSocket::bind((address.ip(), 0)).is_err());
    let is_member = state.identity(config.node_id, config.cluster)?.is_some()
        && state.dir.path().join(grpc::enroll::CREDENTIAL_FILE).exists();
    if !is_member || !is_foreign() {
        return Ok(());
    }
    // `identify` blocks a known clone until its reset, after which it must not be marked again.
    let is_known = state.dir.read(CLONE_FILE)?.is_some();
    let deadline = Instant::now() + CLONE_CHECK_WAIT;
    let request = RegisterRequest {
        attempt: RegistrationAttempt::Unbound.into(),
        ..registration(config, &config.data_address)
    };
    let hosts = Hosts::new(config, &request);
    let (_, request, metad) = identify(config, state, runtime, request, &hosts)?;
    while !is_known && Instant::now() < deadline && is_foreign() {
        match runtime.block_on(metad.register(&request)) {
            Err(CallError::Refused { code: ErrorCode::HOST_IS_CLONE, message, .. }) => {
                state.dir.write(CLONE_FILE, &message)?;
                return wait_while_clone(state, runtime, &metad, &request);
            }
            Err(CallError::Unavailable | CallError::Refused { code: ErrorCode::NODE_RUNNING, .. }) => {
                std::thread::sleep(Duration::from_millis(200));
            }
            _ => break,
        }
    }
    Ok(())
}

/// Blocks while the state directory is marked as a clone, before any drive is mounted or any client is served.
fn wait_while_clone(
    state: &StateDir,
    runtime: &tokio::runtime::Runtime,
    metad: &MetadClient,
    request: &RegisterRequest,
) -> anyhow::Result<()> {
    let Some(reason) = state.dir.read(CLONE_FILE)? else { return Ok(()) };
    tracing::error!(
        reason,
        "this host stays out of the cluster. If it is a clone, run blockctl host reset on it. See \
         docs/guides/hosts-and-drives.md#after-cloning-a-host"
    );
    // The boot of the host must not wait for an administrator.
    os::notify_ready();
    let request = RegisterRequest { attempt: RegistrationAttempt::Clone.into(), ..request.clone() };
    while state.dir.read(CLONE_FILE)?.is_some() {
        os::notify_alive();
        runtime.block_on(async {
            // The refusal is expected. The request makes the leader name this host in the cluster's health.
            let _ = metad.register(&request).await;
            tokio::time::sleep(CLONE_REPORT_INTERVAL).await;
        });
    }
    Ok(())
}

/// Registers a new node, retrying until a metad responds. Periodically logs the addresses tried and their
/// errors.
fn join(
    runtime: &tokio::runtime::Runtime,
    metad: &MetadClient,
    request: &RegisterRequest,
) -> anyhow::Result<grpc::v1::RegisterResponse> {
    let start = Instant::now();
    let mut last_logged = start;
    loop {
        match runtime.block_on(metad.register(request)) {
            Ok(response) => return Ok(response),
            Err(CallError::Unavailable | CallError::Refused { code: ErrorCode::NODE_RUNNING, .. }) => {}
            Err(CallError::Refused { message, cause, fix, .. }) => {
                bail!("cannot join the cluster: {message}\ncause: {cause}\nfix: {fix}")
            }
        }
        if last_logged.elapsed() >= JOIN_LOG_INTERVAL {
            last_logged = Instant::now();
            let waited_s = start.elapsed().as_secs();
            let tried = metad.describe_attempts();
            tracing::warn!(
                waited_s,
                tried,
                "still waiting to join the cluster: no leader is reachable. Check that the metadata servers \
                 are running"
            );
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Starts the thread that finds and mounts the drives.
fn mount_drives(config: &Config, member: &Arc<Member>) -> anyhow::Result<()> {
    let search = Search::new(member, &config.drives)?;
    let member = member.clone();
    if search.is_done() {
        tracing::info!("no drives are configured; this host only serves NBD clients");
    }
    let thread = std::thread::Builder::new().name("mount".into());
    thread.spawn(move || search.run(&member)).context("cannot start the mount thread")?;
    Ok(())
}
