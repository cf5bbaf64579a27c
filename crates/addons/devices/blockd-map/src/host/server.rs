//! `blockd-map serve`, the server of the mapping service.

use super::relays::{Relays, recorded_greetings};
use crate::published::{self, Claimant, Store};
use anyhow::{Context, anyhow, ensure};
use client::control::{DEFAULT_TIMEOUT, Rpc};
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use grpc::v1::{BlockdStatusRequest, ReportHostRequest};
use kernel_devices::commands::{self, Mapping, Status};
use kernel_devices::directory::is_valid_name;
use kernel_devices::host::{Call, Device, Error, ErrorKind, Info, MapRequest, State};
use kernel_devices::program::wait_until;
use kernel_devices::record::{Method, Options, Problem, Published, Snapshot};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::FromRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The longest request in bytes. A credential has a few thousand.
const REQUEST_MAX: u64 = 1 << 20;
/// How long a client may take to send its request, and to read the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for asking blockd its name, and for asking metad about an existing device.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a mapper may take to report that it is fenced, after it has failed a request for that reason.
const FENCE_GRACE: Duration = Duration::from_secs(2);
/// The pause between reports that this host is running. The leader tolerates 30 seconds of silence.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const THAW_INTERVAL: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

type Result<T, E = Error> = std::result::Result<T, E>;

/// The mapping service. All its paths must be absolute.
#[derive(Clone, Debug)]
pub struct Server {
    /// The admin socket of this host's blockd, which need not exist. The mappings are recorded beside it.
    pub admin_socket: PathBuf,
    /// The directory for the credential.
    pub state_dir: PathBuf,
    /// The directory for the links to the devices.
    pub link_dir: PathBuf,
    /// Whether the mappers end with the service's container. Devices then use only kernel NBD, because a FUSE device
    /// fails once all its processes are gone.
    pub in_container: bool,
    /// The local sockets of the metads. A storage host uses them to find the shares that it mounts for itself.
    pub metad_sockets: Vec<String>,
    /// blockd's credential, with which a storage host connects to those shares. It need not exist.
    pub host_credential: PathBuf,
}

fn bind(path: &Path) -> anyhow::Result<UnixListener> {
    ensure!(UnixStream::connect(path).is_err(), "another process is listening there");
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    Ok(os::files::listen(path, 0o600)?)
}

fn inherit() -> anyhow::Result<UnixListener> {
    let descriptor = sd_notify::listen_fds()?.next();
    let descriptor = descriptor.context("there is no socket: give --socket, or start blockd-mapd.socket")?;
    // SAFETY: systemd has opened the descriptor for this process, which calls this function only once, at its start.
    Ok(unsafe { UnixListener::from_raw_fd(descriptor) })
}

fn block_on<T>(future: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(anyhow::Error::from)?.block_on(future)
}

impl Server {
    /// Serves calls on `socket`, or else on the socket that systemd has passed, until the process is killed.
    ///
    /// # Errors
    /// Fails if it cannot listen.
    pub fn run(&self, socket: Option<&Path>) -> anyhow::Result<std::convert::Infallible> {
        let listener = match socket {
            Some(path) => bind(path).with_context(|| format!("cannot listen on {}", path.display()))?,
            None => inherit()?,
        };
        let reporter = self.clone();
        std::thread::Builder::new().name("report".into()).spawn(move || reporter.keep_reporting())?;
        let thawer = self.clone();
        std::thread::Builder::new().name("thaw".into()).spawn(move || thawer.keep_thawing())?;
        let relays = Relays::start(self)?;
        os::notify_ready();
        loop {
            let server = self.clone();
            let relays = relays.clone();
            let started = listener.accept().and_then(|(stream, _)| {
                std::thread::Builder::new().spawn(move || server.respond(&stream, &relays))
            });
            if let Err(error) = started {
                tracing::warn!(%error, "cannot accept a call");
                std::thread::sleep(ACCEPT_RETRY_INTERVAL);
            }
        }
    }

    /// Keeps the orchestrator's automatic failover from taking this host's volumes. It never returns.
    fn keep_reporting(&self) {
        let mut was_failing = false;
        loop {
            let problem = block_on(self.report_host()).err();
            if !was_failing && let Some(problem) = &problem {
                tracing::warn!(%problem, "cannot report to the cluster that this host is running; retrying");
            }
            was_failing = problem.is_some();
            std::thread::sleep(REPORT_INTERVAL);
        }
    }

    /// Ends the freezes of failed devices, whose writers could otherwise not even be killed. It never returns.
    fn keep_thawing(&self) {
        loop {
            commands::all(&self.admin_socket).iter().flatten().for_each(Mapping::thaw_if_orphaned);
            std::thread::sleep(THAW_INTERVAL);
        }
    }

    async fn report_host(&self) -> Result<(), Problem> {
        let mappings =
            commands::list(&self.admin_socket).map_err(|error| Problem::Other(error.to_string()))?;
        let hosts =
            mappings.iter().filter_map(|status| Some(status.record.options.of_orchestrator()?.host.clone()));
        let relayed = recorded_greetings(&self.state_dir).into_iter().filter_map(|greeting| greeting.host);
        for host in BTreeSet::from_iter(hosts.chain(relayed)) {
            let metad = self.store().metad(DEFAULT_TIMEOUT)?;
            metad.control.call(ReportHostRequest { host }, Rpc::report_host).await?;
            self.store().learn_metads(&metad).await;
        }
        Ok(())
    }

    fn respond(&self, mut stream: &UnixStream, relays: &Relays) -> io::Result<()> {
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
        let mut line = String::new();
        if BufReader::new(stream.take(REQUEST_MAX)).read_line(&mut line)? == 0 {
            return Ok(());
        }
        let call = serde_json::from_str(&line).map_err(|error| {
            let message = format!("the mapping service does not understand the call: {error}");
            Error::other(message + "; upgrade its pod, or the blockd package if this host has it")
        });
        let result = call.and_then(|call| self.execute(call, relays));
        if let Err(error) = &result {
            tracing::warn!(%error, "a call has failed");
        }
        stream.write_all((serde_json::to_string(&result)? + "\n").as_bytes())
    }

    fn execute(&self, call: Call, relays: &Relays) -> Result<Value> {
        let failed = |verb: &'static str, volume: &str| {
            let prefix = format!("cannot {verb} {volume}");
            move |error: Error| Error { message: format!("{prefix}: {error}"), ..error }
        };
        Ok(match call {
            Call::SetCredential { files } => {
                json!(self.store().save(&files).map_err(|error| Error::other(format!("{error:#}")))?)
            }
            Call::Info => json!(self.info()?),
            Call::Map(request) => json!(self.map(&request, false).map_err(failed("map", &request.volume))?),
            Call::MapWithOverlay(request) => {
                json!(self.map(&request, true).map_err(failed("map", &request.volume))?)
            }
            Call::Get { volume } => json!(self.get(&volume).map_err(failed("look up", &volume))?),
            Call::Resize { volume, size } => {
                json!(self.resize(&volume, size).map_err(failed("resize", &volume))?)
            }
            Call::Unmap { volume, force } => {
                json!(self.unmap(&volume, force).map_err(failed("unmap", &volume))?)
            }
            Call::Relay(request) => {
                let failed = failed("mount share", &request.share);
                json!(relays.open(request).map_err(failed)?)
            }
        })
    }

    pub(super) fn store(&self) -> Store {
        Store(self.state_dir.join("credential"))
    }

    fn has_blockd(&self) -> bool {
        UnixStream::connect(&self.admin_socket).is_ok()
    }

    fn info(&self) -> Result<Info> {
        let version = env!("CARGO_PKG_VERSION").into();
        // An orchestrator keeps the response, so a node must not pass for another kind of host while blockd restarts.
        if !self.has_blockd() && !kernel_devices::launch::is_member(&self.admin_socket) {
            return Ok(Info { version, node: None });
        }
        let status = async {
            let mut blockd =
                BlockdAdminClient::connect(format!("unix://{}", self.admin_socket.display())).await?;
            anyhow::Ok(blockd.status(BlockdStatusRequest::default()).await?.into_inner())
        };
        let status = block_on(async {
            let status =
                tokio::time::timeout(QUERY_TIMEOUT, status).await.unwrap_or_else(|_| Err(anyhow!("timeout")));
            Ok(status.context("this is a storage host, but its blockd does not respond")?)
        })?;
        Ok(Info { version, node: Some(status.name).filter(|name| !name.is_empty()) })
    }

    fn mapping(&self, volume: &str) -> Result<Mapping> {
        check_name(volume, &['@'])?;
        Ok(Mapping::new(&self.admin_socket, volume)?)
    }

    /// Returns the mapping's state, unless there is none or an administrator has made it with
    /// `blockctl volume attach --device`.
    fn own_status(&self, volume: &str) -> Result<Option<Status>> {
        Ok(self.mapping(volume)?.status()?.filter(|status| status.record.options.of_orchestrator().is_some()))
    }

    fn get(&self, volume: &str) -> Result<Option<Device>> {
        Ok(self.own_status(volume)?.as_ref().map(describe))
    }

    fn map(&self, request: &MapRequest, has_overlay: bool) -> Result<Device> {
        let MapRequest { volume, host, snapshot } = request;
        let mapping = self.mapping(volume)?;
        snapshot.as_deref().map(|name| check_name(name, &['@', '/'])).transpose()?;
        let options = match mapping.status()? {
            Some(existing) => {
                check_not_fenced(&mapping, &existing)?;
                check_matches(request, &existing)?;
                existing.record.options
            }
            None => {
                let metad = self.store().metad(DEFAULT_TIMEOUT).map_err(Problem::from)?;
                // This also checks the grant, which a node's own socket would not.
                let identify = |name: &String| {
                    let found = block_on(published::find_snapshot(&metad, volume, name));
                    found.map(|found| Snapshot { name: name.clone(), id: found.id, has_overlay })
                };
                let snapshot = snapshot.as_ref().map(identify).transpose()?;
                let read_only = snapshot.is_some();
                let remote = self.in_container || !self.has_blockd();
                // With a local blockd, only FUSE passes the requests through the mapper, which has the overlay.
                let needs_fuse = has_overlay && read_only && !remote;
                let method =
                    if needs_fuse { Some(Method::Fuse) } else { self.in_container.then_some(Method::Nbd) };
                let credential = self.store().0;
                let published =
                    Some(Published { host: host.clone(), credential, remote, snapshot, is_share: false });
                let link_dir = self.link_dir.clone();
                Options {
                    method,
                    read_only,
                    no_scan: true,
                    link_dir,
                    published,
                    target: None,
                    metads: Vec::new(),
                    owner_file: None,
                    first_owner: false,
                }
            }
        };
        let status = mapping.map(options, false)?;
        // A concurrent call may have been first.
        check_matches(request, &status)?;
        Ok(describe(&status))
    }

    fn resize(&self, volume: &str, size: u64) -> Result<Device> {
        let current = || self.get(volume)?.ok_or_else(|| Error::from(commands::Error::NotMapped));
        current()?;
        self.mapping(volume)?.wait_for_size(size)?;
        let device = current()?;
        let kind = match device.state {
            _ if device.size >= size => return Ok(device),
            State::Fenced | State::Failed => ErrorKind::Fenced,
            _ if device.read_only => ErrorKind::Other,
            _ => ErrorKind::Unavailable,
        };
        let mode = if device.read_only { "read-only" } else { "writable" };
        Err(Error::new(
            kind,
            format!("its {mode} device is {}, and stays at {} bytes", device.state, device.size),
        ))
    }

    fn unmap(&self, volume: &str, force: bool) -> Result<()> {
        let mapping = self.mapping(volume)?;
        let mut claimant = None;
        if let Some(Status { record, .. }) = mapping.status()? {
            let Some(published) = record.options.of_orchestrator() else { return Ok(()) };
            claimant = Some(Claimant::new(volume, &record, published));
        }
        let is_fenced =
            || self.get(volume).is_ok_and(|found| found.is_some_and(|d| d.state == State::Fenced));
        let result = match mapping.unmap(force, false) {
            // An idle device learns only from this flush that it is fenced. It then has nothing to lose.
            Err(commands::Error::NotFlushed { .. }) if wait_until(FENCE_GRACE, is_fenced) => {
                mapping.unmap(force, false)
            }
            result => result,
        };
        if let Some(claimant) = claimant.filter(|_| result.is_ok()) {
            // Unmapping must not wait for metad. If this fails, unpublishing ends the claim a little later.
            let release =
                move || block_on(async { claimant.release(&claimant.metad(DEFAULT_TIMEOUT)?).await });
            let _ = std::thread::Builder::new().spawn(release);
        }
        match result {
            Err(commands::Error::NotMapped) => Ok(()),
            result => Ok(result?),
        }
    }
}

/// Names become paths and parts of export names.
fn check_name(name: &str, forbidden: &[char]) -> Result<()> {
    match is_valid_name(name) && !name.contains(forbidden) && name.len() <= proto::limits::NAME_MAX {
        true => Ok(()),
        false => Err(Error::other(format!("{name:?} is not a valid name"))),
    }
}

/// Asks metad about an existing device, which may be left over from an earlier publication without knowing it yet.
fn check_not_fenced(mapping: &Mapping, Status { name, record, .. }: &Status) -> Result<()> {
    let Some(published) = record.options.of_orchestrator() else { return Ok(()) };
    let claimant = Claimant::new(name, record, published);
    match block_on(async { claimant.standing(&claimant.metad(QUERY_TIMEOUT)?, 0).await }) {
        Err(problem) if claimant.is_fenced_by(&problem) => {
            mapping.refresh();
            Err(Error::new(ErrorKind::Fenced, format!("its device is fenced: {problem}; unmap it first")))
        }
        // The device keeps working for its users, but its former name may denote another snapshot by now.
        Ok(ref standing) if let Some(name) = &standing.renamed_to => {
            let message = format!("its device shows the snapshot that is now named {name}; unmap it first");
            Err(Error::new(ErrorKind::InUse, message))
        }
        // Without metad, it is safe to return the device. At worst, its requests fail.
        _ => Ok(()),
    }
}

fn check_matches(request: &MapRequest, Status { record, .. }: &Status) -> Result<()> {
    let conflict = match &record.options.published {
        None => "by `blockctl volume attach --device`".into(),
        Some(Published { is_share: true, .. }) => "for the server of a share".into(),
        Some(Published { snapshot: Some(own), .. }) if Some(&own.name) != request.snapshot.as_ref() => {
            format!("as its snapshot {}", own.name)
        }
        Some(Published { snapshot: None, .. }) if request.snapshot.is_some() => "for writing".into(),
        Some(own) if own.host != request.host => format!("for the host name {}", own.host),
        Some(_) => return Ok(()),
    };
    Err(Error::new(ErrorKind::InUse, format!("it is already mapped on this host {conflict}; unmap it first")))
}

fn describe(Status { record, .. }: &Status) -> Device {
    let path = record.device.filter(|_| record.phase != State::Starting).map(kernel_devices::Device::path);
    Device {
        path: path.unwrap_or_default(),
        size: record.size,
        read_only: record.read_only,
        has_overlay: record.options.has_overlay(),
        state: record.phase,
    }
}
