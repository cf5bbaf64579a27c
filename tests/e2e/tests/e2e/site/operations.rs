//! The administrator's operations and the failures. Most concern the first database, which is of the largest size
//! and has the longest history.

use super::ageing::Calendar;
use super::guest::{Guest, Layout};
use super::{BUSY_REGION_PAGES, DATABASES, IDLE_REGION_PAGES, PAGES_PER_COMMIT, Site};
use crate::{EXTENT_SIZE, MIB};
use anyhow::{Context, Result, ensure};
use e2e::site::{Disk, TIMEOUT_SECS};
use e2e::{Json, Run, eventually, wait_until};
use history_checker::VolumeNumber;
use proto::text::format_minute;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// The disk of the first guest, and the other disk of the same virtual machine.
const DATABASE: &str = "vm-100-disk-1";
const SYSTEM_DISK: &str = "vm-100-disk-0";

pub fn attach(site: &mut Site, disks: &[Disk]) -> Result<()> {
    for (disk, number) in disks.iter().cloned().zip(1..) {
        // This includes two of the databases.
        if number % 2 == 1 {
            site.cluster.ctl(&format!("volume set {} compression=on", disk.name))?;
        }
        let region_pages = if site.guests.len() < DATABASES { BUSY_REGION_PAGES } else { IDLE_REGION_PAGES };
        let layout = Layout { disk, number: VolumeNumber(number), region_pages };
        let mut guest = Guest::new(layout, site.cluster, site.record);
        guest.commit(PAGES_PER_COMMIT)?;
        site.guests.push(guest);
    }
    Ok(())
}

pub fn clone(site: &mut Site) -> Result<()> {
    let (capture, _) = site.record.capture(|| site.cluster.ctl(&format!("volume clone {DATABASE} clone")))?;
    site.commit(None)?;
    site.record.sample(capture, &site.guests[0].layout, &site.cluster.uri("n4", "clone"))
}

pub fn grow(site: &mut Site) -> Result<()> {
    let gib = site.guests[0].layout.disk.gib * 4 / 3;
    site.cluster.ctl(&format!("volume resize {DATABASE} --size {gib}GiB --wait"))?;
    eventually(TIMEOUT_SECS, || {
        let size = site.cluster.show(DATABASE)?.uint("size_bytes")?;
        ensure!(size == gib << 30, "{DATABASE} has {size} bytes");
        Ok(())
    })?;
    site.commit(None)
}

/// Makes a full and an incremental backup, and restores the latter.
pub fn back_up(site: &mut Site) -> Result<()> {
    let cluster = site.cluster;
    cluster.ctl("dev up --backup")?;
    cluster.command("repository add r").arg(cluster.path("repo")).run()?;
    let back_up = || cluster.json(&format!("backup create {DATABASE}"))?.uint("backups/0/uploaded_bytes");
    back_up()?;
    site.commit(None)?;
    let (capture, added) = site.record.capture(back_up)?;
    if added >= 2 * MIB {
        site.observer.report(format!("the backup of one commit has added {added} bytes"));
    }
    cluster.ctl(&format!("backup restore {DATABASE} --as restored"))?;
    site.record.sample(capture, &site.guests[0].layout, &cluster.uri("n5", "restored"))?;
    site.erase("restored")
}

/// Lets each drive verify as many bytes as it holds.
pub fn scrub(site: &Site) -> Result<()> {
    let cluster = site.cluster;
    let scrubbed = |node: &str| cluster.node_metric(node, "blockd_drive_scrubbed_bytes_total");
    let mut goals = Vec::new();
    for node in cluster.nodes() {
        goals.push((scrubbed(&node)? + cluster.node_metric(&node, "blockd_drive_used_bytes")?, node));
    }
    cluster.ctl("config set scrub=10s")?;
    for (goal, node) in goals {
        wait_until(&format!("the scrub of {node}"), TIMEOUT_SECS, || Ok(scrubbed(&node)? >= goal))?;
    }
    cluster.ctl("config set scrub=14d")?;
    ensure!(cluster.metric("blockd_drive_bad_blocks_found_total")? == 0, "the scrub has found bad blocks");
    Ok(())
}

/// Ends a node's process with `signal`, and starts it again when it has missed writes and a rewind point.
pub fn interrupt(site: &mut Site, calendar: &Calendar, node: &str, signal: &str) -> Result<()> {
    let cluster = site.cluster;
    let writes_before = site.record.writes.load(Relaxed);
    site.commit(None)?;
    cluster.signal(node, signal)?;
    site.commit(Some(node))?;
    let (capture, minute_ms) = site.record.capture(|| calendar.pass_minute_without(site, node))?;
    site.commit(Some(node))?;

    let started = Instant::now();
    cluster.start(node)?;
    // The node's guests notice the lost connection with their next request.
    site.guests.iter_mut().try_for_each(Guest::read_page)?;
    cluster.wait_until_healed()?;
    let received = cluster.node_metric(node, "blockd_drive_data_written_bytes_total")?;
    println!(
        "    healthy {:.1?} after the start of {node}, which received {} KiB",
        started.elapsed(),
        received >> 10
    );
    let writes = site.record.writes.load(Relaxed) - writes_before;
    if received > writes * EXTENT_SIZE {
        site.observer.report(format!("{node} has received {received} bytes for {writes} writes"));
    }
    // A node prefers its own replicas, which have this minute only from the resync.
    let layout =
        site.layouts().find(|layout| layout.disk.node != node).context("all guests are on one host")?;
    minute_ms.map_or(Ok(()), |minute_ms| site.sample_minute(layout, minute_ms, capture, node))
}

pub fn crash_leader(site: &mut Site) -> Result<()> {
    site.cluster.kill("metad-leader")?;
    site.commit(None)?;
    site.cluster.start("all")
}

/// Keeps a node down until its replicas are rebuilt on the others. Its guests move to n4 before.
pub fn rebuild(site: &mut Site, node: &str) -> Result<()> {
    let cluster = site.cluster;
    for guest in site.guests.iter_mut().filter(|guest| guest.layout.disk.node == node) {
        guest.detach(site.cluster)?;
        guest.layout.disk.node = "n4".into();
        guest.read_page()?;
    }
    let replicas = replica_count(site, node)?;
    cluster.ctl("config set down_out=5s")?;
    cluster.kill(node)?;
    let lost = Instant::now();
    site.commit(None)?;
    wait_until(&format!("the rebuild of {node}"), TIMEOUT_SECS, || Ok(replica_count(site, node)? == 0))?;
    for volume in cluster.volumes()? {
        cluster.ctl(&format!("volume wait {volume} --timeout {TIMEOUT_SECS}"))?;
    }
    println!("    healthy {:.1?} after the loss of {node} with {replicas} copies", lost.elapsed());
    cluster.ctl("config set down_out=10m")?;
    cluster.start(node)
}

pub fn drain(site: &mut Site, node: &str) -> Result<()> {
    let drain = site.cluster.json(&format!("host drain {node} --no-wait"))?;
    site.commit(None)?;
    site.cluster.ctl(&format!("job wait {} --timeout {TIMEOUT_SECS}", drain.string("job")?))?;
    ensure!(replica_count(site, node)? == 0, "{node} still has copies");
    Ok(())
}

/// Lets the guests read all their data, and compares the replicas of the busy disks.
pub fn compare(site: &mut Site) -> Result<()> {
    site.guests.iter_mut().try_for_each(Guest::read_all)?;
    site.layouts().take(1 + DATABASES).try_for_each(|layout| site.cluster.verify(&layout.disk.name))
}

/// Shuts down the first virtual machine, and returns both of its disks to an old minute.
pub fn rewind(site: &mut Site, calendar: &Calendar) -> Result<()> {
    let is_member = |guest: &mut Guest| [DATABASE, SYSTEM_DISK].contains(&guest.layout.disk.name.as_str());
    let mut members = Vec::from_iter(site.guests.extract_if(.., is_member));
    members.iter_mut().try_for_each(|guest| guest.detach(site.cluster))?;
    let (minute_ms, capture) = calendar.old_minute()?;
    site.cluster.ctl(&format!("restore vm-100 {} --yes", format_minute(minute_ms)))?;
    for Guest { layout, .. } in &members {
        site.record.sample(capture, layout, &site.cluster.uri("n1", &layout.disk.name))?;
    }
    Ok(())
}

/// Erases the first virtual machine with its history. The space must return, and the other disks must keep their data.
pub fn delete(site: &mut Site) -> Result<()> {
    let used = || site.cluster.metric("blockd_drive_used_bytes");
    let before = used()?;
    ["new", "clone", DATABASE, SYSTEM_DISK].into_iter().try_for_each(|volume| site.erase(volume))?;
    // The database is one of four busy disks, but the verifying guest writes more on a slower machine.
    wait_until("the space to return", TIMEOUT_SECS, || Ok(used()? < before - before / 20))?;
    site.guests.iter_mut().try_for_each(Guest::read_all)
}

fn replica_count(site: &Site, node: &str) -> Result<u64> {
    site.cluster.json(&format!("host show {node}"))?.uint("replicas")
}

/// Lists the points of the guest with the longest history.
pub fn show_timeline(site: &Site) -> Result<()> {
    let guest = super::ageing::guest_of(&site.verified.disk.name);
    let started = std::time::Instant::now();
    let timeline = site.cluster.json(&format!("timeline {guest}"))?;
    let points = timeline.list("points")?;
    println!("    {} entries in {:.1?}", points.len(), started.elapsed());
    for kind in ["minute", "snapshot"] {
        ensure!(points.iter().any(|point| point["kind"] == kind), "the timeline of {guest} has no {kind}");
    }
    Ok(())
}
