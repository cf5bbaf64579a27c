//! The space and the memory that the history of a database takes, and the drive reads of a scan.
//!
//! The drive and the block map are those of a 1.9 TiB drive at a scale of 1:1024.

use crate::safety::site;
use crate::{EXTENT_SIZE, MIB, random_bytes};
use anyhow::{Context, Result, ensure};
use client::nbd_client::Client;
use e2e::clock::{Clock, MINUTE_MS};
use e2e::{Cluster, Host, Json, Run, eventually, wait_until};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use std::time::{Duration, Instant};

const PAGE: u64 = 8 << 10;
const BLOCK_MAP: u64 = 512 << 10;
const WARNING: &str = "DRIVE_HISTORY_MEMORY_LOW";

/// One host whose date can skip to the next minute.
struct Site {
    cluster: Cluster,
    clock: Clock,
}

impl Site {
    fn start(settings: &[&str]) -> Result<Site> {
        let mut host = Host::shared()?;
        let clock = Clock::install(&mut host)?;
        let builder = host.cluster(1).shards(1).drive_size("1946MiB").set("block_map=512KiB").set("scrub=0");
        let cluster = settings.iter().fold(builder, |builder, setting| builder.set(setting)).start()?;
        Ok(Site { cluster, clock })
    }

    /// Creates a volume, and writes all of it.
    fn database(&self, name: &str, mib: u64, options: &str) -> Result<Database> {
        self.cluster.create_volume(name, &format!("{mib}MiB --copies 1 {options}"))?;
        let mut client = site::open(&self.cluster, name)?;
        let data = random_bytes(1 << 20);
        (0..mib).try_for_each(|index| client.write(index * MIB, &data))?;
        client.flush()?;
        Ok(Database { client, rng: Xoshiro256PlusPlus::seed_from_u64(mib) })
    }

    /// Skips to the next minute of which all these volumes get a point.
    fn next_minute(&self, volumes: &[&str]) -> Result<()> {
        eventually(300, || {
            let minute_ms = self.clock.skip_to_next(MINUTE_MS)?;
            volumes.iter().try_for_each(|volume| {
                wait_until("a rewind point", 10, || {
                    Ok(self.minutes(volume)?.is_some_and(|(_, last)| last >= minute_ms))
                })
            })
        })
    }

    /// Returns the first and the last minute of a volume's history.
    fn minutes(&self, volume: &str) -> Result<Option<(u64, u64)>> {
        let shown = self.cluster.show(volume)?;
        let ranges = shown["rewind"]["ranges"].as_array().map_or(&[][..], Vec::as_slice);
        let ends = ranges.first().zip(ranges.last());
        ends.map(|(first, last)| Ok((first.uint("first_ms")?, last.uint("last_ms")?))).transpose()
    }

    fn metric(&self, name: &str) -> Result<u64> {
        self.cluster.metric(&format!("blockd_drive_{name}"))
    }

    /// Returns the drive's used bytes, once they are stable and the drive has no background work.
    fn used(&self) -> Result<u64> {
        e2e::settled(|| {
            wait_until("the end of background work", 120, || Ok(self.metric("background_busy")? == 0))?;
            self.metric("used_bytes")
        })
    }

    fn space(&self, volume: &str, field: &str) -> Result<u64> {
        self.cluster.json(&format!("volume show --space {volume}"))?.uint(field)
    }

    /// Runs a command, and fails unless the drive then frees the `promised` bytes, within a tenth.
    fn check_frees(&self, command: &str, promised: u64) -> Result<()> {
        let before = self.used()?;
        self.cluster.ctl(command)?;
        eventually(120, || {
            let freed = before.saturating_sub(self.used()?);
            ensure!(
                freed.abs_diff(promised) <= freed / 10,
                "`{command}` has freed {freed} bytes, not {promised}"
            );
            println!("`{command}` has freed {freed} bytes, and {promised} were promised");
            Ok(())
        })
    }

    fn warning(&self) -> Result<Option<String>> {
        let status = self.cluster.command("--format json status").outcome()?.json()?;
        let check = status.list("checks")?.iter().find(|check| check["code"] == WARNING);
        Ok(check.map(ToString::to_string))
    }

    /// Reads a whole volume, and returns the drive reads per MiB.
    fn scan(&self, database: &mut Database) -> Result<u64> {
        let mib = database.client.size() / MIB;
        let before = self.metric("reads_total")?;
        for index in 0..mib {
            database.client.read(index * MIB, 1 << 20)?;
        }
        Ok((self.metric("reads_total")? - before).div_ceil(mib))
    }
}

/// A guest that updates pages of 8 KiB.
struct Database {
    client: Client,
    rng: Xoshiro256PlusPlus,
}

impl Database {
    /// Writes one page in each of `count` extents, which is the worst case for the history memory.
    fn update(&mut self, count: usize) -> Result<()> {
        let data = random_bytes(8 << 10);
        let mut extents = Vec::from_iter(0..self.client.size() / EXTENT_SIZE);
        extents.shuffle(&mut self.rng);
        for extent in &extents[..count] {
            let offset = extent * EXTENT_SIZE + self.rng.random_range(0..EXTENT_SIZE / PAGE) * PAGE;
            self.client.submit(nbd::client::Command::Write { offset, data: &data, fua: false });
            self.drain_to(32)?;
        }
        self.drain_to(0)?;
        Ok(self.client.flush()?)
    }

    fn drain_to(&mut self, in_flight: usize) -> Result<()> {
        self.client.send()?;
        while self.client.in_flight() > in_flight {
            let completion = self.client.next_completion(Instant::now() + Duration::from_secs(120))?;
            let (_, result) = completion.context("a write hangs")?;
            ensure!(result.is_ok(), "a write has failed: {result:?}");
        }
        Ok(())
    }
}

fn check_history_beyond_the_block_map(options: &str) -> Result<()> {
    const SNAPSHOTS: u64 = 64;
    const PAGES: u64 = SNAPSHOTS * 1024;
    let site = Site::start(&[])?;
    site.cluster.ctl("key generate")?;
    let mut database = site.database("db", 256, options)?;
    let before = site.used()?;
    for number in 0..SNAPSHOTS {
        site.cluster.ctl(&format!("snapshot create db@s{number}"))?;
        database.update(1024)?;
    }
    let taken = site.used()? - before;
    let memory = site.metric("history_memory_bytes")?;
    println!("{} bytes of history take {taken} bytes of space and {memory} of history memory", PAGES * PAGE);
    ensure!((PAGES * PAGE..=PAGES * PAGE * 3 / 2).contains(&taken), "{PAGES} pages take {taken} bytes");
    ensure!(memory >= 8 * BLOCK_MAP, "the history takes only {memory} bytes of memory");
    assert_eq!((site.metric("padded_layers_total")?, site.warning()?), (0, None));
    site.cluster.destroy()
}

#[test]
#[ignore = "writes 768 MiB"]
fn history_of_eight_block_maps_takes_about_its_own_size() -> Result<()> {
    check_history_beyond_the_block_map("")
}

#[test]
#[ignore = "writes 768 MiB"]
fn encrypted_history_of_eight_block_maps_takes_about_its_own_size() -> Result<()> {
    check_history_beyond_the_block_map("--encrypt")
}

#[test]
#[ignore = "records dozens of rewind points"]
fn the_volume_that_exhausts_the_history_memory_bears_the_cost() -> Result<()> {
    // This holds 8,192 pages.
    let site = Site::start(&["history_memory=512KiB", "settle_time=1s"])?;
    site.cluster.ctl("plan set p --for cluster --rewind 24h")?;
    let mut database = site.database("db", 64, "")?;
    let mut neighbour = site.database("web", 16, "")?;
    site.cluster.ctl("snapshot create db@mine")?;
    for _ in 0..4 {
        site.next_minute(&["db", "web"])?;
        neighbour.update(100)?;
    }
    let neighbours_state =
        || anyhow::Ok((site.minutes("web")?.map(|(first, _)| first), site.space("web", "used_bytes")?));
    let before = neighbours_state()?;
    let oldest = |volume| anyhow::Ok(site.minutes(volume)?.context("the history is empty")?.0);
    let first_minute = oldest("db")?;

    // The rewind history grows beyond 80 % of the limit, and is shortened before anything is padded.
    while site.metric("history_memory_bytes")? < (512 << 10) * 81 / 100 {
        site.next_minute(&["db"])?;
        database.update(256)?;
    }
    eventually(120, || {
        ensure!(oldest("db")? > first_minute && site.metric("history_memory_bytes")? <= (512 << 10) * 4 / 5);
        Ok(())
    })?;
    let warning = site.warning()?.context("there is no warning")?;
    ensure!(warning.contains("volume db takes") && !warning.contains("being padded"), "{warning}");
    ensure!(site.cluster.ctl("df")?.contains("for volume db"));
    ensure!(site.metric("history_memory_bytes")? > (512 << 10) * 7 / 10, "too much history was dropped");
    assert_eq!(site.metric("padded_layers_total")?, 0);

    // Snapshots cannot give way, so their volume grows instead.
    for number in 0..10 {
        site.cluster.ctl(&format!("snapshot create db@s{number}"))?;
        database.update(1024)?;
    }
    wait_until("a warning of padding", 120, || {
        Ok(site
            .warning()?
            .is_some_and(|text| text.contains("volume db takes") && text.contains("being padded")))
    })?;
    ensure!(site.metric("padded_layers_total")? > 0);
    assert_eq!(site.cluster.snapshots("db")?.len(), 11);
    assert_eq!(neighbours_state()?, before);

    // The padding counts as the cost of the snapshots.
    site.cluster.ctl("plan set p --rewind none --yes")?;
    wait_until("the end of the history", 120, || Ok(site.minutes("db")?.is_none()))?;
    site.used()?;
    let delete = format!("snapshot delete {} --yes", site.cluster.snapshots("db")?.join(" "));
    site.check_frees(&delete, site.space("db", "snapshots_free_bytes")?)?;
    wait_until("the end of the warning", 60, || Ok(site.warning()?.is_none()))?;
    site.cluster.destroy()
}

#[test]
#[ignore = "records dozens of rewind points"]
fn the_stated_costs_are_what_deleting_frees() -> Result<()> {
    let site = Site::start(&[])?;
    // Many chunks with few changes each would show an error in rounding.
    let mut database = site.database("db", 128, "--chunk-size 16MiB")?;
    site.cluster.ctl("plan set p --for cluster --rewind 24h")?;
    for minute in 0..30 {
        site.next_minute(&["db"])?;
        if minute % 5 == 4 {
            site.cluster.ctl(&format!("snapshot create db@s{}", minute / 5))?;
        }
        database.update(if minute == 29 { 8 } else { 1024 })?;
    }
    site.used()?;

    // Rewind points hold all data of this snapshot too, so deleting it frees nothing yet.
    let snapshot = site.cluster.json("snapshot show db@s2 --space")?;
    ensure!(snapshot.uint("space/exclusive_bytes")? > MIB, "{snapshot}");
    site.check_frees("snapshot delete db@s2 --yes", snapshot.uint("space/frees_bytes")?)?;

    let history = eventually(60, || site.cluster.show("db")?.uint("rewind/used_bytes"))?;
    site.check_frees("plan set p --rewind none --yes", history)?;
    for name in ["db@s5", "db@s1"] {
        let frees = site.cluster.json(&format!("snapshot show {name} --space"))?.uint("space/frees_bytes")?;
        site.check_frees(&format!("snapshot delete {name} --yes"), frees)?;
    }
    site.check_frees("snapshot delete db@s0 db@s3 db@s4 --yes", site.space("db", "snapshots_free_bytes")?)?;
    site.cluster.destroy()
}

#[test]
#[ignore = "records dozens of rewind points"]
fn the_cost_of_a_plan_is_what_dropping_its_history_frees() -> Result<()> {
    let site = Site::start(&[])?;
    let mut database = site.database("db", 64, "")?;
    site.cluster.ctl("plan set p --for cluster --rewind 24h")?;
    for _ in 0..20 {
        site.next_minute(&["db"])?;
        database.update(512)?;
    }
    site.next_minute(&["db"])?;
    site.used()?;
    let (first_ms, last_ms) = site.minutes("db")?.context("the history is empty")?;
    let preview =
        site.cluster.json(&format!("--dry-run plan set p --rewind {}m", (last_ms - first_ms) / MINUTE_MS))?;
    println!("{preview}");
    site.check_frees("plan set p --rewind none --yes", preview.uint("preview/cost/cluster_bytes")?)?;
    site.cluster.destroy()
}

#[test]
#[ignore = "scans until the cleaner has settled the data"]
fn scanned_data_becomes_sequential_and_unread_data_is_not_rewritten() -> Result<()> {
    let site = Site::start(&[])?;
    let mut scanned = site.database("scanned", 16, "")?;
    let mut unread = site.database("unread", 32, "")?;
    for _ in 0..2 {
        scanned.update(256)?;
        unread.update(512)?;
    }
    site.used()?;
    assert_eq!(site.metric("cleaned_bytes_total")?, 0);
    let loose = site.metric("loose_blocks")?;
    let aged = site.scan(&mut scanned)?;
    ensure!(aged > 32, "the updates have left only {aged} reads per MiB");

    wait_until("a sequential scan", 180, || {
        site.used()?;
        Ok(site.scan(&mut scanned)? <= 16)
    })?;
    site.used()?;
    println!("a scan took {aged} reads per MiB, and now takes {}", site.scan(&mut scanned)?);
    ensure!(site.metric("cleaned_bytes_total")? <= 16 * MIB, "more than the scanned volume was rewritten");
    ensure!(site.metric("loose_blocks")? >= loose * 6 / 10, "blocks of the unread volume were settled");
    site.cluster.destroy()
}
