//! The processes that handle the NFS traffic of a share for a daemon of root.
//!
//! A worker is the daemon's own program with a hidden option, and its standard input is a [`Link`] to the daemon. It runs as an
//! ordinary user, gets its sockets as descriptors, and exits when that link ends. See `docs/design/security.md#nfs-traffic`.

use os::channel::Channel;
use os::users;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

/// A [`Channel`] for async code. No message is lost if one of its futures is dropped.
#[derive(Debug)]
pub struct Link {
    channel: Channel,
    /// Another descriptor of the channel, which only tells when that is ready. `AsyncFd` would need unsafe code.
    watched: UnixDatagram,
}

#[expect(clippy::missing_errors_doc, reason = "the methods fail like those of a channel")]
impl Link {
    /// Takes one end of a channel. This needs a runtime.
    pub fn new(channel: impl Into<Channel>) -> io::Result<Link> {
        let channel = channel.into();
        rustix::io::ioctl_fionbio(&channel, true)?;
        let watched = UnixDatagram::from_std(channel.as_fd().try_clone_to_owned()?.into())?;
        Ok(Link { channel, watched })
    }

    /// Sends a message, and a copy of `descriptor`.
    pub async fn send(&self, message: &impl Serialize, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.watched.async_io(Interest::WRITABLE, || self.channel.send(message, descriptor)).await
    }

    /// Sends a message that carries one end of a new link, and returns the other end.
    pub async fn branch(&self, message: &impl Serialize) -> io::Result<Link> {
        let (ours, theirs) = Channel::pair()?;
        self.send(message, Some(theirs.as_fd())).await?;
        Link::new(ours)
    }

    /// Receives a message from a worker, which cannot pass a descriptor.
    pub async fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        self.watched.async_io(Interest::READABLE, || self.channel.receive()).await
    }

    /// Receives a message from the daemon, with its descriptor.
    pub async fn receive_with_descriptor<T: DeserializeOwned>(&self) -> io::Result<(T, Option<OwnedFd>)> {
        self.watched.async_io(Interest::READABLE, || self.channel.receive_with_descriptor()).await
    }

    /// Receives a message from the daemon that carries only a TCP connection.
    pub async fn receive_connection(&self) -> io::Result<tokio::net::TcpStream> {
        let ((), socket) = self.receive_with_descriptor().await?;
        tokio::net::TcpStream::from_std(socket.ok_or(rustix::io::Errno::MFILE)?.into())
    }

    /// Waits until the other process has closed a link on which it has nothing more to say.
    pub async fn closed(&self) {
        let _ = self.receive::<()>().await;
    }
}

/// A running worker. Dropping it kills the process.
#[derive(Debug)]
pub struct Worker {
    /// The standard input of the process.
    pub link: Link,
    child: Child,
}

impl Worker {
    /// Starts this program with `arguments`, under another `name`. This needs a runtime.
    ///
    /// # Errors
    /// Fails if the host has no room for another process.
    pub fn start(name: &str, arguments: &[&str]) -> io::Result<Worker> {
        let (ours, theirs) = Channel::pair()?;
        let link = Link::new(ours)?;
        // An upgrade may have replaced the file, and the two processes must have the same version.
        let mut command = Command::new("/proc/self/exe");
        // In a process group of its own, the worker does not receive the terminal's Ctrl-C before its daemon.
        let child =
            command.arg0(name).args(arguments).stdin(OwnedFd::from(theirs)).process_group(0).spawn()?;
        Ok(Worker { link, child })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Gives up root in a new worker, and returns the channel to its daemon. Call this first in `main`.
///
/// # Errors
/// Fails if the process cannot change its user.
pub fn enter(name: &str) -> io::Result<Channel> {
    // Without the name, `ps` would show "exe".
    let _ = std::fs::write("/proc/self/comm", name);
    // The host's dirty pages may be waiting for this process. The daemon has logged a warning if this fails.
    let _ = os::priority::become_io_flusher();
    // The container of the mapping service has no users of its own.
    users::give_up_root(users::find(users::NFS).unwrap_or(users::NOBODY))?;
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}
