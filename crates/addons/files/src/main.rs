//! Entry point of `blockd-files`. The library crate describes its design.

use clap::Parser;
use files::Options;
use os::LogFormat;
use std::process::ExitCode;

/// Read single files from the minutes, snapshots and backups of guests
///
/// One storage host with this daemon is enough for `blockctl file` and for the dashboard's file browser. The daemon opens
/// file systems only inside a small VM without a network. A restart fails the downloads that are in progress.
#[derive(Parser)]
#[command(name = "blockd-files", version)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    /// Log filter, such as info or files=debug.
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
    os::logging::start(&arguments.log, arguments.log_format);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, files::run(arguments.options))?;
    Ok(ExitCode::SUCCESS)
}
