//! Keeps the errors of a volume from its device, for the server of a share.
//!
//! A file system that gets an error from its device passes it on to its clients, and may stop for good. Neither is right
//! if the volume is only fenced or out of space: the clients will repeat their requests to the next server, or can wait.
//! This NBD proxy therefore repeats a failed request until it succeeds, or until the device is removed. That costs an
//! allocation and a copy per request.
//!
//! The proxy also reads one sector twice a second, and records in a file when its last successful read began. That proves
//! that the device still had the volume. A read of the device would prove the same, but may wait for long behind the file
//! system's writes. For the same reason, the proxy keeps only a few requests in flight.
//!
//! One proxy serves one connection. When blockd goes away, the proxy ends, and the device reconnects as usual.

use super::duplex::Duplex;
use super::link::{exchange, negotiate};
use super::relay::device::Device;
use anyhow::{Context, Result, bail};
use kernel_devices::boot_time;
use nbd::client::{Client, Command, Event, Goal, Options, Outcome};
use nbd::{BLOCK_SIZES, Errno, RequestId};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The size that the proxy announces. The volume may grow at any time, so only blockd checks the range of a request.
const UNLIMITED: u64 = 1 << 62;

const PROOF_INTERVAL: Duration = Duration::from_millis(500);
/// The limits on the requests in flight. Even at a volume's lowest I/O limits, they complete within a second.
const WINDOW_REQUESTS: usize = 64;
const WINDOW_BYTES: usize = 4 << 20;
const FIRST_SECTOR: Command<'static> =
    Command::Read { offset: 0, len: BLOCK_SIZES.min, dont_fragment: false };

/// Opens `export` over `upstream`, and returns a socket that leads to a proxy for it. `proof` is the path of its file.
pub fn interpose(upstream: UnixStream, export: &str, proof: &Path) -> Result<UnixStream> {
    let mut options = File::options();
    let proof =
        options.write(true).create(true).truncate(false).open(proof).context("cannot record reads")?;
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
            proof,
            next_proof: Some(Instant::now()),
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            bytes_in_flight: 0,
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
    /// Proves that the device had the volume at this [`boot_time`].
    Proof(Duration),
}

struct Proxy {
    device: Device,
    socket: Duplex<tokio::net::UnixStream>,
    protocol: Client,
    proof: File,
    /// `None` while a read for the proof is in flight.
    next_proof: Option<Instant>,
    /// The requests that do not fit into the window yet.
    waiting: VecDeque<RequestId>,
    /// The requests to blockd, by cookie.
    in_flight: BTreeMap<u64, Purpose>,
    bytes_in_flight: usize,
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
            self.waiting.extend(std::iter::from_fn(|| self.device.next_request()));
            self.send_due();
            let due = self.held.front().map(|(due, _)| *due).into_iter().chain(self.next_proof).min();
            tokio::select! {
                is_open = self.device.transfer() => if !is_open {
                    return Ok(());
                },
                received = exchange(&mut self.socket, &mut self.protocol) => {
                    received?;
                    self.take_replies()?;
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    fn send_due(&mut self) {
        let now = Instant::now();
        if self.next_proof.take_if(|due| *due <= now).is_some() {
            self.in_flight.insert(self.protocol.submit(FIRST_SECTOR), Purpose::Proof(boot_time()));
        }
        while let Some((_, id)) = self.held.pop_front_if(|(due, _)| *due <= now) {
            self.waiting.push_back(id);
        }
        while self.in_flight.len() < WINDOW_REQUESTS
            && self.bytes_in_flight < WINDOW_BYTES
            && let Some(id) = self.waiting.pop_front()
        {
            self.bytes_in_flight += self.payload_bytes(id);
            self.in_flight.insert(self.protocol.submit(self.device.command(id)), Purpose::Request(id));
        }
    }

    fn payload_bytes(&self, id: RequestId) -> usize {
        match self.device.command(id) {
            Command::Read { len, .. } => len as usize,
            Command::Write { data, .. } => data.len(),
            _ => 0,
        }
    }

    fn take_replies(&mut self) -> Result<()> {
        while let Some(event) = self.protocol.poll() {
            let Event::Completed { cookie, result } = event else { bail!("unexpected reply: {event:?}") };
            let purpose = self.in_flight.remove(&cookie).context("a reply has an unknown cookie")?;
            if result == Err(Errno::Shutdown) {
                bail!("blockd has closed the volume");
            }
            if let Purpose::Request(id) = purpose {
                self.bytes_in_flight -= self.payload_bytes(id);
            }
            self.on_reply(purpose, result);
        }
        Ok(())
    }

    fn on_reply(&mut self, purpose: Purpose, result: Result<Outcome, Errno>) {
        match (purpose, result) {
            (Purpose::Proof(started), result) => {
                self.next_proof = Some(Instant::now() + PROOF_INTERVAL);
                if result.is_ok() {
                    let micros = u64::try_from(started.as_micros()).unwrap_or(0).to_le_bytes();
                    // Without the file, the server relies on its own reads.
                    let _ = self.proof.write_all_at([micros, micros].as_flattened(), 0);
                }
            }
            (Purpose::Request(id), Err(Errno::Io))
                if matches!(self.device.command(id), Command::Read { .. }) =>
            {
                self.in_flight.insert(self.protocol.submit(FIRST_SECTOR), Purpose::Probe(id));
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
