//! Entry point of `blockd-share`. The library crate describes its design.

use anyhow::Context;
use clap::Parser;
use kernel_devices::host::worker::enter;
use os::LogFormat;
use shares::daemon::{self, Options};
use shares::worker;
use std::process::ExitCode;

/// Serve shares from this host over NFS
///
/// The cluster decides which shares this host serves; see `blockctl share list`. A restart of this program pauses their
/// clients. The shares move to other hosts if it stays away for 20 seconds, or if the host shuts down.
#[derive(Parser)]
#[command(name = "blockd-share", version)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    /// Log filter, such as info or shares=debug.
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
    /// Log format.
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
    /// Only handle the traffic for the daemon that has started this process.
    #[arg(long, hide = true)]
    gate: bool,
}

fn main() -> ExitCode {
    os::manual::write_if_requested::<Arguments>().unwrap_or_else(|| os::finish(run()))
}

fn run() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    os::abort_on_panic();
    let channel = arguments
        .gate
        .then(|| enter(worker::NAME))
        .transpose()
        .context("cannot give up the rights of root")?;
    os::logging::start(&arguments.log, arguments.log_format);
    // A host may mount its own share, so its dirty pages may be waiting for this process. nfs-ganesha inherits the mark.
    if !arguments.gate
        && let Err(error) = os::priority::become_io_flusher()
    {
        tracing::warn!(%error, "not marked as an I/O flusher, which may stall shares when memory is short");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build()?;
    let result = match channel {
        Some(channel) => runtime.block_on(worker::run(channel)),
        None => {
            let format = if arguments.log_format == LogFormat::Json { "json" } else { "logfmt" };
            runtime.block_on(daemon::run(
                arguments.options,
                &["--gate", "--log", &arguments.log, "--log-format", format],
            ))
        }
    };
    // A thread that waits for a device must not delay the exit.
    runtime.shutdown_background();
    result.map(|()| ExitCode::SUCCESS)
}
