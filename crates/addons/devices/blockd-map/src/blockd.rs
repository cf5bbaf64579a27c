//! The mapper's connections to blockd: blocking calls to its admin socket, and NBD connections.

use crate::published::{self, Relay};
use anyhow::{Context, Result, anyhow, ensure};
use client::nbd_client::{Client, Settings};
use grpc::v1::blockd_devices_client::BlockdDevicesClient;
use grpc::v1::{self, MappingState};
use kernel_devices::record::Problem;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

const CLOSE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The source of the changes of an open volume.
pub enum Changes {
    Blockd(Box<Streaming<MappingState>>),
    Relay(published::Status),
}

/// The calls of `devices.proto` for one mapping. All but [`Blockd::close`] end early when the mapper must stop.
///
/// There are no timeouts or keepalives. A blockd that is frozen still has the volume open, so waiting is correct.
pub struct Blockd {
    client: BlockdDevicesClient<Channel>,
    runtime: Runtime,
    socket: PathBuf,
    id: u64,
    stop: watch::Receiver<bool>,
}

impl Blockd {
    /// Prepares a client that connects, and reconnects, when it is used.
    pub fn new(socket: &Path, id: u64, stop: watch::Receiver<bool>) -> Result<Blockd> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
        let client = runtime.block_on(async { BlockdDevicesClient::new(endpoint.connect_lazy()) });
        Ok(Blockd { client, runtime, socket: socket.into(), id, stop })
    }

    pub fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    /// Runs `future`, unless the mapper must stop first.
    pub fn wait<T>(&self, future: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
        let mut stop = self.stop.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => Err(Problem::Other("blockd-map is stopping".into())),
                result = future => result,
            }
        })
    }

    fn unless_stopped<T>(&self, future: impl Future<Output = Result<T, Status>>) -> Result<T, Problem> {
        self.wait(async { future.await.map_err(|status| to_problem(&status)) })
    }

    /// Sleeps for `duration`, or until the mapper must stop.
    pub fn pause(&self, duration: Duration) {
        let _ = self.unless_stopped(async {
            tokio::time::sleep(duration).await;
            Ok(())
        });
    }

    /// Opens the volume, and returns its state and the stream of changes.
    pub fn open(&self, volume: &str) -> Result<(MappingState, Changes), Problem> {
        let request = v1::OpenMappingRequest { id: self.id, volume: volume.into() };
        self.unless_stopped(async {
            let mut stream = self.client.clone().open_mapping(request).await?.into_inner();
            Ok((next_state(&mut stream).await?, Changes::Blockd(Box::new(stream))))
        })
    }

    /// Waits for a change of the volume's state. Fails if blockd has gone away.
    pub fn next_change(
        &self,
        changes: &mut Changes,
        timeout: Duration,
    ) -> Result<Option<MappingState>, Problem> {
        let next = async {
            match changes {
                Changes::Blockd(stream) => next_state(stream).await.map_err(|status| to_problem(&status)),
                Changes::Relay(status) => published::next_state(status).await,
            }
        };
        self.wait(async { tokio::time::timeout(timeout, next).await.ok().transpose() })
    }

    pub fn serve_ublk(&self, index: u32, queue_depth: u16) -> Result<()> {
        let request = v1::ServeUblkRequest { id: self.id, index, queue_depth: queue_depth.into() };
        let served = self.unless_stopped(self.client.clone().serve_ublk(request));
        served.map(drop).map_err(|problem| anyhow!("{problem}"))
    }

    /// Returns when blockd has closed the volume or is not running. Otherwise it would stay attached without a device.
    pub fn close(&self) {
        let request = v1::CloseMappingRequest { id: self.id };
        while let Err(status) = self.runtime.block_on(self.client.clone().close_mapping(request))
            && UnixStream::connect(&self.socket).is_ok()
        {
            tracing::warn!(error = grpc::error::root_cause(&status), "cannot close the volume; retrying");
            std::thread::sleep(CLOSE_RETRY_INTERVAL);
        }
    }
}

fn to_problem(status: &Status) -> Problem {
    match grpc::error::detail(status) {
        Some(detail) => detail.into(),
        None => Problem::Other(format!("blockd: {}", grpc::error::root_cause(status))),
    }
}

async fn next_state(stream: &mut Streaming<MappingState>) -> Result<MappingState, Status> {
    stream.message().await?.ok_or_else(|| Status::unavailable("the volume was closed"))
}

/// Makes the mapping's NBD connections, and keeps a duplicate of the latest socket so that any thread can shut it down.
pub struct Connector {
    volume: String,
    label: String,
    /// If set, the connections pass through [`published::hold`], which records its reads in this file.
    proof: Option<PathBuf>,
    state: Mutex<ConnectorState>,
}

#[derive(Default)]
struct ConnectorState {
    /// blockd's NBD socket, while the mapping is open. Connecting at other times would make systemd start a blockd
    /// that the administrator has stopped.
    address: Option<PathBuf>,
    /// Takes the place of blockd in a remote mapping, once that has been opened.
    relay: Option<Relay>,
    latest: Option<UnixStream>,
    aborted: bool,
}

impl Connector {
    pub fn new(volume: &str, label: String, proof: Option<PathBuf>) -> Connector {
        Connector { volume: volume.into(), label, proof, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, ConnectorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_address(&self, address: Option<PathBuf>) {
        self.state().address = address;
    }

    pub fn relay(&self) -> Option<Relay> {
        self.state().relay.clone()
    }

    /// Returns the relay, and first calls `start` if there is none.
    pub fn relay_or(&self, start: impl FnOnce() -> Result<Relay>) -> Result<Relay> {
        let relay = self.relay().map_or_else(start, Ok)?;
        self.state().relay = Some(relay.clone());
        Ok(relay)
    }

    /// Connects a socket whose own address tells blockd that it belongs to this mapping.
    fn dial(&self) -> Result<UnixStream> {
        let address = self.state().address.clone().context("blockd is away")?;
        let socket =
            rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        // The kernel keeps the previous socket, and with it the previous address, until it gets this one.
        let own = format!("{}-{:016x}", self.label, os::random_u64()?);
        rustix::net::bind(&socket, &SocketAddrUnix::new_abstract_name(own.as_bytes())?)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(&address)?)
            .with_context(|| format!("cannot connect to {}", address.display()))?;
        Ok(socket.into())
    }

    /// Opens the volume over a new connection.
    pub fn connect(&self, settings: Settings) -> Result<Client> {
        let mut socket = self.relay().map_or_else(|| self.dial(), |relay| relay.connect())?;
        if let Some(proof) = &self.proof {
            socket = published::hold::interpose(socket, &self.volume, proof)?;
        }
        {
            let mut state = self.state();
            ensure!(!state.aborted, "the device is being removed");
            state.latest = Some(socket.try_clone()?);
        }
        Client::over(socket, &self.volume, settings)
            .context("NBD handshake")
            .inspect_err(|_| self.state().latest = None)
    }

    /// Returns the latest socket, unless one of its ends has shut it down. It is valid until the next connection.
    pub fn live_socket(&self) -> Option<RawFd> {
        let state = self.state();
        let socket = state.latest.as_ref()?;
        let hang_ups =
            rustix::event::poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default()));
        (hang_ups != Ok(1)).then(|| socket.as_raw_fd())
    }

    /// Breaks the connection and prevents further ones, which unblocks any thread that is waiting for blockd.
    pub fn abort(&self) {
        let mut state = self.state();
        state.aborted = true;
        if let Some(socket) = &state.latest {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    pub fn is_aborted(&self) -> bool {
        self.state().aborted
    }
}
