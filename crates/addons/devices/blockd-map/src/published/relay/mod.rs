//! Serves a device from any storage node, and moves it to another when that one fails.
//!
//! The kernel cannot speak TLS, and must not notice a failover. The relay is therefore an NBD server for the device, on
//! a socket pair, and an NBD client of the node. It keeps each request until the node has completed it, and repeats it
//! on the next connection otherwise. That costs an allocation and a copy per request. It runs in a thread of its own,
//! because the supervisor may block on the device.
//!
//! # Invariants
//!
//! - A request is sent only on a connection whose ticket metad has confirmed after the export was opened. Opening has
//!   fenced the writes of all earlier connections, so a repeated write is never overtaken by its original.
//! - A fenced relay stays fenced, and fails every request that needs the volume.
//! - A connection is given up for its silence only while metad responds, because no other could be made without it.

pub mod device;
mod session;

use super::claim::Claimant;
use super::link::Link;
use crate::overlay::Overlay;
use anyhow::{Context, Result};
use device::Device;
use grpc::v1::MappingState;
use kernel_devices::record::{Phase, Problem, Record};
use session::{End, Notice, Session};
use std::future::pending;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::LocalSet;

/// How long a node may be silent while it has requests. It doubles from the first value to the second while failovers
/// do not help, so that a request that is merely slow can complete, and a blocked volume is disturbed less.
const SILENCE_LIMITS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(80)];

/// The state of the volume, or why it is not connected. It is `None` during the very first attempt.
pub type Status = watch::Receiver<Option<Result<MappingState, Problem>>>;

/// Waits for a state that `status` has not seen yet.
pub async fn next_state(status: &mut Status) -> Result<MappingState, Problem> {
    loop {
        status.changed().await.map_err(|_| Problem::Other("the volume was closed".into()))?;
        if let Some(state) = status.borrow_and_update().clone() {
            return state;
        }
    }
}

enum Order {
    Serve(UnixStream),
    Refresh,
    Close(oneshot::Sender<()>),
}

/// A handle of the relay's thread.
#[derive(Clone)]
pub struct Relay {
    orders: mpsc::UnboundedSender<Order>,
    pub status: Status,
}

impl Relay {
    /// Starts to connect, unless the record says that the device is fenced.
    pub fn start(claimant: Claimant, record: &Record, overlay: Option<Overlay>) -> Result<Relay> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (orders, inbox) = mpsc::unbounded_channel();
        let (reporter, status) = watch::channel(None);
        let size = record.size;
        let phase = record.phase;
        std::thread::Builder::new().name("relay".into()).spawn(move || {
            let upstream = Upstream::Fenced;
            let mut worker = Worker {
                claimant,
                reporter,
                size,
                device: None,
                overlay,
                upstream,
                silence_limit: SILENCE_LIMITS[0],
            };
            match phase {
                Phase::Fenced => worker.report_state(),
                Phase::Starting => worker.connect(None),
                _ => worker.reconnect(None, Problem::Other("blockd-map has restarted".into())),
            }
            LocalSet::new().block_on(&runtime, worker.run(inbox));
        })?;
        Ok(Relay { orders, status })
    }

    /// Returns a socket that leads to an NBD server for the volume. It replaces the previous one.
    pub fn connect(&self) -> Result<UnixStream> {
        let (theirs, ours) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        self.orders.send(Order::Serve(ours)).ok().context("the volume was closed")?;
        Ok(theirs)
    }

    /// Makes the relay ask metad whether the volume has grown, and whether the device is fenced.
    pub fn refresh(&self) {
        let _ = self.orders.send(Order::Refresh);
    }

    /// Closes the volume, which takes at most a second.
    pub fn close(&self) {
        let (done, closed) = oneshot::channel();
        let _ = self.orders.send(Order::Close(done));
        let _ = closed.blocking_recv();
    }
}

enum Upstream {
    Connecting(Pin<Box<dyn Future<Output = Result<Link, Problem>>>>),
    Connected(Box<Session>),
    Fenced,
}

enum Progress {
    Connected(Box<Link>),
    Session(Vec<Notice>),
}

impl Upstream {
    /// Waits for progress. The future may be dropped.
    async fn advance(&mut self) -> Result<Progress, End> {
        match self {
            Upstream::Connecting(link) => Ok(Progress::Connected(Box::new(link.await.map_err(End::Fenced)?))),
            Upstream::Connected(session) => session.advance().await.map(Progress::Session),
            Upstream::Fenced => pending().await,
        }
    }
}

struct Worker {
    claimant: Claimant,
    reporter: watch::Sender<Option<Result<MappingState, Problem>>>,
    /// The size in bytes up to which the node is known to accept requests.
    size: u64,
    device: Option<Device>,
    overlay: Option<Overlay>,
    upstream: Upstream,
    silence_limit: Duration,
}

impl Worker {
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Order>) {
        loop {
            self.take_requests();
            let device = async {
                match &mut self.device {
                    Some(device) => device.transfer().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                is_open = device => if !is_open {
                    self.device = None;
                },
                progress = self.upstream.advance() => self.on_progress(progress),
                order = inbox.recv() => match (order, &mut self.upstream) {
                    (Some(Order::Serve(socket)), _) => self.serve(socket),
                    (Some(Order::Refresh), Upstream::Connected(session)) => session.check_soon(),
                    // A new session begins with a check.
                    (Some(Order::Refresh), _) => {}
                    (Some(Order::Close(done)), _) => return self.close(done).await,
                    (None, _) => return,
                },
            }
        }
    }

    async fn close(self, done: oneshot::Sender<()>) {
        if let Upstream::Connected(session) = self.upstream {
            session.link.disconnect().await;
        }
        let _ = done.send(());
    }

    fn serve(&mut self, socket: UnixStream) {
        let device = Device::new(socket, self.size, self.claimant.is_read_only() && self.overlay.is_none());
        self.device = device.inspect_err(|error| tracing::error!(%error, "cannot serve the device")).ok();
        // The device will repeat the requests of its previous socket, so those must not complete any more.
        if let Upstream::Connected(session) = &self.upstream
            && session.has_requests()
        {
            self.reconnect(None, Problem::Other("the device has reconnected".into()));
        }
    }

    /// Passes the device's new requests on.
    fn take_requests(&mut self) {
        let Some(device) = &mut self.device else { return };
        while let Some(id) = device.next_request() {
            if let Some(result) = self.overlay.as_ref().and_then(|overlay| overlay.absorb(device.command(id)))
            {
                device.complete(id, result);
                continue;
            }
            match &mut self.upstream {
                Upstream::Connected(session) => session.submit(id, device.command(id)),
                Upstream::Connecting(_) => {}
                Upstream::Fenced => device.complete(id, Err(nbd::Errno::Io)),
            }
        }
    }

    fn on_progress(&mut self, progress: Result<Progress, End>) {
        let node =
            if let Upstream::Connected(session) = &self.upstream { Some(session.link.node.id) } else { None };
        match progress {
            Ok(Progress::Connected(link)) => self.begin_session(*link),
            Ok(Progress::Session(notices)) => notices.into_iter().for_each(|notice| self.on_notice(notice)),
            Err(End::Lost(problem)) => self.reconnect(node, problem),
            Err(End::Silent(problem)) => {
                self.silence_limit = (2 * self.silence_limit).min(SILENCE_LIMITS[1]);
                self.reconnect(node, problem);
            }
            Err(End::Fenced(problem)) => self.fence(&problem),
        }
    }

    fn on_notice(&mut self, notice: Notice) {
        match (notice, &mut self.device) {
            (Notice::Grown(size), _) => self.grow(size),
            (Notice::Completed(id, result), Some(device)) => {
                if let Upstream::Connected(session) = &mut self.upstream
                    && device.requests().next() == Some(id)
                {
                    self.silence_limit = SILENCE_LIMITS[0];
                    session.silence_limit = SILENCE_LIMITS[0];
                }
                let result = match &self.overlay {
                    Some(overlay) => result.and_then(|outcome| overlay.patch(device.command(id), outcome)),
                    None => result,
                };
                device.complete(id, result);
            }
            (Notice::Completed(..), None) => {}
        }
    }

    fn connect(&mut self, lost: Option<u32>) {
        let reporter = self.reporter.clone();
        let report = move |problem| drop(reporter.send_replace(Some(Err(problem))));
        self.upstream = Upstream::Connecting(Box::pin(Link::establish(self.claimant.clone(), lost, report)));
    }

    fn reconnect(&mut self, lost: Option<u32>, problem: Problem) {
        self.reporter.send_replace(Some(Err(problem)));
        self.connect(lost);
    }

    fn begin_session(&mut self, link: Link) {
        self.claimant.resume = true;
        let size = link.size;
        let repeated = self.device.iter().flat_map(Device::requests).count();
        tracing::info!(node = link.node.name, address = link.node.nbd_address, repeated, "connected");
        let mut session = Session::new(link, self.claimant.clone(), self.silence_limit);
        if let Some(device) = &self.device {
            device.requests().for_each(|id| session.submit(id, device.command(id)));
        }
        self.upstream = Upstream::Connected(Box::new(session));
        self.grow(size);
    }

    fn grow(&mut self, size: u64) {
        self.size = self.size.max(size);
        if let Some(device) = &mut self.device {
            device.resize(self.size);
        }
        self.report_state();
    }

    fn fence(&mut self, problem: &Problem) {
        tracing::error!(%problem, "the device is fenced");
        if let Upstream::Connected(session) = std::mem::replace(&mut self.upstream, Upstream::Fenced) {
            tokio::task::spawn_local(session.link.disconnect());
        }
        self.report_state();
        if let Some(device) = &mut self.device {
            for id in Vec::from_iter(device.requests()) {
                device.complete(id, Err(nbd::Errno::Io));
            }
        }
    }

    fn report_state(&self) {
        let read_only = self.claimant.is_read_only();
        let fenced = matches!(self.upstream, Upstream::Fenced);
        let state = MappingState { size: self.size, read_only, fenced, ..Default::default() };
        self.reporter.send_replace(Some(Ok(state)));
    }
}
