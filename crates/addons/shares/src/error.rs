//! The reasons why a share is not served.

use std::io;
use std::process::Command;

/// Why a server could not start, or has stopped. The caller adds the names of the share and the host.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The host cannot serve any share, so another host should try.
    #[error("this host cannot serve shares: {0}")]
    Host(String),
    /// The file system is damaged or missing. Every other host would find the same.
    #[error(
        "its file system cannot be used: {0}. Restore the volume to an earlier time, or check a clone of it with \
         `e2fsck`"
    )]
    FileSystem(String),
    /// The block device has failed, for example because another host has taken the volume.
    #[error(
        "its block device has failed: {0}. Run `blockctl volume show VOLUME` to see where the volume is attached"
    )]
    Device(String),
    /// nfs-ganesha has exited.
    #[error("nfs-ganesha has exited with {0}. Its messages are in this host's log")]
    Exited(String),
}

impl Error {
    /// Returns a function that describes the failure of `action` as a fault of the host.
    pub(crate) fn host<E: Into<io::Error>>(action: &str) -> impl FnOnce(E) -> Error {
        move |error| Error::Host(format!("cannot {action}: {}", error.into()))
    }

    pub(crate) fn device(error: io::Error) -> Error {
        Error::Device(error.to_string())
    }
}

/// Runs a program of the Debian package `package`, and returns its standard output.
pub(crate) fn run(command: &mut Command, package: &str) -> Result<String, Error> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(|error| {
        Error::Host(format!("cannot run {program}: {error}. Run `apt install {package}`"))
    })?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(Error::Host(format!("{program} has failed with {}: {}", output.status, message.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
