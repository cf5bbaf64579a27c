//! The series of tests that `blockctl bench` runs on its scratch volume.

use crate::bench::{Job, Measurement, Pattern, run_cancellable};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::sync::mpsc::Sender;
use std::time::Duration;

/// The size of the writes that fill the volume, and its smallest size.
pub const FILL_BYTES: usize = 4 << 20;
const SMALL: u32 = 4096;
const LARGE: u32 = 1 << 20;

/// One job on the scratch volume.
#[derive(Clone, Copy)]
pub struct Test {
    /// The key in the JSON output.
    pub id: &'static str,
    /// The name in the text output.
    pub title: &'static str,
    /// The kind and order of the requests.
    pub pattern: Pattern,
    /// The size of a request in bytes.
    pub block: u32,
    /// The number of requests in flight.
    pub depth: usize,
}

const fn test(id: &'static str, title: &'static str, pattern: Pattern, block: u32, depth: usize) -> Test {
    Test { id, title, pattern, block, depth }
}

/// The tests in the order of execution. The large reads come first, and give the drives time to write the fill back.
/// The latencies are measured before the tests that leave more writeback behind.
pub const TESTS: [Test; 7] = [
    test("sequential_read", "1 MiB sequential read", Pattern::Read, LARGE, 8),
    test("random_read", "4 KiB random read", Pattern::RandRead, SMALL, 32),
    test("read_latency", "4 KiB random read", Pattern::RandRead, SMALL, 1),
    test("write_latency", "4 KiB random write", Pattern::RandWrite, SMALL, 1),
    test("commit_latency", "4 KiB write and flush", Pattern::Commit, SMALL, 1),
    test("random_write", "4 KiB random write", Pattern::RandWrite, SMALL, 32),
    test("sequential_write", "1 MiB sequential write", Pattern::Write, LARGE, 8),
];

/// The worst results, which the promises are compared with.
pub struct Worst {
    /// The lowest rate of small requests in a deep queue.
    pub iops: f64,
    /// The lowest throughput of large requests.
    pub mb_per_s: f64,
    /// The highest 99th percentile of the latency of single requests.
    pub p99_ms: f64,
}

impl Worst {
    /// Takes one result for each of the [`TESTS`].
    #[must_use]
    pub fn of(results: &[Measurement]) -> Worst {
        let of = |is_relevant: fn(&Test) -> bool| {
            TESTS.iter().zip(results).filter(move |(test, _)| is_relevant(test)).map(|(_, result)| result)
        };
        Worst {
            iops: of(|test| test.block == SMALL && test.depth > 1).map(|r| r.iops).fold(f64::MAX, f64::min),
            mb_per_s: of(|test| test.block == LARGE).map(|r| r.bytes_per_s / 1e6).fold(f64::MAX, f64::min),
            p99_ms: of(|test| test.depth == 1).map(|r| r.p99_us / 1e3).fold(0.0, f64::max),
        }
    }
}

/// A message from the thread that does the I/O.
pub enum Step {
    /// This many bytes have been written.
    Filled(u64),
    /// The next test has ended.
    Measured(Measurement),
    /// The I/O has failed for this reason.
    Failed(String),
}

/// Fills the volume, because reads of unwritten space would not reach a drive, and then runs all [`TESTS`].
///
/// # Errors
///
/// Fails if a request does, or if the receiver of `steps` is gone.
pub fn fill_and_test(
    uri: &Uri,
    run_for: Duration,
    steps: &Sender<Step>,
    is_cancelled: fn() -> bool,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut client = Client::connect(uri, Settings::default())?;
    let mut data = vec![0; FILL_BYTES];
    Xoshiro256PlusPlus::seed_from_u64(0).fill_bytes(&mut data);
    for offset in (0..client.size()).step_by(FILL_BYTES) {
        client.write(offset, &data)?;
        steps.send(Step::Filled(offset + FILL_BYTES as u64))?;
    }
    client.flush()?;
    for test in TESTS {
        if is_cancelled() {
            break;
        }
        let job = Job { pattern: test.pattern, block: test.block, depth: test.depth, run_for, span: None };
        let measurement = run_cancellable(uri, &job, Settings::default(), is_cancelled)?;
        steps.send(Step::Measured(measurement))?;
    }
    client.disconnect();
    Ok(())
}
