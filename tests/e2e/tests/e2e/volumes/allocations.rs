//! The allocations and copies on the path of a guest's request, over three nodes with TLS.

use anyhow::{Result, ensure};
use e2e::{Cluster, Host, prerequisites};
use std::time::Duration;

/// The sum over all nodes. Only small lists are allocated, which costs too little to pool them
/// (`docs/design/event-loop.md#batching`).
/// A write at depth 1 needs the most: 73, or 82 with two shards.
const ALLOCATIONS_MAX: f64 = 100.0;
/// Long enough that one heartbeat more or less does not matter.
const PERIOD: Duration = Duration::from_secs(10);
/// The options of each job, and the most bytes that a request may copy.
const JOBS: [(&str, Option<f64>); 5] = [
    ("--rw=randwrite --iodepth=32", Some(30_000.0)),
    ("--rw=randwrite --iodepth=1", None),
    ("--rw=randwrite --iodepth=1 --fsync=1", None),
    ("--rw=randread --iodepth=32", None),
    ("--rw=randread --iodepth=1", None),
];

#[test]
#[ignore = "takes minutes and needs the optimized programs"]
fn small_requests_allocate_and_copy_little() -> Result<()> {
    check(Host::optimized()?.cluster(3).shards(1).drive_size("4GiB").start()?, &JOBS)
}

#[test]
#[ignore = "takes minutes and needs the optimized programs"]
fn the_cleaner_allocates_little() -> Result<()> {
    let cluster = Host::optimized()?.cluster(3).shards(1).drive_size("4GiB").start()?;
    // This holds a quarter of the volume's blocks.
    cluster.ctl("config set block_map=1MiB")?;
    check(cluster, &JOBS[..2])
}

/// With five nodes, the guest's node lacks some chunks, and reads them from its peers.
#[test]
#[ignore = "takes minutes and needs the optimized programs"]
fn requests_to_other_shards_and_nodes_allocate_little() -> Result<()> {
    let cluster = Host::optimized()?.cluster(5).shards(2).drive_size("4GiB").start()?;
    check(cluster, &JOBS.map(|(job, _)| (job, None)))
}

fn check(cluster: Cluster, jobs: &[(&str, Option<f64>)]) -> Result<()> {
    prerequisites::require(&["fio"])?;
    cluster.create_volume("v", "1GiB")?;
    cluster.fio("n1", "v", "--rw=write --bs=1m --iodepth=8")?.finish()?;
    cluster.fio("n1", "v", "--rw=randwrite --bs=4k --iodepth=32 --io_size=300m")?.finish()?;
    cluster.start_counting()?;
    let mut excessive = Vec::new();
    for (job, copied_max) in jobs {
        let counts = cluster.counts_per_request(
            "v",
            &format!("{job} --bs=4k --norandommap --randrepeat=0"),
            PERIOD,
        )?;
        println!("{job}: {counts:.3?}");
        ensure!(counts.copies > 0.0, "the counted threads did not serve the job `{job}`");
        if counts.allocations >= ALLOCATIONS_MAX || copied_max.is_some_and(|max| counts.copied_bytes > max) {
            excessive.push((job, counts));
        }
    }
    ensure!(excessive.is_empty(), "these jobs allocate or copy too much per request: {excessive:#.3?}");
    cluster.destroy()
}
