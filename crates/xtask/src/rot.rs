//! Rot, end to end: bytes of a node's drive are changed under load; every read stays right, and all of it is mended.

use crate::build::{self, Profile};
use crate::cluster::Cluster;
use crate::load;
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

const BLOCK: usize = 4096;
/// A block that `blockctl load` has written begins with it; then its run, its place in the volume, its number.
const STAMP: &[u8] = b"blkdload";
/// The load beside the rot writes only so many bytes of its volume.
const SPAN: u64 = 24 << 20;

/// Part of `verify`.
pub fn mended(bins: &Path) -> Result<()> {
    flipped(bins, 100).map(|_| ())
}

/// survive-4.
pub fn thousand() -> Result<String> {
    flipped(&build::daemons(Profile::Release)?, 1000)
}

/// Changes bytes of that many blocks of a volume that nobody has open, and of another one under load.
fn flipped(bins: &Path, places: usize) -> Result<String> {
    // No scrub at first: it would mend blocks before a read has met them.
    let c = Cluster::up(bins, 3, "512MiB", &["scrub=0"])?;
    let log = |name: &str| -> Result<String> {
        Ok(c.dir.join(name).to_str().context("temporary folder's name is not UTF-8")?.to_owned())
    };
    for v in ["cold", "hot"] {
        c.ctl(&["volume", "create", v, "--size", "64MiB"])?;
        c.wait(v, "healthy", 60)?;
    }
    let cold = log("cold.log")?;
    load::finish(load::start(&c, &c.uri(1, "cold"), &cold, 3, &["--span", "24MiB"])?)?;
    c.wait("cold", "detached", 30)?;
    let at_home =
        || until("its blocks are at home", 60, || Ok(c.metric(3, "blockd_drive_journal_used_bytes")? == 0));
    at_home()?;
    let drive = File::options().read(true).write(true).open(c.dir.join("n2").join("drive0"))?;
    let theirs = stamped(&drive, 0)?;
    if theirs.len() < places {
        bail!("the volume has {} blocks on n2, and {places} are to be changed", theirs.len());
    }

    // Half of what rots under the load lies beyond its span: a fast load writes over all the rest before anybody has seen it.
    let hot = log("hot.log")?;
    load::finish(load::start(&c, &c.uri(1, "hot"), &hot, 3, &["--span", "48MiB"])?)?;
    at_home()?;
    let beyond = load::log_from(&hot, SPAN)?;
    let mut guest =
        load::start(&c, &c.uri(2, "hot"), &hot, 45, &["--depth", "8", "--span", &SPAN.to_string()])?;
    std::thread::sleep(Duration::from_secs(4));
    let mut chance = 0x9e37_79b9_7f4a_7c15_u64;
    let mut of_hot = Vec::new();
    for from in [0, SPAN] {
        let there: Vec<u64> = stamped(&drive, from)?.into_iter().filter(|at| !theirs.contains(at)).collect();
        of_hot.extend(some(&there, places / 8, &mut chance));
    }
    let of_cold = some(&theirs, places, &mut chance);
    for at in of_cold.iter().chain(&of_hot) {
        flip(&drive, *at, &mut chance)?;
    }
    // What the drive itself goes by rots too.
    let pages: Vec<(u64, (u64, u64))> = table_pages(&drive)?.into_iter().take(PAGES).collect();
    for (_, (_, at)) in &pages {
        flip(&drive, *at, &mut chance)?;
    }
    drive.sync_data()?;
    let start = Instant::now();
    let wanted = of_cold.len() as u64;
    let met = read_rotten(&c, &mut guest, [("hot", &beyond, places as u64 / 8), ("cold", &cold, wanted)])?;
    c.ctl(&["cluster", "config", "set", "scrub=20s"])?;
    until("all is mended, and counted in the events", 120, || Ok(events(&c, "cold")? == (wanted, wanted)))?;
    let took = start.elapsed().as_secs();
    let report = load::finish(guest)?;
    if report.errors > 0 || report.acknowledged == 0 {
        bail!("the load beside it: {report:?}");
    }
    load::check(&c, &c.uri(2, "hot"), &hot)?;
    until("nothing is bad any more", 60, || Ok(c.metric(3, "blockd_drive_bad_blocks")? == 0))?;
    let (found, healed) = events(&c, "hot")?;
    if found != healed || found < places as u64 / 8 {
        bail!("{found} bad blocks were found in the volume under load, and {healed} mended");
    }
    opens_again(&c, &drive, &pages)?;
    Ok(format!(
        "bytes changed in {wanted} blocks of a volume at rest and {} of one under load, on one node's drive: every read right, \
         and reads beside the load met {met} of them before any scrub; \
         {wanted} and {healed} found and mended within {took} s, counted in the events (others were written over first); {} pages of the \
         drive's own table too; {} writes beside it, no error, longest gap {:.0} ms",
        of_hot.len(),
        pages.len(),
        report.acknowledged,
        report.longest_gap_ms
    ))
}

/// The load only writes. So others read beside it, on n2, which asks its own drive first: each volume is checked against a log,
/// until so many bad blocks were met. Returns how many these were in all.
fn read_rotten(c: &Cluster, guest: &mut Child, volumes: [(&str, &str, u64); 2]) -> Result<u64> {
    let met = || c.metric(3, "blockd_drive_bad_blocks_found_total");
    let mut wanted = 0;
    for (volume, log, rotten) in volumes {
        wanted += rotten;
        // Once may not do: a drive that is slow just now is passed over.
        until(&format!("reads of {volume} meet {rotten} bad blocks"), 30, || {
            load::check(c, &c.uri(2, volume), log)
                .with_context(|| format!("reading what has rotted of {volume}"))?;
            Ok(met()? >= wanted)
        })?;
    }
    if guest.try_wait()?.is_some() {
        bail!("the load ended before the rotten blocks were read");
    }
    met()
}

/// Whatever is left bad of the drive's own pages would refuse it when it is opened next.
fn opens_again(c: &Cluster, drive: &File, rotten: &[(u64, (u64, u64))]) -> Result<()> {
    until("all pages of the drive's table are written again", 60, || {
        let now = table_pages(drive)?;
        Ok(rotten.iter().all(|(page, (sequence, _))| now.get(page).is_some_and(|n| n.0 > *sequence)))
    })?;
    c.kill("n2")?;
    c.start("n2")?;
    for v in ["cold", "hot"] {
        c.wait(v, "healthy", 60)?;
        c.ctl(&["volume", "verify", v])?;
    }
    Ok(())
}

fn until(what: &str, secs: u64, holds: impl Fn() -> Result<bool>) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(secs);
    while !holds()? {
        if Instant::now() > end {
            bail!("not within {secs} s: {what}");
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}

/// Bad blocks of a volume that were found, and mended, as the events say.
fn events(c: &Cluster, volume: &str) -> Result<(u64, u64)> {
    let all = c.json(&["events", "--limit", "10000"])?;
    let begin = format!("volume {volume}: ");
    let texts = all["events"].as_array().context("no events")?.iter();
    let texts =
        texts.filter(|e| e["kind"] == "BadBlocks").filter_map(|e| e["text"].as_str()?.strip_prefix(&begin));
    let (mut found, mut mended) = (0, 0);
    for text in texts {
        let mut numbers = text.split([' ', ',']).filter_map(|w| w.parse::<u64>().ok());
        found += numbers.next().context("an event without a number")?;
        mended += numbers.next().context("an event without a second number")?;
    }
    Ok((found, mended))
}

/// Where the newest copy of each block lies that a load has written at `from` or later in its volume: bytes from the start of the
/// drive. (Older ones lie in extents that are free again.)
pub fn stamped(drive: &File, from: u64) -> Result<Vec<u64>> {
    let begin = data_start(drive)?;
    let size = drive.metadata()?.len();
    let mut newest: BTreeMap<(u64, u64), (u64, u64)> = BTreeMap::new();
    let mut buffer = vec![0; 256 * BLOCK];
    let mut at = begin;
    while at < size {
        let n = usize::try_from((size - at).min(buffer.len() as u64))?;
        drive.read_exact_at(&mut buffer[..n], at)?;
        for (i, block) in (0u64..).zip(buffer[..n].chunks_exact(BLOCK)) {
            if !block.starts_with(STAMP) {
                continue;
            }
            let word = |at: usize| u64::from_le_bytes(block[at..at + 8].try_into().expect("eight bytes"));
            let (run, place, number) = (word(8), word(16), word(24));
            let found = newest.entry((run, place)).or_default();
            *found = (*found).max((number, at + i * BLOCK as u64));
        }
        at += n as u64;
    }
    Ok(newest.into_iter().filter(|((_, place), _)| *place >= from).map(|(_, (_, at))| at).collect())
}

/// The newest copy of each page of the table: its sequence, and where it lies.
fn table_pages(drive: &File) -> Result<BTreeMap<u64, (u64, u64)>> {
    let mut newest: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    let mut page = vec![0; BLOCK];
    for at in (0..data_start(drive)?).step_by(BLOCK) {
        drive.read_exact_at(&mut page, at)?;
        let word = |at: usize| u64::from_le_bytes(page[at..at + 8].try_into().expect("eight bytes"));
        let (index, sequence) = (word(16), word(24));
        if page.starts_with(b"BLOCKDTB") && sequence > 0 {
            let found = newest.entry(index).or_default();
            *found = (*found).max((sequence, at));
        }
    }
    Ok(newest)
}
/// Of these so many rot.
const PAGES: usize = 20;

/// The journal holds such blocks, too: the data zone alone counts. (A superblock says where it begins: docs/disk-format.md.)
fn data_start(drive: &File) -> Result<u64> {
    let mut page = vec![0; BLOCK];
    drive.read_exact_at(&mut page, 0)?;
    let at = DATA_START;
    Ok(u64::from_le_bytes(page[at..at + 8].try_into().expect("eight bytes")) * BLOCK as u64)
}
const DATA_START: usize = 256;

fn next(chance: &mut u64) -> u64 {
    *chance ^= *chance << 13;
    *chance ^= *chance >> 7;
    *chance ^= *chance << 17;
    *chance
}

/// So many of them, at random.
pub fn some(of: &[u64], count: usize, chance: &mut u64) -> Vec<u64> {
    let mut left = of.to_vec();
    let mut taken = Vec::new();
    while taken.len() < count && !left.is_empty() {
        let at = usize::try_from(next(chance) % left.len() as u64).expect("an index");
        taken.push(left.swap_remove(at));
    }
    taken
}

/// Another byte somewhere in the block, behind what it begins with.
pub fn flip(drive: &File, block: u64, chance: &mut u64) -> Result<()> {
    let at = block + 64 + next(chance) % (BLOCK as u64 - 64);
    let mut byte = [0];
    drive.read_exact_at(&mut byte, at)?;
    byte[0] ^= 1 << (next(chance) % 8);
    Ok(drive.write_all_at(&byte, at)?)
}
