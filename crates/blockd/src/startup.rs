//! Startup and shutdown of the daemon.
//!
//! [`run`] locks the state directory, binds the data port, joins the cluster if necessary, binds the
//! remaining sockets, starts the mount threads and the control thread, and then runs the shard on the calling
//! thread.

use crate::config::{Config, show_cluster};
use crate::control::ToShard;
use crate::control::admin::Facts;
use crate::control::member::Member;
use crate::control::metad_client::{CallError, Metad};
use crate::control::mount;
use crate::control::thread::{self, Setup};
use crate::export::Limits;
use crate::net::listener;
use crate::ring::Ring;
use crate::shard::machine::Core;
use crate::shard::mailbox::{Mailbox, Sender};
use crate::shard::{End, Shard, Visitor};
use crate::state_dir::{Identity, StateDir, boot_id};
use crate::sys;
use anyhow::{Context, bail};
use api::v1::RegisterRequest;
use daemon::logging::Reload;
use daemon::notify;
use node::NodeParams;
use proto::{ClusterId, NodeId};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Interval between warnings while the node waits to join the cluster.
const SAY_AGAIN: Duration = Duration::from_secs(10);

/// The listener for other nodes. It is bound first because the registration includes its address.
struct DataDoor {
    listener: TcpListener,
    address: SocketAddr,
}

/// The remaining listeners. They are bound only after the node has joined, so that an early client gets a
/// connection error instead of hanging.
struct Doors {
    nbd: UnixListener,
    nbd_port: Option<TcpListener>,
    admin: UnixListener,
    admin_port: Option<TcpListener>,
}

/// Runs the node until it is asked to stop. `new_machine` creates the state machine once the node's identity
/// is known.
///
/// # Errors
/// Fails if a resource cannot be set up, if metad refuses to let the node join, or if io_uring fails.
pub fn run<C: Core>(
    config: &Config,
    config_path: PathBuf,
    log: Reload,
    make: impl FnOnce(NodeParams) -> C,
) -> anyhow::Result<End> {
    let started = Instant::now();
    sys::raise_limits();
    let ring = Ring::new().context("io_uring")?;
    let state = Arc::new(StateDir::open(&config.state_dir).context("state folder")?);
    let data = open_data(config, &state)?;
    let runtime = thread::runtime().context("control thread")?;
    let metad = Metad::new(config.metad.clone(), config.metad_file.clone());
    let request = registration(config, &state, &data)?;
    let (identity, request) = identify(config, &state, &runtime, &metad, request)?;
    let doors = open_doors(config, &state)?;
    tracing::info!(
        version = crate::VERSION,
        node = %identity.node,
        cluster = show_cluster(identity.cluster),
        process = state.process.0,
        data = %data.address,
        "blockd starts"
    );
    let (mailbox, wake) = Mailbox::new().context("eventfd")?;
    let mail = mailbox.sender();
    let member = Arc::new(Member::new(metad, request, state.clone(), mail.clone()));
    let (asks, shard_asks) = mpsc::unbounded_channel();
    let core = make(NodeParams {
        cluster: identity.cluster,
        node: identity.node,
        process: state.process,
        boot: boot_id().context("boot id")?,
        seed: sys::random().context("getrandom")?,
    });
    // Sending cannot fail in practice, because the control thread runs until the process exits.
    let mut shard = Shard::new(core, ring, (mailbox, wake), move |ask| drop(asks.send(ask)));
    let name =
        if member.request.name.is_empty() { identity.node.to_string() } else { member.request.name.clone() };
    shard.serve_as(&name, Limits { connections: config.nbd_clients, ..Limits::default() });
    shard.listen(data.listener.into(), Visitor::Peer);
    shard.listen(doors.nbd.into(), Visitor::Guest { tcp: false });
    if let Some(port) = doors.nbd_port {
        shard.listen(port.into(), Visitor::Guest { tcp: true });
    }
    open_drives(config, &state, &member)?;
    let facts = Arc::new(Facts {
        name: member.request.name.clone(),
        data_address: data.address.to_string(),
        nbd_socket: config.nbd_socket.display().to_string(),
        started,
    });
    let setup = Setup {
        member,
        facts,
        shard_asks,
        admin_socket: doors.admin,
        admin_port: doors.admin_port,
        log,
        config: config_path,
    };
    start_control(runtime, setup, mail)?;
    let _ = notify::notify("READY=1");
    let end = shard.run().context("the shard's ring")?;
    // The control thread may not have recorded the latest drive failures, and the process does not wait for
    // it.
    for drive in shard.failed_drives() {
        state.set_failed(&drive.to_string())?;
    }
    for socket in [&config.nbd_socket, &config.admin_socket] {
        let _ = std::fs::remove_file(socket);
    }
    Ok(end)
}

fn start_control(
    runtime: tokio::runtime::Runtime,
    setup: Setup,
    shard: Sender<ToShard>,
) -> anyhow::Result<()> {
    let run = move || {
        if let Err(error) = thread::run(&runtime, setup) {
            tracing::error!(%error, "the control thread cannot run");
            shard.send(ToShard::Stop);
        }
    };
    std::thread::Builder::new().name("control".into()).spawn(run).context("control thread")?;
    Ok(())
}

/// Binds a TCP port and records the address in `file`. With port 0, the previously recorded port is
/// preferred.
fn open_port(state: &StateDir, file: &str, address: SocketAddr) -> anyhow::Result<(TcpListener, SocketAddr)> {
    let before = state.read(file)?.and_then(|t| t.trim().parse().ok());
    let (listener, actual) = listener::tcp(address, before)?;
    state.write(file, &format!("{actual}\n"))?;
    Ok((listener, actual))
}

fn open_data(config: &Config, state: &StateDir) -> anyhow::Result<DataDoor> {
    let (listener, address) = open_port(state, "data.addr", config.data_address).context("data_address")?;
    Ok(DataDoor { listener, address })
}

fn open_doors(config: &Config, state: &StateDir) -> anyhow::Result<Doors> {
    let port = |file: &str, address: Option<SocketAddr>| {
        address.map(|a| Ok(open_port(state, file, a)?.0)).transpose()
    };
    Ok(Doors {
        nbd: listener::unix(&config.nbd_socket, 0o660).context("nbd_socket")?,
        nbd_port: port("nbd.addr", config.nbd_tcp).map_err(|e: anyhow::Error| e.context("nbd_tcp"))?,
        admin: listener::unix(&config.admin_socket, 0o600).context("admin_socket")?,
        admin_port: port("admin.addr", config.admin_address)
            .map_err(|e: anyhow::Error| e.context("admin_address"))?,
    })
}

/// Builds the registration request, without node and cluster id. On the first start, this creates the random
/// key that identifies the state directory.
fn registration(config: &Config, state: &StateDir, data: &DataDoor) -> anyhow::Result<RegisterRequest> {
    let key = match state.read("join")? {
        Some(text) => u128::from_str_radix(text.trim(), 16).context("state_dir/join is damaged")?,
        None => {
            let key = u128::from(sys::random()?) << 64 | u128::from(sys::random()?);
            state.write("join", &format!("{key:032x}\n"))?;
            key
        }
    };
    Ok(RegisterRequest {
        node: 0,
        cluster: Vec::new(),
        name: config.name.clone().or_else(host_name).unwrap_or_default(),
        zone: config.zone.clone(),
        data_address: data.address.to_string(),
        identity: key.to_be_bytes().to_vec(),
        token: config.token.clone(),
        process: state.process.0,
        drives: Vec::new(),
        control: proto::control::CONTROL,
    })
}

fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    let short = name.trim().split('.').next()?.to_string();
    (!short.is_empty()).then_some(short)
}

/// Determines the node and cluster id and adds them to `request`. A new node joins the cluster first, which
/// blocks until metad responds.
fn identify(
    config: &Config,
    state: &StateDir,
    runtime: &tokio::runtime::Runtime,
    metad: &Metad,
    mut request: RegisterRequest,
) -> anyhow::Result<(Identity, RegisterRequest)> {
    let identity = match state.identity(config.node, config.cluster)? {
        Some(identity) => identity,
        None => {
            tracing::info!("not in a cluster yet: joining");
            request.node = config.node.map_or(0, |n| n.0);
            request.cluster = config.cluster.map(|c| c.0.to_be_bytes().to_vec()).unwrap_or_default();
            let answer = join(runtime, metad, &request)?;
            let cluster =
                <[u8; 16]>::try_from(answer.cluster.as_slice()).ok().context("metad named no cluster")?;
            Identity { cluster: ClusterId(u128::from_be_bytes(cluster)), node: NodeId(answer.node) }
        }
    };
    state.set_identity(&identity)?;
    request.node = identity.node.0;
    request.cluster = identity.cluster.0.to_be_bytes().to_vec();
    Ok((identity, request))
}

/// Registers a new node, retrying until a metad responds. Periodically logs the addresses tried and their
/// errors.
fn join(
    runtime: &tokio::runtime::Runtime,
    metad: &Metad,
    request: &RegisterRequest,
) -> anyhow::Result<api::v1::RegisterAnswer> {
    let start = Instant::now();
    let mut said = start;
    loop {
        match runtime.block_on(metad.register(request)) {
            Ok(answer) => return Ok(answer),
            Err(CallError::Unavailable) => {}
            Err(refused) => bail!("cannot join: {refused}"),
        }
        if said.elapsed() >= SAY_AGAIN {
            said = Instant::now();
            let (waited, tried) = (start.elapsed().as_secs(), metad.tried());
            tracing::warn!(
                waited,
                tried,
                "still not in a cluster: no metad answers, or none leads. No guest is let in until then. \
                 See that the metads run, that `metad` in the configuration names them, and that `cluster init` was done"
            );
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Mounts each drive on its own thread, so that a locked or slow drive does not delay the others.
fn open_drives(config: &Config, state: &StateDir, member: &Arc<Member>) -> anyhow::Result<()> {
    let mut paths = config.drives.clone();
    paths.extend(state.drives()?.into_iter().filter(|d| !config.drives.contains(d)));
    if paths.is_empty() {
        tracing::info!("no drives: this node only serves its guests");
    }
    for path in paths {
        let member = member.clone();
        let open = move || mount::keep_opening(&member, &path, mount::AGAIN);
        std::thread::Builder::new().name("open drive".into()).spawn(open).context("a thread")?;
    }
    Ok(())
}
