//! `blockd inspect`: prints the on-disk metadata of a drive as JSON. It never writes to the drive.

use anyhow::Context;
use blockd::tools::inspect::inspect;
use event_loop::device::{Access, READ_ONLY_LOCK_WAIT, open};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(clap::Args)]
#[command(
    about = "Print a drive's superblock, records, extent table and journal as JSON",
    after_help = "Examples:\n  blockd inspect /dev/nvme0n1\n  blockd inspect --force /dev/nvme0n1 | jq .superblock"
)]
pub struct Arguments {
    /// Block device or file to inspect.
    path: PathBuf,
    /// Read the drive even if blockd is using it. The output may then be inconsistent.
    #[arg(long)]
    force: bool,
    /// The slice to print, if the drive has several. The output gives their number in superblock.slices.
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    slice: u8,
}

pub fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let access = if arguments.force { Access::ReadOnlyShared } else { Access::ReadOnly };
    let drive = open(&arguments.path, access, READ_ONLY_LOCK_WAIT)
        .context("cannot open the drive (use --force if blockd is running on it)")?;
    let report = inspect(drive, arguments.slice).context("cannot inspect the drive")?;
    // Ignore a closed pipe, as with `blockd inspect DRIVE | head`.
    let _ = writeln!(std::io::stdout(), "{report:#}");
    Ok(ExitCode::SUCCESS)
}
