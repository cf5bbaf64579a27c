//! The messages between the helper and its callers.
//!
//! A connection carries one request and one reply, each as JSON that the end of its direction terminates. The reply is a
//! `Result<T, Refusal>`, and may carry one descriptor. A new package restarts the helper before the daemons, so a request
//! keeps its form in later versions.

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// All that the helper does. Each variant names its caller and the value of its reply.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Request {
    /// For both daemons. Opens the caller's configuration file, or a file that it names, for reading.
    OpenFile { path: PathBuf },
    /// For blockd. Opens a drive or an unused device for direct reads and writes. A device is opened exclusively.
    OpenDrive { path: PathBuf },
    /// For blockd. Opens a drive that it has been given before for direct reads, without a lock.
    ReopenDrive { path: PathBuf },
    /// For blockd. Returns the [`Superblocks`] of a drive.
    ReadSuperblocks { path: PathBuf },
    /// For blockd. Returns the result of [`inventory::list`](crate::devices::inventory::list).
    ListDevices,
    /// For blockd. Returns the result of [`Users::of`](crate::devices::usage::Users::of).
    FindUser { path: PathBuf },
    /// For blockd. Returns the [fingerprint](crate::fingerprint) of a block device.
    DeviceFingerprint { path: PathBuf },
    /// For blockd. Returns the fingerprint of the machine.
    MachineFingerprint,
    /// For blockd. Lets it open `/dev/ublkcINDEX`, if that belongs to a mapped volume.
    ShareUblk { index: u32 },
    /// For root. Lets blockd format a file or a device within the next minutes, and with `overwrite` also one that holds data.
    Consent { path: PathBuf, overwrite: bool },
}

/// The first page of each of a drive's two superblocks, or the `errno` of its read.
pub type Superblocks = [Result<Vec<u8>, i32>; 2];

/// The reason why the helper has not carried out a request. Its text can follow the path and a colon.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// A system call has failed with this `errno`.
    #[error("{}", io::Error::from_raw_os_error(*.0))]
    Os(i32),
    /// The device or file has no superblock of blockd.
    #[error("not a blockd drive")]
    NotADrive,
    /// Nothing uses the device or file, but only root can give it to blockd. The text describes its contents, if it has any.
    #[error(
        "{}only root on its host can give it to blockd. Run the command there as root",
        .0.as_ref().map(|contents| format!("contains {contents}, so ")).unwrap_or_default()
    )]
    NeedsConsent(Option<String>),
    /// The caller may not do this, for the reason in the text.
    #[error("{0}")]
    Forbidden(String),
}

impl Refusal {
    /// Returns the refusal from which `error` was made, unless that was [`Refusal::Os`].
    #[must_use]
    pub fn of(error: &io::Error) -> Option<&Refusal> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        error.raw_os_error().map_or_else(|| Refusal::Forbidden(error.to_string()), Refusal::Os)
    }
}

impl From<rustix::io::Errno> for Refusal {
    fn from(errno: rustix::io::Errno) -> Refusal {
        Refusal::Os(errno.raw_os_error())
    }
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> io::Error {
        match refusal {
            Refusal::Os(errno) => io::Error::from_raw_os_error(errno),
            Refusal::NotADrive => io::Error::new(io::ErrorKind::InvalidData, refusal),
            Refusal::NeedsConsent(_) | Refusal::Forbidden(_) => {
                io::Error::new(io::ErrorKind::PermissionDenied, refusal)
            }
        }
    }
}

/// Sends a reply, which must not be empty, together with a descriptor of `file`.
///
/// # Errors
/// Fails if the caller has gone.
pub fn send(mut stream: &UnixStream, json: &[u8], file: Option<&File>) -> io::Result<()> {
    let descriptors = Vec::from_iter(file.map(AsFd::as_fd));
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
    }

    // The descriptor travels with the first byte.
    let (first, rest) = json.split_at(1);
    let send = || sendmsg(stream, &[IoSlice::new(first)], &mut control, SendFlags::NOSIGNAL);
    rustix::io::retry_on_intr(send)?;
    stream.write_all(rest)
}

/// Receives a reply and its descriptor.
pub(super) fn receive(mut stream: &UnixStream) -> io::Result<(Vec<u8>, Option<File>)> {
    let mut first = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let receive =
        || recvmsg(stream, &mut [IoSliceMut::new(&mut first)], &mut control, RecvFlags::CMSG_CLOEXEC);
    if rustix::io::retry_on_intr(receive)?.bytes == 0 {
        return Err(io::Error::other("it has closed the connection"));
    }

    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let mut json = Vec::from(first);
    stream.read_to_end(&mut json)?;
    Ok((json, descriptor.map(File::from)))
}
