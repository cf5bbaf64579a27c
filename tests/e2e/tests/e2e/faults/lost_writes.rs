//! A drive loses writes that it had reported as flushed. An older image of the drive stands in for that.

use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites, qemu};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Writes old data, saves an image of the mounted drive of `n1`, and writes new data.
fn cluster_with_old_image() -> Result<Cluster> {
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    cluster.create_volume("v", "16MiB")?;
    qemu::io(&cluster.uri("n2", "v"), &["write -P 1 0 4k", "flush"])?;
    cluster.wait("v", "detached")?;
    // The journal of an image that is marked clean is not replayed.
    super::drive_file::wait_until_idle(&cluster, "n1")?;
    cluster.signal("n1", "STOP")?;
    copy(&cluster, &cluster.drive_path("n1"), &cluster.path("image"))?;
    cluster.start("n1")?;
    qemu::io(&cluster.uri("n2", "v"), &["write -P 2 0 4k", "flush"])?;
    cluster.wait("v", "healthy")?;
    cluster.wait("v", "detached")?;
    Ok(cluster)
}

fn copy(cluster: &Cluster, from: &Path, to: &Path) -> Result<()> {
    cluster.program("cp").arg("--sparse=always").args([from, to]).run().map(drop)
}

fn has_check(cluster: &Cluster, code: &str) -> Result<bool> {
    let status = cluster.command("--format json status").outcome()?.json()?;
    Ok(status.strings("checks", "code")?.iter().any(|found| found == code))
}

/// Sets the flag for a clean shutdown in both superblocks (`docs/internals/disk-format.md#superblock`).
fn mark_clean(image: &Path) -> Result<()> {
    let file = File::options().read(true).write(true).open(image)?;
    for position in [0, 16 * 4096] {
        let mut page = [0; 4096];
        file.read_exact_at(&mut page, position)?;
        page[68] |= 1;
        page[8..12].fill(0);
        let step = |crc: u32, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1));
        let crc32c = !page.iter().fold(!0, |crc, &byte| (0..8).fold(crc ^ u32::from(byte), step));
        page[8..12].copy_from_slice(&crc32c.to_le_bytes());
        file.write_all_at(&page, position)?;
    }
    Ok(())
}

#[test]
fn flushed_data_survives_a_lying_drive_in_a_power_loss_of_all_nodes() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = cluster_with_old_image()?;
    cluster.kill("all")?;
    copy(&cluster, &cluster.path("image"), &cluster.drive_path("n1"))?;
    // A new boot ID tells blockd that the machine was off.
    cluster.command("dev start all").env("BLOCKD_TEST_BOOT_ID", "ab".repeat(16)).run()?;
    qemu::io(&cluster.uri("n1", "v"), &["read -P 2 0 4k"])?;
    eventually(60, || {
        ensure!(!has_check(&cluster, "COPY_UNCOMPARED")?, "the copies have not been compared");
        Ok(())
    })?;
    cluster.wait("v", "healthy")?;
    cluster.verify("v")?;
    cluster.destroy()
}

#[test]
fn verify_names_and_repairs_a_replica_that_no_unclean_mount_reveals() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = cluster_with_old_image()?;
    mark_clean(&cluster.path("image"))?;
    cluster.kill("n1")?;
    copy(&cluster, &cluster.path("image"), &cluster.drive_path("n1"))?;
    cluster.start("n1")?;
    let result = cluster.command("--format json volume verify v").outcome()?.exit_code(1)?.json()?;
    assert_eq!(result.strings("faulty", "node")?, ["n1"]);
    assert!(cluster.ctl("volume verify v --repair --dry-run")?.contains("Would repair drive"));
    assert!(has_check(&cluster, "COPY_DIFFERS")?);
    assert_eq!(cluster.json("volume verify v --repair")?.strings("repaired", "node")?, ["n1"]);
    assert!(!has_check(&cluster, "COPY_DIFFERS")?);
    qemu::io(&cluster.uri("n1", "v"), &["read -P 2 0 4k"])?;
    cluster.destroy()
}
