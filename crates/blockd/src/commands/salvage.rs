//! `blockd salvage`: recovers a volume from offline drives into an image file. It never writes to the drives.

use anyhow::Context;
use blockd::tools::salvage::{Branch, Report, Salvage, format_generations};
use proto::Generation;
use proto::text::{format_size, parse_size};
use serde_json::{Value, json};
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Exit code if part of the volume is lost or may be out of date.
const EXIT_INCOMPLETE: u8 = 3;
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "Examples:
  blockd salvage --drives /dev/sdb,/dev/sdc
  blockd salvage --drives /dev/sdb,/dev/sdc web web.img
  blockd salvage --drives /dev/sdb,/dev/sdc --generation 4 web web-snapshot.img
  blockd salvage --drives /dev/sdb,/dev/sdc --keys keys.json secret secret.img";

#[derive(clap::Args)]
#[command(
    after_help = EXAMPLES,
    about = "Recover a volume from offline drives into an image file",
    long_about = "Recover a volume from offline drives into an image file.\n\nStop blockd first. The cluster is not \
         needed, and the drives are never modified. Give all drives that you have, because a single \
         copy may lack the latest writes. Without a volume, the command lists the volumes on the \
         drives.\n\nThe exit code is 0 if the image is complete, and 3 if data is missing or may be out of \
         date."
)]
pub struct Arguments {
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
    /// Size of the image. Drives do not record the size of a snapshot, so give it if the volume was resized
    /// since [default: the size known to the drives]
    #[arg(long, value_parser = parse_size, requires = "volume")]
    size: Option<u64>,
    /// For an encrypted volume, a file from `blockctl key export`. The image is not encrypted.
    #[arg(long, value_name = "FILE", requires = "volume")]
    keys: Option<PathBuf>,
    /// The key file with the wrapping key for --keys.
    #[arg(long, value_name = "FILE", default_value = key_wrapping::DEFAULT_FILE, requires = "keys")]
    key_file: PathBuf,
    /// Check the drives, the volume and the image file, but recover nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Unwraps the keys that the volume needs, as far as the export contains them.
fn unlock(salvage: &mut Salvage, arguments: &Arguments) -> anyhow::Result<()> {
    let (Some(name), Some(export)) = (&arguments.volume, &arguments.keys) else { return Ok(()) };
    let branch = salvage.find(name).context("cannot select the volume")?;
    let needed = salvage.keys_needed(branch, arguments.generation.map(Generation));
    let read = || Ok::<_, anyhow::Error>(key_wrapping::export::read(&std::fs::read_to_string(export)?)?);
    let mut wrapped = read().with_context(|| format!("cannot read the keys in {}", export.display()))?;
    wrapped.retain(|key| needed.contains(&key.id));
    let unwrapped =
        key_wrapping::WrappingKeys::load(&arguments.key_file).and_then(|file| file.unwrap(&wrapped));
    unwrapped
        .context("cannot unwrap the volume's keys (see --key-file)")?
        .iter()
        .for_each(|key| salvage.unlock(key));
    Ok(())
}

pub fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let mut salvage = Salvage::open(&arguments.drives).context("cannot open the drives")?;
    for reason in &salvage.unreadable {
        eprintln!("warning: skipping an unreadable drive: {reason}");
    }
    for reason in salvage.damaged() {
        eprintln!("warning: reading a damaged drive as far as possible: {reason}");
    }
    unlock(&mut salvage, &arguments)?;
    let (mut report, complete) = match (&arguments.volume, &arguments.out) {
        (Some(name), Some(out)) => {
            let branch = salvage.find(name).context("cannot select the volume")?;
            let generation = arguments.generation.map(Generation);
            if out.exists() {
                anyhow::bail!("{} already exists; choose another output file", out.display());
            }
            // Write to a temporary name, so that a file with the final name is always finished.
            let part = PathBuf::from(format!("{}.part", out.display()));
            let mode = if branch.label.key.is_some() { 0o600 } else { 0o666 };
            let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&part);
            let file = file.with_context(|| {
                format!("cannot create {} (remove it if an interrupted run left it behind)", part.display())
            })?;
            let size = if arguments.dry_run {
                0
            } else {
                arguments.size.unwrap_or_else(|| salvage.size(branch, generation))
            };
            let mut last_report = Instant::now();
            let progress = |done: u64| {
                if last_report.elapsed() >= PROGRESS_INTERVAL {
                    last_report = Instant::now();
                    eprintln!("processed {} of {}", format_size(done), format_size(size));
                }
            };
            let report = salvage.write_image(branch, generation, size, &file, progress);
            if report.is_err() || arguments.dry_run {
                let _ = std::fs::remove_file(&part);
            }
            let report = report.with_context(|| format!("cannot write {}", out.display()))?;
            if out.exists() {
                anyhow::bail!(
                    "another process has created {}; the image was left in {}",
                    out.display(),
                    part.display()
                );
            }
            if !arguments.dry_run {
                std::fs::rename(&part, out)
                    .with_context(|| format!("cannot rename the image to {}", out.display()))?;
            }
            let complete = report.lost.is_empty() && report.stale.is_empty() && report.parentless.is_empty();
            (describe_image(branch, size, &report), complete)
        }
        _ => (json!({ "volumes": salvage.branches().map(describe_branch).collect::<Vec<_>>() }), true),
    };
    report["schema"] = "volume.salvage/1".into();
    report["drives"] = salvage.drives().map(|p| p.display().to_string()).collect::<Vec<_>>().into();
    report["damaged"] = salvage.damaged().collect::<Vec<_>>().into();
    report["unreadable"] = salvage.unreadable.clone().into();
    let _ = writeln!(std::io::stdout(), "{report:#}");
    Ok(if complete { ExitCode::SUCCESS } else { ExitCode::from(EXIT_INCOMPLETE) })
}

/// Describes the result of recovering one volume.
fn describe_image(branch: &Branch, size: u64, report: &Report) -> Value {
    let ranges = |all: &[(u64, u64)]| -> Vec<Value> {
        all.iter().map(|(offset, length)| json!({ "offset": offset, "length": length })).collect()
    };
    json!({
        "volume": branch.label.name,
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
fn describe_branch(branch: &Branch) -> Value {
    json!({
        "branch": branch.id.to_string(),
        "name": branch.label.name,
        "in_trash": branch.label.in_trash(),
        "size": branch.geometry.size,
        "key": branch.label.key.map(|key| key.to_string()),
        "is_volume": branch.is_volume,
        "parent": branch.parent.map(|(p, _)| p.to_string()),
        "retained_generations": format_generations(&branch.retained),
        "chunks": branch.geometry.chunks(),
        "chunks_found": branch.chunks_found(),
        "missing_drives": missing(branch),
    })
}

/// Names the drives that hold in-sync replicas of the branch but were not read.
fn missing(branch: &Branch) -> Vec<String> {
    branch.missing.iter().map(|(node, drive)| format!("{drive} (host ID {})", node.0)).collect()
}
