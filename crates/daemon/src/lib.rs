//! Process infrastructure that blockd and metad share. It knows nothing about storage or clusters.
//!
//! - [`config`] loads a TOML file and reports errors with the offending key.
//! - [`logging`] writes rate-limited logfmt or JSON lines to stderr.
//! - [`metrics`] renders the `/metrics` page.
//! - [`notify`] reports readiness and shutdown to systemd.
//! - [`priority`] raises the scheduling priority of latency-sensitive threads.
//!
//! The crate root holds the helpers that a `main` function needs.
#![deny(unsafe_code)]

pub mod log_rotation;
pub mod logging;
pub mod notify;
pub mod priority;

use serde::Deserialize;
use std::process::ExitCode;

/// Output format of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize, Default, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One line of `key=value` pairs per event.
    #[default]
    Logfmt,
    /// One JSON object per line.
    Json,
}

/// Converts the result of a program into its exit code. An error is printed to stderr with one line per cause
/// and without a backtrace.
pub fn finish(result: anyhow::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        for cause in error.chain().skip(1) {
            eprintln!("cause: {cause}");
        }
        ExitCode::FAILURE
    })
}
