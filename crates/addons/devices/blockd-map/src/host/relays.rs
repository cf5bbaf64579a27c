//! The relays of the mapping service, which all run in one thread.
//!
//! Each relay has a file, from which the next service continues it at the same address. The kernel keeps a connection
//! open for as long as a share is mounted anywhere on the host, so a relay without one is removed after a while.

use super::connection::{self, Location, RETRY_INTERVAL, Route};
use super::tunnels::Tunnels;
use crate::published::{Metad, Store};
use anyhow::{Context, Result};
use client::control::{Control, DEFAULT_TIMEOUT, Rpc};
use grpc::pki::{Credential, Tls};
use grpc::v1::{LocateSharesRequest, ShareLocations, ShareState, ShowShareRequest};
use kernel_devices::host::shares::{Admission, FIRST_UNPRIVILEGED_PORT, Greeting, Relay, RelayRequest};
use kernel_devices::host::{Error, ErrorKind};
use kernel_devices::record::Problem;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Once, mpsc};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};

/// The directory of the relays' files, within the service's state directory.
const DIRECTORY: &str = "relays";
/// The port of every relay. It is privileged, so no user can take a relay's place while the service restarts. It is
/// also below the ports that the kernel's NFS client uses for itself, and not that of a local NFS server.
const PORT: u16 = 649;
/// The relays have random addresses in 127.64.0.0/10.
const NETWORK: Ipv4Addr = Ipv4Addr::new(127, 64, 0, 0);
const HOST_BITS: u32 = 22;
/// The pause between two questions to the leader. It adds to the pause of a failover.
const LOCATE_INTERVAL: Duration = Duration::from_secs(1);
const LOCATE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a new mount waits for the share's server.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server may refuse a host before that is final. It learns of a new client within a second.
const ADMISSION_DELAY: Duration = Duration::from_secs(4);
/// The time without a connection after which a relay ends. The kernel reconnects at least every five minutes.
const IDLE_LIMIT: Duration = Duration::from_secs(600);

type Order = (RelayRequest, mpsc::Sender<Result<Relay, Error>>);

/// A handle of the relays' thread.
#[derive(Clone, Debug)]
pub struct Relays(UnboundedSender<Order>);

impl Relays {
    /// Starts the thread, which continues the relays of the previous service.
    pub fn start(server: &crate::host::Server) -> Result<Relays> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (orders, mut inbox) = unbounded_channel::<Order>();
        let directory = server.state_dir.join(DIRECTORY);
        let store = server.store();
        let server = server.clone();
        std::thread::Builder::new().name("relays".into()).spawn(move || {
            let hub = Rc::new(Hub {
                server,
                store,
                directory,
                relays: RefCell::default(),
                tunnels: Tunnels::default(),
            });
            LocalSet::new().block_on(&runtime, async {
                hub.resume();
                spawn_local(hub.clone().keep_locating(true));
                spawn_local(hub.clone().keep_locating(false));
                while let Some((request, reply)) = inbox.recv().await {
                    let hub = hub.clone();
                    spawn_local(async move { reply.send(hub.open(request).await).is_ok() });
                }
            });
        })?;
        Ok(Relays(orders))
    }

    /// Returns the relay for a share, once its server has admitted this host.
    pub fn open(&self, request: RelayRequest) -> Result<Relay, Error> {
        let (reply, response) = mpsc::channel();
        let _ = self.0.send((request, reply));
        response.recv().unwrap_or_else(|_| Err(Error::other("the relays have stopped".into())))
    }
}

/// The contents of a relay's file.
#[derive(Serialize, Deserialize)]
struct Record {
    greeting: Greeting,
    address: SocketAddr,
    /// The last known server, which lets the next service continue while the cluster has no leader.
    location: Option<Location>,
}

struct Running {
    greeting: Greeting,
    address: SocketAddr,
    /// Each connection has a receiver.
    route: watch::Sender<Route>,
    used_at: Cell<Instant>,
}

struct Hub {
    server: crate::host::Server,
    store: Store,
    directory: PathBuf,
    relays: RefCell<Vec<Rc<Running>>>,
    tunnels: Tunnels,
}

impl Hub {
    /// Returns a client of the metads, with the orchestrator's credential or else as this host's root.
    fn control(&self, is_attached: bool, timeout: Duration) -> Result<Control> {
        match is_attached {
            true => Ok(self.store.metad(timeout)?.control),
            false => Ok(Control::new(self.server.metad_sockets.clone(), timeout)?),
        }
    }

    /// Reads the current credential, which may have been renewed since the last connection.
    fn credential(&self, greeting: &Greeting) -> Result<Tls> {
        if greeting.host.is_some() {
            return self.store.tls();
        }
        let path = &self.server.host_credential;
        let credential = Credential::load(path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Tls::new(credential.context("this is not a storage host; use the share's floating address")?)?)
    }

    fn save(&self, relay: &Running) -> Result<()> {
        let location = match relay.route.borrow().clone() {
            Route::Server(location) => Some(location),
            Route::Unknown | Route::Detached => None,
        };
        let record = Record { greeting: relay.greeting.clone(), address: relay.address, location };
        let write = || {
            fs::create_dir_all(&self.directory)?;
            os::files::replace(&self.directory, &file_name(relay), serde_json::to_string(&record)?)
        };
        write().with_context(|| format!("cannot write to {}", self.directory.display()))
    }

    fn resume(self: &Rc<Hub>) {
        for (path, record) in records(&self.directory) {
            match record {
                Ok(record) => drop(self.add(record, None)),
                Err(error) => tracing::error!(path = %path.display(), %error, "cannot continue a relay"),
            }
        }
    }

    fn add(self: &Rc<Hub>, record: Record, listener: Option<TcpListener>) -> Rc<Running> {
        // The host's dirty pages may be waiting for this thread. A host without shares need not lock any memory.
        static BECOME_FLUSHER: Once = Once::new();
        BECOME_FLUSHER.call_once(|| {
            if let Err(error) = os::priority::become_io_flusher() {
                tracing::warn!(%error, "not marked as an I/O flusher, which may stall shares when memory is short");
            }
        });
        let Record { greeting, address, location } = record;
        let route = watch::Sender::new(location.map_or(Route::Unknown, Route::Server));
        let relay = Rc::new(Running { greeting, address, route, used_at: Cell::new(Instant::now()) });
        self.relays.borrow_mut().push(relay.clone());
        spawn_local(self.clone().accept(relay.clone(), listener));
        relay
    }

    fn find_or_create(self: &Rc<Hub>, greeting: Greeting) -> Result<Rc<Running>> {
        if let Some(relay) = self.relays.borrow().iter().find(|relay| relay.greeting == greeting) {
            return Ok(relay.clone());
        }
        let address = loop {
            // The lowest bits keep the address apart from those of the network and its broadcast.
            let host = u32::try_from(os::random_u64()? >> (64 - HOST_BITS))? & !3 | 1;
            let address = SocketAddr::from((Ipv4Addr::from_bits(NETWORK.to_bits() | host), PORT));
            if self.relays.borrow().iter().all(|relay| relay.address != address) {
                break address;
            }
        };
        let listener = listen(address).with_context(|| format!("cannot listen on {address}"))?;
        Ok(self.add(Record { greeting, address, location: None }, Some(listener)))
    }

    async fn open(self: &Rc<Hub>, request: RelayRequest) -> Result<Relay, Error> {
        let RelayRequest { share: name, host } = request;
        let unavailable = |error: anyhow::Error| Error::from(Problem::from(error));
        let control = self.control(host.is_some(), DEFAULT_TIMEOUT).map_err(unavailable)?;
        let show = async || {
            let share = control.call(ShowShareRequest { name: name.clone() }, Rpc::show_share).await;
            share.map_err(|error| Error::from(Problem::from(error)))
        };
        let greeting = Greeting { share: show().await?.id, host };
        let tls = self.credential(&greeting).map_err(|error| Error::other(format!("{error:#}")))?;
        let relay = self.find_or_create(greeting).map_err(unavailable)?;
        self.save(&relay).map_err(unavailable)?;

        // The kernel would retry a mount for ever, and could not say why it waits.
        let start = Instant::now();
        let route = relay.route.subscribe();
        loop {
            let current = route.borrow().clone();
            let admission = match current {
                Route::Server(Location { address, .. }) => {
                    self.tunnels.dial(&address, &tls, &relay.greeting).await.map(|(admission, _)| admission)
                }
                Route::Unknown => Ok(Admission::NotServed),
                Route::Detached => Ok(Admission::Refused),
            };
            if let Ok(Admission::Admitted) = admission {
                return Ok(Relay { address: relay.address });
            }
            let share = show().await?;
            let is_refused = matches!(admission, Ok(Admission::Refused)) && start.elapsed() > ADMISSION_DELAY;
            if is_refused || share.state() == ShareState::Unused {
                let fix = match relay.greeting.host {
                    Some(_) => "delete the pod, so that the share is attached again".into(),
                    None => format!("run `blockctl share set {name} --hosts all`, or name the hosts"),
                };
                return Err(Error::new(
                    ErrorKind::NotPublished,
                    format!("it is not given to this host; {fix}"),
                ));
            }
            let has_ended = matches!(share.state(), ShareState::Stopped | ShareState::Failed);
            if has_ended || start.elapsed() > OPEN_TIMEOUT {
                let reason = match admission {
                    Err(error) if !has_ended => format!("{error:#}"),
                    _ => format!("it is not served (state: {})", share.state()),
                };
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    format!("{reason}; see `blockctl share show {name}`"),
                ));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Accepts the kernel's connections, until the relay has been idle for long.
    async fn accept(self: Rc<Hub>, relay: Rc<Running>, listener: Option<TcpListener>) {
        let listener = match listener {
            Some(listener) => listener,
            None => listen_again(relay.address).await,
        };
        while relay.used_at.get().elapsed() < IDLE_LIMIT {
            match timeout(LOCATE_INTERVAL, listener.accept()).await {
                // With `route_localnet`, which kube-proxy sets, a neighbour can send to a loopback address.
                Ok(Ok((client, peer)))
                    if peer.ip().is_loopback() && peer.port() < FIRST_UNPRIVILEGED_PORT =>
                {
                    let _ = client.set_nodelay(true);
                    let hub = self.clone();
                    let greeting = relay.greeting.clone();
                    let route = relay.route.subscribe();
                    spawn_local(async move {
                        connection::forward(&hub.tunnels, client, &greeting, route, || {
                            hub.credential(&greeting)
                        })
                        .await;
                    });
                }
                Ok(Err(_)) => sleep(RETRY_INTERVAL).await,
                Ok(Ok(_)) | Err(_) => {}
            }
            if relay.route.receiver_count() > 0 {
                relay.used_at.set(Instant::now());
            }
        }
        self.relays.borrow_mut().retain(|other| !Rc::ptr_eq(other, &relay));
        let _ = fs::remove_file(self.directory.join(file_name(&relay)));
    }

    /// Follows the servers of the shares that are attached by an orchestrator, or else of the others.
    async fn keep_locating(self: Rc<Hub>, is_attached: bool) {
        let mut control = None;
        let mut was_failing = false;
        loop {
            sleep(LOCATE_INTERVAL).await;
            let error = self.locate(is_attached, &mut control).await.err();
            if !was_failing && let Some(error) = &error {
                tracing::warn!(error = format!("{error:#}"), "cannot ask where the shares are; retrying");
            }
            was_failing = error.is_some();
        }
    }

    /// `cached` is dropped after an error, because the credential may have been replaced.
    async fn locate(&self, is_attached: bool, cached: &mut Option<Control>) -> Result<()> {
        let mut relays = self.relays.borrow().clone();
        relays.retain(|relay| relay.greeting.host.is_some() == is_attached);
        if relays.is_empty() {
            return Ok(());
        }
        let control = cached.take().map_or_else(|| self.control(is_attached, LOCATE_TIMEOUT), Ok)?;
        let mut has_moved = false;
        // All attached shares usually have the same name for this host.
        relays.sort_by(|a, b| a.greeting.host.cmp(&b.greeting.host));
        for relays in relays.chunk_by(|a, b| a.greeting.host == b.greeting.host) {
            let ids = relays.iter().map(|relay| relay.greeting.share).collect();
            let host = relays[0].greeting.host.clone().unwrap_or_default();
            let found = control.call(LocateSharesRequest { ids, host }, Rpc::locate_shares).await?;
            for relay in relays {
                has_moved |= self.update_route(relay, &found);
            }
        }
        let metad = Metad { control };
        if is_attached && has_moved {
            // A mount can outlive all the metads that the credential names.
            self.store.learn_metads(&metad).await;
        }
        *cached = Some(metad.control);
        Ok(())
    }

    /// Applies the leader's response to a relay. Returns whether its route has changed.
    fn update_route(&self, relay: &Running, found: &ShareLocations) -> bool {
        let share = relay.greeting.share;
        let previous = relay.route.borrow().clone();
        let route = match found.shares.iter().find(|own| own.id == share) {
            _ if found.detached.contains(&share) => Route::Detached,
            Some(own) => Route::Server(Location { round: own.round, address: own.address.clone() }),
            None if previous == Route::Detached => Route::Unknown,
            // The last known server may still be running.
            None => return false,
        };
        if route == previous {
            return false;
        }
        tracing::info!(share, ?route, "the route to a share has changed");
        relay.route.send_replace(route);
        if let Err(error) = self.save(relay) {
            tracing::warn!(error = format!("{error:#}"), "cannot record the server of a share");
        }
        true
    }
}

fn records(directory: &Path) -> Vec<(PathBuf, Result<Record>)> {
    let files = directory.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let load = |path: &Path| Ok(serde_json::from_str(&fs::read_to_string(path)?)?);
    let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "json"));
    files.map(|path| (path.clone(), load(&path))).collect()
}

/// Returns the greeting of each relay of the service with this state directory, even if that is not running.
pub fn recorded_greetings(state_dir: &Path) -> Vec<Greeting> {
    let records = records(&state_dir.join(DIRECTORY)).into_iter().filter_map(|(_, record)| record.ok());
    records.map(|record| record.greeting).collect()
}

fn file_name(relay: &Running) -> String {
    format!("{}.json", relay.address.ip())
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(128)
}

/// Waits until the previous service has released the address of a relay.
async fn listen_again(address: SocketAddr) -> TcpListener {
    let mut has_warned = false;
    loop {
        match listen(address) {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(%address, %error, "cannot continue a relay yet");
            }
            Err(_) => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
}
