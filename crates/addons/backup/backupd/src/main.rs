//! Entry point of `blockd-backup`. The library crate describes its design.

use anyhow::Context;
use backupd::Options;
use clap::Parser;
use os::LogFormat;
use os::heap::{self, Heaps, Slack};
use std::process::ExitCode;

const EXAMPLES: &str = "Examples:
  blockd-backup
  blockd-backup --max-tasks 4 --log-format json

The repositories and plans are part of the cluster's metadata. See docs/guides/backups.md.
After SIGTERM, other hosts continue this host's tasks.";

#[derive(Parser)]
#[command(
    name = "blockd-backup",
    version,
    about = "Run backups, restores, restore tests, standbys and lifecycle rules on this host",
    after_help = EXAMPLES
)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    /// Log filter, such as info or backupd=debug.
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
    /// Log format.
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
}

fn main() -> ExitCode {
    os::manual::write_if_requested::<Arguments>().unwrap_or_else(|| os::finish(run()))
}

fn run() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    os::abort_on_panic();
    heap::manage(Heaps::Shared, Slack::Large).context("cannot start the thread that releases free memory")?;
    os::logging::start(&arguments.log, arguments.log_format);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(backupd::run(arguments.options));
    // Threads that are blocked on a socket must not delay the exit.
    runtime.shutdown_background();
    result.map(|()| ExitCode::SUCCESS)
}
