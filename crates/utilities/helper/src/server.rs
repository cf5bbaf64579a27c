//! Accepts requests, and decides by the kernel's record of each caller's user whether it may make them.

use crate::daemon::{Daemon, Kind};
use crate::drives::{self, Drives};
use anyhow::{Context, Result};
use kernel_devices::directory::{self, Directory};
use kernel_devices::record::{Device, Method};
use os::devices::inventory;
use os::fingerprint::Fingerprint;
use os::helper::Refusal;
use os::helper::protocol::{self, Request};
use rustix::net::UCred;
use serde::Serialize;
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Several times the longest path.
const REQUEST_BYTES_MAX: u64 = 32 << 10;
/// The time for which a caller may be silent while it sends its request or takes its reply.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most requests of one caller that run at once. A scan for drives makes one for each block device of the host.
const REQUESTS_MAX: usize = 2048;
/// The `RuntimeDirectory=` of the unit.
const RUN_DIR: &str = "/run/blockd-helper";

struct Server {
    metad: Daemon,
    blockd: Daemon,
    drives: Drives,
}

/// The JSON of a reply's value, and its descriptor.
type Reply = (serde_json::Value, Option<File>);

fn value(value: impl Serialize) -> Result<Reply, Refusal> {
    Ok((serde_json::to_value(value).map_err(io::Error::from)?, None))
}

fn descriptor(file: File) -> Result<Reply, Refusal> {
    Ok((serde_json::Value::Null, Some(file)))
}

/// Serves the listening socket that systemd has passed as the standard input. Returns only if that fails.
pub fn run() -> Result<()> {
    os::logging::start("info", os::LogFormat::Logfmt);
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let server = Arc::new(Server {
        metad: Daemon::installed(Kind::Metad)?,
        blockd: Daemon::installed(Kind::Blockd)?,
        drives: Drives::new(RUN_DIR.into()),
    });

    // Each running request holds a clone of its caller's token, so that one caller cannot take the threads of another.
    let callers = [0, server.metad.uid, server.blockd.uid].map(|uid| (uid, Arc::new(())));
    loop {
        let (stream, _) = listener.accept().context("cannot accept a connection on the standard input")?;
        let Ok(caller) = rustix::net::sockopt::socket_peercred(&stream) else { continue };
        let token = callers.iter().find(|(uid, _)| *uid == caller.uid.as_raw()).map(|(_, token)| token);
        let Some(token) = token.filter(|token| Arc::strong_count(token) <= REQUESTS_MAX).cloned() else {
            tracing::warn!(
                uid = caller.uid.as_raw(),
                "refusing an unknown user, or one with too many requests"
            );
            continue;
        };

        let server = server.clone();
        let serve = move || {
            // The caller reports a broken connection.
            let _ = server.serve(&stream, caller);
            drop(token);
        };
        if let Err(error) = std::thread::Builder::new().spawn(serve) {
            tracing::error!(%error, "cannot start a thread");
        }
    }
}

impl Server {
    fn serve(&self, stream: &UnixStream, caller: UCred) -> io::Result<()> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut json = Vec::new();
        stream.take(REQUEST_BYTES_MAX).read_to_end(&mut json)?;

        let request = serde_json::from_slice::<Request>(&json);
        let request = request.map_err(|_| Refusal::Forbidden("the helper has no such operation".into()));
        let (reply, file) = match request.and_then(|request| self.carry_out(&request, caller)) {
            Ok((value, file)) => (Ok(value), file),
            Err(refusal) => (Err(refusal), None),
        };
        if let Err(Refusal::Forbidden(reason)) = &reply {
            let request = format!("{:.300}", String::from_utf8_lossy(&json));
            tracing::warn!(uid = caller.uid.as_raw(), request, reason, "request refused");
        }
        protocol::send(stream, &serde_json::to_vec(&reply)?, file.as_ref())
    }

    fn carry_out(&self, request: &Request, caller: UCred) -> Result<Reply, Refusal> {
        let uid = caller.uid.as_raw();
        match request {
            Request::Consent { path, overwrite } if uid == 0 => value(self.drives.consent(path, *overwrite)?),
            Request::OpenFile { path } if uid == self.metad.uid => descriptor(self.metad.open_file(path)?),
            _ if uid != self.blockd.uid => Err(not_for_this_caller()),

            Request::OpenFile { path } => descriptor(self.blockd.open_file(path)?),
            Request::OpenDrive { path } => descriptor(self.drives.open(path)?),
            Request::ReopenDrive { path } => descriptor(self.drives.reopen(path)?),
            Request::ReadSuperblocks { path } => value(drives::read_superblocks(path)?),
            Request::ListDevices => value(inventory::list()?),
            Request::FindUser { path } => value(drives::find_user(path)?),
            Request::DeviceFingerprint { path } => value(drives::fingerprint(path)?),
            Request::MachineFingerprint => value(Fingerprint::of_machine(Path::new("/sys"))),
            Request::ShareUblk { index } => value(self.share_ublk(*index, caller.gid.as_raw())?),
            Request::Consent { .. } => Err(not_for_this_caller()),
        }
    }

    /// Gives the group `gid` access to the character device of a mapping. Root stays its owner, for version 0.3.0.
    fn share_ublk(&self, index: u32, gid: u32) -> Result<(), Refusal> {
        let default = || kernel_devices::DEFAULT_SOCKET.into();
        let admin_socket = self.blockd.setting("admin_socket").unwrap_or_else(default);
        let wanted = Some(Device { method: Method::Ublk, index });
        let has_device = |entry: std::fs::DirEntry| {
            let name = directory::name_of_instance(entry.file_name().to_str()?);
            Some(Directory::new(&admin_socket, &name)?.load().ok()??.device == wanted)
        };
        let mappings = self.blockd.resolve(&directory::root(&admin_socket))?.read_dir()?;
        if !mappings.flatten().any(|entry| has_device(entry) == Some(true)) {
            return Err(Refusal::Forbidden("the device belongs to no mapped volume".into()));
        }

        let node = format!("/dev/ublkc{index}");
        std::os::unix::fs::chown(&node, None, Some(gid))?;
        Ok(std::fs::set_permissions(&node, Permissions::from_mode(0o660))?)
    }
}

fn not_for_this_caller() -> Refusal {
    Refusal::Forbidden("the helper does not do that for this user".into())
}
