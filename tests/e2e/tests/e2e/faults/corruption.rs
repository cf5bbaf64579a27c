//! Bits are flipped on one drive under load. Every read stays correct, and every bad block is repaired.
//!
//! See `docs/internals/consistency.md#corruption-and-repair`.

use super::drive_file::{DriveFile, sole_replica, wait_until_idle};
use crate::monitoring::status;
use crate::{MIB, REPLICAS};
use anyhow::{Context, Result, bail, ensure};
use e2e::webhook::{SECRET_PATH, listen};
use e2e::{Cluster, Host, Json, eventually, load, prerequisites, qemu, wait_until};

/// The guest rewrites only this many bytes at the start of the volume `busy`.
const GUEST_SPAN: u64 = 24 * MIB;

#[test]
fn corrupted_blocks_are_never_returned_and_get_repaired() -> Result<()> {
    corrupt_and_repair(&Host::shared()?, 100)
}

#[test]
#[ignore = "takes a minute"]
fn a_thousand_corrupted_blocks_get_repaired() -> Result<()> {
    corrupt_and_repair(&Host::optimized()?, 1000)
}

/// The second round succeeds only if the store has restored the first copies.
#[test]
#[ignore = "restarts a cluster of its own"]
fn a_sole_replica_survives_the_loss_of_either_copy_of_its_metadata() -> Result<()> {
    let cluster = sole_replica()?;
    for copy in [0, 1] {
        wait_until_idle(&cluster, "n1")?;
        cluster.kill("n1")?;
        DriveFile::open(&cluster, "n1")?.erase_metadata_copy(copy)?;
        cluster.start("n1")?;
        eventually(30, || qemu::io(&cluster.uri("n1", "v"), &["read -P 1 0 1028k"]))?;
    }
    cluster.destroy()
}

#[test]
#[ignore = "waits for an alert, and restarts daemons"]
fn a_drive_that_has_corrupted_blocks_is_reported_until_its_errors_are_cleared() -> Result<()> {
    prerequisites::require(&["qemu-io"])?;
    let cluster = Host::shared()?.cluster(3).drive_size("256MiB").start()?;
    let (origin, alerts) = listen()?;
    cluster.ctl(&format!("alert set chat webhook {origin}{SECRET_PATH}"))?;
    cluster.create_volume("v", "16MiB")?;
    let uri = cluster.uri("n1", "v");
    let file = DriveFile::open(&cluster, "n1")?;
    qemu::io(&uri, &["write -P 0x59 8M 80k", "flush"])?;
    wait_until_idle(&cluster, "n1")?;
    for (position, _) in file.scan(file.data_start..256 * MIB, &[0x59; 64])? {
        file.flip_bit(position)?;
    }
    let drives = cluster.json("drive list")?;
    let on_n1 = drives.list("drives")?.iter().find(|drive| drive["node"] == "n1");
    let id = on_n1.context("n1 has no drive")?.string("id")?;
    let show = || cluster.json(&format!("drive show {id}"));
    wait_until("the repair of all 20 blocks", 60, || {
        qemu::io(&uri, &["read -P 0x59 8M 80k"])?;
        Ok(show()?["errors"]["repaired_blocks"] == 20)
    })?;
    wait_until("an alert that names the drive", 120, || {
        let mut texts = alerts.try_iter().map(|alert| alert.to_string());
        Ok(texts.any(|text| text.contains("DRIVE_ERRORS") && text.contains(id)))
    })?;

    cluster.kill("n1 m1 m2 m3")?;
    cluster.start("m1 m2 m3 n1")?;
    status::expect(&cluster, id, &["0 read, 0 write, 20 checksum"])?;
    cluster.ctl(&format!("drive scrub {id} --wait 120s"))?;
    let drive = show()?;
    assert_eq!((drive.uint("errors/checksum")?, drive.uint("last_scrub/bad_blocks")?), (20, 0));
    cluster.ctl(&format!("drive clear {id}"))?;
    status::expect_healthy(&cluster)?;
    cluster.destroy()
}

#[test]
fn lost_data_is_an_error_until_the_volume_is_recovered() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    cluster.create_volume("payroll", "16MiB")?;
    let uri = cluster.uri("n1", "payroll");
    for (pattern, snapshot) in [(1, "good"), (b'Z', "bad")] {
        qemu::io(&uri, &[&format!("write -P {pattern} 0 64k"), "flush"])?;
        eventually(60, || cluster.ctl(&format!("snapshot create payroll@{snapshot}")))?;
    }
    corrupt_pattern(&cluster, &uri)?;

    // Alerts announce the problems of the status.
    eventually(60, || {
        let status = cluster.json("status")?;
        let problems = status["problems"].to_string();
        ensure!(status["health"] == "HEALTH_ERR" && status.uint("volumes_unhealthy")? == 1, "{status}");
        ensure!(problems.contains("blockctl restore payroll @good"), "{problems}");
        ensure!(problems.contains(" at byte ") && problems.contains("payroll@bad"), "{problems}");
        ensure!(!problems.contains("DRIVE_BAD_BLOCKS"), "{problems}");
        Ok(())
    })?;
    assert_eq!(cluster.json("volume list")?.strings("volumes", "state")?, ["damaged"]);

    cluster.wait("payroll", "detached")?;
    cluster.ctl("restore payroll latest-snapshot --yes")?;
    qemu::io(&uri, &["read -P 1 0 64k"])?;
    cluster.wait("payroll", "healthy")?;
    cluster.ctl("snapshot delete payroll@bad --yes")?;
    wait_until("the error to end", 60, || Ok(cluster.json("status")?["health"] != "HEALTH_ERR"))?;
    cluster.destroy()
}

#[test]
fn a_guest_keeps_its_last_complete_backup_while_one_disk_is_unreadable() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(1).drive_size("256MiB").start()?;
    cluster.ctl("dev up --backup")?;
    cluster.ctl(&format!("repository add r {}", cluster.path("repo").display()))?;
    cluster.create_volume("vm-1-disk-0", "1MiB")?;
    cluster.create_volume("vm-1-disk-1", "1MiB")?;
    cluster.ctl("plan set p --for cluster --backups yearly --keep-backups last=1")?;
    cluster.ctl("backup create --plan p")?;

    let uri = cluster.uri("n1", "vm-1-disk-0");
    qemu::io(&uri, &[&format!("write -P {} 0 64k", b'Z'), "flush"])?;
    corrupt_pattern(&cluster, &uri)?;
    cluster.ctl("backup create --plan p --no-wait")?;
    wait_until("the sound disk to have its old and its new backup", 120, || {
        Ok(cluster.json("backup list vm-1-disk-1")?.list("backups")?.len() == 2)
    })?;
    let restored = cluster.ctl("backup restore vm-1-disk-1 --as copy")?;
    ensure!(restored.contains("the same instant has no backup of vm-1-disk-0"), "{restored}");
    cluster.destroy()
}

/// Corrupts the blocks on n1 that are filled with `Z`, until the first 64 KiB at `uri` cannot be read.
fn corrupt_pattern(cluster: &Cluster, uri: &str) -> Result<()> {
    corrupt_pattern_on(cluster, "n1", uri)
}

/// Like [`corrupt_pattern`], on any node.
pub fn corrupt_pattern_on(cluster: &Cluster, node: &str, uri: &str) -> Result<()> {
    let drive = DriveFile::open(cluster, node)?;
    // The cleaner may move a block just before its old place is corrupted.
    wait_until("a read to fail", 60, || {
        for (position, _) in drive.scan(drive.data_start..256 * MIB, &[b'Z'; 64])? {
            drive.flip_bit(position)?;
        }
        Ok(qemu::io(uri, &["read 0 64k"]).is_err())
    })
}

/// On the drive of n2, corrupts `count` blocks of an idle volume and a quarter as many of one under load.
fn corrupt_and_repair(host: &Host, count: usize) -> Result<()> {
    // The scrub starts disabled, or it would repair blocks before a read has hit them.
    let cluster = host.cluster(3).set("scrub=0").start()?;
    let mut drive = DriveFile::open(&cluster, "n2")?;

    fill(&cluster, "idle", GUEST_SPAN)?;
    let idle_blocks = drive.load_blocks()?;
    assert!(idle_blocks.len() >= count, "only {} blocks were written", idle_blocks.len());
    let idle_run = idle_blocks[0].run;
    fill(&cluster, "busy", 2 * GUEST_SPAN)?;
    load::copy_log_from_offset(&cluster.path("busy.log"), &cluster.path("beyond-span.log"), GUEST_SPAN)?;
    // The guest may overwrite a bad block in its span before anything has read it, so half of the bad blocks
    // are certain to lie beyond the span. The blocks that must be found are corrupted while no free page is reused.
    let beyond_span = count / 8;
    let (idle_blocks, mut busy_blocks): (Vec<_>, Vec<_>) =
        drive.load_blocks()?.into_iter().partition(|block| block.run == idle_run);
    busy_blocks.retain(|block| block.offset >= GUEST_SPAN);
    drive.corrupt(busy_blocks, beyond_span)?;
    drive.corrupt(idle_blocks, count)?;
    let mut guest =
        cluster.start_load("n2", "busy", "busy.log", &format!("--depth 8 --span {GUEST_SPAN}"))?;
    guest.wait_for_writes(2000)?;
    let mut busy_blocks = drive.load_blocks()?;
    busy_blocks.retain(|block| block.run != idle_run && block.offset < GUEST_SPAN);
    drive.corrupt(busy_blocks, beyond_span)?;

    let count = count as u64;
    let beyond_span = beyond_span as u64;
    read_until_detected(&cluster, "busy", "beyond-span.log", beyond_span)?;
    read_until_detected(&cluster, "idle", "idle.log", beyond_span + count)?;
    cluster.ctl("config set scrub=20s")?;
    wait_until("the repairs of the idle volume", 120, || {
        Ok(bad_block_events(&cluster, "idle")? == (count, count))
    })?;
    wait_until("the scrub to cover the drive", 120, || {
        Ok(cluster.node_metric("n2", "blockd_drive_scrubbed_bytes_total")?
            >= cluster.used_bytes()? / REPLICAS)
    })?;
    guest.stop()?;
    cluster.check("n2", "busy", "busy.log")?;
    wait_until("all repairs", 60, || Ok(cluster.metric("blockd_drive_bad_blocks")? == 0))?;
    eventually(30, || {
        let (found, repaired) = bad_block_events(&cluster, "busy")?;
        // No bad block is left. One in the guest's span may have been overwritten between its detection and its
        // repair, and then counts only as found.
        ensure!((beyond_span..=found).contains(&repaired), "found {found} bad blocks, repaired {repaired}");
        Ok(())
    })?;

    cluster.kill("n2")?;
    drive.erase_metadata_copy(0)?;
    cluster.start("n2")?;
    for volume in ["idle", "busy"] {
        cluster.wait(volume, "healthy")?;
        cluster.verify(volume)?;
    }
    cluster.destroy()
}

/// Creates a volume, writes to its first `span` bytes and waits until n2 no longer moves the data.
fn fill(cluster: &Cluster, volume: &str, span: u64) -> Result<()> {
    cluster.create_volume(volume, "64MiB")?;
    cluster.write("n1", volume, &format!("{volume}.log"), 3, &format!("--span {span}"))?;
    cluster.wait(volume, "detached")?;
    wait_until_idle(cluster, "n2")
}

/// Checks `volume` against `log` until the cluster has detected `total` bad blocks since its start.
///
/// Reads on n2 prefer its own drive. One pass may still not be enough, because they avoid a drive while it is
/// slow.
fn read_until_detected(cluster: &Cluster, volume: &str, log: &str, total: u64) -> Result<()> {
    wait_until(&format!("reads of {volume} to hit its bad blocks"), 60, || {
        cluster.check("n2", volume, log)?;
        Ok(cluster.metric("blockd_drive_bad_blocks_found_total")? >= total)
    })
}

/// Returns how many bad blocks of a volume were found and how many repaired, according to the event log.
fn bad_block_events(cluster: &Cluster, volume: &str) -> Result<(u64, u64)> {
    let mut found = 0;
    let mut repaired = 0;
    for event in cluster.json("events --limit 10000")?.list("events")? {
        // The counts appear only in the event's text.
        let text = event.string("text")?;
        if event["kind"] == "BadBlocks" && text.starts_with(&format!("Volume {volume}: ")) {
            let numbers: Vec<u64> = text.split([' ', ',']).filter_map(|word| word.parse().ok()).collect();
            let [newly_found, .., newly_repaired] = numbers[..] else { bail!("expected two counts: {text}") };
            found += newly_found;
            repaired += newly_repaired;
        }
    }
    Ok((found, repaired))
}
