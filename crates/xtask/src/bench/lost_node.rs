//! `cargo xtask bench lost-node`: the rebuild after one of four nodes is lost.
//!
//! The guest must keep most of its speed, and all surviving nodes must share the work.

use super::lab::FILL;
use super::results::median;
use super::scenario::Job;
use anyhow::{Context, Result, ensure};
use e2e::fio::Stats;
use e2e::{Cluster, Host, Json, io_counter, prerequisites, wait_until};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time from the node's failure to the start of the rebuild. The guest's baseline is measured in it.
const DOWN_OUT_SECS: u64 = 60;
const TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// The minimum ratio of the guest's IOPS during the rebuild to its baseline.
const MIN_SPEED_RATIO: f64 = 0.7;
/// The minimum share of the rebuild's reads, and of its writes, on each surviving node.
const MIN_NODE_SHARE: f64 = 0.1;
const GUEST_MIB: u64 = 512;
const VOLUMES: [&str; 2] = ["data", "guest"];

/// The bytes that each live blockd has read from and written to its drive, in that order.
type DriveTraffic = Vec<[f64; 2]>;

pub fn run(gib: u64) -> Result<()> {
    prerequisites::require(&["fio"])?;
    let host = Host::optimized()?;
    let cluster = host.cluster(4).drive_size("18GiB").set(&format!("down_out={DOWN_OUT_SECS}s")).start()?;
    // With three replicas on four nodes, each node holds three quarters of the data.
    for (volume, mib) in VOLUMES.into_iter().zip([gib * 1024 * 4 / 3 + 256, GUEST_MIB]) {
        cluster.create_volume(volume, &format!("{mib}MiB"))?;
        cluster.fio("n1", volume, FILL)?.finish()?;
    }
    let candidates = used_bytes_by_node(&cluster)?.into_iter().filter(|(node, _)| node != "n1");
    let (victim, _) = candidates.max_by_key(|(_, bytes)| *bytes).context("there is no node but n1")?;
    let used_by_survivors = || -> Result<u64> {
        Ok(used_bytes_by_node(&cluster)?.iter().filter(|(node, _)| **node != victim).map(|(_, b)| b).sum())
    };
    let job = Job::new("randrw", "4k", 4, 10);
    let run_guest = || cluster.fio("n1", "guest", &job.fio_options())?.finish();

    cluster.kill(&victim)?;
    let failure = Instant::now();
    let traffic_at_failure = drive_traffic(&cluster)?;
    let mut baseline = Vec::new();
    while failure.elapsed().as_secs() + 2 * job.secs < DOWN_OUT_SECS {
        baseline.push(run_guest()?);
    }
    let used_before = used_by_survivors()?;
    wait_until("the rebuild to start", 2 * DOWN_OUT_SECS, || Ok(remaining_bytes(&cluster)? > 0))?;

    let start = Instant::now();
    let traffic_at_start = drive_traffic(&cluster)?;
    let mut during = Vec::new();
    while remaining_bytes(&cluster)? > 0 {
        ensure!(start.elapsed() < TIMEOUT, "the rebuild has not finished after {TIMEOUT:?}");
        during.push(run_guest()?);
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
        baseline.push(run_guest()?);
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
    let list = cluster.json("host list")?;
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
    let of_process =
        |pid| Ok([io_counter(pid, "read_bytes")? as f64, io_counter(pid, "write_bytes")? as f64]);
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
