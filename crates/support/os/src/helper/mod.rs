//! The operations that need root. The packaged daemons run as ordinary users, and ask the helper for them
//! (`docs/design/security.md#the-helper`).
//!
//! A process without a helper, such as a daemon of a development cluster or an offline tool, does the same by itself. All
//! functions block. If the helper cannot be reached, they fail with [`ErrorKind::PermissionDenied`], which says nothing about
//! the device or file.

pub mod protocol;

pub use protocol::Refusal;

use crate::devices::inventory::{self, Device};
use crate::devices::signature;
use crate::devices::usage::Users;
use crate::fingerprint::Fingerprint;
use protocol::{Request, Superblocks};
use serde::de::DeserializeOwned;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::Shutdown;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

/// Where `blockd-helper.socket` listens.
pub const SOCKET: &str = "/run/blockd-helper.sock";
/// The limit for requests that read no device. A broken device can block the others for any time, as it would block blockd.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The units name the socket in this variable. A development cluster therefore leaves the package alone.
static CONFIGURED: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("BLOCKD_HELPER").map(PathBuf::from));

/// Returns whether this process has a helper.
#[must_use]
pub fn is_configured() -> bool {
    CONFIGURED.is_some()
}

fn exchange<T: DeserializeOwned>(socket: &Path, request: &Request) -> io::Result<(T, Option<File>)> {
    let run = || {
        let mut stream = UnixStream::connect(socket)?;
        if matches!(request, Request::OpenFile { .. } | Request::MachineFingerprint | Request::Consent { .. })
        {
            stream.set_read_timeout(Some(TIMEOUT))?;
        }
        stream.write_all(&serde_json::to_vec(request)?)?;
        stream.shutdown(Shutdown::Write)?;

        let (json, file) = protocol::receive(&stream)?;
        io::Result::Ok((serde_json::from_slice::<Result<T, Refusal>>(&json)?, file))
    };
    let (reply, file) = run().map_err(|error| {
        let text = format!(
            "the helper at {} does not respond ({error}). Run systemctl restart blockd-helper.socket",
            socket.display()
        );
        io::Error::new(ErrorKind::PermissionDenied, text)
    })?;
    Ok((reply?, file))
}

/// Sends the request if there is a helper, and otherwise calls `direct`.
fn ask_or<T: DeserializeOwned>(request: &Request, direct: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    match CONFIGURED.as_deref() {
        Some(socket) => Ok(exchange(socket, request)?.0),
        None => direct(),
    }
}

/// Returns the helper's socket if `error` is one that root would not get. The sandboxes make most file systems read-only.
fn helper_for(error: &io::Error) -> Option<&'static Path> {
    let is_denied = matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem);
    CONFIGURED.as_deref().filter(|_| is_denied)
}

/// Returns the file that this process has `opened`, or else the one that the helper opens for `request`.
fn or_from_helper(opened: io::Result<File>, request: impl FnOnce() -> Request) -> io::Result<File> {
    let Some(socket) = opened.as_ref().err().and_then(helper_for) else { return opened };
    let ((), file) = exchange(socket, &request())?;
    // The kernel drops a descriptor for which the receiver has no free number.
    file.ok_or_else(|| io::Error::from_raw_os_error(libc::EMFILE))
}

/// Opens this daemon's configuration file, or a file that it names, for reading.
///
/// # Errors
/// Fails if neither this process nor the helper can open it.
pub fn open_file(path: &Path) -> io::Result<File> {
    or_from_helper(File::open(path), || Request::OpenFile { path: path.into() })
}

/// Reads a text file that [`open_file`] can open.
///
/// # Errors
/// Fails like [`open_file`], and if the text is not UTF-8.
pub fn read_file(path: &Path) -> io::Result<String> {
    io::read_to_string(open_file(path)?)
}

/// Returns the status of a file that [`open_file`] can open, even if only root can enter its directory.
///
/// # Errors
/// Fails like [`open_file`].
pub fn file_metadata(path: &Path) -> io::Result<Metadata> {
    match path.metadata() {
        Err(error) if helper_for(&error).is_some() => open_file(path)?.metadata(),
        result => result,
    }
}

/// Opens a drive or an unused device for direct reads and writes. `is_device` makes the open exclusive.
///
/// # Errors
/// Fails with the error of `open(2)`, or with the helper's [`Refusal`].
pub fn open_drive(path: &Path, is_device: bool) -> io::Result<File> {
    let flags = libc::O_DIRECT | if is_device { libc::O_EXCL } else { 0 };
    let opened = OpenOptions::new().read(true).write(true).custom_flags(flags).open(path);
    or_from_helper(opened, || Request::OpenDrive { path: path.into() })
}

/// Opens a drive for direct reads, without a lock. The helper does that only for one that [`open_drive`] has returned.
///
/// # Errors
/// Fails like [`open_drive`].
pub fn reopen_drive(path: &Path) -> io::Result<File> {
    let opened = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path);
    or_from_helper(opened, || Request::ReopenDrive { path: path.into() })
}

/// Reads the superblocks of a device or file that may be a drive, and takes no lock.
///
/// # Errors
/// Fails if it cannot be opened. The helper also refuses one that is [not a drive](Refusal::NotADrive).
pub fn read_superblocks(path: &Path) -> io::Result<Superblocks> {
    match OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path) {
        Ok(file) => Ok(signature::read_superblocks(&file)),
        Err(error) => match helper_for(&error) {
            Some(socket) => Ok(exchange(socket, &Request::ReadSuperblocks { path: path.into() })?.0),
            None => Err(error),
        },
    }
}

/// See [`inventory::list`].
///
/// # Errors
/// Fails like that function.
pub fn list_devices() -> io::Result<Vec<Device>> {
    ask_or(&Request::ListDevices, inventory::list)
}

/// See [`Users::of`].
#[must_use]
pub fn find_user(path: &Path) -> Option<String> {
    let found = ask_or(&Request::FindUser { path: path.into() }, || Ok(Users::read().of(path)));
    found.unwrap_or_else(|error| Some(format!("impossible to examine: {error}")))
}

/// See [`Fingerprint::of_device`]. Without root, the result would silently lack the name of a zvol.
///
/// # Errors
/// Fails if the helper does.
pub fn device_fingerprint(path: &Path) -> io::Result<Fingerprint> {
    if !path.metadata()?.file_type().is_block_device() {
        return Ok(Fingerprint::of_device(path));
    }
    ask_or(&Request::DeviceFingerprint { path: path.into() }, || Ok(Fingerprint::of_device(path)))
}

/// See [`Fingerprint::of_machine`]. Without root, the result would silently lack the firmware's UUID.
///
/// # Errors
/// Fails if the helper does.
pub fn machine_fingerprint() -> io::Result<Fingerprint> {
    ask_or(&Request::MachineFingerprint, || Ok(Fingerprint::of_machine(Path::new("/sys"))))
}

/// Makes `/dev/ublkcINDEX` accessible. A descriptor would not do, because the kernel takes the opener for the server.
///
/// # Errors
/// Fails if the device belongs to no mapped volume.
pub fn share_ublk(index: u32) -> io::Result<()> {
    ask_or(&Request::ShareUblk { index }, || Ok(()))
}

/// Tells the helper that root wants this host's blockd to format `path`, and with `overwrite`, even if it holds data.
/// This does nothing for another user, or on a host without the package.
///
/// # Errors
/// Fails if the path does not exist, or if the helper does not respond.
pub fn consent(path: &Path, overwrite: bool) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() || !Path::new(SOCKET).exists() {
        return Ok(());
    }
    exchange::<()>(Path::new(SOCKET), &Request::Consent { path: path.into(), overwrite }).map(drop)
}
