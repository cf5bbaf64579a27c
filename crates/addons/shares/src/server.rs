//! One serving of a share, from the mount to the unmount.
//!
//! Threads do the work that can block on the device. The *supervisor* lives in the server's namespaces, where it
//! mounts the file system, runs nfs-ganesha and creates the gate's sockets. The *prober* renews the lease, and the
//! [`Keeper`] looks after the file system. The gate waits for none of them in order to close, so a server ends even if
//! its device hangs.

use crate::clock::WallClock;
use crate::error::{Error, run};
use crate::filesystem::{self, Contents, ExportMount, Journal, Layout};
use crate::keeper::{Keeper, Task, TaskRequest};
use crate::lease::Lease;
use crate::watchdog::{self, Watchdog};
use crate::worker::messages::Permit;
use crate::{ganesha, lease, reserve};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::sync::{oneshot, watch};

/// The pause between two reads of the device. A lease lasts for six of them.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How often the supervisor checks whether nfs-ganesha has started or exited, and whether it must stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the gate may be paused before nfs-ganesha is restarted. It pauses only while the volume answers no read at all.
///
/// The clients cannot renew their leases meanwhile, and after a third of the lease time nfs-ganesha may take their locks
/// away for good. A new process lets them reclaim their locks instead.
const PAUSE_LIMIT: Duration = Duration::from_secs(ganesha::LEASE_SECS as u64 / 5);

/// The state that the threads of a server share.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub lease: Lease,
    /// Whether the server has ended. That is final.
    pub is_closed: bool,
    /// The first failure, unless the server was stopped before it.
    pub failure: Option<Error>,
    /// Whether nfs-ganesha accepts connections.
    pub is_ready: bool,
    /// The wall clock as nfs-ganesha knows it. Nothing passes between a jump and the restart of nfs-ganesha.
    pub clock: WallClock,
    /// The paths of the clients' recovery records, as they were before any such jump.
    pub records: Vec<PathBuf>,
    /// The latest restart of nfs-ganesha by this server.
    pub restart: Option<Restart>,
    /// The free space of the file system, once it is mounted.
    pub space: Option<Space>,
    /// Whether the [reserve](crate::reserve) of inodes is complete, so that a client may take any free inode.
    pub has_full_reserve: bool,
    /// A problem of the file system that does not stop the server.
    pub warning: Option<String>,
}

impl State {
    pub fn close(&mut self, failure: Option<Error>) {
        if !self.is_closed {
            self.is_closed = true;
            self.failure = failure;
        }
    }
}

/// A request for a socket in the network namespace of nfs-ganesha.
type SocketRequest = oneshot::Sender<io::Result<TcpSocket>>;

/// The state of a running [`Server`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// Whether clients get responses.
    pub is_serving: bool,
    /// The free space of the file system, once it is mounted.
    pub space: Option<Space>,
    /// A problem of the file system that does not stop the server.
    pub warning: Option<String>,
    /// The latest restart of nfs-ganesha by this server.
    pub restart: Option<Restart>,
}

/// The resources of a share's file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    /// The bytes that files can still use.
    pub available_bytes: u64,
    /// The number of files and directories that can still be created.
    pub available_inodes: u64,
    /// The number of files and directories that the file system can hold.
    pub inodes: u64,
}

/// A restart of nfs-ganesha, after which its clients reconnect and resend their uncommitted writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restart {
    /// The Unix time in milliseconds.
    pub time_ms: u64,
    /// Why it was necessary.
    pub reason: String,
}

impl Restart {
    /// Describes a restart that begins now.
    #[must_use]
    pub fn now(reason: String) -> Restart {
        Restart { time_ms: os::wall_ms(), reason }
    }
}

/// The device and the identity of a share.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The block device, outside `/run`. Its direct reads must fail or wait once another device has the volume.
    pub device: PathBuf,
    /// The file in which the device's mapper records its own reads of the volume.
    pub proof: PathBuf,
    /// Whether the device may be formatted.
    pub contents: Contents,
    /// Names the share to its clients. It must be the same for each server of a share, and different for every other
    /// share in any cluster, including a clone.
    pub identity: u128,
}

/// A running nfs-ganesha with its file system. Dropping it closes the gate at once, and unmounts in the background.
#[derive(Debug)]
pub struct Server {
    state: watch::Sender<State>,
    sockets: mpsc::Sender<SocketRequest>,
    tasks: mpsc::Sender<TaskRequest>,
    unmounted: oneshot::Receiver<Result<(), Error>>,
}

impl Server {
    /// Mounts the device and starts nfs-ganesha. This needs root, and waits for as long as the device does. Dropping the
    /// future abandons the start.
    ///
    /// # Errors
    ///
    /// The variant of [`Error`] tells whether another host could serve the share. A file system that does not mount is
    /// not repaired.
    pub async fn start(settings: Settings) -> Result<Server, Error> {
        let state = watch::Sender::new(State::default());
        let (sockets, requests) = mpsc::channel();
        let (tasks, task_requests) = mpsc::channel();
        let (on_unmounted, unmounted) = oneshot::channel();
        let (on_started, started) = oneshot::channel();
        let server = Server { state: state.clone(), sockets, tasks, unmounted };

        let mut options = File::options();
        let device = options.read(true).custom_flags(libc::O_DIRECT).open(&settings.device);
        let device = Arc::new(device.map_err(Error::device)?);
        let probed = device.clone();
        let renewed = state.clone();
        spawn("share-prober", move || probe(&probed, &renewed))?;
        let proof = settings.proof.clone();
        let renewed = state.clone();
        spawn("share-proofs", move || follow_proofs(&proof, &renewed))?;
        spawn("share-supervisor", move || {
            let supervisor = Supervisor { settings, device, state, requests };
            let _ = on_unmounted.send(supervisor.run(on_started, task_requests));
        })?;

        match started.await {
            Ok(()) => Ok(server),
            Err(_) => Err(server.failure().await),
        }
    }

    /// Returns whether this is the share's only server, as far as its lease proves.
    pub fn is_open(&self) -> bool {
        let state = self.state.borrow();
        !state.is_closed && state.lease.is_valid(lease::now())
    }

    /// Waits until the permit for the gate differs from `known`. That of a closed server has no lease.
    pub fn next_permit(&self, known: Option<Permit>) -> impl Future<Output = Permit> + use<> {
        let permit = |state: &State| Permit {
            lease: if state.is_closed { Lease::default() } else { state.lease },
            clock: state.clock,
            has_full_reserve: state.has_full_reserve,
        };
        let mut state = self.state.subscribe();
        async move {
            let changed = state.wait_for(|state| Some(permit(state)) != known).await;
            changed.map(|state| permit(&state)).unwrap_or_default()
        }
    }

    /// Asks for a socket in the network namespace of nfs-ganesha. The result fails if the server ends first.
    pub fn socket(&self) -> oneshot::Receiver<io::Result<TcpSocket>> {
        let (request, response) = oneshot::channel();
        let _ = self.sockets.send(request);
        response
    }

    /// Passes a task to the keeper. The result fails if the server ends first.
    pub fn perform(&self, task: Task) -> oneshot::Receiver<()> {
        let (done, result) = oneshot::channel();
        let _ = self.tasks.send(TaskRequest { task, done });
        result
    }

    /// Returns the server's present state.
    #[must_use]
    pub fn status(&self) -> Status {
        let is_open = self.is_open();
        let state = self.state.borrow();
        Status {
            is_serving: is_open && state.is_ready,
            space: state.space,
            restart: state.restart.clone(),
            warning: state.warning.clone(),
        }
    }

    /// Waits until the server has failed. Its gate is closed by then.
    pub async fn failure(&self) -> Error {
        let mut state = self.state.subscribe();
        let failed = state.wait_for(|state| state.failure.is_some()).await;
        failed.ok().and_then(|state| state.failure.clone()).expect("this server keeps the channel open")
    }

    /// Closes the gate, kills nfs-ganesha, and waits until the file system is unmounted. Clients keep their locks if a
    /// successor starts.
    ///
    /// # Errors
    ///
    /// Fails if the file system could not be unmounted.
    pub async fn stop(mut self) -> Result<(), Error> {
        self.state.send_modify(|state| state.close(None));
        (&mut self.unmounted).await.unwrap_or_else(|_| Err(Error::Host("the supervisor has panicked".into())))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.state.send_modify(|state| state.close(None));
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    thread::Builder::new().name(name.into()).spawn(work).map(drop).map_err(Error::host("start a thread"))
}

/// Renews the lease until the server closes, and closes it if a read fails.
fn probe(device: &File, state: &watch::Sender<State>) {
    /// A buffer that is aligned for direct I/O with any sector size.
    #[repr(align(4096))]
    struct Block([u8; 4096]);

    let mut block = Block([0; 4096]);
    while !state.borrow().is_closed {
        let started = lease::now();
        let result = device.read_exact_at(&mut block.0, 0);
        state.send_modify(|state| match result {
            Ok(()) => state.lease.on_read(started, lease::now()),
            Err(error) => state.close(Some(Error::device(error))),
        });
        thread::sleep(PROBE_INTERVAL);
    }
}

/// Renews the lease with the mapper's reads, which do not wait behind the file system's writes.
///
/// The prober is still needed: its reads make a FUSE device reconnect after a restart of blockd.
fn follow_proofs(path: &Path, state: &watch::Sender<State>) {
    // An older proof may be that of an earlier device, and must not start the wait for the predecessor.
    let since = lease::now();
    while !state.borrow().is_closed {
        if let Some(started) = kernel_devices::read_proof(path).filter(|started| *started >= since) {
            state.send_modify(|state| state.lease.on_read(started, lease::now()));
        }
        thread::sleep(PROBE_INTERVAL / 2);
    }
}

struct Supervisor {
    settings: Settings,
    /// While the device is open, the kernel cannot give its name to another volume, which `mke2fs` would then format.
    device: Arc<File>,
    state: watch::Sender<State>,
    requests: Receiver<SocketRequest>,
}

impl Supervisor {
    /// Serves until the server closes, and returns the result of the unmount.
    fn run(&self, on_started: oneshot::Sender<()>, tasks: Receiver<TaskRequest>) -> Result<(), Error> {
        let root = Path::new(ganesha::RUN_DIR).join("volume");
        let journal = match self.mount(&root) {
            Ok(journal) => journal,
            Err(error) => {
                self.fail(error);
                return Ok(());
            }
        };
        let mut on_started = Some(on_started);
        let keeper = Keeper {
            device: &self.device,
            path: &self.settings.device,
            root: &root,
            state: &self.state,
            journal,
        };
        thread::scope(|scope| {
            scope.spawn(move || keeper.run(&tasks));
            while !self.is_closed() {
                if self.is_paused_too_long() {
                    thread::sleep(POLL_INTERVAL);
                } else if let Err(error) = self.run_ganesha(&root, &mut on_started) {
                    self.fail(error);
                }
            }
            // An unmount can take long, and the caller of `start` must learn of a failure before that.
            drop(on_started.take());
        });
        rustix::mount::unmount(&root, UnmountFlags::empty()).map_err(Error::host("unmount the file system"))
    }

    /// Runs one process of nfs-ganesha, until the server closes or the process must be restarted.
    fn run_ganesha(&self, root: &Path, on_started: &mut Option<oneshot::Sender<()>>) -> Result<(), Error> {
        let layout = self.prepare(root)?;
        let export = ExportMount::new(root)?;
        let mut ganesha = ganesha::spawn(&self.identity(), &layout)?;
        let result = self.serve(&mut ganesha, root, export, on_started);
        let records = self.state.borrow().records.clone();
        self.state.send_modify(|state| state.is_ready = false);
        // The gate is closed or paused, or the process is hung, so no client notices that it ends as in a crash. One way
        // to end is simpler than two.
        let _ = ganesha.kill();
        let _ = ganesha.wait();
        let has_jumped = self.state.borrow().clock.has_jumped();
        if has_jumped {
            // It may have expired clients in the instant after the jump. The gate has hidden that from them.
            records.iter().for_each(|record| drop(fs::create_dir_all(record)));
        }

        if let Some(reason) = result? {
            tracing::warn!(reason, "restarting nfs-ganesha, so that its clients keep their locks");
            self.state.send_modify(|state| state.restart = Some(Restart::now(reason)));
        }
        Ok(())
    }

    fn is_paused_too_long(&self) -> bool {
        self.state.borrow().lease.expired_for(lease::now()) >= PAUSE_LIMIT
    }

    fn fail(&self, error: Error) {
        self.state.send_modify(|state| state.close(Some(error)));
    }

    fn is_closed(&self) -> bool {
        self.state.borrow().is_closed
    }

    /// Mounts the file system, and returns its kind of journal.
    fn mount(&self, root: &Path) -> Result<Journal, Error> {
        let Settings { device, contents, .. } = &self.settings;
        ganesha::check_installed()?;
        enter_namespaces().map_err(Error::host("create the server's namespaces"))?;
        run(Command::new("ip").args(["link", "set", "lo", "up"]), "iproute2")?;
        filesystem::format_if_new(device, *contents)?;
        fs::create_dir(root).map_err(Error::host("create the mount point"))?;
        let journal = filesystem::journal(device)?;
        filesystem::mount(device, root)?;
        Ok(journal)
    }

    fn identity(&self) -> String {
        format!("{:032x}", self.settings.identity)
    }

    fn prepare(&self, root: &Path) -> Result<Layout, Error> {
        let classify = |error: io::Error| match error.raw_os_error() {
            // An error of the device also makes the file system read-only.
            Some(libc::EIO | libc::EROFS) => Error::device(error),
            _ => Error::FileSystem(format!("cannot update the server's state on it ({error})")),
        };
        // Some versions of nfs-ganesha need a further file in each record.
        let records = filesystem::recovery_records(root).len() as u64;
        self.state.send_modify(|state| state.has_full_reserve = false);
        reserve::release(root, records + reserve::INODES_PER_RECORD);
        let layout = filesystem::prepare(root, &self.identity(), os::wall_ms() / 1000).map_err(classify)?;
        filesystem::make_records_synchronous(root).map_err(classify)?;
        self.state.send_modify(|state| state.clock = WallClock::read());
        Ok(layout)
    }

    /// Creates sockets for the gate, until the server closes. Returns earlier with the reason if nfs-ganesha must be restarted.
    fn serve(
        &self,
        ganesha: &mut Child,
        root: &Path,
        mut export: ExportMount,
        on_started: &mut Option<oneshot::Sender<()>>,
    ) -> Result<Option<String>, Error> {
        // It exists once nfs-ganesha is ready.
        let mut watchdog: Option<Watchdog> = None;
        while !self.is_closed() {
            let mut clock = self.state.borrow().clock;
            if !clock.follow() {
                return Ok(Some("the host's clock has jumped".into()));
            }
            if self.is_paused_too_long() {
                return Ok(Some(format!(
                    "its volume has answered no read for over {} s",
                    PAUSE_LIMIT.as_secs()
                )));
            }

            self.state.send_modify(|state| state.clock = clock);
            if let Some(status) = ganesha.try_wait().map_err(Error::host("wait for nfs-ganesha"))? {
                return Err(Error::Exited(status.to_string()));
            }

            if let Some(watchdog) = &mut watchdog {
                if watchdog.is_hung() {
                    return Ok(Some(format!(
                        "nfs-ganesha has hung for {} s",
                        watchdog::SILENCE_LIMIT.as_secs()
                    )));
                }
                if let Ok(request) = self.requests.recv_timeout(POLL_INTERVAL) {
                    let _ = request.send(TcpSocket::new_v4());
                }
            } else if ganesha::is_ready(ganesha, root)? {
                // No client has a connection before this.
                export.detach()?;
                watchdog = Some(Watchdog::new(ganesha.id()));
                self.state.send_modify(|state| state.is_ready = true);
                let _ = on_started.take().map(|started| started.send(()));
            } else {
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(None)
    }
}

/// Moves the calling thread into new mount and network namespaces, with an empty `/run`.
///
/// That also hides the sockets of rpcbind and D-Bus. nfs-ganesha would replace the registration of the host's own NFS
/// server with the first, and accept commands over the second.
fn enter_namespaces() -> io::Result<()> {
    // SAFETY: the call takes no pointer. These flags leave the table of file descriptors shared with the other threads.
    #[expect(unsafe_code, reason = "std does not wrap unshare")]
    let status = unsafe { libc::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWNET) };
    if status != 0 {
        return Err(io::Error::last_os_error());
    }
    // The host's unmounts must still arrive here, or this namespace would keep the devices of other volumes busy.
    rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    for path in unreachable_mounts(&fs::read_to_string("/proc/thread-self/mountinfo")?) {
        // The mount may be gone together with its parent.
        let _ = rustix::mount::unmount(path, UnmountFlags::DETACH);
    }
    let flags = MountFlags::NODEV | MountFlags::NOSUID;
    Ok(rustix::mount::mount("tmpfs", ganesha::RUN_DIR, "tmpfs", flags, c"mode=700")?)
}

/// Returns the mount points of mapped volumes whose unmount on the host would not arrive in this namespace. That happens
/// where the host's mounts are private, as in a container. The format is that of `proc_pid_mountinfo(5)`.
fn unreachable_mounts(mountinfo: &str) -> Vec<String> {
    let unreachable = |line: &str| {
        let (mount, file_system) = line.split_once(" - ")?;
        let path = mount.split(' ').nth(4)?;
        let source = file_system.split(' ').nth(1)?;
        let is_mapped = ["/dev/loop", "/dev/nbd", "/dev/ublkb"].iter().any(|kind| source.starts_with(kind));
        let has_programs = ["/", "/usr"].contains(&path);
        (is_mapped && !has_programs && !mount.contains(" master:")).then(|| path.replace("\\040", " "))
    };
    mountinfo.lines().filter_map(unreachable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_private_mounts_of_mapped_volumes_are_dropped() {
        let mountinfo = "1 0 7:0 / / rw - ext4 /dev/loop0 rw\n\
                         2 1 8:1 / /var rw - ext4 /dev/sda1 rw\n\
                         3 1 43:0 / /srv/a rw master:7 - xfs /dev/nbd64 rw\n\
                         4 1 7:1 / /srv/b\\040c rw - ext4 /dev/loop1 rw\n";
        assert_eq!(unreachable_mounts(mountinfo), ["/srv/b c"]);
    }
}
