//! `blockd-map` presents a volume as a kernel block device, through ublk, kernel NBD or FUSE.
//!
//! Creating a device needs privileges that blockd does not have. Each mapping therefore has a process of its own, the
//! *mapper*. It keeps the volume open through the calls of `devices.proto`, creates the device, and connects it again
//! whenever blockd has restarted. With ublk and NBD, no data passes through the mapper, and it can itself be restarted.
//! Other programs start and observe mappers through the library [`kernel_devices`].
//!
//! Start reading at `supervisor.rs`.
//!
//! | module | purpose |
//! | --- | --- |
//! | `service` | signals and requests to unmap |
//! | `supervisor`, `driver` | the life of the device, and the three kernel interfaces |
//! | `blockd`, `links` | connections to blockd; `/dev/blockd` and udev |
//! | `freeze` | freezes mounted file systems for snapshots |
//! | `overlay` | holds the writes to a snapshot, and those of a host that does not own the guest |
//! | `host` | `blockd-map serve`: the mapping service for container orchestrators, and the relays to shares |
//! | `published` | the mappings of that service: claims, and NBD over TLS with failover |

mod blockd;
mod context;
mod driver;
mod freeze;
mod host;
mod links;
mod overlay;
mod published;
mod service;
mod supervisor;

use anyhow::Context;
use clap::{Parser, Subcommand};
use host::tunnels;
use kernel_devices::host::shares::is_reserved_option;
use kernel_devices::host::{Client, RelayRequest, worker};
use kernel_devices::{freezer, keeper, usage};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;

/// Keep one kernel block device connected to blockd
///
/// `blockctl volume attach --device` starts this program, normally as the service blockd-map@NAME, and
/// `blockctl volume detach --device` ends it. You do not need to run it yourself.
///
/// On SIGTERM, it removes its device only if nothing uses it. When it is started again, it takes over the device or
/// creates a new one.
#[derive(Parser)]
#[command(
    name = "blockd-map",
    version,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
#[command(disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// The mapped volume, or VOLUME@SNAPSHOT
    #[arg(required_unless_present_any = ["flush", "relay"])]
    name: Option<String>,
    /// Path of blockd's admin socket
    #[arg(long, value_name = "PATH", default_value = kernel_devices::DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Only flush this device, unless the kernel has claimed it
    #[arg(long, value_name = "DEVICE", conflicts_with = "name", hide = true)]
    flush: Option<PathBuf>,
    /// Only freeze the file systems of the device that the name describes, until standard input ends
    #[arg(long, value_name = "NOTE", hide = true)]
    freeze: Option<PathBuf>,
    /// Only thaw what a killed --freeze has left frozen
    #[arg(long, value_name = "NOTE", hide = true)]
    thaw: Option<PathBuf>,
    /// Only hold the FUSE connection of the blockd-map that has started this process
    #[arg(long, value_name = "INODE", hide = true)]
    keep: Option<u64>,
    /// Only carry the NFS traffic for the mapping service that has started this process
    #[arg(long, hide = true)]
    relay: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Map volumes for the CSI driver on this host, and relay its mounts of shares
    ///
    /// This is the service blockd-mapd. It starts one process per device, so it can be restarted at any time. Where no
    /// blockd is running, those processes connect to the storage hosts with NBD over TLS.
    Serve(Serve),
    /// Mount a share on this storage host
    ///
    /// `mount -t blockd SHARE DIR` runs this command. Unmount the share with `umount DIR`.
    Mount(Mount),
}

#[derive(clap::Args)]
struct Serve {
    /// Path at which to listen [default: the socket that systemd passes]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Path of blockd's admin socket, beside which the mappings are recorded [default: /run/blockd/admin.sock, or
    /// admin.sock in --state-dir if that is given]
    #[arg(long, value_name = "PATH")]
    admin_socket: Option<PathBuf>,
    /// Directory for the driver's credential [default: /run/blockd-map]
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Run as process 1 of a container: use only kernel NBD, continue the devices of the previous container, and
    /// stand by while another service has the socket
    #[arg(long, requires = "socket")]
    container: bool,
    /// Stay idle while another container holds the lock on this file, which the containers of one pod share
    #[arg(long, value_name = "PATH", requires = "container")]
    pod_lock: Option<PathBuf>,
    /// Be the service that --container starts
    #[arg(long, requires = "container", hide = true)]
    supervised: bool,
    /// Local socket of this host's metadata server, for the shares that the host mounts for itself
    #[arg(long, value_name = "PATH", default_value = client::discovery::LOCAL_SOCKET)]
    metad_socket: Vec<String>,
    /// blockd's credential, with which the host connects to those shares
    #[arg(long, value_name = "PATH", default_value = "/var/lib/blockd/credential.pem")]
    credential: PathBuf,
}

/// The arguments that mount(8) passes to a helper.
#[derive(clap::Args)]
struct Mount {
    /// Name of the share
    share: String,
    /// The mount point
    dir: PathBuf,
    /// Further options of mount(8) or nfs(5), with commas between them
    #[arg(short, value_name = "OPTIONS", value_delimiter = ',')]
    options: Vec<String>,
    /// Only check that the share can be reached
    #[arg(short = 'f')]
    fake: bool,
    /// Print the details of the mount
    #[arg(short)]
    verbose: bool,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    /// Do not record the mount in /run/mount/utab
    #[arg(short)]
    no_mtab: bool,
    /// Path of the mapping service's socket
    #[arg(long, value_name = "PATH", default_value = kernel_devices::host::DEFAULT_SOCKET)]
    socket: PathBuf,
}

/// Replaces this process by mount(8), which knows the options that all file systems have.
fn mount(arguments: Mount) -> anyhow::Result<ExitCode> {
    let Mount { share, dir, mut options, fake, verbose, sloppy, no_mtab, socket } = arguments;
    if let Some(option) = options.iter().find(|option| is_reserved_option(option)) {
        anyhow::bail!(
            "cannot mount share {share} with the option {option}, which would break its failover or its safety; remove it"
        );
    }
    let relay = Client::new(&socket).relay(&RelayRequest { share, host: None })?;
    options.push(relay.mount_options());
    let mut mount = std::process::Command::new("mount");
    mount.args(["--internal-only", "-t", "nfs4", "-o", &options.join(",")]);
    let flags = [("-f", fake), ("-v", verbose), ("-s", sloppy), ("-n", no_mtab)];
    mount.args(flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)));
    Err(mount.arg("--").arg(relay.source()).arg(dir).exec()).context("cannot run mount")
}

fn serve(arguments: Serve) -> anyhow::Result<ExitCode> {
    let Serve { socket, admin_socket, state_dir, container, pod_lock, supervised, metad_socket, credential } =
        arguments;
    let admin_socket = admin_socket.or_else(|| Some(state_dir.as_ref()?.join("admin.sock")));
    let link_dir = std::env::var_os("BLOCKD_LINK_DIR").unwrap_or(kernel_devices::DEFAULT_LINK_DIR.into());
    let server = host::Server {
        admin_socket: std::path::absolute(admin_socket.unwrap_or(kernel_devices::DEFAULT_SOCKET.into()))?,
        state_dir: std::path::absolute(state_dir.unwrap_or("/run/blockd-map".into()))?,
        link_dir: std::path::absolute(link_dir)?,
        in_container: container,
        metad_sockets: metad_socket,
        host_credential: std::path::absolute(credential)?,
    };
    if let Some(socket) = socket.as_deref().filter(|_| container && !supervised) {
        let mut service = std::process::Command::new(std::env::current_exe()?);
        service.args(std::env::args_os().skip(1)).arg("--supervised");
        return host::supervise(&server, socket, pod_lock.as_deref(), &mut service)
            .map(|()| ExitCode::SUCCESS);
    }
    match server.run(socket.as_deref())? {}
}

fn main() -> ExitCode {
    if let Some(exit) = os::manual::write_if_requested::<Arguments>() {
        return exit;
    }
    let Arguments { command, name, socket, flush, freeze, thaw, keep, relay } = Arguments::parse();
    if let Some(device) = flush {
        return usage::flush(&device);
    }
    os::abort_on_panic();
    if relay {
        let service = worker::enter(tunnels::WORKER).context("cannot give up the rights of root");
        return os::finish(service.and_then(tunnels::work).map(|()| ExitCode::SUCCESS));
    }
    os::logging::start("info", os::LogFormat::Logfmt);
    match command {
        Some(Command::Serve(arguments)) => return os::finish(serve(arguments)),
        Some(Command::Mount(arguments)) => return os::finish(mount(arguments)),
        None => {}
    }
    let name = name.unwrap_or_default();
    let result = match (freeze, thaw, keep) {
        (Some(note), ..) => freezer::freeze(&note, &name),
        (_, Some(note), _) => freezer::thaw(&note, &name),
        (.., Some(inode)) => keeper::keep(&socket, &name, inode),
        _ => service::run(&socket, &name),
    };
    os::finish(result.map(|()| ExitCode::SUCCESS))
}
