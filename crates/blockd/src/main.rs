//! Entry point of `blockd`, the storage node daemon. The library crate describes its design.

use anyhow::Context;
use blockd::config::{Config, LogFormat};
use blockd::shard::End;
use blockd::{startup, sys};
use clap::Parser;
use daemon::logging;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Parser)]
#[command(
    name = "blockd",
    version,
    long_version = blockd::long_version(),
    about = "Replicated block storage: the daemon of a node"
)]
struct Arguments {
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
    daemon::finish(run())
}

fn run() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let config = Config::load(&arguments.config).context("configuration")?;
    if arguments.check_config {
        println!("{}: good", arguments.config.display());
        return Ok(ExitCode::SUCCESS);
    }
    let say = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        say(info);
        std::process::abort();
    }));
    sys::keep_memory();
    let log = logging::start(&config.log, arguments.log_format.unwrap_or(config.log_format));
    let end = startup::run(&config, arguments.config, log, |params| node::Node::new(params, sys::now()))?;
    tracing::info!(clean = (end == End::Clean), "blockd ends");
    Ok(if end == End::Clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
