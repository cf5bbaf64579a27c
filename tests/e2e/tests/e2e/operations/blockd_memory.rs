//! The live heap of blockd does not grow with the work that it has done.
//!
//! The long run sees only the resident size, which buffer pools and the allocator move by more than a slow leak would.
//! This test repeats the long run's work with an accelerated clock, and counts the allocations that remain at rest. See
//! `docs/internals/test-suites.md#memory-over-time`.

use crate::safety::site::{fill, open};
use crate::{BLOCK_SIZE, TestRng, compressible_bytes};
use anyhow::{Context, Result, ensure};
use client::control::{Control, Rpc};
use client::nbd_client::{Client, Settings};
use client::v1::ShowVolumeRequest;
use e2e::clock::{Clock, MINUTE_MS};
use e2e::counts::LiveHeap;
use e2e::{Cluster, Host, Run, process_memory, wait_until};
use nbd::client::Command;
use proto::text::format_minute;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// The rounds in which queues, tables and caches may grow to their working size.
const WARM_UP_ROUNDS: usize = 6;
const MEASURED_ROUNDS: usize = 18;
const MINUTES_PER_ROUND: usize = 10;
/// The growth that is allowed over all measured rounds together. Queues keep the capacity of their busiest moment, which
/// may come late.
const GROWTH_MAX_BYTES: i64 = 256 << 10;
const GROWTH_MAX_ALLOCATIONS: i64 = 300;
/// The number of log lines that a daemon keeps in memory for support bundles.
const RECENT_LOG_LINES: usize = 2000;

/// The nodes that are measured. They are never killed, because a restart would hide a leak.
const SPARED_NODES: [&str; 2] = ["n1", "n2"];
/// The volumes with their nodes. Those of n1 come first.
const GUESTS: [(&str, &str); 3] = [("plain", "n1"), ("secret", "n1"), ("clone", "n2")];
const VOLUME_BYTES: usize = 8 << 20;
/// The queue depth and the longest read are those of the long run.
const QUEUE_DEPTH: usize = 4;
const REQUEST_BYTES_MAX: usize = 256 << 10;
const WRITES_PER_COMMIT: usize = 16;
const COMMITS_PER_MINUTE: usize = 12;

/// The uptime follows the date in steps of this size. After a longer step, the cluster would pause retention.
const CATCH_UP_MINUTES: usize = 5;
/// Rewind keeps five minutes, and expires them in batches of up to ten.
const EXPIRY_MINUTES: usize = 20;
/// A shard frees the pooled buffers that it has not needed during a whole period of 60 seconds, which can take two
/// periods. It frees its spare output buffers after each period. No metric shows when it has done so.
const REST: Duration = Duration::from_secs(130);
const READING_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT_SECS: u64 = 200;

/// A client that stays attached throughout, so that a leak in its session remains.
struct Guest {
    volume: &'static str,
    client: Client,
    contents: Vec<u8>,
    rng: TestRng,
}

impl Guest {
    fn attach(cluster: &Cluster, volume: &'static str, node: &str, contents: Vec<u8>) -> Result<Guest> {
        let client = Client::connect(&cluster.uri(node, volume).parse()?, Settings::default())?;
        Ok(Guest { volume, client, contents, rng: TestRng::seed_from_u64(1) })
    }

    /// Writes random blocks and flushes them, and compares another block.
    fn commit(&mut self) -> Result<()> {
        for _ in 0..WRITES_PER_COMMIT / QUEUE_DEPTH {
            self.write_queue()?;
        }
        self.client.flush()?;

        let offset = self.rng.random_range(0..VOLUME_BYTES / BLOCK_SIZE) * BLOCK_SIZE;
        let found = self.client.read(offset as u64, BLOCK_SIZE)?;
        ensure!(found == self.contents[offset..offset + BLOCK_SIZE], "{} is wrong at {offset}", self.volume);
        Ok(())
    }

    /// Sends [`QUEUE_DEPTH`] writes to the first half of the volume, and waits for them.
    fn write_queue(&mut self) -> Result<()> {
        // Each write has its own stripe, because the order of overlapping writes is undefined.
        let stripe_blocks = VOLUME_BYTES / 2 / BLOCK_SIZE / QUEUE_DEPTH;
        for stripe in 0..QUEUE_DEPTH {
            let offset = (stripe * stripe_blocks + self.rng.random_range(0..stripe_blocks)) * BLOCK_SIZE;
            let data = compressible_bytes(BLOCK_SIZE, self.rng.random());
            self.contents[offset..offset + BLOCK_SIZE].copy_from_slice(&data);
            self.client.submit(Command::Write { offset: offset as u64, data: &data, fua: false });
        }
        self.client.send()?;

        let deadline = Instant::now() + Duration::from_secs(TIMEOUT_SECS);
        for _ in 0..QUEUE_DEPTH {
            let (_, result) = self.client.next_completion(deadline)?.context("a write has timed out")?;
            ensure!(result.is_ok(), "a write to {} has failed: {result:?}", self.volume);
        }
        Ok(())
    }
}

struct Workload<'a> {
    cluster: &'a Cluster,
    clock: &'a Clock,
    guests: Vec<Guest>,
    /// Starting `blockctl` for each volume and minute would take most of the test's time.
    control: Control,
    runtime: Runtime,
}

impl<'a> Workload<'a> {
    /// Creates the volumes and plans of the long run, and attaches the guests.
    fn start(cluster: &'a Cluster, clock: &'a Clock) -> Result<Self> {
        cluster.ctl("key generate")?;
        cluster.ctl("dev up --backup")?;
        cluster.command("repository add r").arg(cluster.path("repo")).run()?;
        cluster.ctl("config set settle_time=10s")?;
        cluster.ctl("cache set --size 4MiB")?;

        let size = format!("{}MiB", VOLUME_BYTES >> 20);
        cluster.create_volume("plain", &size)?;
        cluster.create_volume("secret", &format!("{size} --encrypt"))?;
        cluster.create_volume("template", &size)?;
        let contents = compressible_bytes(VOLUME_BYTES, 0);
        for volume in ["plain", "secret", "template"] {
            fill(cluster, volume, &contents)?;
        }
        cluster.ctl("snapshot create template@base")?;
        cluster.ctl("volume clone template@base clone")?;
        cluster.ctl("volume set clone compression=on")?;

        let mut guests = Vec::new();
        let mut plan = cluster.command("plan set p --keep-snapshots last=2 --rewind 5m");
        for (volume, node) in GUESTS {
            guests.push(Guest::attach(cluster, volume, node, contents.clone())?);
            plan.arg(format!("--for=guest:{volume}"));
        }
        plan.args(["--snapshots", "* * * * *"]).run()?;

        let sockets = (1..=3).map(|number| format!("{}/m{number}/admin.sock", cluster.dir().display()));
        let control = Control::new(sockets.collect(), Duration::from_secs(60))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Workload { cluster, clock, guests, control, runtime })
    }

    fn run_rounds(&mut self, count: usize) -> Result<()> {
        let cluster = self.cluster;
        let scrubbed = || cluster.node_metric("n1", "blockd_drive_scrubbed_bytes_total");
        let scrubbed_before = scrubbed()?;
        cluster.ctl("config set scrub=30s")?;
        for round in 0..count {
            let started = Instant::now();
            self.run_round(round).with_context(|| format!("in round {round}"))?;
            println!("round {round} took {:.1?}", started.elapsed());
        }
        cluster.ctl("config set scrub=14d")?;
        ensure!(scrubbed()? > scrubbed_before, "the scrub has not run");
        Ok(())
    }

    fn run_round(&mut self, round: usize) -> Result<()> {
        self.interrupt("n3", "KILL")?;
        // This makes a spared node the target of a resync.
        self.interrupt("n2", "STOP")?;
        self.cluster.kill("metad-leader")?;
        self.guests.iter_mut().try_for_each(Guest::commit)?;
        self.cluster.start("all")?;

        for minute in 0..MINUTES_PER_ROUND {
            for _ in 0..COMMITS_PER_MINUTE {
                self.guests.iter_mut().try_for_each(Guest::commit)?;
            }
            self.pass_minute(minute)?;
            // Each call renders the node's whole metrics page.
            self.cluster.metric("blockd_drive_used_bytes")?;
        }

        let guest = &self.guests[round % GUESTS.len()];
        let minute_ms = self.last_minute_ms(guest.volume)?.context("the history is empty")?;
        restore_copies(self.cluster, guest, minute_ms)
    }

    /// Stops a node with `signal` until it has missed writes, and waits for its resync.
    fn interrupt(&mut self, node: &str, signal: &str) -> Result<()> {
        self.cluster.signal(node, signal)?;
        self.guests[..2].iter_mut().try_for_each(Guest::commit)?;
        self.cluster.wait_until_degraded("plain", node)?;
        self.cluster.start(node)?;
        self.cluster.wait_until_healed()
    }

    /// Skips to the next minute, and waits until all volumes have recorded it or a later one.
    fn pass_minute(&self, number: usize) -> Result<()> {
        let minute_ms = self.clock.skip_to_next(MINUTE_MS)?;
        if number.is_multiple_of(CATCH_UP_MINUTES) {
            self.clock.catch_up();
        }
        for (volume, _) in GUESTS {
            wait_until(&format!("a new minute of {volume}"), TIMEOUT_SECS, || {
                Ok(self.last_minute_ms(volume)? >= Some(minute_ms))
            })?;
        }
        Ok(())
    }

    fn last_minute_ms(&self, volume: &str) -> Result<Option<u64>> {
        let request = ShowVolumeRequest { name: volume.into(), ..Default::default() };
        let shown = self.runtime.block_on(self.control.call(request, Rpc::show_volume))?;
        let rewind = shown.volume.and_then(|volume| volume.rewind).unwrap_or_default();
        Ok(rewind.ranges.last().map(|range| range.last_ms))
    }

    /// Lets the history of all writes expire, and returns the least live heap of each process during a rest, without
    /// its recent log lines.
    fn measure_at_rest(&self, pids: &[u32]) -> Result<Vec<LiveHeap>> {
        for minute in 0..EXPIRY_MINUTES {
            self.pass_minute(minute)?;
        }
        self.cluster.wait_for_idle_drives()?;

        // Heartbeats and reports allocate for a moment, whereas a leak raises every reading.
        let mut least = pids.iter().map(|pid| self.cluster.live_heap(*pid)).collect::<Result<Vec<_>>>()?;
        let end = Instant::now() + REST;
        while Instant::now() < end {
            std::thread::sleep(READING_INTERVAL);
            for (least, pid) in least.iter_mut().zip(pids) {
                let heap = self.cluster.live_heap(*pid)?;
                least.allocations = least.allocations.min(heap.allocations);
                least.bytes = least.bytes.min(heap.bytes);
                least.buffer_bytes = least.buffer_bytes.min(heap.buffer_bytes);
            }
        }

        for ((node, pid), heap) in SPARED_NODES.iter().zip(pids).zip(&mut least) {
            println!("{node} at rest: {heap:?}, {} bytes resident", process_memory(*pid, "RssAnon")?);

            // The recent log lines have a limit, which the test does not reach. Each is one allocation, and has
            // a slot in a queue. Their spare capacity is unknown, and counts as growth.
            let log = std::fs::read_to_string(self.cluster.dir().join(node).join("log"))?;
            for line in log.lines().rev().take(RECENT_LOG_LINES) {
                heap.allocations -= 1;
                heap.bytes -= i64::try_from(line.len() + size_of::<String>())?;
            }
        }
        Ok(least)
    }
}

/// Copies a guest's volume from a minute, a snapshot and a backup. Each copy is attached, compared and deleted.
fn restore_copies(cluster: &Cluster, guest: &Guest, minute_ms: u64) -> Result<()> {
    let volume = guest.volume;
    cluster.ctl(&format!("backup create {volume}"))?;
    cluster.ctl(&format!("snapshot create {volume}@manual"))?;
    for command in [
        format!("restore {volume} {} --as copy", format_minute(minute_ms)),
        format!("volume clone {volume}@manual copy"),
        format!("backup restore {volume} --as copy"),
    ] {
        cluster.ctl(&command)?;
        check_copy(cluster, &guest.contents).with_context(|| format!("after `{command}`"))?;
        cluster.ctl("volume delete copy --now --with-snapshots --yes")?;
        cluster.wait("copy", "deleted")?;
    }
    cluster.ctl(&format!("snapshot delete {volume}@manual --yes")).map(drop)
}

fn check_copy(cluster: &Cluster, expected: &[u8]) -> Result<()> {
    let mut client = open(cluster, "copy")?;
    for (offset, part) in (0..).step_by(REQUEST_BYTES_MAX).zip(expected.chunks(REQUEST_BYTES_MAX)) {
        ensure!(client.read(offset, part.len())? == part, "the copy is wrong at {offset}");
    }
    client.disconnect();
    cluster.wait("copy", "detached")
}

#[test]
#[ignore = "passes four hours of snapshots, restores and faults"]
fn hours_of_snapshots_restores_and_faults_leave_no_allocations_behind() -> Result<()> {
    let mut host = Host::optimized()?;
    let clock = Clock::install(&mut host)?;
    let cluster = host.cluster(3).start()?;
    cluster.start_counting()?;
    let pids = cluster.pids(Some("blockd"))?;
    let pids = &pids[..SPARED_NODES.len()];
    let mut workload = Workload::start(&cluster, &clock)?;

    workload.run_rounds(WARM_UP_ROUNDS)?;
    let warm = workload.measure_at_rest(pids)?;
    workload.run_rounds(MEASURED_ROUNDS)?;
    let aged = workload.measure_at_rest(pids)?;
    drop(workload);

    let mut leaking = Vec::new();
    for ((node, warm), aged) in SPARED_NODES.iter().zip(warm).zip(aged) {
        let bytes = aged.bytes - warm.bytes;
        let allocations = aged.allocations - warm.allocations;
        println!("{node} has grown by {bytes} bytes and {allocations} allocations");
        if bytes > GROWTH_MAX_BYTES || allocations > GROWTH_MAX_ALLOCATIONS {
            leaking.push(node);
        }
    }
    ensure!(leaking.is_empty(), "the live heap of {leaking:?} has grown in {MEASURED_ROUNDS} rounds");
    cluster.destroy()
}
