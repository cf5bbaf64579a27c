//! survive-6: a node is lost for good, and what it had is made anew on the others while a guest works.

use super::fio::{self, Figures, Job, Target};
use crate::build::{self, Profile};
use crate::cluster::Cluster;
use crate::prove::asked_gib;
use crate::tools;
use anyhow::{Context, Result, bail};
use std::fmt::Write as _;
use std::time::{Duration, Instant};

const NODES: u32 = 4;
const DRIVE: &str = "18GiB";
/// What the lost node had (`BLOCKD_PROVE_GIB` says otherwise).
const LOST_GIB: u64 = 10;
/// Time without a rebuild, for the guest's speed with the node gone. Then its replicas are placed anew.
const DOWN_OUT: u64 = 60;
const LIMIT: Duration = Duration::from_secs(20 * 60);
/// The guest keeps so much of its speed.
const GOAL: f64 = 0.7;

const WORK: Job = Job { name: "guest", rw: "randrw", bs: "4k", depth: 4, secs: 10, size_mib: 512 };

pub fn prove() -> Result<String> {
    if let Some(get) = tools::install_clients() {
        bail!("clients are missing: {get}");
    }
    let bins = build::daemons(Profile::Release)?;
    let c = Cluster::up(&bins, NODES, DRIVE, &[&format!("down_out={DOWN_OUT}s")])?;
    let gib = asked_gib(LOST_GIB);
    // Three quarters of what is written lie on each of the four nodes.
    let data_mib = u32::try_from(gib * 1024 * 4 / 3 + 256)?;
    for (name, mib) in [("data", data_mib), ("guest", WORK.size_mib)] {
        c.ctl(&["volume", "create", name, "--size", &format!("{mib}MiB")])?;
        c.wait(name, "healthy", 60)?;
        fill(&c.uri(1, name), mib)?;
    }
    let guest = || fio::run(&WORK, &Target::Nbd(c.uri(1, "guest")));
    let others = used(&c)?.into_iter().filter(|(node, _)| node != "n1");
    let (victim, _) = others.max_by_key(|(_, bytes)| *bytes).context("no node but n1")?;
    let survivors =
        || Ok::<u64, anyhow::Error>(used(&c)?.iter().filter(|u| u.0 != victim).map(|u| u.1).sum());
    c.kill(&victim)?;
    let lost = Instant::now();
    let mut alone = vec![];
    let quiet = traffic(&c)?;
    while lost.elapsed() + Duration::from_secs(2 * u64::from(WORK.secs)) < Duration::from_secs(DOWN_OUT) {
        alone.push(guest()?);
    }
    let had = survivors()?;
    while left(&c)? == 0 {
        if lost.elapsed() > Duration::from_secs(3 * DOWN_OUT) {
            bail!("nothing is made anew {} s after the loss", lost.elapsed().as_secs());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    let (begun, before) = (Instant::now(), traffic(&c)?);
    let guests = per_io(&quiet, &before, &alone);
    let mut beside = vec![];
    while left(&c)? > 0 {
        if begun.elapsed() > LIMIT {
            bail!("{} bytes are still to be made anew after {} s", left(&c)?, LIMIT.as_secs());
        }
        beside.push(guest()?);
    }
    let secs = begun.elapsed().as_secs();
    let least = shares(&before, &traffic(&c)?, &guests, ios(&beside));
    // The last one went on when all was done.
    beside.pop();
    for v in ["data", "guest"] {
        c.wait(v, "healthy", 60)?;
    }
    // A machine's speed drifts within minutes: so it is looked at on both sides.
    for _ in 0..alone.len() {
        alone.push(guest()?);
    }
    for v in ["data", "guest"] {
        c.ctl(&["volume", "verify", v])?;
    }
    let mib = survivors()?.saturating_sub(had) >> 20;
    let figures = judge(mib, &alone, &beside, secs, &least)?;
    if mib < gib << 10 {
        bail!("{figures}that is less than {gib} GiB");
    }
    Ok(figures)
}

/// Bytes on each node, by its name.
fn used(c: &Cluster) -> Result<Vec<(String, u64)>> {
    let list = c.json(&["node", "list"])?;
    let one = |n: &serde_json::Value| Some((n["name"].as_str()?.to_owned(), n["used_bytes"].as_u64()?));
    let nodes = list["nodes"].as_array().and_then(|all| all.iter().map(one).collect());
    nodes.with_context(|| format!("node list: {list}"))
}

fn fill(uri: &str, mib: u32) -> Result<()> {
    let mut c = std::process::Command::new("fio");
    c.args(["--name=fill", "--ioengine=nbd", "--rw=write", "--bs=1m", "--iodepth=8"]);
    build::output(c.arg(format!("--uri={uri}")).arg(format!("--size={mib}m"))).map(|_| ())
}

/// Bytes that are still to be compared or moved, of both volumes.
fn left(c: &Cluster) -> Result<u64> {
    let of =
        |v: &str| Ok::<_, anyhow::Error>(c.json(&["volume", "show", v])?["resync"]["left_bytes"].as_u64());
    Ok(of("data")?.unwrap_or(0) + of("guest")?.unwrap_or(0))
}

/// What each blockd has read and written on its drive.
fn traffic(c: &Cluster) -> Result<Vec<[u64; 2]>> {
    let of = |pid: u32| {
        let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
        let n = |key: &str| io.lines().find_map(|l| l.strip_prefix(key)?.trim().parse::<u64>().ok());
        Ok([n("read_bytes:").context("no read_bytes")?, n("write_bytes:").context("no write_bytes")?])
    };
    c.pids(Some("blockd"))?.into_iter().map(of).collect()
}

/// How many a guest has done in these runs.
fn ios(runs: &[Figures]) -> f64 {
    runs.iter().map(|f| f.iops * f64::from(WORK.secs)).sum()
}

/// Bytes that each node reads and writes for one I/O of the guest.
#[expect(clippy::cast_precision_loss, reason = "a share for a table")]
fn per_io(before: &[[u64; 2]], after: &[[u64; 2]], runs: &[Figures]) -> Vec<[f64; 2]> {
    let of = |(b, a): (&[u64; 2], &[u64; 2])| {
        [0, 1].map(|side| a[side].saturating_sub(b[side]) as f64 / ios(runs).max(1.0))
    };
    before.iter().zip(after).map(of).collect()
}

/// Of all that was read, and written, meanwhile, what the guest did aside: the least part that one node had, in percent.
#[expect(clippy::cast_precision_loss, reason = "a share for a table")]
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "at most 100")]
fn shares(before: &[[u64; 2]], after: &[[u64; 2]], guests: &[[f64; 2]], ios: f64) -> [u64; 2] {
    [0, 1].map(|side| {
        let rest = |((b, a), g): ((&[u64; 2], &[u64; 2]), &[f64; 2])| {
            (a[side].saturating_sub(b[side]) as f64 - g[side] * ios).max(0.0)
        };
        let each: Vec<f64> = before.iter().zip(after).zip(guests).map(rest).collect();
        (100.0 * each.iter().copied().fold(f64::MAX, f64::min) / each.iter().sum::<f64>().max(1.0)) as u64
    })
}

fn median(runs: &[Figures], of: impl Fn(&Figures) -> f64) -> f64 {
    let mut all: Vec<f64> = runs.iter().map(of).collect();
    all.sort_by(f64::total_cmp);
    all.get(all.len() / 2).copied().unwrap_or(0.0)
}

fn judge(mib: u64, alone: &[Figures], beside: &[Figures], secs: u64, least: &[u64; 2]) -> Result<String> {
    // Not the median: that would hide runs in which the guest stood still.
    let mean = |runs: &[Figures]| ios(runs) / runs.iter().map(|_| f64::from(WORK.secs)).sum::<f64>().max(1.0);
    let (before, during) = (mean(alone), mean(beside));
    let kept = during / before.max(1.0);
    let mut figures = String::new();
    let _ = writeln!(
        figures,
        "{mib} MiB made anew in {secs} s and verified, {} MiB/s; no node had less than {} % of the reads and {} % of the writes",
        mib / secs.max(1),
        least[0],
        least[1]
    );
    let _ = writeln!(
        figures,
        "the guest: {before:.0} I/Os a second without, {during:.0} beside it: {kept:.2} (goal {GOAL}); p99 {:.0} and {:.0} us",
        median(alone, |f| f.p99_us),
        median(beside, |f| f.p99_us)
    );
    if beside.is_empty() || kept < GOAL || least.iter().any(|l| *l < 10) {
        bail!(figures);
    }
    Ok(figures)
}
