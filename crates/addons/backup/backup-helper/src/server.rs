//! Accepts the requests of the backup daemon's user, and carries out each in a thread of its own.

use crate::protocol::{self, Request, forbidden, reply, reply_with};
use crate::{folder, hooks, nas, proxmox};
use os::channel::Channel;
use rustix::fs::{Mode, OFlags};
use rustix::net::SocketFlags;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory of the hooks.
pub const HOOKS_DIR: &str = "/etc/blockd/hooks";
/// The program that lists, freezes and restores the guests of Proxmox VE.
pub const PROXMOX_PROGRAM: &str = "/usr/libexec/blockd-pve/guest";

/// The files with which the helper works. No request can choose them.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The directory of the hooks.
    pub hooks_dir: PathBuf,
    /// The program of the package `blockd-pve`.
    pub proxmox_program: PathBuf,
    /// The sockets that [`Request::Connect`] may name.
    pub sockets: Vec<PathBuf>,
}

/// Sends a request to the service. A process without one serves itself with `own`, in a new thread.
///
/// # Errors
/// Fails if the service does not listen.
pub fn send(request: Request, own: impl FnOnce() -> Settings) -> io::Result<Channel> {
    if protocol::is_configured() {
        return protocol::send_to_service(&request);
    }
    let (ours, theirs) = Channel::pair()?;
    let settings = own();
    spawn(move || carry_out(&theirs, request, &settings, None))?;
    Ok(ours)
}

/// Serves the user `caller` on a listening socket of the type `SOCK_SEQPACKET`.
///
/// # Errors
/// Returns only if no connection can be accepted.
pub fn run(listener: BorrowedFd, caller: u32, settings: Settings) -> io::Result<()> {
    let settings = Arc::new(settings);
    loop {
        let socket = rustix::io::retry_on_intr(|| rustix::net::accept_with(listener, SocketFlags::CLOEXEC))?;
        let Ok(peer) = rustix::net::sockopt::socket_peercred(&socket) else { continue };
        if peer.uid.as_raw() != caller {
            tracing::warn!(uid = peer.uid.as_raw(), "refusing a user other than that of the backup daemon");
            continue;
        }

        let settings = settings.clone();
        let channel = Channel::from(socket);
        let serve = move || match channel.receive() {
            Ok(request) => carry_out(&channel, request, &settings, Some(caller)),
            Err(_) => reply(&channel, Err::<(), _>(forbidden("the helper has no such operation"))),
        };
        if let Err(error) = spawn(serve) {
            tracing::error!(%error, "cannot start a thread");
        }
    }
}

/// `work` fails only if its caller has gone, which needs no report.
pub(crate) fn spawn(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name("backup-helper".into()).spawn(work).map(drop)
}

/// `caller` is the user ID of a caller that has fewer rights than this process.
fn carry_out(
    channel: &Channel,
    request: Request,
    settings: &Settings,
    caller: Option<u32>,
) -> io::Result<()> {
    match request {
        Request::Connect { socket } => {
            reply_with(channel, connect(settings, &socket).map(|stream| ((), stream)))
        }
        Request::OpenRepository { path } => folder::server::open_repository(channel, &path, caller),
        Request::CreateRepository { path } => reply(channel, folder::server::create_repository(&path)),
        Request::MountShare { url, user, password } => nas::serve(channel, &url, &user, &password),
        Request::CheckHook { name } => reply(channel, Ok(hooks::locate(&settings.hooks_dir, &name).err())),
        Request::RunHook(hook) => reply(channel, Ok(hooks::run(&settings.hooks_dir, &hook, channel).err())),
        Request::RunProxmox(action) => proxmox::run(&settings.proxmox_program, action, channel),
        Request::ChecksumProxmoxFiles { paths } => reply(channel, proxmox::checksum(paths, caller.is_none())),
        Request::ListProxmoxShares => reply(channel, proxmox::list_shares()),
        Request::ShowProxmoxShare { name } => reply(channel, proxmox::show_share(&name)),
    }
}

fn connect(settings: &Settings, socket: &Path) -> io::Result<UnixStream> {
    if !settings.sockets.iter().any(|allowed| allowed == socket) {
        return Err(forbidden(format!(
            "{} is the admin socket of neither metad nor blockd",
            socket.display()
        )));
    }
    // The socket's daemon could replace it with a link to a VM's monitor. The kernel connects to no descriptor of a link.
    let handle = rustix::fs::open(socket, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    UnixStream::connect(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn only_a_named_socket_is_connected_and_never_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let [admin, monitor, link] = ["admin", "monitor", "link"].map(|name| dir.path().join(name));
        let _listeners = [&admin, &monitor].map(|path| UnixListener::bind(path).unwrap());
        std::os::unix::fs::symlink(&monitor, &link).unwrap();
        let sockets = vec![admin.clone(), link.clone()];
        let settings = Settings { hooks_dir: PathBuf::new(), proxmox_program: PathBuf::new(), sockets };
        assert_eq!(
            [admin, monitor, link].map(|path| connect(&settings, &path).is_ok()),
            [true, false, false]
        );
    }
}
