//! `blockd-helper` runs as root for metad and blockd, which do not (`docs/design/security.md#the-helper`).
//!
//! It assumes that an attacker controls both daemons, and every file and directory that they can write. As another service
//! with more rights, it serves the backup daemon with [`backup_helper`].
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

use anyhow::{Context, Result};
use backup_helper::server::{HOOKS_DIR, PROXMOX_PROGRAM, Settings};
use clap::Parser;
use daemon::{Daemon, Kind};
use std::os::fd::AsFd;
use std::process::ExitCode;

/// Do the work of the daemons that needs root. Their package and their units run this program.
#[derive(Parser)]
#[command(name = "blockd-helper", version)]
enum Command {
    /// Serve the requests on the socket that is the standard input.
    Serve,
    /// Serve the requests of the backup daemon on the socket that is the standard input.
    ServeBackups,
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
        Command::ServeBackups => serve_backups(),
        Command::HandOver { daemon } => owners::hand_over(&Daemon::installed(daemon)?),
        Command::TakeBack { daemon } => owners::take_back(&Daemon::installed(daemon)?),
        Command::DropIn { daemon } => {
            print!("{}", owners::drop_in(&Daemon::installed(daemon)?)?);
            Ok(())
        }
    }
}

fn serve_backups() -> Result<()> {
    os::logging::start("info", os::LogFormat::Logfmt);
    let mut sockets = vec!["/run/metad/admin.sock".into(), kernel_devices::DEFAULT_SOCKET.into()];
    for kind in [Kind::Metad, Kind::Blockd] {
        sockets.extend(Daemon::installed(kind)?.setting("admin_socket"));
    }

    let settings = Settings { hooks_dir: HOOKS_DIR.into(), proxmox_program: PROXMOX_PROGRAM.into(), sockets };
    let caller = os::users::find(os::users::BACKUP)?;
    backup_helper::server::run(std::io::stdin().as_fd(), caller.uid, settings)
        .context("cannot accept a connection on the standard input")
}
