//! The load generator: keeps random writes in flight, flushes periodically, and logs every event.
//!
//! Invariants:
//!
//! - No two writes in flight overlap, so each block has a well-defined newest acknowledged write.
//! - A request's log line reaches the kernel before the request reaches the socket.
//! - A write without a reply keeps an unknown outcome. It is never resent.

use crate::histogram::Histogram;
use crate::log::{Line, Writer};
use crate::stamp::Stamp;
use client::nbd_client::{Client, Completion, Error, Settings};
use client::uri::Uri;
use nbd::client::Command;
use proto::limits::BLOCK;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The length of the longest write, in blocks.
const WRITE_BLOCKS_MAX: u64 = 16;
/// Each write whose sequence number is a multiple of this has FUA (force unit access) set.
const FUA_EVERY: u64 = 64;
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// The time to wait for outstanding replies after the run's duration has passed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The export to write to.
    pub uri: Uri,
    /// The log file to create or append to.
    pub log: PathBuf,
    /// How long to keep trying to connect, initially and after each lost connection. `None` means no retries.
    pub reconnect: Option<Duration>,
    /// The number of writes in flight. 0 is treated as 1.
    pub depth: usize,
    /// How long to submit new writes.
    pub run_for: Duration,
    /// The interval between flushes.
    pub flush_every: Duration,
    /// Restricts writes to this many bytes at the start of the volume.
    pub span: Option<u64>,
    /// The seed for the offsets and sizes of writes. `None` picks a random one.
    pub seed: Option<u64>,
    /// The options of the NBD connection.
    pub settings: Settings,
}

impl Options {
    /// Returns the default options of `blockctl load`.
    #[must_use]
    pub fn new(uri: Uri, log: impl Into<PathBuf>) -> Options {
        Options {
            uri,
            log: log.into(),
            reconnect: None,
            depth: 32,
            run_for: Duration::from_secs(10),
            flush_every: Duration::from_millis(250),
            span: None,
            seed: None,
            settings: Settings::default(),
        }
    }
}

/// A failure that prevented a run from producing a [`Report`].
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The first connection failed.
    #[error("cannot connect to {uri}: {source}")]
    Connect {
        /// The export's URI.
        uri: String,
        /// The error of the last attempt.
        source: Error,
    },
    /// The log could not be written.
    #[error("cannot write the log: {0}")]
    Log(#[from] std::io::Error),
    /// The volume, whose size in bytes is given, or the span has less than one block.
    #[error("the volume ({0} bytes) or the span is smaller than one 4 KiB block")]
    TooSmall(u64),
}

/// The statistics of a run. Fields that end in `_us` are in microseconds.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Report {
    /// The number of acknowledged writes.
    pub writes: u64,
    /// The total size of the acknowledged writes.
    pub bytes: u64,
    /// The number of completed flushes.
    pub flushes: u64,
    /// The number of writes and flushes that failed.
    pub errors: u64,
    /// The message of the first failure.
    pub first_error: Option<String>,
    /// The number of writes with an unknown outcome: they failed, got no reply, or lost their connection.
    pub unknown: u64,
    /// The number of successful reconnections.
    pub reconnects: u64,
    /// The last error, if the run ended because it could not reconnect.
    pub connection_error: Option<String>,
    /// The duration of the run.
    pub elapsed_us: u64,
    /// The longest time without any completion.
    pub longest_gap_us: u64,
    /// The time from the start of the run to the end of that gap.
    pub longest_gap_ended_us: u64,
    /// The highest latency of any write or flush.
    pub longest_us: u64,
    /// The median write latency.
    pub p50_us: u64,
    /// The 99th percentile of write latency.
    pub p99_us: u64,
    /// The highest write latency.
    pub max_us: u64,
    /// Acknowledged writes per second.
    pub iops: u64,
}

impl Report {
    /// Returns whether the run wrote anything and had no errors. A successful reconnection is not an error.
    #[must_use]
    pub fn ok(&self) -> bool {
        self.errors == 0 && self.connection_error.is_none() && self.writes > 0
    }
}

enum Request {
    Write { sequence: u64, offset: u64, len: u64, sent: Instant },
    Flush { number: u64, sent: Instant },
}

struct Runner<'a> {
    options: &'a Options,
    client: Option<Client>,
    log: Writer,
    run: u64,
    /// The number of blocks at the start of the volume that the run may write.
    blocks: u64,
    rng: Xoshiro256PlusPlus,
    sequence: u64,
    /// The requests in flight, by NBD cookie.
    in_flight: BTreeMap<u64, Request>,
    /// The first and last block of each write in flight.
    locked_ranges: BTreeMap<u64, u64>,
    buffer: Vec<u8>,
    start: Instant,
    last_completion: Instant,
    last_flush: Instant,
    flushing: bool,
    latency: Histogram,
    report: Report,
}

/// Generates load until the duration has passed, or the connection is lost and cannot be restored.
///
/// # Errors
///
/// Fails if the run cannot start or its log cannot be written. Failed requests are counted in the report
/// instead.
pub fn run(options: &Options) -> Result<Report, LoadError> {
    run_while(options, &mut |_| true)
}

/// Like [`run()`], but also stops submitting writes once `proceed` returns false. `proceed` gets the counters so far,
/// after each batch of replies, or after 100 ms without one.
///
/// # Errors
///
/// Fails like [`run()`].
pub fn run_while(options: &Options, proceed: &mut dyn FnMut(&Report) -> bool) -> Result<Report, LoadError> {
    let client = first_connection(options)?;
    let size = client.size();
    let blocks = options.span.map_or(size, |s| s.min(size)) / BLOCK as u64;
    if blocks == 0 {
        return Err(LoadError::TooSmall(size));
    }
    let run = getrandom::u64().expect("the operating system provides random bytes");
    let now = Instant::now();
    let mut runner = Runner {
        log: Writer::begin(&options.log, run, size)?,
        options,
        client: Some(client),
        run,
        blocks,
        rng: Xoshiro256PlusPlus::seed_from_u64(options.seed.unwrap_or(run)),
        sequence: 0,
        in_flight: BTreeMap::new(),
        locked_ranges: BTreeMap::new(),
        buffer: vec![0; BLOCK * usize::try_from(WRITE_BLOCKS_MAX).expect("a small constant")],
        start: now,
        last_completion: now,
        last_flush: now,
        flushing: false,
        latency: Histogram::default(),
        report: Report::default(),
    };
    runner.log.append(Line::Connected);
    runner.generate(proceed)?;
    Ok(runner.finish()?)
}

/// Returns `start + span`, with `span` capped at a century to avoid overflow.
fn deadline_after(start: Instant, span: Duration) -> Instant {
    start + span.min(Duration::from_secs(100 * 365 * 86_400))
}

/// Opens the first connection. With `reconnect`, it is retried too.
fn first_connection(options: &Options) -> Result<Client, LoadError> {
    let deadline = deadline_after(Instant::now(), options.reconnect.unwrap_or_default());
    loop {
        match Client::connect(&options.uri, options.settings) {
            Ok(client) => return Ok(client),
            Err(_) if Instant::now() < deadline => std::thread::sleep(RECONNECT_INTERVAL),
            Err(source) => return Err(LoadError::Connect { uri: options.uri.to_string(), source }),
        }
    }
}

impl Runner<'_> {
    fn generate(&mut self, proceed: &mut dyn FnMut(&Report) -> bool) -> std::io::Result<()> {
        let mut end = deadline_after(self.start, self.options.run_for);
        while self.report.connection_error.is_none() && (Instant::now() < end || !self.in_flight.is_empty()) {
            if Instant::now() < end {
                self.fill_queue();
            } else if Instant::now() > end + DRAIN_TIMEOUT {
                break;
            }
            self.log.sync()?;
            self.poll().or_else(|error| self.reconnect(&error))?;
            if !proceed(&self.report) {
                end = end.min(Instant::now());
            }
        }
        // A run that ends normally finishes with a flush, so that all of its acknowledged writes are durable.
        if self.report.connection_error.is_none() && self.in_flight.is_empty() {
            self.flush();
            self.log.sync()?;
            while !self.in_flight.is_empty()
                && self.report.connection_error.is_none()
                && Instant::now() < end + DRAIN_TIMEOUT
            {
                self.poll().or_else(|error| self.reconnect(&error))?;
            }
        }
        Ok(())
    }

    /// Sends the submitted requests, waits briefly for a completion, and processes all that have arrived.
    fn poll(&mut self) -> Result<(), Error> {
        let Some(client) = &mut self.client else { return Ok(()) };
        client.send()?;
        let mut next = client.next_completion(Instant::now() + Duration::from_millis(100))?;
        while let Some(completion) = next {
            self.complete(completion);
            next = self.client.as_mut().map_or(Ok(None), Client::poll_completion)?;
        }
        Ok(())
    }

    /// Submits a flush if one is due, and writes until the queue is full. The attempts are limited, because a
    /// small volume may have no free range left.
    fn fill_queue(&mut self) {
        if self.last_flush.elapsed() >= self.options.flush_every && !self.flushing {
            self.flush();
        }
        let writes = self.options.depth.max(1);
        let mut tries = 4 * writes;
        while self.locked_ranges.len() < writes && tries > 0 {
            tries -= 1;
            self.write();
        }
    }

    /// Submits a write at a random offset, unless it would overlap a write in flight.
    fn write(&mut self) {
        let max_blocks = WRITE_BLOCKS_MAX.min(self.blocks);
        // Half of the writes are single blocks, as is typical for guests.
        let count = if self.rng.random() { 1 } else { self.rng.random_range(1..=max_blocks) };
        let first = self.rng.random_range(0..=self.blocks - count);
        let last = first + count - 1;
        let before = self.locked_ranges.range(..=last).next_back();
        if before.is_some_and(|(_, &locked_end)| locked_end >= first) {
            return;
        }
        let Some(client) = &mut self.client else { return };
        self.sequence += 1;
        let sequence = self.sequence;
        let offset = first * BLOCK as u64;
        let len = count * BLOCK as u64;
        let data = &mut self.buffer[..usize::try_from(len).expect("a write has at most 64 KiB")];
        for (i, block) in data.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
            Stamp { run: self.run, offset: offset + (i * BLOCK) as u64, sequence }.fill(block);
        }
        let fua = sequence.is_multiple_of(FUA_EVERY);
        self.log.append(Line::Sent { sequence, offset, len, fua });
        let cookie = client.submit(Command::Write { offset, data, fua });
        self.locked_ranges.insert(first, last);
        self.in_flight.insert(cookie, Request::Write { sequence, offset, len, sent: Instant::now() });
    }

    fn flush(&mut self) {
        let Some(client) = &mut self.client else { return };
        self.sequence += 1;
        let number = self.sequence;
        self.log.append(Line::FlushSent { number });
        let cookie = client.submit(Command::Flush);
        self.in_flight.insert(cookie, Request::Flush { number, sent: Instant::now() });
        self.flushing = true;
        self.last_flush = Instant::now();
    }

    fn complete(&mut self, (cookie, result): Completion) {
        let now = Instant::now();
        self.record_gap(now);
        let error = result.err().map(|e| (u64::from(e.code()), e));
        match (self.in_flight.remove(&cookie), &error) {
            (Some(Request::Write { sequence, offset, len, sent }), None) => {
                self.log.append(Line::Acknowledged { sequence });
                self.locked_ranges.remove(&(offset / BLOCK as u64));
                self.latency.add(now - sent);
                self.report.writes = self.latency.count();
                self.report.longest_us = self.report.longest_us.max(micros(now - sent));
                self.report.bytes += len;
            }
            (Some(Request::Write { sequence, offset, .. }), Some((errno, _))) => {
                self.log.append(Line::Failed { sequence, errno: *errno });
                self.locked_ranges.remove(&(offset / BLOCK as u64));
                self.report.unknown += 1;
            }
            (Some(Request::Flush { number, sent }), None) => {
                self.report.longest_us = self.report.longest_us.max(micros(now - sent));
                self.log.append(Line::FlushDone { number });
                self.flushing = false;
                self.report.flushes += 1;
            }
            (Some(Request::Flush { number, .. }), Some((errno, _))) => {
                self.log.append(Line::FlushFailed { number, errno: *errno });
                self.flushing = false;
            }
            (None, _) => unreachable!("the NBD client only completes submitted requests"),
        }
        if let Some((_, e)) = error {
            self.report.errors += 1;
            self.report.first_error.get_or_insert_with(|| e.to_string());
        }
    }

    fn record_gap(&mut self, now: Instant) {
        let gap = micros(now - self.last_completion);
        if gap > self.report.longest_gap_us {
            self.report.longest_gap_us = gap;
            self.report.longest_gap_ended_us = micros(now - self.start);
        }
        self.last_completion = now;
    }

    /// Handles a lost connection: counts the writes in flight as unknown, and reconnects if that is enabled.
    fn reconnect(&mut self, error: &Error) -> std::io::Result<()> {
        self.client = None;
        self.log.append(Line::Disconnected);
        self.log.sync()?;
        self.report.unknown += self.locked_ranges.len() as u64;
        self.in_flight.clear();
        self.locked_ranges.clear();
        self.flushing = false;
        let deadline = deadline_after(Instant::now(), self.options.reconnect.unwrap_or_default());
        let mut last = error.to_string();
        while Instant::now() < deadline {
            match Client::connect(&self.options.uri, self.options.settings) {
                Ok(client) => {
                    self.client = Some(client);
                    self.report.reconnects += 1;
                    self.log.append(Line::Connected);
                    return Ok(());
                }
                Err(e) => last = e.to_string(),
            }
            std::thread::sleep(RECONNECT_INTERVAL);
        }
        self.report.connection_error = Some(last);
        Ok(())
    }

    fn finish(mut self) -> std::io::Result<Report> {
        let now = Instant::now();
        if self.report.connection_error.is_some() || !self.in_flight.is_empty() {
            self.record_gap(now); // A stall at the end of the run counts as a gap too.
        }
        self.report.unknown += self.locked_ranges.len() as u64;
        if !self.in_flight.is_empty() {
            self.report.errors += 1;
            let message = format!("{} requests got no reply within {DRAIN_TIMEOUT:?}", self.in_flight.len());
            self.report.first_error.get_or_insert(message);
        }
        self.log.append(Line::End);
        self.log.sync()?;
        if let Some(client) = self.client.take() {
            client.disconnect();
        }
        let report = &mut self.report;
        report.elapsed_us = micros(now - self.start);
        report.p50_us = micros(self.latency.percentile(50));
        report.p99_us = micros(self.latency.percentile(99));
        report.max_us = micros(self.latency.percentile(100));
        report.iops = report.writes * 1_000_000 / report.elapsed_us.max(1);
        Ok(self.report)
    }
}

fn micros(d: Duration) -> u64 {
    u64::try_from(d.as_micros()).unwrap_or(u64::MAX)
}
