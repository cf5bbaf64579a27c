//! Shrinking and growing volumes. See `docs/internals/consistency.md#resizing`.

use crate::MIB;
use anyhow::Result;
use e2e::prerequisites::available;
use e2e::qemu::{self, StorageDaemon};
use e2e::{Cluster, Host, Json, Run};
use serde_json::json;

/// Starts a cluster with a volume `v` of 64 MiB that has data throughout, and its snapshot `v@full`.
fn cluster_with_data() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(3).drive_size("1GiB").start()?;
    cluster.create_volume("v", "64MiB")?;
    cluster.write("n1", "v", "full.log", 1, "")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("snapshot create v@full")?;
    Ok(cluster)
}

fn size(cluster: &Cluster) -> Result<u64> {
    cluster.show("v")?.uint("size_bytes")
}

#[test]
fn shrinking_is_refused_without_force_over_data_and_under_a_guest() -> Result<()> {
    let cluster = cluster_with_data()?;
    cluster.refused("volume resize v --size 32MiB", "E1205")?.mentions(&["--shrink"])?;

    // Without `--discard`, the job fails when it finds data beyond the new end.
    let mut shrink = cluster.command("--format json volume resize v --size 32MiB --shrink --wait 60");
    let job = shrink.outcome()?.exit_code(1)?.json()?;
    assert!(job["state"] == "failed" && job.string("reason")?.contains("holds data"), "{job}");
    assert_eq!(size(&cluster)?, 64 * MIB);
    cluster.check("n2", "v", "full.log")?;
    cluster.wait("v", "detached")?;

    let guest = cluster.start_load("n1", "v", "guest.log", "--depth 1")?;
    cluster.wait("v", "attached")?;
    cluster.refused("volume resize v --size 32MiB --shrink", "E1203")?.mentions(&["n1"])?;
    guest.stop()?;
    cluster.wait("v", "detached")?;
    cluster.destroy()
}

/// One replica is down during both resizes and must not bring the old data back.
#[test]
fn data_discarded_by_a_shrink_survives_only_in_snapshots() -> Result<()> {
    let cluster = cluster_with_data()?;
    let victim = cluster.remote_replica("v")?;
    cluster.kill(&victim)?;
    cluster.ctl("volume resize v --size 32MiB --shrink --discard --wait 60 --yes")?;
    assert_eq!(size(&cluster)?, 32 * MIB);
    cluster.write("n1", "v", "shrunk.log", 1, "")?;
    cluster.wait("v", "detached")?;
    cluster.ctl("volume resize v --size 64MiB")?;
    assert_eq!(size(&cluster)?, 64 * MIB);

    cluster.start(&victim)?;
    cluster.wait("v", "healthy")?;
    cluster.check("n2", "v", "shrunk.log")?;
    cluster.verify("v")?;
    if available(&["qemu-io"])? {
        qemu::io_read_only(&cluster.uri("n1", "v"), &["read -P 0 32M 32M"])?;
    }
    cluster.wait("v", "detached")?;
    cluster.ctl("snapshot create v@regrown")?;
    let export = cluster.json("snapshot export v@regrown --output regrown.stream")?;
    assert!(export.uint("data_bytes")? <= 32 * MIB, "there is data beyond 32 MiB: {export}");

    cluster.check("n3", "v@full", "full.log")?;
    cluster.ctl("volume clone v@full clone")?;
    cluster.check("n1", "clone", "full.log")?;
    cluster.destroy()
}

/// NBD cannot announce a new size. `--reconnect` closes QEMU's connection, and QEMU learns the size when it
/// reconnects for its next request.
#[test]
fn qemu_sees_a_grown_volume_after_reconnecting() -> Result<()> {
    if !available(&["qemu-storage-daemon", "qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "64MiB")?;
    let mut guest = StorageDaemon::start(&cluster, "n1", "v")?;
    guest.io(&["write -P 5 0 64k", "write -P 6 60M 1M"])?;

    let new_size = json!({"node-name": "disk", "size": 96 * MIB});
    cluster.ctl("volume resize v --size 96MiB")?;
    assert!(guest.monitor.execute("block_resize", &new_size).is_err(), "QEMU did not need --reconnect");
    cluster.ctl("volume resize v --size 96MiB --reconnect")?;
    guest.io(&["read -P 5 0 64k"])?;
    guest.monitor.execute("block_resize", &new_size)?;
    guest.io(&[
        "read -P 6 60M 1M",
        "read -P 0 64M 32M",
        "write -P 7 80M 64k",
        "read -P 7 80M 64k",
        "flush",
    ])?;
    drop(guest);
    qemu::io_read_only(&cluster.uri("n2", "v"), &["read -P 7 80M 64k"])?;
    cluster.destroy()
}
