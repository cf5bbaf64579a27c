//! An NBD benchmark with one thread and one connection.
//!
//! It is for machines without fio, and for separating the server's cost from that of a particular client.
//! Unlike [`run`](super::run()), it does not verify any data.

use crate::histogram::Histogram;
use client::nbd_client::{Client, Error, Settings};
use client::uri::Uri;
use nbd::client::{Command, Outcome};
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// An access pattern. It is parsed from fio's names for the `rw` option.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Pattern {
    /// Random reads.
    RandRead,
    /// Random writes.
    RandWrite,
    /// Sequential reads.
    Read,
    /// Sequential writes.
    Write,
    /// Random writes, each followed by a flush, as in the commits of a database. Each pair counts as one request.
    Commit,
}

impl std::str::FromStr for Pattern {
    type Err = String;
    fn from_str(s: &str) -> Result<Pattern, String> {
        match s {
            "randread" => Ok(Pattern::RandRead),
            "randwrite" => Ok(Pattern::RandWrite),
            "read" => Ok(Pattern::Read),
            "write" => Ok(Pattern::Write),
            _ => Err(format!("unknown pattern \"{s}\": expected randread, randwrite, read or write")),
        }
    }
}

/// The parameters of a benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// The access pattern.
    pub pattern: Pattern,
    /// The size of each request in bytes, a multiple of 512.
    pub block: u32,
    /// The number of requests in flight. 0 is treated as 1.
    pub depth: usize,
    /// How long to submit new requests.
    pub run_for: Duration,
    /// Restricts requests to this many bytes at the start of the export.
    pub span: Option<u64>,
}

/// The result of a benchmark.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Measurement {
    /// The number of completed requests.
    pub ops: u64,
    /// Requests per second.
    pub iops: f64,
    /// Throughput in bytes per second.
    pub bytes_per_s: f64,
    /// The median latency in microseconds.
    pub p50_us: f64,
    /// The 99th percentile of latency in microseconds.
    pub p99_us: f64,
    /// The highest latency in microseconds.
    pub max_us: f64,
    /// The duration of the benchmark in seconds.
    pub elapsed_s: f64,
}

/// A failed benchmark.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The connection or a request failed.
    #[error("{0}")]
    Client(#[from] Error),
    /// The export or span is smaller than one request.
    #[error("a request of {block} bytes does not fit in {span} bytes")]
    TooSmall {
        /// The usable size in bytes.
        span: u64,
        /// The request size in bytes.
        block: u32,
    },
    /// The request size is 0 or not a multiple of 512.
    #[error("a request of {0} bytes is not a multiple of 512")]
    Unaligned(u32),
}

/// Runs one benchmark.
///
/// # Errors
///
/// Fails if the job is invalid, or as soon as any request fails.
pub fn run(uri: &Uri, job: &Job, settings: Settings) -> Result<Measurement, BenchError> {
    run_cancellable(uri, job, settings, || false)
}

/// Like [`run`], but sends no further requests once `is_cancelled` returns true.
///
/// # Errors
///
/// As for [`run`].
pub fn run_cancellable(
    uri: &Uri,
    job: &Job,
    settings: Settings,
    is_cancelled: fn() -> bool,
) -> Result<Measurement, BenchError> {
    if job.block == 0 || !job.block.is_multiple_of(512) {
        return Err(BenchError::Unaligned(job.block));
    }
    let mut client = Client::connect(uri, settings)?;
    let span = job.span.map_or(client.size(), |s| s.min(client.size()));
    let count = span / u64::from(job.block);
    if count == 0 {
        return Err(BenchError::TooSmall { span, block: job.block });
    }
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(0);
    let mut index = 0;
    // Random data keeps a compressing or deduplicating layer below from inflating the result.
    let mut data = vec![0; job.block as usize];
    rng.fill_bytes(&mut data);
    let start = Instant::now();
    let end = start + job.run_for;
    // For each request in flight, its start and whether a flush must follow it.
    let mut sent: BTreeMap<u64, (Instant, bool)> = BTreeMap::new();
    let mut latency = Histogram::default();
    loop {
        let now = Instant::now();
        while now < end && sent.len() < job.depth.max(1) && !is_cancelled() {
            index = match job.pattern {
                Pattern::Read | Pattern::Write => (index + 1) % count,
                Pattern::RandRead | Pattern::RandWrite | Pattern::Commit => rng.random_range(0..count),
            };
            let offset = index * u64::from(job.block);
            let command = if matches!(job.pattern, Pattern::RandRead | Pattern::Read) {
                Command::Read { offset, len: job.block, dont_fragment: false }
            } else {
                Command::Write { offset, data: &data, fua: false }
            };
            sent.insert(client.submit(command), (now, job.pattern == Pattern::Commit));
        }
        if sent.is_empty() {
            break;
        }
        client.send()?;
        let first =
            client.next_completion(Instant::now() + settings.request_timeout)?.ok_or(Error::Timeout)?;
        let mut next = Some(first);
        let now = Instant::now();
        while let Some((cookie, result)) = next {
            let _data: Outcome = result.map_err(Error::Request)?;
            match sent.remove(&cookie).expect("the NBD client only completes submitted requests") {
                (started, true) => drop(sent.insert(client.submit(Command::Flush), (started, false))),
                (started, false) => latency.add(now - started),
            }
            next = client.poll_completion()?;
        }
    }
    let elapsed = start.elapsed().as_secs_f64();
    client.disconnect();
    Ok(summarize(&latency, job.block, elapsed))
}

#[expect(clippy::cast_precision_loss, reason = "rates need not be exact")]
fn summarize(latency: &Histogram, block: u32, elapsed_s: f64) -> Measurement {
    let us = |d: Duration| d.as_secs_f64() * 1e6;
    let iops = latency.count() as f64 / elapsed_s;
    Measurement {
        ops: latency.count(),
        iops,
        bytes_per_s: iops * f64::from(block),
        p50_us: us(latency.percentile(50)),
        p99_us: us(latency.percentile(99)),
        max_us: us(latency.percentile(100)),
        elapsed_s,
    }
}
