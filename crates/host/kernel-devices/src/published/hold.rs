//! Keeps the errors of a volume from its device, for the server of a share.
//!
//! A file system that gets an error from its device passes it on to its clients, and may stop for good. Neither is right
//! if the volume is only fenced or out of space: the clients will repeat their requests to the next server, or can wait.
//! This NBD proxy therefore repeats a failed request until it succeeds, or until the device is removed. That costs an
//! allocation and a copy per request.
//!
//! One proxy serves one connection. When blockd goes away, the proxy ends, and the device reconnects as usual.

use super::duplex::Duplex;
use super::link::{exchange, negotiate};
use super::relay::device::Device;
use anyhow::{Context, Result, bail};
use nbd::client::{Client, Command, Event, Goal, Options, Outcome};
use nbd::{BLOCK_SIZES, Errno, RequestId};
use std::collections::{BTreeMap, VecDeque};
use std::os::unix::net::UnixStream;
use std::time::Duration;
use tokio::time::Instant;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The size that the proxy announces. The volume may grow at any time, so only blockd checks the range of a request.
const UNLIMITED: u64 = 1 << 62;

/// Opens `export` over `upstream`, and returns a socket that leads to a proxy for it.
pub fn interpose(upstream: UnixStream, export: &str) -> Result<UnixStream> {
    let (theirs, ours) = UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    upstream.set_nonblocking(true)?;
    let options = Options { export: export.into(), goal: Goal::Go, mode: nbd::Mode::Simple, context: None };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let serve = async move {
        let mut proxy = Proxy {
            device: Device::new(ours, UNLIMITED, false)?,
            socket: Duplex::new(tokio::net::UnixStream::from_std(upstream)?),
            protocol: Client::new(options),
            in_flight: BTreeMap::new(),
            held: VecDeque::new(),
            is_holding: false,
        };
        proxy.run().await
    };
    std::thread::Builder::new().name("hold".into()).spawn(move || {
        if let Err(error) = runtime.block_on(serve) {
            tracing::info!(error = format!("{error:#}"), "the connection to blockd has ended");
        }
    })?;
    Ok(theirs)
}

#[derive(Clone, Copy)]
enum Purpose {
    Request(RequestId),
    /// Finds out whether this read has failed because its data is lost, or because the device is fenced.
    Probe(RequestId),
}

struct Proxy {
    device: Device,
    socket: Duplex<tokio::net::UnixStream>,
    protocol: Client,
    /// The requests to blockd, by cookie.
    in_flight: BTreeMap<u64, Purpose>,
    /// The failed requests, in the order in which they are repeated.
    held: VecDeque<(Instant, RequestId)>,
    /// Whether the current series of failures has been logged.
    is_holding: bool,
}

impl Proxy {
    async fn run(&mut self) -> Result<()> {
        let Event::Ready(_) = negotiate(&mut self.socket, &mut self.protocol).await? else {
            bail!("blockd has not opened the volume")
        };
        loop {
            while let Some(id) = self.device.next_request() {
                self.send(id);
            }
            let due = self.held.front().map(|(due, _)| *due);
            tokio::select! {
                is_open = self.device.transfer() => if !is_open {
                    return Ok(());
                },
                received = exchange(&mut self.socket, &mut self.protocol) => {
                    received?;
                    self.take_replies()?;
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    let (_, id) = self.held.pop_front().expect("a request is due");
                    self.send(id);
                }
            }
        }
    }

    fn send(&mut self, id: RequestId) {
        self.in_flight.insert(self.protocol.submit(self.device.command(id)), Purpose::Request(id));
    }

    fn take_replies(&mut self) -> Result<()> {
        while let Some(event) = self.protocol.poll() {
            let Event::Completed { cookie, result } = event else { bail!("unexpected reply: {event:?}") };
            let purpose = self.in_flight.remove(&cookie).context("a reply has an unknown cookie")?;
            if result == Err(Errno::Shutdown) {
                bail!("blockd has closed the volume");
            }
            self.on_reply(purpose, result);
        }
        Ok(())
    }

    fn on_reply(&mut self, purpose: Purpose, result: Result<Outcome, Errno>) {
        match (purpose, result) {
            (Purpose::Request(id), Err(Errno::Io))
                if matches!(self.device.command(id), Command::Read { .. }) =>
            {
                let probe = Command::Read { offset: 0, len: BLOCK_SIZES.min, dont_fragment: false };
                self.in_flight.insert(self.protocol.submit(probe), Purpose::Probe(id));
            }
            // A fenced device fails every request, so this read has met lost data. Waiting would not bring that back.
            (Purpose::Probe(id), Ok(_)) => self.device.complete(id, Err(Errno::Io)),
            (Purpose::Probe(id), Err(errno))
            | (Purpose::Request(id), Err(errno @ (Errno::Io | Errno::NoSpace))) => {
                if !std::mem::replace(&mut self.is_holding, true) {
                    tracing::warn!(%errno, "holding the requests that the volume fails");
                }
                self.held.push_back((Instant::now() + RETRY_INTERVAL, id));
            }
            (Purpose::Request(id), result) => {
                self.is_holding &= !self.held.is_empty();
                self.device.complete(id, result);
            }
        }
    }
}
