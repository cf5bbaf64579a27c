//! One of five drives has slow flushes. Volumes with `latency=low` commit as fast as they did without that fault.

use super::power_loss::mount;
use super::power_loss::powercut_fs::NEEDS;
use anyhow::{Context, Result, ensure};
use client::nbd_client::Settings;
use e2e::{Cluster, Host, Json, Run, wait_until};
use load_generator::bench::{self, Job, Pattern};
use std::time::Duration;

/// Returns the median latency of a 4 KiB write and its flush, in microseconds.
fn commit_micros(cluster: &Cluster, volume: &str) -> Result<f64> {
    let job =
        Job { pattern: Pattern::Commit, block: 4096, depth: 1, run_for: Duration::from_secs(3), span: None };
    Ok(bench::run(&cluster.uri("n1", volume).parse()?, &job, Settings::default())?.p50_us)
}

#[test]
#[ignore = "takes a minute; needs root and /dev/fuse"]
fn a_low_latency_volume_commits_at_the_speed_of_the_fast_drives() -> Result<()> {
    let host = Host::optimized_with_test_tools()?;
    let mut disk = mount(&host)?.context(NEEDS)?;
    let cluster = host.cluster(5).start()?;
    cluster.create_volume("v", "16MiB")?;
    let all_fast = commit_micros(&cluster, "v")?;

    let node = cluster.remote_replica("v")?;
    cluster.signal(&node, "TERM")?;
    cluster.program("mv").arg(cluster.drive_path(&node)).arg(disk.folder.join("beneath/drive0")).run()?;
    std::os::unix::fs::symlink(disk.at().join("drive0"), cluster.drive_path(&node))?;
    disk.slow_down_flushes()?;
    cluster.start(&node)?;
    cluster.wait("v", "healthy")?;
    let mut slowed = 0.0;
    wait_until("the drive to be marked as slow", 120, || {
        slowed = commit_micros(&cluster, "v")?;
        let listed = cluster.json("drive list")?;
        Ok(listed.list("drives")?.iter().any(|drive| drive["node"] == *node && drive["slow_flushes"] == true))
    })?;
    let table = cluster.ctl("drive list")?;
    println!("{table}");
    ensure!(table.matches("ms (slow)").count() == 1, "exactly one drive is slow");

    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 1")?;
    guest.wait_for_writes(100)?;
    cluster.ctl("class set high-performance latency=low media=none")?;
    cluster.ctl("volume set v class=high-performance")?;
    wait_until("the copy to leave the slow drive", 120, || Ok(!cluster.replicas("v")?.contains(&node)))?;
    guest.stop()?;
    cluster.check("n1", "v", "v.log")?;
    cluster.verify("v")?;
    let moved = commit_micros(&cluster, "v")?;

    // The slow drive is empty now, so it would be the first choice. Balancing must not hide a wrong one.
    cluster.ctl("config set auto_balance=off")?;
    cluster.create_volume("new", "16MiB --class high-performance")?;
    ensure!(!cluster.replicas("new")?.contains(&node), "a new volume is on the slow drive");
    let created = commit_micros(&cluster, "new")?;
    println!(
        "median commit in us: all fast {all_fast:.0}, slowed {slowed:.0}, moved {moved:.0}, new {created:.0}"
    );
    // A commit either waits for the injected delay or does not. The bound lies halfway between the two cases,
    // because other load on the machine can double the latency of the fast drives.
    ensure!(slowed > 10_000.0, "the slow drive has not delayed the ordinary volume");
    ensure!(
        moved.max(created) < f64::midpoint(all_fast, slowed),
        "a low-latency volume still waits for the slow drive"
    );
    cluster.kill(&node)?;
    cluster.destroy()
}
