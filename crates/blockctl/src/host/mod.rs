//! The commands that set up, check and reset the host that they run on.
//!
//! `cluster init` and `cluster join` check their input before they change anything. Each of their steps first looks at
//! what is already there, so running a command again continues where it failed.

pub mod enroll;
pub mod first_login;
mod installation;
mod network;
pub mod preflight;
pub mod reset;

use crate::error::{Failure, Result};
use grpc::pki::Credential;
use installation::Daemon;

/// The default ports of metad and of blockd's data plane.
const METAD_PORT: u16 = 7400;
const DATA_PORT: u16 = 7420;

/// Returns the daemon's credential, which it has once it has joined a cluster.
fn credential_of(daemon: &Daemon) -> Result<Option<Credential>> {
    let path = daemon.state_dir().join(grpc::enroll::CREDENTIAL_FILE);
    Credential::load(&path).map_err(|error| Failure::io("the credential", &std::io::Error::other(error)))
}

/// Stops and unconfigures a daemon that has failed to enroll. Its key stays, so that the token works again even if
/// the cluster has accepted it. A failure is ignored, because the caller has a more useful error to report.
fn withdraw(daemon: &Daemon) {
    if matches!(credential_of(daemon), Ok(None)) && daemon.stop().is_ok() {
        let _ = std::fs::remove_file(daemon.token_file());
        let _ = daemon.unconfigure();
    }
}
