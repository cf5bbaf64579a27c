//! Counts the allocations and the copied bytes that a guest's request costs all nodes together, and the live heap of
//! a node.
//!
//! The nodes load `tools/instruments/counts.c`, so the programs are the ones that users run, and an earlier build can
//! be counted too. Heartbeats, leases and the metrics page also allocate, however few requests there are. Their share
//! is counted beside a nearly idle guest, and subtracted.

use crate::{Cluster, Run, binaries, wait_until};
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

/// The directory of the counters, in the work directory.
const COUNTS_DIR: &str = "counts";
/// The requests during which queues and pools may grow to their working size, for each request in flight.
const WARM_UP_REQUESTS: u64 = 8_000;
/// A job that only keeps its volume attached.
const IDLE_JOB: &str = "--rw=randread --bs=4k --rate_iops=1";

/// The mean cost of one request. A flush is a request of its own.
#[derive(Clone, Copy, Debug)]
pub struct Counts {
    /// Calls that allocate or reallocate memory.
    pub allocations: f64,
    /// Calls of `memcpy` and `memmove`.
    pub copies: f64,
    /// The bytes of those calls.
    pub copied_bytes: f64,
    /// The part of `copied_bytes` in calls of less than 1 KiB, which mostly move structs.
    pub short_copy_bytes: f64,
}

/// The memory that a process has allocated and not yet freed. Unlike the resident size, it does not depend on how much
/// free memory the allocator keeps.
#[derive(Clone, Copy, Debug)]
pub struct LiveHeap {
    /// The number of allocations.
    pub allocations: i64,
    /// Their total size, as the allocator has rounded it.
    pub bytes: i64,
    /// The part of `bytes` in page-aligned allocations, which are nearly all buffers for I/O.
    pub buffer_bytes: i64,
}

/// The requests, followed by the counters of the shards in the order of their file.
type Totals = [f64; 5];

impl Cluster {
    /// Restarts the nodes with the counters.
    pub fn start_counting(&self) -> Result<()> {
        let library = self.path("counts.so");
        binaries::compile_instrument("counts", "-shared -fPIC -fno-builtin", &library)?;
        std::fs::create_dir(self.path(COUNTS_DIR))?;

        // The nodes must keep an accelerated clock.
        let mut libraries = vec![&library];
        for (name, value) in &self.host().variables {
            if *name == "LD_PRELOAD" {
                libraries.push(value);
            }
        }
        let preload = std::env::join_paths(libraries)?;

        for node in self.nodes() {
            self.signal(&node, "TERM")?;
            let mut start = self.command(&format!("dev start {node}"));
            start.env("LD_PRELOAD", &preload).env("BLOCKD_COUNTS_DIR", self.path(COUNTS_DIR)).run()?;
        }
        self.volumes()?.iter().try_for_each(|volume| self.wait(volume, "healthy"))
    }

    /// Returns the live heap of the node with the process ID `pid`, without disturbing it.
    ///
    /// # Errors
    ///
    /// Fails unless [`Cluster::start_counting`] has started that process.
    pub fn live_heap(&self, pid: u32) -> Result<LiveHeap> {
        let [.., allocations, bytes, buffer_bytes] = self.read_counters(pid)?;
        Ok(LiveHeap { allocations, bytes, buffer_bytes })
    }

    /// Runs a fio job through n1, and counts for `period` after a warm-up. The idle count takes another `period`.
    ///
    /// # Errors
    ///
    /// Fails unless [`Cluster::start_counting`] has started all nodes, or if the job stalls.
    pub fn counts_per_request(&self, volume: &str, options: &str, period: Duration) -> Result<Counts> {
        // Background work that is left from an earlier job would be subtracted from this one.
        self.wait_for_idle_drives()?;
        let idle = self.count_rates(volume, IDLE_JOB, 2, period)?;
        let depth = options.split(' ').filter_map(|option| option.strip_prefix("--iodepth=")).next_back();
        let warm_up = WARM_UP_REQUESTS * depth.map_or(Ok(1), str::parse::<u64>)?;
        let busy = self.count_rates(volume, options, warm_up, period)?;
        let requests = busy[0] - idle[0];
        ensure!(requests >= 1.0, "the job `{options}` stalled on volume {volume}");
        let [allocations, copies, copied_bytes, short_copy_bytes] =
            [1, 2, 3, 4].map(|i: usize| (busy[i] - idle[i]).max(0.0) / requests);
        Ok(Counts { allocations, copies, copied_bytes, short_copy_bytes })
    }

    /// Returns the growth of the totals per second, once a job has made `warm_up` requests.
    fn count_rates(&self, volume: &str, options: &str, warm_up: u64, period: Duration) -> Result<Totals> {
        let pids = self.pids(Some("blockd"))?;
        let warm = self.count_totals(&pids)?[0] + warm_up as f64;
        let mut fio = self.fio("n1", volume, &format!("{options} --time_based --runtime=1d"))?;
        wait_until("the job to warm up", 600, || {
            Ok(!fio.is_running()? || self.count_totals(&pids)?[0] >= warm)
        })?;
        let before = self.count_totals(&pids)?;
        let since = Instant::now();
        std::thread::sleep(period);
        let after = self.count_totals(&pids)?;
        let secs = since.elapsed().as_secs_f64();
        fio.stop()?;
        Ok(std::array::from_fn(|i| (after[i] - before[i]) / secs))
    }

    fn count_totals(&self, pids: &[u32]) -> Result<Totals> {
        let mut totals = [self.plain_metric("n1", "blockd_guest_requests_total")? as f64, 0.0, 0.0, 0.0, 0.0];
        for pid in pids {
            let counters = self.read_counters(*pid)?;
            totals[1..].iter_mut().zip(counters).for_each(|(total, count)| *total += count as f64);
        }
        Ok(totals)
    }

    /// Returns the four counters of a process's shards, followed by the three of its live heap.
    fn read_counters(&self, pid: u32) -> Result<[i64; 7]> {
        let bytes = std::fs::read(self.path(COUNTS_DIR).join(pid.to_string()))
            .with_context(|| format!("process {pid} has no counters; call `start_counting` first"))?;
        let counters = Vec::from_iter(bytes.as_chunks::<8>().0.iter().copied().map(i64::from_ne_bytes));
        let counters = <[i64; 7]>::try_from(counters).ok().context("the counters have another layout")?;

        // Starting up allocates and copies. A build with another allocator would otherwise look perfect.
        ensure!(
            !counters[..4].contains(&0),
            "cannot count in process {pid}, because it does not use glibc's malloc and memcpy"
        );
        Ok(counters)
    }
}
