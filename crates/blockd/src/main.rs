//! Entry point of `blockd`, the storage node daemon. The library crate describes its design.

mod commands;

use anyhow::Context;
use blockd::config::{Config, LogFormat};
use blockd::startup;
use clap::Parser;
use event_loop::StopOutcome;
use event_loop::sys;
use os::heap::{self, Heaps, Slack};
use os::logging;
use std::path::PathBuf;
use std::process::ExitCode;

const EXAMPLES: &str = "Examples:
  blockd --config /etc/blockd/blockd.toml
  blockd --config ./blockd.toml --check-config
  blockd inspect /dev/nvme0n1

SIGTERM shuts down cleanly. SIGHUP reloads the log filter and metad_file.
The configuration keys are described in docs/reference/configuration.md.";

#[derive(Parser)]
#[command(
    name = "blockd",
    version,
    long_version = os::long_version(),
    about = "Run a storage host: store copies on local drives and serve volumes to guests",
    after_help = EXAMPLES,
    args_conflicts_with_subcommands = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Option<commands::Command>,
    /// Path of the configuration file.
    #[arg(long, default_value = "/etc/blockd/blockd.toml")]
    config: PathBuf,
    /// Validate the configuration file and exit.
    #[arg(long)]
    check_config: bool,
    /// Log format [default: log_format from the configuration file, or logfmt]
    #[arg(long)]
    log_format: Option<LogFormat>,
}

fn main() -> ExitCode {
    os::manual::write_if_requested::<Arguments>().unwrap_or_else(|| os::finish(run()))
}

fn run() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    if let Some(command) = arguments.command {
        return command.run();
    }
    let config = Config::load(&arguments.config).context("cannot load the configuration")?;
    if arguments.check_config {
        println!("{}: configuration is valid", arguments.config.display());
        return Ok(ExitCode::SUCCESS);
    }
    os::abort_on_panic();
    heap::manage(Heaps::PerThread, Slack::Large)
        .context("cannot start the thread that releases free memory")?;
    let log = logging::start(&config.log, arguments.log_format.unwrap_or(config.log_format));
    if let Err(error) = os::priority::become_io_flusher() {
        tracing::info!(%error, "without CAP_SYS_RESOURCE, kernel devices can hang when this host is short of memory");
    }
    logging::write_in_background().context("cannot start the thread that writes the log")?;
    let outcome = startup::run(&config, arguments.config, log, |params| {
        let mut node = node::Node::new(params, sys::now());
        node.set_stream_window((config.fair_share_window_kib as usize) << 10);
        node
    })?;
    tracing::info!(clean = (outcome == StopOutcome::Clean), "blockd stopped");
    Ok(if outcome == StopOutcome::Clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
