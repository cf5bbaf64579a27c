//! `blockctl load`, run and its report read.

use crate::cluster::Cluster;
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::fmt::Write as _;
use std::process::Child;

/// What `load --format json` says at its end.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    pub acknowledged: u64,
    pub bytes_written: u64,
    pub errors: u64,
    pub longest_gap_ms: f64,
    /// Of one request, flushes included.
    pub longest_ms: f64,
    pub reconnects: u64,
}

impl Report {
    fn parse(text: &str) -> Result<Report> {
        let v: Value = serde_json::from_str(text).with_context(|| format!("load printed no JSON: {text}"))?;
        let n = |k: &str| v[k].as_u64().with_context(|| format!("load's report has no {k}: {text}"));
        #[expect(clippy::cast_precision_loss, reason = "milliseconds for a person")]
        let ms = |k: &str| Ok::<_, anyhow::Error>(n(k)? as f64 / 1e3);
        Ok(Report {
            acknowledged: n("writes")?,
            bytes_written: n("bytes")?,
            errors: n("errors")?,
            longest_gap_ms: ms("longest_gap_us")?,
            longest_ms: ms("longest_us")?,
            reconnects: n("reconnects")?,
        })
    }
}

pub fn start(c: &Cluster, uri: &str, log: &str, secs: u32, more: &[&str]) -> Result<Child> {
    let secs = secs.to_string();
    let mut args = vec!["--format", "json", "--yes", "load", uri, "--log", log, "--secs", &secs];
    args.extend(more);
    c.spawn(&args)
}

pub fn finish(child: Child) -> Result<Report> {
    let out = child.wait_with_output()?;
    let text = String::from_utf8_lossy(&out.stdout);
    if !out.status.success() {
        bail!("load failed:\n{text}{}", String::from_utf8_lossy(&out.stderr));
    }
    Report::parse(&text)
}

/// The report, whether or not writes failed.
pub fn ended(child: Child) -> Result<Report> {
    Report::parse(&String::from_utf8_lossy(&child.wait_with_output()?.stdout))
}

/// The report of a load whose server was taken away.
pub fn broken_off(child: Child) -> Result<Report> {
    let out = child.wait_with_output()?;
    if out.status.success() {
        bail!("the load ended before its server was taken away");
    }
    let report = Report::parse(&String::from_utf8_lossy(&out.stdout))?;
    if report.acknowledged == 0 {
        bail!("the load wrote nothing: {}", String::from_utf8_lossy(&out.stderr));
    }
    Ok(report)
}

/// Copies a log with only what was written from this byte on, and names the copy. That can be checked while a load writes below.
pub fn log_from(log: &str, from: u64) -> Result<String> {
    let mut kept = String::new();
    for line in std::fs::read_to_string(log)?.lines() {
        if let ["S", time, number, offset, len, fua] = line.split(' ').collect::<Vec<_>>()[..] {
            let offset: u64 = offset.parse()?;
            let (begin, end) = (offset.max(from), offset + len.parse::<u64>()?);
            if begin < end {
                writeln!(kept, "S {time} {number} {begin} {} {fua}", end - begin)?;
            }
        } else {
            writeln!(kept, "{line}")?;
        }
    }
    let copy = format!("{log}.from");
    std::fs::write(&copy, kept)?;
    Ok(copy)
}

/// Acknowledged writes that a completed flush covers, by the log of one run. A load has one flush under way at a time.
pub fn flushed(log: &str) -> u64 {
    let (mut acknowledged, mut asked, mut covered) = (0, 0, 0);
    // A load that has just been started has no log yet.
    for line in std::fs::read_to_string(log).unwrap_or_default().lines() {
        match line.split(' ').next() {
            Some("A") => acknowledged += 1,
            Some("F") => asked = acknowledged,
            Some("D") => covered = asked,
            _ => {}
        }
    }
    covered
}

/// Fails if anything acknowledged is missing or torn.
pub fn check(c: &Cluster, uri: &str, log: &str) -> Result<()> {
    c.ctl(&["load", "check", uri, log]).map(|_| ())
}
