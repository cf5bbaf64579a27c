//! The register and log workloads. Every written block is stamped with its operation's ID, and the `history-checker`
//! crate checks the recorded reads for linearizability.

use crate::faults::schedule::SPACE_WAIT_MS;
use crate::history::History;
use crate::rng::Rng;
use crate::workload::attachment::{Connector, Placement};
use client::nbd_client::{Client, Error};
use history_checker::history::Span;
use history_checker::{OpId, OpKind, Outcome, VolumeNumber};
use load_generator::{BlockContent, Stamp};
use nbd::Errno;
use nbd::client::{Command, Outcome as NbdOutcome};
use proto::limits::BLOCK;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The guests move to another node if a request takes this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// The possible times for which a guest keeps using its old node after a move.
const LINGER_TIMES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(700), Duration::from_secs(3)];
/// The time allowed for requests in flight when the run ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest wait for a completion. `POLL_MAX` is the longest.
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(20);

/// The chunk size of the volumes, in bytes.
pub const CHUNK: u64 = 16 << 20;
pub const CHUNKS: u64 = 4;
const CHUNK_BLOCKS: u64 = CHUNK / 4096;
/// The number of registers per chunk, which fill one extent.
const AREA: u64 = 16;

/// A guest's access pattern.
pub enum Pattern {
    /// Several guests read and write the same few blocks: one extent in each chunk.
    Registers,
    /// Appends, flushes occasionally, and rereads the tail after each reconnect.
    Log { next: u64 },
    /// Reads each of the remaining spans once.
    Everything { remaining: Vec<Span> },
}

impl Pattern {
    /// Returns all registers that the pattern can write.
    pub fn spans(&self) -> Vec<Span> {
        match self {
            Pattern::Registers => {
                (0..CHUNKS).map(|c| Span { first: c * CHUNK_BLOCKS, count: AREA }).collect()
            }
            Pattern::Log { .. } | Pattern::Everything { .. } => {
                (0..CHUNKS * CHUNK_BLOCKS / 64).map(|i| Span { first: i * 64, count: 64 }).collect()
            }
        }
    }

    /// Returns the first request of a connection, which is always a read.
    fn first(&mut self, rng: &mut Rng) -> Option<OpKind> {
        let span = match self {
            Pattern::Registers => rng.pick(&self.spans()),
            Pattern::Log { next } => Span { first: next.saturating_sub(64), count: 64 },
            Pattern::Everything { remaining } => *remaining.last()?,
        };
        Some(OpKind::Read { span })
    }

    fn requeue(&mut self, kind: &OpKind) {
        if let (Pattern::Everything { remaining }, OpKind::Read { span }) = (self, kind) {
            remaining.push(*span);
        }
    }

    /// Returns the next request, or `None` if the pattern is finished. A write stores `value`.
    fn next(&mut self, rng: &mut Rng, value: u64) -> Option<OpKind> {
        let roll = rng.below(100);
        match self {
            Pattern::Registers => Some(register_op(rng, roll, value)),
            Pattern::Log { next } => Some(match roll {
                0..=4 => OpKind::Flush,
                5..=9 => {
                    OpKind::Read { span: Span { first: next.saturating_sub(rng.within(1, 64)), count: 1 } }
                }
                _ => {
                    let count = rng.within(1, 16).min(CHUNKS * CHUNK_BLOCKS - *next);
                    let span = Span { first: *next, count };
                    *next = (*next + count) % (CHUNKS * CHUNK_BLOCKS);
                    OpKind::Write { span, value, fua: roll < 15 }
                }
            }),
            Pattern::Everything { remaining } => remaining.pop().map(|span| OpKind::Read { span }),
        }
    }
}

fn register_op(rng: &mut Rng, roll: u64, value: u64) -> OpKind {
    let area = rng.below(CHUNKS) * CHUNK_BLOCKS;
    let span = match rng.below(10) {
        0 => Span { first: area, count: AREA },
        1..=3 => {
            let first = rng.below(AREA);
            Span { first: area + first, count: rng.within(1, AREA - first) }
        }
        _ => Span { first: area + rng.below(AREA), count: 1 },
    };
    match roll {
        0..=44 => OpKind::Read { span },
        45..=46 => OpKind::Flush,
        47 => OpKind::Zero { span, fua: false },
        _ => OpKind::Write { span, value, fua: roll < 53 },
    }
}

struct InFlight {
    op: OpId,
    kind: OpKind,
    issued: Instant,
}

pub struct Guest<'a> {
    pub connector: Connector<'a>,
    pub workload: &'static str,
    pub number: VolumeNumber,
    /// The ID of this run, which is part of every stamp.
    pub run: u64,
    pub pattern: Pattern,
    /// The maximum number of requests in flight.
    pub depth: usize,
    /// The mean pause between requests.
    pub think: Duration,
    pub rng: Rng,
    pub history: &'a History,
}

impl Guest<'_> {
    pub fn run(mut self) {
        let connector = Connector { ..self.connector };
        connector.connect_loop(|client, placement| {
            let mut in_flight = BTreeMap::new();
            let result = self.work(client, placement, &mut in_flight);
            for request in in_flight.into_values() {
                self.history.record_result(request.op, Outcome::Unknown);
                self.pattern.requeue(&request.kind);
            }
            if let Err(Error::Protocol(how)) = &result {
                self.history.anomaly(format!(
                    "{}: n{} violated the NBD protocol: {how}",
                    self.workload, placement.node
                ));
            }
            result
        });
    }

    /// Issues requests until the guests move, the run ends or the connection fails.
    fn work(
        &mut self,
        client: &mut Client,
        placement: Placement,
        in_flight: &mut BTreeMap<u64, InFlight>,
    ) -> Result<(), Error> {
        let mut linger = None;
        let mut drain = None;
        let mut at = Instant::now();
        let mut first = self.pattern.first(&mut self.rng);
        let mut served = false;
        loop {
            let now = Instant::now();
            let attachment = self.connector.attachment.current();
            if attachment != placement {
                let until = *linger.get_or_insert_with(|| now + self.rng.pick(&LINGER_TIMES));
                if attachment.node == placement.node || now >= until {
                    return Ok(());
                }
            }
            let stopped = self.connector.stopped();
            if stopped && (in_flight.is_empty() || now >= *drain.get_or_insert(now + DRAIN_TIMEOUT)) {
                for request in in_flight.values().filter(|_| attachment == placement) {
                    self.history.anomaly(format!(
                        "{}: {:?} hangs on n{}",
                        self.workload, request.kind, placement.node
                    ));
                }
                return Ok(());
            }
            // Issue nothing else until the first read has completed.
            let free = !stopped && in_flight.len() < if served { self.depth } else { 1 };
            if free && now >= at {
                let kind = first.take();
                if !self.issue(client, placement, kind, in_flight)? {
                    return self.finish(client, placement, in_flight);
                }
                at = now + self.pause();
            }
            let wait = if free { at.clamp(now + POLL_MIN, now + POLL_MAX) } else { now + POLL_MAX };
            if let Some((cookie, result)) = client.next_completion(wait)? {
                let request =
                    in_flight.remove(&cookie).expect("every completion matches a submitted request");
                self.complete(placement, request, result);
                served = true;
            }
            let timeout = if self.history.may_be_full() {
                Duration::from_millis(SPACE_WAIT_MS)
            } else {
                REQUEST_TIMEOUT
            };
            if let Some(request) = in_flight.values().find(|request| request.issued.elapsed() > timeout) {
                if attachment == placement && self.history.must_complete(request.issued) {
                    self.history.anomaly(format!(
                        "{}: {:?} hangs on n{}",
                        self.workload, request.kind, placement.node
                    ));
                }
                self.connector.attachment.move_guests(placement, None);
            }
        }
    }

    fn pause(&mut self) -> Duration {
        let most = u64::try_from(self.think.as_micros()).unwrap_or(0) * 2;
        Duration::from_micros(self.rng.within(0, most))
    }

    /// Issues one request. Returns false if the pattern is finished, in which case the request is a final
    /// flush.
    fn issue(
        &mut self,
        client: &mut Client,
        placement: Placement,
        kind: Option<OpKind>,
        in_flight: &mut BTreeMap<u64, InFlight>,
    ) -> Result<bool, Error> {
        let mut done = false;
        let pattern = &mut self.pattern;
        let rng = &mut self.rng;
        let (op, kind) = self.history.issue(self.number, placement.client, |value| {
            kind.or_else(|| pattern.next(rng, value)).unwrap_or_else(|| {
                done = true;
                OpKind::Flush
            })
        });
        let data = kind.writes().filter(|(_, v)| *v != 0).map(|(span, v)| self.bytes(span, v));
        let cookie = client.submit(command(&kind, data.as_deref().unwrap_or_default()));
        in_flight.insert(cookie, InFlight { op, kind, issued: Instant::now() });
        client.send()?;
        Ok(!done)
    }

    /// Waits for the requests in flight and marks the guest as finished.
    fn finish(
        &mut self,
        client: &mut Client,
        placement: Placement,
        in_flight: &mut BTreeMap<u64, InFlight>,
    ) -> Result<(), Error> {
        let until = Instant::now() + DRAIN_TIMEOUT;
        while !in_flight.is_empty() {
            let (cookie, result) = client.next_completion(until)?.ok_or(Error::Timeout)?;
            let request = in_flight.remove(&cookie).expect("every completion matches a submitted request");
            self.complete(placement, request, result);
        }
        self.connector.stop.store(true, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }

    fn bytes(&self, span: Span, value: u64) -> Vec<u8> {
        let mut data = vec![0; span.registers().count() * BLOCK];
        for (block, bytes) in span.registers().zip(data.as_chunks_mut::<BLOCK>().0) {
            Stamp { run: self.run, offset: block * BLOCK as u64, sequence: value }.fill(bytes);
        }
        data
    }

    fn complete(&mut self, placement: Placement, request: InFlight, result: Result<NbdOutcome, Errno>) {
        let outcome = match (result, &request.kind) {
            (Ok(NbdOutcome::Read(data)), OpKind::Read { span }) => decode_stamps(self.run, *span, &data),
            (Ok(_), _) => Outcome::Done,
            // The guests have moved, so the old attachment is expected to fail.
            (Err(_), _) if self.connector.attachment.current() != placement => Outcome::Unknown,
            (Err(Errno::Shutdown), _) => Outcome::Unknown,
            // The write may have been applied in part.
            (Err(Errno::NoSpace), _) if self.history.may_be_full() => {
                self.history.count("out-of-space errors", 1);
                Outcome::Unknown
            }
            (Err(errno), _) => {
                eprintln!("{}: {errno} from n{} for {:?}", self.workload, placement.node, request.kind);
                Outcome::Failed
            }
        };
        let good = matches!(outcome, Outcome::Done | Outcome::Read(_));
        self.history.record_result(request.op, outcome);
        if good {
            self.history.serves(self.number, placement.client);
            // A result from the old node does not show that the new one is serving.
            if self.connector.attachment.current() == placement {
                self.history.alive(self.workload, request.issued);
            }
        }
    }
}

/// Decodes the stamps in the data of a read.
pub fn decode_stamps(run: u64, span: Span, data: &[u8]) -> Outcome {
    let mut values = Vec::new();
    for (block, bytes) in span.registers().zip(data.as_chunks::<BLOCK>().0) {
        match Stamp::read(bytes, block * BLOCK as u64) {
            BlockContent::Zeroes => values.push(0),
            BlockContent::Stamped(s) if s.run == run => values.push(s.sequence),
            _ => return Outcome::Torn(block),
        }
    }
    Outcome::Read(values)
}

fn command<'a>(kind: &OpKind, data: &'a [u8]) -> Command<'a> {
    let at = |span: &Span| span.first * BLOCK as u64;
    let len = |span: &Span| span.count * BLOCK as u64;
    match kind {
        OpKind::Read { span } => Command::Read {
            offset: at(span),
            len: u32::try_from(len(span)).expect("the request length fits in u32"),
            dont_fragment: false,
        },
        OpKind::Write { span, fua, .. } => Command::Write { offset: at(span), data, fua: *fua },
        OpKind::Zero { span, fua } => {
            Command::WriteZeroes { offset: at(span), len: len(span), fua: *fua, no_hole: false, fast: false }
        }
        OpKind::Flush => Command::Flush,
    }
}
