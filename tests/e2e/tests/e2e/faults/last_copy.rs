//! The last copy of some data: no rebuild or drain erases it, and `recovery accept-stale` uses one that is stale.

use super::drive_file::{DriveFile, wait_until_idle};
use super::power_loss::mount;
use super::power_loss::powercut_fs::{Disk, NEEDS};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, qemu, wait_until};

/// Returns the text of all problems in the status.
fn problems(cluster: &Cluster) -> Result<String> {
    Ok(cluster.json("status")?["problems"].to_string())
}

fn wait_until_all_erased(cluster: &Cluster) -> Result<()> {
    wait_until("the old copies to be erased", 120, || {
        Ok(cluster.json("drive list --orphans")?.list("drives")?.is_empty())
    })
}

#[test]
#[ignore = "starts seven hosts, and waits for a rebuild"]
fn hosts_that_return_after_a_rebuild_repair_a_bad_sector_under_load() -> Result<()> {
    prerequisites::require(&["qemu-io", "qemu-img"])?;
    let cluster = Host::shared()?.cluster(7).drive_size("256MiB").set("down_out=5s").start()?;
    cluster.create_volume("v", "16MiB --near n1")?;
    let away = Vec::from_iter(cluster.replicas("v")?.into_iter().filter(|node| node != "n1"));
    let uri = cluster.uri("n1", "v");

    // The snapshot alone has the blocks of `Y`, and shares those of `Z` with the volume. The guest stays below both.
    qemu::io(&uri, &["write -P 0x59 8M 1M", "write -P 0x5a 9M 7M", "flush"])?;
    eventually(60, || cluster.ctl("snapshot create v@s"))?;
    qemu::io(&uri, &["write -P 0x58 8M 1M", "flush"])?;
    wait_until_idle(&cluster, "n1")?;
    let drive = DriveFile::open(&cluster, "n1")?;
    for fill in *b"YZ" {
        let blocks = drive.scan(drive.data_start..256 * crate::MIB, &[fill; 64])?;
        drive.flip_bit(blocks.first().context("the drive lacks the data")?.0)?;
    }

    let mut guest = cluster.start_load("n1", "v", "v.log", "--depth 4 --span 8MiB")?;
    cluster.signal(&away.join(" "), "TERM")?;
    wait_until("the rebuild", 180, || Ok(cluster.replicas("v")?.iter().all(|node| !away.contains(node))))?;
    guest.wait_for_writes(100)?;
    wait_until("the loss to be reported", 60, || Ok(problems(&cluster)?.contains("VOLUME_DAMAGED")))?;

    cluster.start(&away.join(" "))?;
    cluster.wait("v", "healthy")?;
    wait_until_all_erased(&cluster)?;
    guest.wait_for_writes(100)?;
    guest.stop()?;

    // The warning about the drive with the bad sectors stays until an administrator has looked at it.
    eventually(60, || {
        let status = cluster.json("status")?;
        ensure!(status.uint("volumes_unhealthy")? == 0, "{status}");
        ensure!(status.strings("problems", "code")? == ["DRIVE_ERRORS"], "{status}");
        ensure!(status["problems"].to_string().contains("on host n1 "), "{status}");
        Ok(())
    })?;
    cluster.verify("v")?;

    // `verify` does not read snapshots, so each replica's node reads its own copy.
    for node in cluster.replicas("v")? {
        let snapshot = ["read -P 0 0 8M", "read -P 0x59 8M 1M", "read -P 0x5a 9M 7M"];
        qemu::io_read_only(&cluster.uri(&node, "v@s"), &snapshot)?;
    }
    qemu::io(&uri, &["read -P 0x58 8M 1M", "read -P 0x5a 9M 7M"])?;
    cluster.check("n1", "v", "v.log")?;
    assert_eq!(cluster.metric("blockd_drive_bad_blocks")?, 0);
    cluster.destroy()
}

/// Starts three nodes with a volume `v` full of ones. Its only copy is on n1, whose drive is on `disk`.
fn with_only_copy_on(host: &Host, disk: &Disk) -> Result<Cluster> {
    prerequisites::require(&["qemu-io"])?;
    let cluster = host.cluster(3).drive_size("256MiB").start()?;
    cluster.signal("n1", "TERM")?;
    cluster.program("mv").arg(cluster.drive_path("n1")).arg(disk.folder.join("beneath/drive0")).run()?;
    std::os::unix::fs::symlink(disk.at().join("drive0"), cluster.drive_path("n1"))?;
    cluster.start("n1")?;

    cluster.create_volume("v", "4MiB --copies 1 --near n1")?;
    assert_eq!(cluster.replicas("v")?, ["n1"]);
    qemu::io(&cluster.uri("n1", "v"), &["write -P 1 0 4M", "flush"])?;
    wait_until_idle(&cluster, "n1")?;
    // The read loads the checksums. A drive that cannot read those fails as a whole.
    qemu::io(&cluster.uri("n1", "v"), &["read -P 1 0 4M"])?;
    Ok(cluster)
}

/// Drains n1 while its drive fails all reads, until its copy is kept. Returns the ID of the drive.
fn drain_unreadable_copy(cluster: &Cluster, disk: &mut Disk) -> Result<String> {
    disk.inject("read fail")?;
    cluster.ctl("host drain n1")?;
    wait_until("the copy to be kept", 180, || Ok(problems(cluster)?.contains("COPY_KEPT")))?;

    let jobs = cluster.ctl("job list")?;
    ensure!(jobs.contains("running") && jobs.contains("keeps 1 old copy"), "{jobs}");
    let orphans = cluster.json("drive list --orphans")?;
    assert_eq!((orphans.uint("drives/0/kept")?, orphans.uint("drives/0/kept_bytes")?), (1, 4 * crate::MIB));
    let drive = orphans.string("drives/0/drive")?.to_owned();
    cluster.refused(&format!("drive remove {drive} --yes"), "E1101")?.mentions(&["recovery give-up"])?;
    Ok(drive)
}

#[test]
#[ignore = "waits for a drain; needs root and /dev/fuse"]
fn a_drain_keeps_an_unreadable_copy_until_it_reads_again() -> Result<()> {
    let host = Host::shared()?;
    let mut disk = mount(&host)?.context(NEEDS)?;
    let cluster = with_only_copy_on(&host, &disk)?;
    let drive = drain_unreadable_copy(&cluster, &mut disk)?;

    disk.repair()?;
    cluster.wait("v", "healthy")?;
    wait_until_all_erased(&cluster)?;
    // The drain of a host leaves its drives in service, and only a drained drive can be removed.
    cluster.ctl(&format!("drive drain {drive}"))?;
    cluster.ctl(&format!("drive remove {drive} --yes"))?;
    qemu::io(&cluster.uri("n2", "v"), &["read -P 1 0 4M"])?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for a drain; needs root and /dev/fuse"]
fn an_unreadable_copy_is_erased_only_when_it_is_given_up() -> Result<()> {
    let host = Host::shared()?;
    let mut disk = mount(&host)?.context(NEEDS)?;
    let cluster = with_only_copy_on(&host, &disk)?;
    let drive = drain_unreadable_copy(&cluster, &mut disk)?;

    cluster.refused(&format!("recovery give-up {drive} --reason broken"), "E1921")?;
    cluster.ctl(&format!("recovery give-up {drive} --reason broken --yes"))?;
    wait_until_all_erased(&cluster)?;
    let problems = problems(&cluster)?;
    ensure!(problems.contains("VOLUME_DAMAGED") && !problems.contains("COPY_KEPT"), "{problems}");
    cluster.destroy()
}

#[test]
#[ignore = "restarts a daemon; needs root and /dev/fuse"]
fn a_loss_is_withdrawn_when_the_read_error_has_passed() -> Result<()> {
    let host = Host::shared()?;
    let mut disk = mount(&host)?.context(NEEDS)?;
    let cluster = with_only_copy_on(&host, &disk)?;
    disk.inject("read fail")?;
    ensure!(qemu::io(&cluster.uri("n1", "v"), &["read 0 64k"]).is_err(), "the read has succeeded");
    wait_until("the loss to be reported", 60, || Ok(problems(&cluster)?.contains("VOLUME_DAMAGED")))?;

    disk.repair()?;
    wait_until("the loss to be withdrawn", 120, || Ok(!problems(&cluster)?.contains("VOLUME_DAMAGED")))?;
    qemu::io(&cluster.uri("n1", "v"), &["read -P 1 0 4M"])?;
    cluster.destroy()
}

#[test]
fn stale_replica_is_accepted_on_confirmation_and_the_dead_nodes_are_removed() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 1 0 8k"])?;
    cluster.ctl("snapshot create v@before")?;
    cluster.wait("v", "healthy")?;
    cluster.kill("n3")?;
    eventually(60, || qemu::io(&cluster.uri("n1", "v"), &["write -P 2 0 4k"]))?;
    cluster.ctl("snapshot create v@after")?;
    cluster.refused("recovery accept-stale v --yes", "E1260")?;
    cluster.kill("n1 n2")?;
    cluster.start("n3")?;

    let plan = eventually(60, || cluster.json("recovery accept-stale v --dry-run"))?;
    assert_eq!(plan.strings("ranges", "node")?, ["n3"]);
    plan.uint("ranges/0/stale_since_ms")?;
    eventually(60, || cluster.refused("recovery accept-stale v", "E1921"))?
        .mentions(&["STALE SINCE", "v@after"])?;
    cluster.refused("host remove n1 --yes", "E1101")?.mentions(&["lost-copies.md"])?;
    eventually(60, || cluster.ctl("recovery accept-stale v --yes --reason fire"))?;

    for export in ["v", "v@before", "v@after.incomplete"] {
        eventually(60, || qemu::io_read_only(&cluster.uri("n3", export), &["read -P 1 0 8k"]))?;
    }
    assert!(cluster.ctl("events")?.contains("Accepted stale copies for 1 chunk of volume v"));
    cluster.ctl("host remove n1 --yes")?;
    cluster.ctl("host remove n2 --yes")?;
    cluster.destroy()
}
