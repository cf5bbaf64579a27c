//! `cargo xtask bench rebuild`: the speed of a rebuild and of a guest beside it, at each `rebuild_pace`.
//!
//! The paces are compared on one cluster, by raising a volume's copies and lowering them again. Then one of four nodes
//! is lost. The guest must keep most of its speed during that rebuild too, and all surviving nodes must share the work.

use super::{Job, fill_options, median, wait_for_writeback};
use anyhow::{Context, Result, ensure};
use e2e::fio::{Fio, Stats};
use e2e::{Cluster, Host, Json, prerequisites, wait_until};
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The values of `rebuild_pace`.
pub const PACES: [&str; 3] = ["gentle", "balanced", "urgent"];
/// The minimum ratio of a rebuild's speed beside the guest to its speed alone, at the default pace.
const MIN_REBUILD_RATIO: f64 = 0.25;
/// The time that the pacing gets to adapt before a measurement.
const WARM_UP_SECS: u64 = 3;
/// The size of the volume that is rebuilt. Twice as much is copied, which must outlast a measurement.
const DATA_MIB: u64 = 3072;
/// The time from the node's failure to the start of the rebuild. The guest's baseline is measured in it.
const DOWN_OUT_SECS: u64 = 60;
const TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// The minimum ratio of the guest's IOPS during the rebuild to its baseline.
const MIN_SPEED_RATIO: f64 = 0.7;
/// The minimum share of the rebuild's reads, and of its writes, on each surviving node.
const MIN_NODE_SHARE: f64 = 0.1;
const GUEST: Job = Job { pattern: "randrw", block_size: "4k", queue_depth: 4, secs: 10, size_mib: 512 };
const USED_BYTES: &str = "blockd_drive_used_bytes";
/// The space in use while `data` has one copy.
const BASE_BYTES: u64 = (DATA_MIB + 3 * GUEST.size_mib) << 20;
const VOLUMES: [&str; 2] = ["data", "guest"];

/// The bytes that each live blockd has read from and written to its drive, in that order.
type DriveTraffic = Vec<[f64; 2]>;

/// The speeds of a rebuild and of a guest, each alone and beside the other.
#[derive(Clone, Copy, Debug)]
pub struct Speeds {
    /// The rebuild's speed in MiB/s.
    pub rebuild_alone: f64,
    pub rebuild_beside_guest: f64,
    pub guest_alone: Stats,
    pub guest_beside_rebuild: Stats,
}

impl Speeds {
    /// Returns the fraction of its speed that the rebuild keeps.
    pub fn rebuild_ratio(&self) -> f64 {
        self.rebuild_beside_guest / self.rebuild_alone
    }

    /// Returns the fraction of its IOPS that the guest keeps.
    pub fn guest_ratio(&self) -> f64 {
        self.guest_beside_rebuild.iops / self.guest_alone.iops
    }
}

/// A cluster on which a rebuild can be measured repeatedly.
pub struct Bench {
    cluster: Cluster,
}

impl Bench {
    /// Starts four nodes, which need up to 11 GiB of disk. The binaries may be those of an earlier release.
    pub fn start(host: &Host) -> Result<Bench> {
        let cluster = host.cluster(4).drive_size("6GiB").set("auto_balance=off").start()?;
        for (volume, mib, copies) in [("data", DATA_MIB, 1), ("guest", GUEST.size_mib, 3)] {
            cluster.create_volume(volume, &format!("{mib}MiB --copies {copies}"))?;
            cluster.fio("n1", volume, &fill_options(mib))?.finish()?;
        }
        // The metric dates from each node's last heartbeat.
        wait_until("the nodes to report their data", 60, || Ok(cluster.metric(USED_BYTES)? >= BASE_BYTES))?;
        Ok(Bench { cluster })
    }

    /// Measures all four speeds in about 25 s. Without `pace`, the cluster's setting is left as it is.
    pub fn measure(&self, pace: Option<&str>) -> Result<Speeds> {
        if let Some(pace) = pace {
            self.cluster.ctl(&format!("cluster config set rebuild_pace={pace}"))?;
        }
        let rebuild_alone = self.rebuild(1, 2)?;
        let guest_alone = self.start_guest(1, 4)?.finish()?;
        let guest = self.start_guest(WARM_UP_SECS, 5)?;
        let rebuild_beside_guest = self.rebuild(WARM_UP_SECS, 5)?;
        Ok(Speeds { rebuild_alone, rebuild_beside_guest, guest_alone, guest_beside_rebuild: guest.finish()? })
    }

    pub fn destroy(self) -> Result<()> {
        self.cluster.destroy()
    }

    fn start_guest(&self, warm_up_secs: u64, secs: u64) -> Result<Fio> {
        wait_for_writeback(&self.cluster)?;
        let options = Job { secs, ..GUEST }.fio_options();
        self.cluster.fio("n1", "guest", &format!("{options} --ramp_time={warm_up_secs}"))
    }

    /// Starts a rebuild, measures it for `secs` after a warm-up, and undoes it. Returns its speed in MiB/s.
    fn rebuild(&self, warm_up_secs: u64, secs: u64) -> Result<f64> {
        let copied = || Ok::<_, anyhow::Error>(self.cluster.metric(USED_BYTES)?.saturating_sub(BASE_BYTES));
        self.cluster.ctl("volume set data copies=3")?;
        sleep(Duration::from_secs(warm_up_secs));
        let (start, before) = (Instant::now(), copied()?);
        sleep(Duration::from_secs(secs));
        let (elapsed, after) = (start.elapsed(), copied()?);
        ensure!(after >> 20 < 2 * DATA_MIB, "the rebuild was too short to measure on this machine");
        self.cluster.ctl("volume set data copies=1 --yes")?;
        wait_until("the new copies to be erased", 60, || Ok(copied()? < 1 << 20))?;
        Ok((after.saturating_sub(before) >> 20) as f64 / elapsed.as_secs_f64())
    }
}

/// Compares the paces, or measures only `pace`. Unless `quick` is set, then rebuilds a lost node of `gib` GiB.
pub fn run(gib: u64, pace: Option<&str>, quick: bool) -> Result<()> {
    prerequisites::require(&["fio"])?;
    let host = Host::optimized()?;
    let bench = Bench::start(&host)?;
    println!(
        "| Pace | Rebuild alone, MiB/s | Beside the guest | Ratio | Guest alone, IOPS | Share kept | p99, us |"
    );
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: |");
    let mut meets_target = true;
    for pace in PACES.into_iter().filter(|name| pace.is_none_or(|only| only == *name)) {
        let rounds = (0..if quick { 1 } else { 5 }).map(|_| bench.measure(Some(pace)));
        let rounds = rounds.collect::<Result<Vec<_>>>()?;
        let of = |figure: fn(&Speeds) -> f64| median(rounds.iter().map(figure));
        let (rebuild, guest) = (of(Speeds::rebuild_ratio), of(Speeds::guest_ratio));
        println!(
            "| {pace} | {:.0} | {:.0} | {rebuild:.2} | {:.0} | {guest:.2} | {:.0} to {:.0} |",
            of(|speeds| speeds.rebuild_alone),
            of(|speeds| speeds.rebuild_beside_guest),
            of(|speeds| speeds.guest_alone.iops),
            of(|speeds| speeds.guest_alone.p99_us),
            of(|speeds| speeds.guest_beside_rebuild.p99_us),
        );
        meets_target &= pace != "balanced" || (rebuild >= MIN_REBUILD_RATIO && guest >= MIN_SPEED_RATIO);
    }
    bench.destroy()?;
    println!("Target for balanced: a ratio of {MIN_REBUILD_RATIO}, and a share of {MIN_SPEED_RATIO}.");
    if !quick {
        rebuild_lost_node(&host, gib)?;
        ensure!(meets_target, "the pace balanced has missed its target");
    }
    Ok(())
}

fn rebuild_lost_node(host: &Host, gib: u64) -> Result<()> {
    let cluster = host.cluster(4).drive_size("18GiB").set(&format!("down_out={DOWN_OUT_SECS}s")).start()?;
    // With three replicas on four nodes, each node holds three quarters of the data.
    for (volume, mib) in VOLUMES.into_iter().zip([gib * 1024 * 4 / 3 + 256, GUEST.size_mib]) {
        cluster.create_volume(volume, &format!("{mib}MiB"))?;
        cluster.fio("n1", volume, &fill_options(mib))?.finish()?;
    }
    let candidates = used_bytes_by_node(&cluster)?.into_iter().filter(|(node, _)| node != "n1");
    let (victim, _) = candidates.max_by_key(|(_, bytes)| *bytes).context("there is no node but n1")?;
    let used_by_survivors = || -> Result<u64> {
        Ok(used_bytes_by_node(&cluster)?.iter().filter(|(node, _)| **node != victim).map(|(_, b)| b).sum())
    };

    cluster.kill(&victim)?;
    let (failure, traffic_at_failure) = (Instant::now(), drive_traffic(&cluster)?);
    let mut baseline = Vec::new();
    while failure.elapsed().as_secs() + 2 * GUEST.secs < DOWN_OUT_SECS {
        baseline.push(GUEST.run(&cluster, "guest")?);
    }
    let used_before = used_by_survivors()?;
    wait_until("the rebuild to start", 2 * DOWN_OUT_SECS, || Ok(remaining_bytes(&cluster)? > 0))?;

    let (start, traffic_at_start) = (Instant::now(), drive_traffic(&cluster)?);
    let mut during = Vec::new();
    while remaining_bytes(&cluster)? > 0 {
        ensure!(start.elapsed() < TIMEOUT, "the rebuild has not finished after {TIMEOUT:?}");
        during.push(GUEST.run(&cluster, "guest")?);
    }
    let secs = start.elapsed().as_secs().max(1);
    let guest_scale = total_ios(&during) / total_ios(&baseline).max(1.0);
    let [read_share, write_share] =
        smallest_shares([&traffic_at_failure, &traffic_at_start, &drive_traffic(&cluster)?], guest_scale);
    // The rebuild ended during the last run.
    during.pop();
    ensure!(!during.is_empty(), "the rebuild was too short to measure; raise --gib");

    VOLUMES.iter().try_for_each(|volume| cluster.wait(volume, "healthy"))?;
    // The machine's speed drifts, so half of the baseline is measured afterwards.
    for _ in 0..baseline.len() {
        baseline.push(GUEST.run(&cluster, "guest")?);
    }
    VOLUMES.iter().try_for_each(|volume| cluster.verify(volume))?;
    let mib = used_by_survivors()?.saturating_sub(used_before) >> 20;
    cluster.destroy()?;

    println!("Rebuilt and verified {mib} MiB in {secs} s ({} MiB/s).", mib / secs);
    println!(
        "Each node did at least {:.0} % of the reads and {:.0} % of the writes.",
        read_share * 100.0,
        write_share * 100.0
    );
    let ratio = report_guest("during the rebuild", &during) / report_guest("baseline", &baseline).max(1.0);
    println!("The guest kept {ratio:.2} of its speed (target: {MIN_SPEED_RATIO}).");
    ensure!(ratio >= MIN_SPEED_RATIO, "the guest was slowed down too much");
    ensure!(read_share.min(write_share) >= MIN_NODE_SHARE, "the rebuild was not spread over all nodes");
    ensure!(mib >= gib << 10, "less than {gib} GiB were rebuilt");
    Ok(())
}

/// Prints the guest's speed and returns its mean IOPS. A median would hide runs in which the guest stalled.
fn report_guest(phase: &str, runs: &[Stats]) -> f64 {
    let iops = runs.iter().map(|run| run.iops).sum::<f64>() / runs.len() as f64;
    println!("Guest {phase}: {iops:.0} IOPS, p99 {:.0} us.", median(runs.iter().map(|run| run.p99_us)));
    iops
}

fn total_ios(runs: &[Stats]) -> f64 {
    runs.iter().map(|run| run.ios as f64).sum()
}

fn used_bytes_by_node(cluster: &Cluster) -> Result<BTreeMap<String, u64>> {
    let list = cluster.json("node list")?;
    list.list("nodes")?
        .iter()
        .map(|node| Ok((node.string("name")?.into(), node.uint("used_bytes")?)))
        .collect()
}

/// Returns the bytes that the resyncs of both volumes still have to compare or move.
fn remaining_bytes(cluster: &Cluster) -> Result<u64> {
    VOLUMES.iter().map(|volume| Ok(cluster.show(volume)?["resync"]["left_bytes"].as_u64().unwrap_or(0))).sum()
}

fn drive_traffic(cluster: &Cluster) -> Result<DriveTraffic> {
    let of_process = |pid| {
        let counters = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
        let counter = |name: &str| {
            let value = counters.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
            value.with_context(|| format!("/proc/{pid}/io lacks {name}"))
        };
        Ok([counter("read_bytes:")?, counter("write_bytes:")?])
    };
    cluster.pids(Some("blockd"))?.into_iter().map(of_process).collect()
}

/// Returns the smallest share that any node had of the rebuild's reads, and of its writes.
///
/// The traffic between the failure and the start of the rebuild is the guest's alone. Multiplied by
/// `guest_scale`, it estimates the guest's part of the traffic during the rebuild, which is subtracted.
fn smallest_shares([at_failure, at_start, at_end]: [&DriveTraffic; 3], guest_scale: f64) -> [f64; 2] {
    [0, 1].map(|direction| {
        let per_node =
            Vec::from_iter(at_failure.iter().zip(at_start).zip(at_end).map(|((failure, start), end)| {
                let guest = (start[direction] - failure[direction]) * guest_scale;
                (end[direction] - start[direction] - guest).max(0.0)
            }));
        per_node.iter().copied().fold(f64::MAX, f64::min) / per_node.iter().sum::<f64>().max(1.0)
    })
}
