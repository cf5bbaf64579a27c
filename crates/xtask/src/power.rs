//! The power of a whole cluster is cut under load. Its processes are real; its drives are files that lose what was not flushed.

use crate::build::{self, Profile};
use crate::cluster::Cluster;
use crate::steps::Outcome;
use crate::tools::Chance;
use crate::{load, tools};
use anyhow::{Context, Result, bail};
use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

#[path = "../../../tests/forgetful/src/client.rs"]
mod forgetful;
use forgetful::{Disk, NEEDS};

const SEED: u64 = 20;

fn mount(bins: &Path) -> Result<Option<Disk>> {
    let folder = std::env::temp_dir().join(format!("forgetful-{}", std::process::id()));
    Disk::mount(&bins.join("forgetful"), folder, SEED)
}

/// All machines at once: they stop, their drives lose what they may, and nobody ever goes on.
fn cut(c: &Cluster, disk: &mut Disk) -> Result<[u64; 3]> {
    let pids = c.pids(None)?;
    tools::signal("STOP", &pids)?;
    let lost = disk.off()?;
    tools::signal("KILL", &pids)?;
    Ok(lost)
}

/// Waits for a flush that covers a write: without one everything might be lost, and the check would be content.
fn has_flushed(log: &str) -> Result<()> {
    let start = Instant::now();
    while load::flushed(log) == 0 {
        if start.elapsed() > Duration::from_secs(45) {
            bail!("no write was flushed within 45 s: {log}");
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// In short, where a file system can be mounted.
pub fn short(bins: &Path) -> Result<Outcome> {
    match mount(bins)? {
        Some(disk) => cuts(disk, bins, 3, 2).map(|_| Outcome::Passed),
        None => Ok(Outcome::Skipped(NEEDS.into())),
    }
}

/// Part of survive-5: ten power cuts, each at another moment.
pub fn ten(bins: &Path) -> Result<String> {
    build::build(Profile::Release, &["forgetful"], &[])?;
    cuts(mount(bins)?.context(NEEDS)?, bins, 7, 10)
}

fn cuts(mut disk: Disk, bins: &Path, nodes: u32, rounds: u64) -> Result<String> {
    // What was told to the guest is written down elsewhere.
    let logs = disk.folder.join("logs");
    std::fs::create_dir_all(&logs)?;
    let c = Cluster::up_in(&disk.at(), bins, nodes, "1GiB", &[], &[])?;
    c.ctl(&["volume", "create", "v", "--size", "256MiB"])?;
    c.wait("v", "healthy", 60)?;
    // Written once, and flushed: no power cut may take any of it.
    c.ctl(&["volume", "create", "old", "--size", "64MiB"])?;
    c.wait("old", "healthy", 60)?;
    let old = logs.join("old").display().to_string();
    load::finish(load::start(&c, &c.uri(2, "old"), &old, 2, &[])?)?;
    // A second guest, on a clone of it.
    c.ctl(&["snapshot", "create", "old@s"])?;
    for clone in ["twin", "idle"] {
        c.ctl(&["volume", "clone", "old@s", clone])?;
        c.wait(clone, "ready", 60)?;
    }
    let mut chance = Chance(SEED);
    let mut figures = String::new();
    let mut all = 0;
    for round in 1..=rounds {
        let guests = [("v", 1), ("twin", 2)].map(|(volume, node)| {
            (volume, c.uri(node, volume), logs.join(format!("{volume}{round}")).display().to_string())
        });
        let [one, other] = &guests;
        let begin = |(_, uri, log): &(_, String, String)| load::start(&c, uri, log, 60, &[]);
        let (one, other) = (begin(one)?, begin(other)?);
        guests.iter().try_for_each(|(.., log)| has_flushed(log))?;
        std::thread::sleep(Duration::from_millis(1200 + chance.below(2000)));
        let [unflushed, lost, torn] = cut(&c, &mut disk)?;
        let written = load::broken_off(one)?.acknowledged + load::broken_off(other)?.acknowledged;
        let flushed: u64 = guests.iter().map(|(.., log)| load::flushed(log)).sum();
        disk.on()?;
        let start = Instant::now();
        c.start_with("all", &[("BLOCKD_TEST_BOOT_ID", &format!("{round:032x}"))])?;
        let when = || format!("round {round}\n{figures}");
        for (volume, ..) in &guests {
            c.wait(volume, "healthy", 60).with_context(when)?;
        }
        let whole = start.elapsed().as_secs_f64();
        for (volume, uri, log) in &guests {
            c.ctl(&["load", "check", "--flushed-only", uri, log]).with_context(when)?;
            c.ctl(&["volume", "verify", volume])?;
        }
        for volume in ["old", "old@s", "idle"] {
            load::check(&c, &c.uri(3, volume), &old)
                .with_context(|| format!("{volume}, flushed long before round {round}"))?;
        }
        all += lost + torn;
        let _ = writeln!(
            figures,
            "power cut {round}: {written} writes acknowledged, {flushed} flushed; of {unflushed} unflushed pages {lost} lost and {torn} torn; \
             nothing flushed is missing; healthy {whole:.1} s after the start"
        );
    }
    if all == 0 {
        bail!("no power cut took anything: nothing is shown\n{figures}");
    }
    Ok(figures)
}
