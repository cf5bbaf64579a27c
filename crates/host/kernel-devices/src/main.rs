//! `blockd-map`, the process behind one kernel block device.

use clap::{Parser, Subcommand};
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
    #[arg(required_unless_present = "flush")]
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
}

#[derive(Subcommand)]
enum Command {
    /// Map volumes for the CSI driver on this host
    ///
    /// This is the service blockd-mapd. It starts one process per device, so it can be restarted at any time. Where no
    /// blockd is running, those processes connect to the storage hosts with NBD over TLS.
    Serve {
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
    },
}

fn serve(command: Command) -> anyhow::Result<ExitCode> {
    let Command::Serve { socket, admin_socket, state_dir, container, pod_lock, supervised } = command;
    let admin_socket = admin_socket.or_else(|| Some(state_dir.as_ref()?.join("admin.sock")));
    let link_dir = std::env::var_os("BLOCKD_LINK_DIR").unwrap_or(kernel_devices::DEFAULT_LINK_DIR.into());
    let server = kernel_devices::host::Server {
        admin_socket: std::path::absolute(admin_socket.unwrap_or(kernel_devices::DEFAULT_SOCKET.into()))?,
        state_dir: std::path::absolute(state_dir.unwrap_or("/run/blockd-map".into()))?,
        link_dir: std::path::absolute(link_dir)?,
        in_container: container,
    };
    if let Some(socket) = socket.as_deref().filter(|_| container && !supervised) {
        let mut service = std::process::Command::new(std::env::current_exe()?);
        service.args(std::env::args_os().skip(1)).arg("--supervised");
        return kernel_devices::host::supervise(&server, socket, pod_lock.as_deref(), &mut service)
            .map(|()| ExitCode::SUCCESS);
    }
    match server.run(socket.as_deref())? {}
}

fn main() -> ExitCode {
    if let Some(exit) = platform::manual::write_if_requested::<Arguments>() {
        return exit;
    }
    let Arguments { command, name, socket, flush, freeze, thaw, keep } = Arguments::parse();
    if let Some(device) = flush {
        return kernel_devices::flush(&device);
    }
    platform::abort_on_panic();
    platform::logging::start("info", platform::LogFormat::Logfmt);
    if let Some(command) = command {
        return platform::finish(serve(command));
    }
    let name = name.unwrap_or_default();
    let result = match (freeze, thaw, keep) {
        (Some(note), ..) => kernel_devices::freeze(&note, &name),
        (_, Some(note), _) => kernel_devices::thaw(&note, &name),
        (.., Some(inode)) => kernel_devices::keep(&socket, &name, inode),
        _ => kernel_devices::run(&socket, &name),
    };
    platform::finish(result.map(|()| ExitCode::SUCCESS))
}
