//! `blockd-inspect`: prints the on-disk metadata of a drive as JSON. It never writes to the drive.

use anyhow::Context;
use blockd::device::{Access, LOOK_WAIT, open};
use blockd::tools::inspect::inspect;
use clap::Parser;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Parser)]
#[command(
    name = "blockd-inspect",
    version,
    about = "Shows a drive's superblock, records, table and journal as JSON"
)]
struct Arguments {
    /// Block device or file to inspect.
    path: PathBuf,
    /// Read the drive even if blockd is using it. The output may then be inconsistent.
    #[arg(long)]
    force: bool,
}

fn main() -> ExitCode {
    daemon::finish(run())
}

fn run() -> anyhow::Result<ExitCode> {
    let a = Arguments::parse();
    let access = if a.force { Access::ReadOnlyShared } else { Access::ReadOnly };
    let drive =
        open(&a.path, access, LOOK_WAIT).context("cannot inspect (--force looks at a drive in use)")?;
    let report = inspect(&drive).context("cannot inspect")?;
    // Ignore a closed pipe, as with `blockd-inspect DRIVE | head`.
    let _ = writeln!(std::io::stdout(), "{report:#}");
    Ok(ExitCode::SUCCESS)
}
