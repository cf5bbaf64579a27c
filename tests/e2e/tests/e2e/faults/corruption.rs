//! Bits are flipped on one drive under load. Every read stays correct, and every bad block is repaired.
//!
//! See `docs/internals/consistency.md#corruption-and-repair`.

use super::drive_file::DriveFile;
use crate::{MIB, REPLICAS};
use anyhow::{Result, bail, ensure};
use e2e::{Cluster, Host, Json, eventually, load, wait_until};
use std::collections::BTreeSet;

/// The guest rewrites only this many bytes at the start of the volume `busy`.
const GUEST_SPAN: u64 = 24 * MIB;
/// The number of pages of the extent table that are corrupted too.
const TABLE_PAGES: usize = 20;

#[test]
fn corrupted_blocks_are_never_returned_and_get_repaired() -> Result<()> {
    corrupt_and_repair(&Host::shared()?, 100)
}

#[test]
#[ignore = "takes a minute"]
fn a_thousand_corrupted_blocks_get_repaired() -> Result<()> {
    corrupt_and_repair(&Host::optimized()?, 1000)
}

/// On the drive of n2, corrupts `count` blocks of an idle volume and a quarter as many of one under load.
fn corrupt_and_repair(host: &Host, count: usize) -> Result<()> {
    // The scrub starts disabled, or it would repair blocks before a read has hit them.
    let cluster = host.cluster(3).set("scrub=0").start()?;
    let mut drive = DriveFile::open(&cluster, "n2")?;

    fill(&cluster, "idle", GUEST_SPAN)?;
    let idle_blocks = BTreeSet::from_iter(drive.load_blocks(0)?);
    assert!(idle_blocks.len() >= count, "only {} blocks were written", idle_blocks.len());
    fill(&cluster, "busy", 2 * GUEST_SPAN)?;
    load::copy_log_from_offset(&cluster.path("busy.log"), &cluster.path("beyond-span.log"), GUEST_SPAN)?;
    let mut guest =
        cluster.start_load("n2", "busy", "busy.log", &format!("--depth 8 --span {GUEST_SPAN}"))?;
    guest.wait_for_writes(2000)?;

    // The guest may overwrite a bad block in its span before anything has read it, so half of the bad blocks
    // are certain to lie beyond the span.
    let beyond_span = count / 8;
    for min_offset in [0, GUEST_SPAN] {
        let mut busy_blocks = drive.load_blocks(min_offset)?;
        busy_blocks.retain(|position| !idle_blocks.contains(position));
        drive.corrupt(busy_blocks, beyond_span)?;
    }
    drive.corrupt(Vec::from_iter(idle_blocks), count)?;
    let bad_pages: Vec<_> = drive.table_pages()?.into_iter().take(TABLE_PAGES).collect();
    drive.corrupt(bad_pages.iter().map(|(_, version)| version.position).collect(), TABLE_PAGES)?;

    let (count, beyond_span) = (count as u64, beyond_span as u64);
    read_until_detected(&cluster, "busy", "beyond-span.log", beyond_span)?;
    read_until_detected(&cluster, "idle", "idle.log", beyond_span + count)?;
    cluster.ctl("cluster config set scrub=20s")?;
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
        ensure!(found == repaired && found >= beyond_span, "found {found} bad blocks, repaired {repaired}");
        Ok(())
    })?;

    // A table page that stayed corrupt would make the next mount fail.
    wait_until("the corrupted table pages to be rewritten", 60, || {
        let pages = drive.table_pages()?;
        Ok(bad_pages
            .iter()
            .all(|(index, bad)| pages.get(index).is_some_and(|new| new.sequence > bad.sequence)))
    })?;
    cluster.kill("n2")?;
    cluster.start("n2")?;
    for volume in ["idle", "busy"] {
        cluster.wait(volume, "healthy")?;
        cluster.verify(volume)?;
    }
    cluster.destroy()
}

/// Creates a volume, writes to its first `span` bytes and waits until the data has left the journals.
fn fill(cluster: &Cluster, volume: &str, span: u64) -> Result<()> {
    cluster.create_volume(volume, "64MiB")?;
    cluster.write("n1", volume, &format!("{volume}.log"), 3, &format!("--span {span}"))?;
    cluster.wait(volume, "detached")?;
    wait_until("writeback", 60, || Ok(cluster.metric("blockd_drive_journal_used_bytes")? == 0))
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
    let (mut found, mut repaired) = (0, 0);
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
