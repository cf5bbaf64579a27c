//! `blockd-salvage`: recovers a volume from offline drives into an image file. It never writes to the drives.

use anyhow::Context;
use blockd::tools::format::parse_size;
use blockd::tools::salvage::{Branch, Report, Salvage, show_kept};
use clap::Parser;
use proto::Generation;
use serde_json::{Value, json};
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Exit code if part of the volume is lost or may be out of date.
const INCOMPLETE: u8 = 3;
/// Interval between progress messages.
const PROGRESS: Duration = Duration::from_secs(5);

#[derive(Parser)]
#[command(
    name = "blockd-salvage",
    version,
    about = "Reads what is left of a volume from drives that no blockd uses",
    long_about = "Reads what is left of a volume from drives that no blockd uses, and needs no metad. Name all drives that there are: \
                  one alone may be older than what was written last. Nothing on them is changed. Without a volume it lists all that \
                  the drives know. Ends with 0 if everything was there, and with 3 if something is missing"
)]
struct Arguments {
    /// Volume name, or a branch id from the listing, such as b12. Omit it to list the volumes.
    #[arg(requires = "out")]
    volume: Option<String>,
    /// Image file to create. Zeroed ranges become holes.
    out: Option<PathBuf>,
    /// Comma-separated list of the block devices or files to read.
    #[arg(long, required = true, value_delimiter = ',', value_name = "PATH,..")]
    drives: Vec<PathBuf>,
    /// Recover a snapshot, given as one of the retained generations in the listing [default: the current
    /// state]
    #[arg(long, value_name = "N", requires = "volume")]
    generation: Option<u32>,
    /// Size of the image. Give it if the volume was resized, because drives learn the size only when chunks
    /// are added [default: the size known to the drives]
    #[arg(long, value_parser = parse_size, requires = "volume")]
    size: Option<u64>,
}

fn main() -> ExitCode {
    daemon::finish(run())
}

fn run() -> anyhow::Result<ExitCode> {
    let a = Arguments::parse();
    let salvage = Salvage::open(&a.drives).context("nothing was read")?;
    for why in &salvage.unreadable {
        eprintln!("passed over: {why}");
    }
    for why in salvage.damaged() {
        eprintln!("read as far as possible: {why}");
    }
    let (mut report, whole) = match (&a.volume, &a.out) {
        (Some(name), Some(out)) => {
            let branch = salvage.find(name).context("nothing was written")?;
            let at = a.generation.map(Generation);
            if out.exists() {
                anyhow::bail!("{} is there already, and is not overwritten", out.display());
            }
            // Write to a temporary name, so that a file with the final name is always finished.
            let part = PathBuf::from(format!("{}.part", out.display()));
            let file = OpenOptions::new().write(true).create_new(true).open(&part);
            let file = file.with_context(|| {
                format!("cannot make {} (left by a run that was broken off? Then remove it)", part.display())
            })?;
            let size = a.size.unwrap_or_else(|| salvage.size(branch));
            let mut last = Instant::now();
            let progress = |done: u64| {
                if last.elapsed() >= PROGRESS {
                    last = Instant::now();
                    eprintln!("{} of {} MiB", done >> 20, size >> 20);
                }
            };
            let report = salvage.write_out(branch, at, size, &file, progress);
            if report.is_err() {
                let _ = std::fs::remove_file(&part);
            }
            let report = report.with_context(|| format!("{} was not written", out.display()))?;
            if out.exists() {
                anyhow::bail!(
                    "{} has appeared meanwhile; the volume is in {}",
                    out.display(),
                    part.display()
                );
            }
            std::fs::rename(&part, out).with_context(|| format!("cannot name it {}", out.display()))?;
            let whole = report.lost.is_empty() && report.stale.is_empty() && report.parentless.is_empty();
            (written(branch, size, &report), whole)
        }
        _ => (json!({ "volumes": salvage.branches().map(listed).collect::<Vec<_>>() }), true),
    };
    report["schema"] = "volume.salvage/1".into();
    report["drives"] = salvage.drives().map(|p| p.display().to_string()).collect::<Vec<_>>().into();
    report["damaged"] = salvage.damaged().collect::<Vec<_>>().into();
    report["unreadable"] = salvage.unreadable.clone().into();
    let _ = writeln!(std::io::stdout(), "{report:#}");
    Ok(if whole { ExitCode::SUCCESS } else { ExitCode::from(INCOMPLETE) })
}

/// Describes the result of recovering one volume.
fn written(branch: &Branch, size: u64, report: &Report) -> Value {
    let ranges = |all: &[(u64, u64)]| -> Vec<Value> {
        all.iter().map(|(offset, length)| json!({ "offset": offset, "length": length })).collect()
    };
    json!({
        "volume": branch.name,
        "branch": branch.id.to_string(),
        "size": size,
        "data_bytes": report.data,
        "lost": ranges(&report.lost),
        "stale": ranges(&report.stale),
        "parentless": ranges(&report.parentless),
        "missing_drives": missing(branch),
    })
}

/// Describes one branch for the listing.
fn listed(b: &Branch) -> Value {
    json!({
        "branch": b.id.to_string(),
        "name": b.name,
        "size": b.geometry.size,
        "is_volume": b.named,
        "parent": b.parent.map(|(p, _)| p.to_string()),
        "kept_generations": show_kept(&b.kept),
        "chunks": b.geometry.chunks(),
        "chunks_found": b.chunks_found(),
        "missing_drives": missing(b),
    })
}

/// Names the drives that hold in-sync replicas of the branch but were not read.
fn missing(b: &Branch) -> Vec<String> {
    b.missing.iter().map(|(node, drive)| format!("{drive} of {node}")).collect()
}
