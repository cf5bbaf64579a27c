//! The program's interface: its options, its exit codes and its notices of skipped parts.

use clap::Parser;
use proto::limits::SHARDS_MAX;
use std::path::PathBuf;

/// The exit code if an anomaly was found.
pub const EXIT_ANOMALY: u8 = 1;
/// The exit code if the test could not be carried out.
pub const EXIT_ERROR: u8 = 2;
/// The exit code if namespaces cannot be created.
pub const EXIT_SKIPPED: u8 = 3;

/// Inject faults into a cluster of real processes and check what its clients observed
#[derive(Parser, Clone, Debug)]
#[command(args_override_self = true)]
pub struct Options {
    /// Duration of fault injection, in minutes
    #[arg(long, default_value_t = 5, conflicts_with = "seconds")]
    pub minutes: u64,
    /// Duration of fault injection, in seconds
    #[arg(long)]
    pub seconds: Option<u64>,
    /// Seed for the fault schedule and the guests' requests
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(4..=50))]
    pub nodes: u32,
    /// Highest number of shards per node. Each start of a blockd draws its number from 1 to this
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(SHARDS_MAX)))]
    pub shards: u8,
    /// Use the programs in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    pub binaries: Option<PathBuf>,
    /// Build and use optimized programs
    #[arg(long)]
    pub release: bool,
    /// Directory for the history, the faults and the logs (default: target/jepsen-like/seed-SEED)
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Only check a saved history file
    #[arg(long, value_name = "FILE")]
    pub judge: Option<PathBuf>,
    /// Only print the fault schedule of the seed
    #[arg(long)]
    pub schedule: bool,
    /// The cluster's directory. Set when the program reruns itself inside the sandbox.
    #[arg(long, hide = true)]
    pub inside: Option<PathBuf>,
}

impl Options {
    pub fn length_ms(&self) -> u64 {
        self.seconds.unwrap_or(self.minutes * 60) * 1_000
    }
}

/// Announces that a part of the test is left out.
///
/// # Panics
///
/// Panics if the environment variable `CI` is `true`, because continuous integration must not skip anything.
pub fn skip(reason: &str) {
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "cannot skip with CI=true: {reason}");
    eprintln!("SKIPPED: {reason}");
}
