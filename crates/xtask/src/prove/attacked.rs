//! survive-2: five long attacks with verdicts. survive-8: how long guests stand still when something dies.

use super::survives::{cluster, path, sleep, volume};
use crate::build::{self, Profile};
use crate::cluster::{Cluster, replicas};
use crate::{load, tools};
use anyhow::{Context, Result, bail};
use std::fmt::Write as _;
use std::process::{Command, Stdio};
use std::time::Instant;

const SEEDS: std::ops::RangeInclusive<u32> = 1..=5;
const MINUTES: &str = "10";

/// Milliseconds that a guest may stand still: a process that is gone is noticed at once, a machine that is off by its silence.
const KILLED: f64 = 1_000.0;
const SILENT: f64 = 5_000.0;
/// And until another node serves, after the death of the session's node, and after a clean end.
const TAKEOVER: f64 = 6_000.0;
const HANDOVER: f64 = 200.0;

pub fn run() -> Result<String> {
    if let Some(get) = tools::install_clients() {
        bail!("clients are missing: {get}");
    }
    tools::install_networks();
    let mut figures = String::new();
    // Apart: FUSE wants another libc crate, and with it the daemons would be built a second time.
    build::build(Profile::Release, &["forgetful"], &[])?;
    let bins = build::build(Profile::Release, &["blockd", "metad", "blockctl", "jepsen-like"], &[])?;
    for seed in SEEDS {
        let mut c = Command::new(bins.join("jepsen-like"));
        c.args(["--minutes", MINUTES, "--seed", &seed.to_string(), "--binaries"]).arg(&bins);
        let out = c.stdin(Stdio::null()).output().context("jepsen-like")?;
        let said = String::from_utf8_lossy(&out.stdout);
        let _ = writeln!(figures, "seed {seed}: {}", said.trim().replace('\n', "; "));
        if out.status.code() != Some(0) {
            bail!("{figures}{}", String::from_utf8_lossy(&out.stderr).trim());
        }
    }
    Ok(figures)
}

/// What else runs on the machine that dies.
const ALONE: &[&str] = &[];
const LEADER_TOO: &[&str] = &["metad-leader"];

fn strike(c: &Cluster, node: &str, with: &[&str], signal: &str) -> Result<()> {
    c.ctl(&[&["dev", "kill", node], with, &["--signal", signal]].concat()).map(drop)
}

pub fn still() -> Result<String> {
    if let Some(get) = tools::install_clients() {
        bail!("clients are missing: {get}");
    }
    let c = cluster(&[])?;
    volume(&c, "v", "256MiB")?;
    let mut figures = String::new();
    let mut show = |what: &str, took: f64, most: f64| -> Result<()> {
        let _ = writeln!(figures, "{what}: {took:.0} ms (at most {most:.0})");
        if took > most { bail!("{figures}") } else { Ok(()) }
    };
    for (with, signal, what, most) in [
        (ALONE, "KILL", "a replica's process killed", KILLED),
        (ALONE, "STOP", "a replica's node silent", SILENT),
        (LEADER_TOO, "STOP", "a replica's node silent, and metad's leader with it", SILENT),
    ] {
        show(what, replica(&c, with, signal)?, most)?;
    }
    show("clean handover, the longest of ten", handovers(&c)?, HANDOVER)?;
    for (with, signal, what) in [
        (ALONE, "KILL", "the session's process killed"),
        (ALONE, "STOP", "the session's node silent"),
        (LEADER_TOO, "STOP", "the session's node silent, and metad's leader with it"),
    ] {
        show(&format!("{what}, and served by another node"), takeover(&c, with, signal)?, TAKEOVER)?;
    }
    Ok(figures)
}

/// The longest that a guest waited for one write or flush.
fn replica(c: &Cluster, with: &[&str], signal: &str) -> Result<f64> {
    let victim = replicas(c, "v")?.into_iter().find(|n| n != "n1").context("no replica but on n1")?;
    let (uri, log) = (c.uri(1, "v"), path(c, &format!("replica-{signal}{}", with.concat()))?);
    let guest = load::start(c, &uri, &log, 15, &[])?;
    sleep(3);
    strike(c, &victim, with, signal)?;
    let report = load::finish(guest)?;
    c.start("all")?;
    c.wait("v", "healthy", 120)?;
    load::check(c, &uri, &log)?;
    if report.errors > 0 {
        bail!("{victim} got SIG{signal}: {report:?}");
    }
    Ok(report.longest_ms)
}

/// From the start of a client to the end of its first write.
fn first_write(c: &Cluster, node: u32) -> Result<f64> {
    let start = Instant::now();
    tools::qemu_io(&c.uri(node, "v"), &["write -P 7 128M 4k"])?;
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

/// A guest ends on one node, and the next one begins on another at once.
fn handovers(c: &Cluster) -> Result<f64> {
    let mut longest = 0.0_f64;
    first_write(c, 1)?;
    for round in 0..10 {
        longest = longest.max(first_write(c, 2 + round % 6)?);
    }
    Ok(longest)
}

/// Until another node has written, since the one with the session died under load.
fn takeover(c: &Cluster, with: &[&str], signal: &str) -> Result<f64> {
    let log = path(c, &format!("session-{signal}{}", with.concat()))?;
    let guest = load::start(c, &c.uri(1, "v"), &log, 30, &["--span", "64MiB"])?;
    sleep(3);
    let start = Instant::now();
    strike(c, "n1", with, signal)?;
    first_write(c, 2)?;
    let took = start.elapsed().as_secs_f64() * 1e3;
    // The guest of a silent node waits until that one is back.
    c.start("all")?;
    load::broken_off(guest)?;
    c.wait("v", "healthy", 120)?;
    load::check(c, &c.uri(2, "v"), &log)?;
    Ok(took)
}
