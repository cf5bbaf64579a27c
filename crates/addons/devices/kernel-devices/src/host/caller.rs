//! The client of the mapping service.

use super::{Call, Device, Error, ErrorKind, Info, MapRequest, Relay, RelayRequest};
use client::discovery::{CONFIG_FILE, CREDENTIAL_FILES};
use serde::de::DeserializeOwned;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Longer than the sum of the time limits within any call.
const TIMEOUT: Duration = Duration::from_secs(180);

/// A blocking client of the mapping service. All calls are idempotent, and may run concurrently.
///
/// Every call fails with [`ErrorKind::Unavailable`] if the service does not respond.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
}

impl Client {
    /// Returns a client of the service at `socket`. It connects for each call.
    #[must_use]
    pub fn new(socket: &Path) -> Client {
        Client { socket: socket.into() }
    }

    /// Sends the files that `blockctl user create` has written to `dir`. Call it before [`Client::map`], and whenever
    /// they change. Existing mappings use them from their next connection.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn set_credential(&self, dir: &Path) -> Result<(), Error> {
        let read = |name: &str| -> Result<_, Error> {
            let path = dir.join(name);
            let unreadable = |error| Error::other(format!("cannot read {}: {error}", path.display()));
            Ok((name.to_owned(), std::fs::read_to_string(&path).map_err(unreadable)?))
        };
        let files = CREDENTIAL_FILES.into_iter().chain([CONFIG_FILE]).map(read).collect::<Result<_, _>>()?;
        self.call(&Call::SetCredential { files })
    }

    /// Describes the service and its host.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::Unavailable`] on a storage node whose blockd is not running.
    pub fn info(&self) -> Result<Info, Error> {
        self.call(&Call::Info)
    }

    /// Creates the device, or returns the one that exists.
    ///
    /// # Errors
    /// See [`ErrorKind`].
    pub fn map(&self, request: &MapRequest) -> Result<Device, Error> {
        self.call(&Call::Map(request.clone()))
    }

    /// Like [`Client::map`], but a new device of a snapshot accepts writes, so that a mount can replay a journal. They
    /// stay in this host's memory until the device is removed.
    ///
    /// # Errors
    /// See [`ErrorKind`].
    pub fn map_with_overlay(&self, request: &MapRequest) -> Result<Device, Error> {
        self.call(&Call::MapWithOverlay(request.clone()))
    }

    /// Returns the volume's device, or `None` if it is not mapped.
    ///
    /// # Errors
    /// Fails if the name is invalid.
    pub fn get(&self, volume: &str) -> Result<Option<Device>, Error> {
        self.call(&Call::Get { volume: volume.into() })
    }

    /// Waits until the device has at least `size` bytes. The volume must have been resized already.
    ///
    /// # Errors
    /// Fails if the volume is not mapped, or if the device is fenced or does not grow in time.
    pub fn resize(&self, volume: &str, size: u64) -> Result<Device, Error> {
        self.call(&Call::Resize { volume: volume.into(), size })
    }

    /// Removes the device, if there is one. Without `force`, it must be unused, and is flushed first.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::InUse`] if the device is mounted or open.
    pub fn unmap(&self, volume: &str, force: bool) -> Result<(), Error> {
        self.call(&Call::Unmap { volume: volume.into(), force })
    }

    /// Returns the address at which this host can mount a share, once the share's server has admitted the host. All
    /// mounts of a share use one relay, which ends by itself ten minutes after the last unmount.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::NotPublished`] if the share does not exist or is not given to this host, and with
    /// [`ErrorKind::Unavailable`] if it is stopped or has had no server for 30 seconds.
    pub fn relay(&self, request: &RelayRequest) -> Result<Relay, Error> {
        self.call(&Call::Relay(request.clone()))
    }

    fn call<T: DeserializeOwned>(&self, call: &Call) -> Result<T, Error> {
        let socket = self.socket.display();
        let response = self.exchange(call).map_err(|error| {
            let fix =
                "check the chart's mapping pod on this host, or blockd-mapd.socket if it has the package";
            let message = format!("the mapping service at {socket} does not respond: {error}; {fix}");
            Error::new(ErrorKind::Unavailable, message)
        })?;
        serde_json::from_str(&response).map_err(|error| {
            Error::other(format!("invalid response from the mapping service at {socket}: {error}"))
        })?
    }

    fn exchange(&self, call: &Call) -> io::Result<String> {
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all((serde_json::to_string(call)? + "\n").as_bytes())?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        if line.ends_with('\n') { Ok(line) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}
