//! The node's vhost-user-blk sockets: their list in the state directory, and their listeners.
//!
//! A socket serves one hypervisor at a time, because two guests that share a disk unknowingly destroy its contents.

use super::devices::{error, on_shards};
use super::member::Member;
use crate::state_dir::SOCKETS_FILE;
use errors::ErrorCode;
use event_loop::export::vhost_user::{self, Options, State};
use event_loop::group::Group;
use event_loop::net::listener;
use grpc::v1::SocketState;
use grpc::v1::VhostUserExport;
use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tonic::Status;

/// The longest path of a Unix socket, in bytes.
const PATH_MAX: usize = 107;
/// The longest file name of a socket without its extension. It leaves space for the temporary name that binding uses.
const STEM_MAX: usize = 64;
/// How long the connection of a hypervisor that has just exited may take to end.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The activity on a socket.
#[derive(Default)]
struct Activity {
    connection: Option<Arc<UnixStream>>,
    last_error: String,
}

struct Socket {
    options: Options,
    activity: watch::Sender<Activity>,
    /// The task that accepts connections, unless the socket could not be bound.
    listener: Option<JoinHandle<()>>,
}

/// All sockets of the node.
pub(super) struct Sockets {
    member: Arc<Member>,
    directory: PathBuf,
    by_volume: Mutex<BTreeMap<String, Socket>>,
}

/// Returns `name` as a file name if it has at most `max` bytes, and otherwise its start followed by its checksum. Guests
/// and configuration files store the result, so it must never change. A guest's udev uses serial numbers as file names.
fn shorten(name: &str, max: usize) -> String {
    let name = proto::names::to_file_name(name);
    if name.len() <= max {
        return name;
    }
    let start: String = name.chars().take(max.saturating_sub(9)).collect();
    format!("{start}-{:08x}", crc32c::crc32c(name.as_bytes()))
}

/// Returns why an `existing` socket is not the `wanted` one, as the end of a sentence.
fn conflict(existing: &Options, wanted: &Options) -> Option<&'static str> {
    if existing.target != wanted.target {
        return Some("that belongs to an earlier volume or snapshot of this name");
    }
    (existing.serial != wanted.serial || existing.read_only != wanted.read_only)
        .then_some("with other options")
}

/// Returns whether the socket has no connection, allowing some time for one that is ending.
async fn becomes_idle(activity: &watch::Sender<Activity>) -> bool {
    let mut activity = activity.subscribe();
    let idle = async { activity.wait_for(|activity| activity.connection.is_none()).await.is_ok() };
    tokio::time::timeout(DISCONNECT_TIMEOUT, idle).await.unwrap_or(false)
}

impl Sockets {
    /// Listens on the `stored` sockets, in a directory beside `nbd_socket`. A socket that cannot be bound is reported as
    /// failed.
    pub async fn restore(member: Arc<Member>, nbd_socket: &Path, stored: Vec<Options>) -> Sockets {
        let directory = nbd_socket.with_file_name("vhost-user");
        let directory = std::path::absolute(&directory).unwrap_or(directory);
        let mut sockets = Sockets { member, directory, by_volume: Mutex::default() };
        for options in stored {
            let mut socket = Socket { options, activity: watch::Sender::default(), listener: None };
            if let Err(error) = sockets.listen(&mut socket).await {
                tracing::error!(volume = socket.options.volume, %error, "cannot restore a vhost-user socket");
                socket.activity.send_modify(|activity| activity.last_error = error.to_string());
            }
            sockets.by_volume.get_mut().insert(socket.options.volume.clone(), socket);
        }
        sockets
    }

    fn path(&self, volume: &str) -> PathBuf {
        let available = PATH_MAX.saturating_sub(self.directory.as_os_str().len() + "/.sock".len());
        self.directory.join(format!("{}.sock", shorten(volume, available.min(STEM_MAX))))
    }

    async fn listen(&self, socket: &mut Socket) -> io::Result<()> {
        let path = self.path(&socket.options.volume);
        let bound = tokio::task::spawn_blocking(move || listener::unix(&path, 0o660)).await?;
        let bound = bound.map_err(io::Error::other)?;
        bound.set_nonblocking(true)?;
        let options = socket.options.clone();
        let activity = socket.activity.clone();
        let shards = self.member.shards().clone();
        socket.listener =
            Some(tokio::spawn(accept(UnixListener::from_std(bound)?, options, activity, shards)));
        Ok(())
    }

    async fn save(&self, options: impl Iterator<Item = &Options>) -> Result<(), Status> {
        let line =
            |options| serde_json::to_string(options).expect("options are representable in JSON") + "\n";
        let text: String = options.map(line).collect();
        let saved = self.member.update_state_dir(move |state| state.dir.write(SOCKETS_FILE, &text));
        saved.await.map_err(|cause| {
            let fix = "make sure that blockd's state directory is writable and has free space";
            error(ErrorCode::OS_ERROR, format!("cannot record the vhost-user sockets in {cause}"), fix)
        })
    }

    /// Adds a socket, or returns the existing one. An empty serial number selects the default or the existing one.
    pub async fn attach(&self, mut options: Options, is_dry_run: bool) -> Result<VhostUserExport, Status> {
        let mut all = self.by_volume.lock().await;
        let volume = options.volume.clone();
        let existing = all.get(&volume);
        if options.serial.is_empty() {
            let default = || shorten(&volume, event_loop::virtio::SERIAL_MAX);
            options.serial = existing.map_or_else(default, |socket| socket.options.serial.clone());
        }
        if let Some(conflict) = existing.and_then(|socket| conflict(&socket.options, &options)) {
            let message = format!("volume {volume} already has a vhost-user socket {conflict}");
            return Err(error(
                ErrorCode::SOCKET_EXISTS,
                message,
                format!("first run blockctl volume detach {volume}"),
            ));
        }
        if is_dry_run {
            return Err(grpc::dry_run::passed());
        }
        if existing.is_none_or(|socket| socket.listener.is_none()) {
            let others = all.values().map(|socket| &socket.options).filter(|other| other.volume != volume);
            self.save(others.chain([&options])).await?;
            let socket = all.entry(volume.clone()).or_insert(Socket {
                options,
                activity: watch::Sender::default(),
                listener: None,
            });
            let result = self.listen(socket).await;
            let cause = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
            socket.activity.send_modify(|activity| activity.last_error.clone_from(&cause));
            result.map_err(|_| {
                let fix =
                    format!("correct that and run the command again, or run blockctl volume detach {volume}");
                error(ErrorCode::OS_ERROR, format!("cannot create the socket {cause}"), fix)
            })?;
        }
        Ok(self.describe(&all[&volume], &self.states().await?))
    }

    /// Removes a socket. With `force`, its hypervisor is disconnected.
    pub async fn detach(&self, volume: String, force: bool, is_dry_run: bool) -> Result<(), Status> {
        let mut all = self.by_volume.lock().await;
        let Some(socket) = all.get(&volume) else {
            let message = format!("volume {volume} has no vhost-user socket on this host");
            let fix = "for a block device, add --device; blockctl volume attach --list shows the sockets";
            return Err(error(ErrorCode::NOT_FOUND, message, fix));
        };
        if !force && !becomes_idle(&socket.activity).await {
            let message = format!("a hypervisor is connected to the vhost-user socket of volume {volume}");
            let fix =
                "stop the guest or remove its disk; with --disconnect, the guest's requests hang instead";
            return Err(error(ErrorCode::SOCKET_IN_USE, message, fix));
        }
        if is_dry_run {
            return Err(grpc::dry_run::passed());
        }
        self.save(all.values().map(|socket| &socket.options).filter(|other| other.volume != volume)).await?;
        let Socket { activity, listener, .. } = all.remove(&volume).expect("the lock is still held");
        if let Some(listener) = listener {
            listener.abort();
            let _ = std::fs::remove_file(self.path(&volume));
        }
        // The device goes first, so that the end of its connection does not look as if the guest had closed the disk.
        on_shards(&self.member, move |exports, ring| {
            let (devices, mut cx) = exports.vhost_user(ring);
            devices.revoke(&mut cx, &volume);
        })
        .await?;
        if let Some(connection) = &activity.borrow().connection {
            let _ = connection.shutdown(Shutdown::Both);
        }
        Ok(())
    }

    pub async fn list(&self) -> Result<Vec<VhostUserExport>, Status> {
        let states = self.states().await?;
        Ok(self.by_volume.lock().await.values().map(|socket| self.describe(socket, &states)).collect())
    }

    async fn states(&self) -> Result<BTreeMap<String, State>, Status> {
        let states = on_shards(&self.member, |exports, ring| exports.vhost_user(ring).0.states()).await?;
        Ok(states.into_iter().flatten().collect())
    }

    fn describe(&self, socket: &Socket, states: &BTreeMap<String, State>) -> VhostUserExport {
        let Options { volume, serial, read_only, .. } = socket.options.clone();
        let last_error = socket.activity.borrow().last_error.clone();
        let (state, last_error) = match states.get(&volume) {
            None if socket.listener.is_none() => (SocketState::Failed, last_error),
            None => (SocketState::Listening, last_error),
            Some(State::Opening) => (SocketState::Opening, last_error),
            Some(State::Connected) => (SocketState::Connected, last_error),
            Some(State::Fenced) => (
                SocketState::Fenced,
                "the volume has changed behind the guest, which must be restarted".into(),
            ),
            Some(State::Failed(fault @ event_loop::virtio::Fault::MemoryLost)) => {
                (SocketState::Failed, format!("the hypervisor must be restarted: {fault}"))
            }
            Some(State::Failed(fault)) => {
                (SocketState::Failed, format!("the guest must reset the device: {fault}"))
            }
        };
        let socket = self.path(&volume).display().to_string();
        VhostUserExport { volume, socket, serial, read_only, state: state.into(), last_error }
    }
}

/// Accepts hypervisors, and starts a thread for each.
async fn accept(listener: UnixListener, options: Options, activity: watch::Sender<Activity>, shards: Group) {
    loop {
        let started = async {
            let connection = listener.accept().await?.0.into_std()?;
            connection.set_nonblocking(false)?;
            if !becomes_idle(&activity).await {
                return Err(io::Error::other(
                    "a second hypervisor was refused while the first was connected",
                ));
            }
            start(Arc::new(connection), &options, &activity, &shards)
        };
        if let Err(error) = started.await {
            report(&options.volume, &activity, error.to_string());
            tokio::time::sleep(grpc::listener::ACCEPT_BACKOFF).await;
        }
    }
}

fn start(
    connection: Arc<UnixStream>,
    options: &Options,
    activity: &watch::Sender<Activity>,
    shards: &Group,
) -> io::Result<()> {
    activity.send_replace(Activity { connection: Some(connection.clone()), last_error: String::new() });
    let options = options.clone();
    let for_thread = activity.clone();
    let shards = shards.clone();
    let serve = move || {
        let volume = options.volume.clone();
        tracing::info!(volume, "hypervisor connected over vhost-user");
        match vhost_user::serve(&connection, &options, &shards) {
            Ok(()) => tracing::info!(volume, "hypervisor disconnected"),
            Err(message) => report(&volume, &for_thread, message),
        }
        for_thread.send_modify(|activity| activity.connection = None);
    };
    let spawned = std::thread::Builder::new().name("vhost-user".into()).spawn(serve);
    spawned.map(drop).inspect_err(|_| activity.send_modify(|activity| activity.connection = None))
}

/// Logs a failure and keeps it for `volume attach --list`, because the protocol cannot tell the hypervisor why.
fn report(volume: &str, activity: &watch::Sender<Activity>, error: String) {
    tracing::warn!(volume, error, "vhost-user connection closed");
    activity.send_modify(|activity| activity.last_error = error);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_shortened_to_distinct_and_stable_ones() {
        assert_eq!(shorten("vm-100-disk-0", 20), "vm-100-disk-0");
        assert_eq!(shorten("lab/web@monday", 20), "lab+web@monday");
        // The check value of CRC-32C.
        assert_eq!(shorten("123456789", 8), "-e3069283");
        let [a, b] = ["a", "b"].map(|end| shorten(&format!("pvc-0123456789-0123456789-{end}"), 20));
        assert!(a != b && a.len() == 20 && a.starts_with("pvc-0123456-"), "{a} {b}");
    }
}
