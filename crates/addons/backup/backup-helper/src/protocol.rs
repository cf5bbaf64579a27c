//! The requests to the helper, and the way to it.
//!
//! A [`Channel`] begins with one request. Each reply is a `Result<T, Refusal>`, and may carry a descriptor.

use crate::folder::Foreign;
use crate::hooks::Invocation;
use crate::proxmox::Action;
use os::channel::Channel;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The unit of the daemon names the helper's socket in this variable.
static SOCKET: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("BLOCKD_BACKUP_HELPER").map(PathBuf::from));

/// All that the helper does.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Request {
    /// Returns a connection to the admin socket of the local metad or blockd.
    Connect { socket: PathBuf },
    /// Opens the directory of a repository. The channel then stands for a [`Folder`](crate::folder::Folder).
    OpenRepository { path: PathBuf },
    /// Creates an empty directory for a repository, unless an entry of that name exists.
    CreateRepository { path: PathBuf },
    /// Mounts a share, and returns the result of [`nas::mount`](crate::nas::mount). The channel then stands for its top.
    MountShare { url: String, user: String, password: String },
    /// Returns the [`Failure`](crate::hooks::Failure) if the hook is not safe to run.
    CheckHook { name: String },
    /// Runs a hook, and returns its `Failure` if it has one. The end of the caller's messages kills the hook.
    RunHook(Invocation),
    /// Starts the program of the package `blockd-pve`, and returns a socket for its standard input and output. The end of the
    /// caller's messages kills it, unless it has a VM to thaw.
    RunProxmox(Action),
    /// Returns one checksum of the files and directories by which the daemon notices changes of the guests.
    ChecksumProxmoxFiles { paths: Vec<PathBuf> },
    /// Returns the names of the NFS and SMB storages of Proxmox VE.
    ListProxmoxShares,
    /// Returns the [`Storage`](crate::proxmox::Storage) with this name, if there is one.
    ShowProxmoxShare { name: String },
}

/// The form in which an [`io::Error`] travels.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// A system call has failed with this `errno`.
    Os(i32),
    /// The entry with this name is a link or a special file.
    Foreign(OsString),
    /// The caller may not do this, for the reason in the text.
    Forbidden(String),
    /// Any other error.
    Other(String),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        if let Some(errno) = error.raw_os_error() {
            Refusal::Os(errno)
        } else if let Some(Foreign { name }) = error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Refusal::Foreign(name.clone())
        } else if error.kind() == io::ErrorKind::PermissionDenied {
            Refusal::Forbidden(error.to_string())
        } else {
            Refusal::Other(error.to_string())
        }
    }
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> io::Error {
        match refusal {
            Refusal::Os(errno) => io::Error::from_raw_os_error(errno),
            Refusal::Foreign(name) => io::Error::other(Foreign { name }),
            Refusal::Forbidden(text) => forbidden(text),
            Refusal::Other(text) => io::Error::other(text),
        }
    }
}

pub(crate) fn forbidden(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason.into())
}

/// Returns whether this process has the helper's service.
#[must_use]
pub fn is_configured() -> bool {
    SOCKET.is_some()
}

/// The kind of the error is dropped, because a missing socket must never look like a missing file of a repository.
pub(crate) fn unreachable(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "the backup helper does not respond ({}). Run systemctl restart blockd-backup",
        error.kind()
    ))
}

/// Sends a request to the service.
pub(crate) fn send_to_service(request: &Request) -> io::Result<Channel> {
    let socket = SOCKET.as_deref().ok_or_else(|| io::Error::other("this process has no helper"))?;
    let channel = Channel::connect(socket).map_err(unreachable)?;
    channel.send(request, None).map_err(unreachable)?;
    Ok(channel)
}

/// Waits for a reply, and returns its value and its descriptor.
///
/// # Errors
/// Fails with the helper's [`Refusal`], or if the helper has gone.
pub fn receive<T: DeserializeOwned>(channel: &Channel) -> io::Result<(T, Option<OwnedFd>)> {
    let (reply, descriptor) = channel.receive_with_descriptor::<Result<T, Refusal>>().map_err(unreachable)?;
    Ok((reply?, descriptor))
}

/// Like [`receive`], for a reply that must have a descriptor.
pub(crate) fn receive_descriptor<T: DeserializeOwned>(channel: &Channel) -> io::Result<(T, OwnedFd)> {
    let (value, descriptor) = receive(channel)?;
    // The kernel drops a descriptor for which the receiver has no free number.
    Ok((value, descriptor.ok_or(rustix::io::Errno::MFILE)?))
}

/// Sends a reply without a descriptor.
pub(crate) fn reply(channel: &Channel, result: io::Result<impl Serialize>) -> io::Result<()> {
    channel.send(&result.map_err(refuse), None)
}

/// Sends a reply that has a descriptor unless it is an error.
pub(crate) fn reply_with(
    channel: &Channel,
    result: io::Result<(impl Serialize, impl AsFd)>,
) -> io::Result<()> {
    match result {
        Ok((value, descriptor)) => channel.send(&Ok::<_, Refusal>(value), Some(descriptor.as_fd())),
        Err(error) => reply(channel, Err::<(), _>(error)),
    }
}

fn refuse(error: io::Error) -> Refusal {
    let refusal = Refusal::from(error);
    if let Refusal::Forbidden(reason) = &refusal {
        tracing::warn!(reason = format!("{reason:.300}"), "request refused");
    }
    refusal
}

/// Asks the service for a connection to the admin socket of the local metad or blockd.
///
/// # Errors
/// Fails like `connect(2)`, and for any other socket.
pub fn connect(socket: &Path) -> io::Result<UnixStream> {
    let channel = send_to_service(&Request::Connect { socket: socket.into() })?;
    Ok(receive_descriptor::<()>(&channel)?.1.into())
}
