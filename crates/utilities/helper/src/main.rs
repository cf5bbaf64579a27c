//! `blockd-helper` runs as root for metad and blockd, which do not (`docs/design/security.md#the-helper`).
//!
//! It assumes that an attacker controls both daemons, and every file and directory that they can write.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `server` | identifies the caller of each [request](os::helper::protocol::Request) |
//! | `drives` | decides which devices blockd gets |
//! | `daemon` | the users of the daemons, and the files that their configurations name |
//! | `owners` | gives a daemon's state to its user, and back to root for version 0.3.0 |
#![forbid(unsafe_code)]

mod daemon;
mod drives;
mod owners;
mod server;

use anyhow::Result;
use clap::Parser;
use daemon::{Daemon, Kind};
use std::process::ExitCode;

/// Do the work of metad and blockd that needs root. Their package and their units run this program.
#[derive(Parser)]
#[command(name = "blockd-helper", version)]
enum Command {
    /// Serve the requests on the socket that is the standard input.
    Serve,
    /// Give the state of a stopped daemon to its user.
    HandOver { daemon: Kind },
    /// Give the state of a stopped daemon back to root.
    TakeBack { daemon: Kind },
    /// Print a drop-in for the unit of version 0.3.0, which gives the state back to root before each start.
    DropIn { daemon: Kind },
}

fn main() -> ExitCode {
    os::finish(run(&Command::parse()).map(|()| ExitCode::SUCCESS))
}

fn run(command: &Command) -> Result<()> {
    match *command {
        Command::Serve => server::run(),
        Command::HandOver { daemon } => owners::hand_over(&Daemon::installed(daemon)?),
        Command::TakeBack { daemon } => owners::take_back(&Daemon::installed(daemon)?),
        Command::DropIn { daemon } => {
            print!("{}", owners::drop_in(&Daemon::installed(daemon)?)?);
            Ok(())
        }
    }
}
