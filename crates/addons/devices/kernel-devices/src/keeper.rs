//! The *keeper*, a second process that holds a FUSE connection open while its mapper is dead.
//!
//! The kernel fails a FUSE file for good when the connection's last descriptor is closed. The mapper and the keeper
//! therefore both hold the [`Descriptors`], and each starts the other again. The keeper hands them to the next mapper
//! through a socket in the mapping's directory. It exits once that socket or the device is gone, so that requests
//! never wait for a mapper that cannot come.
//!
//! Keepers outlive package upgrades, so their arguments and their messages must stay compatible.

use crate::directory::{Directory, ignore_missing};
use crate::launch;
use crate::record::Phase;
use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const SOCKET: &str = "keeper";
/// The file that holds the keeper's process id, and is locked for as long as it runs.
const LOCK: &str = "keeper.pid";
/// The process has its own name, so that `killall blockd-map` spares it.
const PROCESS_NAME: &str = "blockd-keeper";
/// The interval between the keeper's checks, and the pause before it starts a mapper.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Everything that a mapper needs to continue a FUSE file system.
pub struct Descriptors {
    /// The open `/dev/fuse`.
    pub connection: OwnedFd,
    /// The shared memory that holds the latest request.
    pub inbox: OwnedFd,
    /// The file. It is opened with `O_PATH`, because closing any other descriptor sends a request, which a process
    /// that is exiting could not answer.
    pub file: OwnedFd,
}

fn send_descriptors(stream: &UnixStream, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(descriptors)), "too many descriptors");
    rustix::net::sendmsg(stream, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

impl Descriptors {
    fn send(&self, stream: &UnixStream) -> io::Result<()> {
        send_descriptors(stream, &[self.connection.as_fd(), self.inbox.as_fd(), self.file.as_fd()])
    }

    fn receive(stream: &UnixStream) -> Result<Descriptors> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        rustix::net::recvmsg(
            stream,
            &mut [IoSliceMut::new(&mut [0])],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        let received: Vec<OwnedFd> = match control.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(descriptors)) => descriptors.collect(),
            _ => Vec::new(),
        };
        let [connection, inbox, file] =
            <[OwnedFd; 3]>::try_from(received).ok().context("the other process has sent no descriptors")?;
        Ok(Descriptors { connection, inbox, file })
    }
}

/// Calls `open` with a short path of the socket. The real one can be too long for a socket address.
fn at_socket<T>(directory: &Directory, open: impl FnOnce(String) -> io::Result<T>) -> io::Result<T> {
    let parent = File::open(&directory.path)?;
    open(format!("/proc/self/fd/{}/{SOCKET}", parent.as_raw_fd()))
}

fn is_connected(stream: &UnixStream) -> bool {
    poll(&mut [PollFd::new(stream, PollFlags::RDHUP)], Some(&Timespec::default())) != Ok(1)
}

/// A mapper's connection to its keeper.
pub struct Keeper(UnixStream);

impl Keeper {
    /// Starts a keeper. The descriptors are safe when this returns, because they are queued on a socket that it holds.
    pub fn start(directory: &Directory, descriptors: &Descriptors) -> Result<Keeper> {
        Keeper::dismiss(directory)?;
        let listener = at_socket(directory, UnixListener::bind)?;
        let inode = directory.path.join(SOCKET).metadata()?.ino();
        let (ours, theirs) = UnixStream::pair()?;
        descriptors.send(&ours)?;
        // A dismissed keeper may still hold the lock on the previous file.
        ignore_missing(fs::remove_file(directory.path.join(LOCK)))?;
        let mut lock = File::create(directory.path.join(LOCK))?;
        lock.lock()?;
        // The keeper never reads this message, so its socket holds the lock from its first instant to its last.
        send_descriptors(&ours, &[lock.as_fd()])?;
        let mut command;
        if launch::uses_systemd(directory) {
            // `systemctl kill` signals every process of the mapper's unit.
            command = Command::new("systemd-run");
            command.args(["--scope", "--quiet", "--collect"]).arg(launch::mapper_program());
        } else {
            command = Command::new(launch::mapper_program());
        }
        command.arg(format!("--keep={inode}")).arg("--socket").arg(&directory.admin_socket);
        command.arg("--").arg(&directory.name).process_group(0).env_remove("NOTIFY_SOCKET");
        let mut child = command.stdin(OwnedFd::from(listener)).stdout(OwnedFd::from(theirs)).spawn()?;
        let _ = writeln!(lock, "{}", child.id());
        std::thread::spawn(move || child.wait());
        Ok(Keeper(ours))
    }

    /// Fetches the descriptors of a previous mapper. Returns `None` if no keeper is running.
    pub fn find(directory: &Directory) -> Result<Option<(Keeper, Descriptors)>> {
        let stream = match at_socket(directory, UnixStream::connect) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                return Ok(None);
            }
            connected => connected?,
        };
        stream.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
        let descriptors = Descriptors::receive(&stream)?;
        Ok(Some((Keeper(stream), descriptors)))
    }

    /// Returns whether the mapping has a keeper.
    pub fn exists(directory: &Directory) -> bool {
        File::open(directory.path.join(LOCK))
            .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Returns false once the process has exited.
    pub fn is_running(&self) -> bool {
        is_connected(&self.0)
    }

    /// Makes the mapping's keeper exit at its next check, if there is one.
    pub fn dismiss(directory: &Directory) -> io::Result<()> {
        ignore_missing(fs::remove_file(directory.path.join(SOCKET)))
    }
}

/// Returns whether the keeper whose socket has this inode must stay. In doubt it must, because its exit can fail the
/// device.
fn is_needed(directory: &Directory, inode: u64, has_mapper: bool) -> bool {
    let socket = directory.path.join(SOCKET).metadata();
    socket.map_or_else(|error| error.kind() != ErrorKind::NotFound, |socket| socket.ino() == inode)
        && match directory.load() {
            Ok(Some(record)) if record.device.is_some() => {
                // In these two cases, the next mapper would only remove the device.
                has_mapper || !(record.phase == Phase::Starting || directory.unmap_requested())
            }
            Ok(_) => false,
            Err(_) => true,
        }
}

/// Implements `blockd-map --keep INODE`. Standard input is the listening socket, whose file has that inode, and
/// standard output is a connection to the mapper.
///
/// # Errors
/// Fails unless a mapper has started this process.
pub fn keep(admin_socket: &Path, name: &str, inode: u64) -> Result<()> {
    let _ = fs::write("/proc/self/comm", PROCESS_NAME);
    let directory = Directory::new(admin_socket, name).context("invalid volume name")?;
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let parent = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    let descriptors = Descriptors::receive(&parent).context("cannot receive the FUSE connection")?;
    let mut mapper = Some(parent);
    loop {
        let (timed_out, has_caller) = {
            let mut sockets = vec![PollFd::new(&listener, PollFlags::IN)];
            sockets.extend(mapper.as_ref().map(|stream| PollFd::new(stream, PollFlags::RDHUP)));
            let ready = poll(&mut sockets, Some(&CHECK_INTERVAL));
            (ready == Ok(0), sockets[0].revents().contains(PollFlags::IN))
        };
        mapper = mapper.filter(is_connected);
        // In this order, a mapper that removes the device and exits is not mistaken for one that has crashed.
        let has_mapper = mapper.is_some() || directory.has_mapper();
        if !is_needed(&directory, inode, has_mapper) {
            return Ok(());
        }
        if has_caller
            && let Ok((stream, _)) = listener.accept()
            && socket_peercred(&stream).is_ok_and(|peer| peer.uid == rustix::process::geteuid())
            && descriptors.send(&stream).is_ok()
        {
            mapper = Some(stream);
        }
        if timed_out && !has_mapper {
            tracing::warn!("starting blockd-map again, because its FUSE device is waiting for it");
            if let Err(error) = launch::start(&directory) {
                tracing::error!(error = format!("{error:#}"), "cannot start blockd-map; retrying");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Device, Method, Record};

    #[test]
    fn a_keeper_stays_only_while_a_mapper_can_continue_its_device() {
        let run = tempfile::tempdir().unwrap();
        let directory = Directory::new(&run.path().join("admin.sock"), &"v".repeat(120)).unwrap();
        fs::create_dir_all(&directory.path).unwrap();
        let _listener = at_socket(&directory, UnixListener::bind).unwrap();
        let inode = directory.path.join(SOCKET).metadata().unwrap().ino();
        let with_and_without_mapper =
            || [true, false].map(|has_mapper| is_needed(&directory, inode, has_mapper));
        assert_eq!(with_and_without_mapper(), [false, false]);

        let options = serde_json::from_str(r#"{"read_only": false, "no_scan": false, "link_dir": "/"}"#);
        let mut record = Record::new(options.unwrap(), false).unwrap();
        record.device = Some(Device { method: Method::Fuse, index: 0 });
        directory.save(&record).unwrap();
        assert_eq!(with_and_without_mapper(), [true, false]);
        record.phase = Phase::Connected;
        directory.save(&record).unwrap();
        assert_eq!(with_and_without_mapper(), [true, true]);
        assert!(!is_needed(&directory, inode + 1, true), "another keeper has replaced this one");

        directory.request_unmap().unwrap();
        assert_eq!(with_and_without_mapper(), [true, false]);
        Keeper::dismiss(&directory).unwrap();
        assert_eq!(with_and_without_mapper(), [false, false]);
        assert!(Keeper::find(&directory).unwrap().is_none());
    }
}
