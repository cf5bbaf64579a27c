//! `blockd smart`: stores the drives' SMART data for the daemon. `blockd-smart.timer` runs it.

use anyhow::Context;
use blockd::config::Config;
use blockd::smart::{Disks, collect};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(clap::Args)]
#[command(
    about = "Read the SMART data of this host's drives with smartctl, and store it for the daemon",
    after_help = "Examples:\n  blockd smart\n\nblockd-smart.timer runs this command every ten minutes. It needs root."
)]
pub struct Arguments {
    /// Path of the configuration file.
    #[arg(long, default_value = "/etc/blockd/blockd.toml")]
    config: PathBuf,
    /// Directory of the device nodes, for tests.
    #[arg(long, default_value = "/dev", hide = true)]
    dev: PathBuf,
    /// Directory of the block devices in sysfs, for tests.
    #[arg(long, default_value = "/sys/class/block", hide = true)]
    sys: PathBuf,
}

pub fn run(Arguments { config, dev, sys }: Arguments) -> anyhow::Result<ExitCode> {
    let config = Config::load(&config).context("cannot load the configuration")?;
    for line in collect(&config.state_dir, &config.drive_health_file, &Disks { dev, sys })? {
        let _ = writeln!(std::io::stdout(), "{line}");
    }
    Ok(ExitCode::SUCCESS)
}
