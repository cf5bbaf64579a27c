//! The drive bytes and the space that scattered 4 KiB writes cost. `cargo xtask bench store` measures both on large
//! volumes.

use crate::REPLICAS;
use anyhow::Result;
use e2e::{Cluster, Host, prerequisites};

/// Starts one node with the completely written volume `v`.
fn with_full_volume(size: &str) -> Result<Cluster> {
    prerequisites::require(&["fio"])?;
    let cluster = Host::optimized()?.cluster(1).drive_size("1GiB").start()?;
    cluster.create_volume("v", &format!("{size} --copies 1"))?;
    cluster.fio("n1", "v", "--rw=write --bs=1m --iodepth=4 --end_fsync=1")?.finish()?;
    Ok(cluster)
}

#[test]
#[ignore = "needs optimized binaries"]
fn scattered_blocks_are_written_once() -> Result<()> {
    let cluster = with_full_volume("512MiB")?;
    for (depth, limit) in [(32, 4.0), (1, 7.0)] {
        // The blocks are 2 MiB apart, so that they share as little metadata as random writes to a huge volume do.
        let job = format!("--rw=write:2044k --bs=4k --iodepth={depth} --io_size=1m");
        let written = cluster.cost_of_writes("v", &job)?.written * REPLICAS as f64;
        assert!(
            written <= limit,
            "three copies cost {written:.2} drive bytes per guest byte at depth {depth}"
        );
    }
    cluster.destroy()
}

#[test]
#[ignore = "needs optimized binaries"]
fn small_writes_after_a_snapshot_take_little_more_than_their_size() -> Result<()> {
    let cluster = with_full_volume("64MiB")?;
    for depth in [16, 1] {
        cluster.ctl(&format!("snapshot create v@before-depth-{depth}"))?;
        // One block in each extent.
        let job = format!("--rw=write:60k --bs=4k --iodepth={depth} --io_size=4m");
        let space = cluster.cost_of_writes("v", &job)?.space;
        // The snapshot keeps the old blocks, so much less than 1 would be an error in the accounting.
        assert!((0.9..=1.5).contains(&space), "each byte took {space:.2} bytes of space at depth {depth}");
    }
    cluster.destroy()
}
