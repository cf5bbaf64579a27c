//! A small cluster filled to ENOSPC: what is written stays right and can be rewritten, and when space is freed everything
//! goes on by itself.

use crate::build::{self, Profile};
use crate::cluster::Cluster;
use crate::{load, tools};
use anyhow::{Context, Result, bail};
use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Written whole before the drives are full.
const KEPT: &str = "kept";
const KEPT_SPAN: &str = "4MiB";
/// Larger than the drives.
const FILLED: &str = "filled";
const FILLED_SIZE: &str = "1GiB";
const ENOSPC: i64 = 28;

fn up(bins: &Path) -> Result<Cluster> {
    let c = Cluster::up(bins, 3, "512MiB", &[])?;
    c.ctl(&["volume", "create", KEPT, "--size", "16MiB"])?;
    c.ctl(&["volume", "create", FILLED, "--size", FILLED_SIZE])?;
    c.wait(KEPT, "healthy", 60)?;
    c.wait(FILLED, "healthy", 60)?;
    // At random, but so often that no extent is left out.
    rewritten(&c, 3)?;
    Ok(c)
}

/// Writes to what has its space are not disturbed by anything here.
fn rewritten(c: &Cluster, secs: u32) -> Result<u64> {
    let log = c.dir.join("kept.log");
    let log = log.to_str().context("temporary folder's name is not UTF-8")?;
    let uri = c.uri(2, KEPT);
    let report = load::finish(load::start(c, &uri, log, secs, &["--span", KEPT_SPAN])?)?;
    if report.errors > 0 || report.acknowledged < 170 * u64::from(secs) {
        bail!("rewriting 4 MiB of {KEPT}: {report:?}");
    }
    load::check(c, &uri, log)?;
    Ok(report.acknowledged)
}

/// Waits until `cluster status` names a full drive, or none.
fn is_full(c: &Cluster, full: bool) -> Result<Duration> {
    let start = Instant::now();
    loop {
        let status = c.json(&["cluster", "status"])?;
        let checks = status["checks"].as_array().context("cluster status has no checks")?;
        if checks.iter().any(|k| k["code"] == "DRIVE_FULL") == full {
            return Ok(start.elapsed());
        }
        if start.elapsed() > Duration::from_secs(30) {
            bail!("a drive is to be {}full: {status}", if full { "" } else { "no longer " });
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Writes until some write fails. On a busy machine one load does not get so far.
fn fill(c: &Cluster, uri: &str, log: &str) -> Result<()> {
    for _ in 0..20 {
        if load::ended(load::start(c, uri, log, 3, &[])?)?.errors > 0 {
            return Ok(());
        }
    }
    bail!("a minute of writes fits on drives of 512 MiB")
}

/// In short, with our own client; the space comes back by deleting what took it.
pub fn freed(bins: &Path) -> Result<()> {
    let c = up(bins)?;
    let uri = c.uri(1, FILLED);
    for round in 1..=2 {
        // Each volume's own: the next one of the name knows nothing of it.
        let log = c.dir.join(format!("filled-{round}.log"));
        let log = log.to_str().context("temporary folder's name is not UTF-8")?;
        fill(&c, &uri, log).with_context(|| format!("round {round}"))?;
        is_full(&c, true)?;
        load::check(&c, &uri, log)?;
        rewritten(&c, 1)?;
        c.ctl(&["volume", "verify", FILLED])?;
        c.wait(FILLED, "detached", 30)?;
        c.ctl(&["volume", "delete", FILLED, "--now", "--yes"])?;
        is_full(&c, false)?;
        c.ctl(&["volume", "create", FILLED, "--size", FILLED_SIZE])?;
        c.wait(FILLED, "healthy", 60)?;
    }
    let log = c.dir.join("free.log");
    let log = log.to_str().context("temporary folder's name is not UTF-8")?;
    load::finish(load::start(&c, &uri, log, 1, &["--span", "64MiB"])?)?;
    load::check(&c, &uri, log)?;
    Ok(())
}

/// fio at a volume: how it ended (an errno, or 0), and the bytes that it has read, written or trimmed.
fn fio(uri: &str, args: &[&str]) -> Result<(i64, u64)> {
    let mut c = Command::new("fio");
    c.args(["--name=v", "--ioengine=nbd", "--bs=64k", "--iodepth=16", "--output-format=json"]);
    c.arg(format!("--aux-path={}", std::env::temp_dir().display()));
    c.arg(format!("--uri={uri}")).args(args).stdin(Stdio::null());
    let out = c.output().context("fio")?;
    let text = String::from_utf8_lossy(&out.stdout);
    let json: serde_json::Value = serde_json::from_str(&text[text.find('{').unwrap_or(0)..])
        .with_context(|| format!("{text}{}", String::from_utf8_lossy(&out.stderr)))?;
    let job = &json["jobs"][0];
    let bytes = ["read", "write", "trim"].iter().filter_map(|d| job[*d]["io_bytes"].as_u64()).sum();
    Ok((job["error"].as_i64().context("fio reports no error field")?, bytes))
}

/// fio's data: this number and the offset, over and over. With a mere checksum, what an earlier pass left there would verify.
fn pattern(pass: u32) -> String {
    format!("--verify_pattern=0xb10c{pass:04x}%o")
}

/// survive-3: ten rounds on one and the same volume, whose space comes back by discards.
pub fn ten() -> Result<String> {
    if let Some(get) = tools::install_clients() {
        bail!("clients are missing: {get}");
    }
    let c = up(&build::daemons(Profile::Release)?)?;
    let before = c.pids(None)?;
    let uri = c.uri(1, FILLED);
    let mut figures = String::new();
    for round in 1..=10 {
        let (first, second) = (pattern(2 * round), pattern(2 * round + 1));
        let (error, written) =
            fio(&uri, &["--rw=write", "--size=1g", "--verify=pattern", &first, "--do_verify=0"])?;
        if error != ENOSPC || written == 0 {
            bail!(
                "round {round}: fio ended with error {error} after {written} bytes, not by ENOSPC\n{figures}"
            );
        }
        is_full(&c, true)?;
        // The last ones were in flight together.
        let sure = format!("--size={}", written - (written % (1 << 20)) - (2 << 20));
        let (error, read) = fio(&uri, &["--rw=read", "--verify=pattern", &first, "--verify_fatal=1", &sure])?;
        if error != 0 || read == 0 {
            bail!(
                "round {round}: reading back what was written: error {error} after {read} bytes\n{figures}"
            );
        }
        let (error, again) = fio(&uri, &["--rw=randwrite", "--size=64m", "--verify=pattern", &second])?;
        if error != 0 {
            bail!("round {round}: an overwrite on full drives: error {error} after {again} bytes\n{figures}");
        }
        let rewrites = rewritten(&c, 1)?;
        c.ctl(&["volume", "verify", FILLED])?;
        let (error, _) = fio(&uri, &["--rw=trim", "--size=1g"])?;
        if error != 0 {
            bail!("round {round}: a discard on full drives: error {error}\n{figures}");
        }
        let after = is_full(&c, false)?.as_secs_f64();
        let _ = writeln!(
            figures,
            "round {round}: ENOSPC after {} MiB, {} MiB read back right, 64 MiB and {rewrites} writes rewritten meanwhile; room again {after:.1} s after the discard",
            written >> 20,
            read >> 20
        );
    }
    if c.pids(None)? != before {
        bail!("a process was started anew\n{figures}");
    }
    let _ = writeln!(figures, "the same processes from the first round to the last");
    Ok(figures)
}
