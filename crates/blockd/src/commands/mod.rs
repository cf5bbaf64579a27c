//! The subcommands of `blockd`, which work on drives without a running daemon.

mod format;
mod inspect;
mod salvage;
mod smart;

use std::process::ExitCode;

#[derive(clap::Subcommand)]
pub enum Command {
    Format(format::Arguments),
    Inspect(inspect::Arguments),
    Salvage(salvage::Arguments),
    Smart(smart::Arguments),
}

impl Command {
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Command::Format(arguments) => format::run(arguments),
            Command::Inspect(arguments) => inspect::run(arguments),
            Command::Salvage(arguments) => salvage::run(arguments),
            Command::Smart(arguments) => smart::run(arguments),
        }
    }
}
