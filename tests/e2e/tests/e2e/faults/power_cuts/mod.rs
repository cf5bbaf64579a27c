//! A power failure reaches the hosts at different times, and one of them stays off.
//!
//! The tests in this file each arrange one order of events on three hosts. Those in `rounds` draw the order at random.

mod contents;
mod ext4;
mod hosts;
mod rounds;

use super::power_loss::powercut_fs::NEEDS;
use super::salvage::salvage;
use crate::BLOCK_SIZE;
use anyhow::{Context, Result, ensure};
use contents::{Contents, open, write};
use e2e::{Host, Json, eventually, prerequisites, wait_until};
use hosts::Hosts;
use std::time::Duration;

/// A drive that loses everything which it has received since it began to ignore flushes.
const LOSES_EVERYTHING: &str = "3600000ms all";
const OLD: [u8; BLOCK_SIZE] = [1; BLOCK_SIZE];
const NEW: [u8; BLOCK_SIZE] = [2; BLOCK_SIZE];

/// Starts three hosts with a volume `v` whose first block is [`OLD`].
fn three_hosts() -> Result<Option<Hosts>> {
    let Some(hosts) = Hosts::start(&Host::shared()?, 3, 1)? else { return Ok(None) };
    hosts.cluster.create_volume("v", "4MiB")?;
    write(&hosts.cluster, "n2", "v", &[0], &OLD)?;
    Ok(Some(hosts))
}

fn wait_until_n1_is_dropped(hosts: &Hosts) -> Result<()> {
    wait_until("n1 to be dropped", 60, || Ok(hosts.in_sync("v")?[0].iter().all(|node| node != "n1")))
}

/// Overwrites the first block with [`NEW`], so that the other drives can prove later that the write was flushed.
fn write_provably(hosts: &Hosts) -> Result<()> {
    let mut guest = open(&hosts.cluster, "n2", "v")?;
    guest.write(0, &NEW)?;
    guest.flush()?;

    // A drive learns that a flush has completed from the next write, and stores that with the next flush.
    guest.write(1 << 20, &NEW)?;
    guest.flush()?;
    guest.disconnect();
    Ok(())
}

fn first_block(hosts: &Hosts) -> Result<Vec<u8>> {
    Ok(Contents::read(&hosts.cluster, "n2", "v")?.complete()?.bytes[..BLOCK_SIZE].to_vec())
}

/// Waits for a health check, and returns it as text.
fn wait_for_check(hosts: &Hosts, code: &str) -> Result<String> {
    eventually(60, || Ok(hosts.checks(code)?.first().with_context(|| format!("no {code}"))?.to_string()))
}

/// Fails if health says that flushed writes were lost, or blames a drive for that.
fn ensure_no_blame(hosts: &Hosts) -> Result<()> {
    for code in ["FLUSHED_WRITES_LOST", "DRIVE_IGNORES_FLUSHES", "COPY_DIFFERS"] {
        let checks = hosts.checks(code)?;
        ensure!(checks.is_empty(), "all drives honour flushes, but health says: {checks:?}");
    }
    Ok(())
}

#[test]
fn the_only_reachable_in_sync_copy_goes_on_after_a_staggered_power_cut() -> Result<()> {
    let Some(mut hosts) = three_hosts()? else { return prerequisites::skip(NEEDS) };
    let mut guest = hosts.cluster.start_load("n2", "v", "v.log", "--depth 2")?;
    hosts.cut_power(&[1])?;
    wait_until_n1_is_dropped(&hosts)?;
    guest.wait_for_writes(20)?;
    hosts.cut_power(&[2, 3])?;
    drop(guest);

    hosts.boot(&[1, 2])?;
    wait_for_check(&hosts, "AWAITING_ABSENT_HOST")?;
    let mut contents = Contents::read(&hosts.cluster, "n2", "v")?.complete()?;
    hosts.cluster.ctl(&format!("load check --flushed-only {} v.log", hosts.cluster.uri("n2", "v")))?;
    write(&hosts.cluster, "n2", "v", &[0], &NEW)?;
    contents.replace(0, &NEW);

    hosts.boot(&[3])?;
    hosts.cluster.wait("v", "healthy")?;
    hosts.cluster.verify("v")?;
    ensure!(
        Contents::read(&hosts.cluster, "n3", "v")? == contents,
        "the return of n3 has changed the volume"
    );
    ensure_no_blame(&hosts)?;
    hosts.destroy()
}

#[test]
#[ignore = "waits for an absent host; needs root and /dev/fuse"]
fn a_loss_that_only_the_absent_copy_shows_is_reported_and_that_copy_is_kept() -> Result<()> {
    let mut hosts = three_hosts()?.context(NEEDS)?;
    hosts.cut_power(&[1])?;
    write(&hosts.cluster, "n2", "v", &[0], &OLD)?;
    wait_until_n1_is_dropped(&hosts)?;
    hosts.ignore_flushes(2, LOSES_EVERYTHING)?;
    write_provably(&hosts)?;
    hosts.cut_power(&[2, 3])?;

    // Neither n1 nor n2 knows of the write, so the volume goes on without it. The guest then overwrites that block.
    hosts.boot(&[1, 2])?;
    ensure!(first_block(&hosts)? == OLD, "the drive has not lost the write");
    ensure_no_blame(&hosts)?;
    let later = [3; BLOCK_SIZE];
    write(&hosts.cluster, "n2", "v", &[0], &later)?;

    hosts.boot(&[3])?;
    let loss = wait_for_check(&hosts, "FLUSHED_WRITES_LOST")?;
    ensure!(
        loss.contains("Volume v ") && loss.contains("bytes 0+65536") && loss.contains("host n3"),
        "{loss}"
    );
    let blamed = hosts.checks("DRIVE_IGNORES_FLUSHES")?;
    ensure!(blamed.len() == 1 && blamed[0].string("text")?.contains("host n2"), "{blamed:?}");
    ensure!(first_block(&hosts)? == later, "the old copy has replaced a later write");

    // The administrator can read the lost write from the kept copy.
    let orphans = eventually(60, || {
        let orphans = hosts.cluster.json("drive list --orphans")?;
        ensure!(orphans.uint("drives/0/kept")? == 1, "{orphans}");
        Ok(orphans)
    })?;
    hosts.cluster.signal("n3", "TERM")?;
    let salvaged = salvage(&hosts.cluster, "v", &["n3"])?;
    ensure!(salvaged.blocks.get(&0).is_some_and(|block| *block == NEW), "{}", salvaged.report);
    hosts.boot(&[3])?;

    let give_up = format!("recovery give-up {} --reason salvaged --yes", orphans.string("drives/0/drive")?);
    eventually(60, || hosts.cluster.ctl(&give_up))?;
    hosts.cluster.wait("v", "healthy")?;
    hosts.cluster.verify("v")?;
    ensure!(hosts.checks("FLUSHED_WRITES_LOST")?.is_empty(), "the loss is still reported");
    ensure!(first_block(&hosts)? == later, "the repair has replaced a later write");
    hosts.destroy()
}

#[test]
#[ignore = "waits for an absent host; needs root and /dev/fuse"]
fn a_survivor_that_a_stale_copy_disproves_waits_for_the_absent_host() -> Result<()> {
    let mut hosts = three_hosts()?.context(NEEDS)?;
    hosts.ignore_flushes(2, LOSES_EVERYTHING)?;
    write_provably(&hosts)?;
    hosts.cut_power(&[1])?;
    write(&hosts.cluster, "n2", "v", &[2 << 20], &NEW)?;
    wait_until_n1_is_dropped(&hosts)?;
    hosts.cut_power(&[2, 3])?;

    hosts.boot(&[1, 2])?;
    let blamed = wait_for_check(&hosts, "DRIVE_IGNORES_FLUSHES")?;
    ensure!(blamed.contains("host n2"), "{blamed}");
    let wait = wait_for_check(&hosts, "AWAITING_ABSENT_HOST")?;
    ensure!(wait.contains("lost flushed data"), "{wait}");
    let read = Contents::try_read(&hosts.cluster, "n2", "v", Duration::from_secs(3));
    ensure!(read.is_err(), "the volume is served from a drive that has lost flushed writes");

    hosts.boot(&[3])?;
    let contents = Contents::read(&hosts.cluster, "n2", "v")?.complete()?;
    for offset in [0, 1 << 20, 2 << 20] {
        ensure!(contents.bytes[offset..][..BLOCK_SIZE] == NEW, "the write at byte {offset} is lost");
    }
    hosts.cluster.wait("v", "healthy")?;
    hosts.cluster.verify("v")?;
    hosts.destroy()
}
