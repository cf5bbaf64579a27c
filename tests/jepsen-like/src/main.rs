//! A Jepsen-style test: injects faults into a cluster of real processes and checks what its clients observed.
//!
//! The program reruns itself inside private namespaces (`sandbox`), so it never touches the host's network or
//! other processes. Start reading at `run`, which sets up the `cluster`, starts the guests in `workload`, and
//! lets the nemesis in `faults` execute a plan derived from the seed. The guests record a `history`.
//! `verdict` checks it with the same `oracle` crate as the simulator, and `report` renders it as HTML.

mod binaries;
mod cluster;
mod faults;
mod history;
mod report;
mod rng;
mod run;
mod sandbox;
mod verdict;
mod workload;

use anyhow::{Context, Result};
use clap::Parser;
use proto::limits::SHARDS_MAX;
use std::path::PathBuf;
use std::process::ExitCode;

/// The exit code if an anomaly was found.
const EXIT_ANOMALY: u8 = 1;
/// The exit code if the test could not be carried out.
const EXIT_ERROR: u8 = 2;
/// The exit code if namespaces cannot be created.
const EXIT_SKIPPED: u8 = 3;

/// Inject faults into a cluster of real processes and check what its clients observed
#[derive(Parser, Clone, Debug)]
pub struct Options {
    /// Duration of fault injection, in minutes
    #[arg(long, default_value_t = 5, conflicts_with = "seconds")]
    minutes: u64,
    /// Duration of fault injection, in seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Seed for the fault plan and the guests' requests
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(4..=50))]
    nodes: u32,
    /// Highest number of shards per node. Each start of a blockd draws its number from 1 to this
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(SHARDS_MAX)))]
    shards: u8,
    /// Use the programs in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// Build and use optimized programs
    #[arg(long)]
    release: bool,
    /// Directory for the history, faults, logs and report (default: target/jepsen-like/seed-SEED)
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Only check a saved history file
    #[arg(long, value_name = "FILE")]
    judge: Option<PathBuf>,
    /// Only print the fault plan of the seed
    #[arg(long)]
    plan: bool,
    /// The cluster's directory. Set when the program reruns itself inside the sandbox.
    #[arg(long, hide = true)]
    inside: Option<PathBuf>,
}

impl Options {
    fn length_ms(&self) -> u64 {
        self.seconds.unwrap_or(self.minutes * 60) * 1_000
    }
}

/// Announces that a part of the test is left out.
///
/// # Panics
///
/// Panics if the environment variable `CI` is `true`, because continuous integration must not skip anything.
fn skip(reason: &str) {
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "cannot skip with CI=true: {reason}");
    eprintln!("SKIPPED: {reason}");
}

fn main() -> ExitCode {
    match start(Options::parse()) {
        Ok(code) => ExitCode::from(code),
        Err(e) => {
            eprintln!("error: {e:#}");
            ExitCode::from(EXIT_ERROR)
        }
    }
}

fn start(options: Options) -> Result<u8> {
    if let Some(file) = &options.judge {
        let verdict = verdict::check_history(&history::read(file)?, &run::VOLUMES);
        return Ok(run::print_verdict(&verdict));
    }
    if options.plan {
        for fault in faults::plan::plan(options.seed, options.nodes, options.length_ms()) {
            println!("{:6} ms, for {:5} ms: {fault}", fault.at_ms, fault.length_ms);
        }
        return Ok(0);
    }
    match &options.inside {
        Some(dir) => run::run(&options, dir),
        None => outside(&options),
    }
}

fn outside(options: &Options) -> Result<u8> {
    if let Some(why) = sandbox::missing() {
        println!("SKIPPED: {why}");
        return Ok(EXIT_SKIPPED);
    }
    let binaries = binaries::find(options.binaries.as_deref(), options.release)?;
    let out = options.out.clone();
    let out =
        out.unwrap_or_else(|| binaries::target_dir().join(format!("jepsen-like/seed-{}", options.seed)));
    let out = std::path::absolute(out)?;
    std::fs::create_dir_all(&out).with_context(|| out.display().to_string())?;
    let folder = sandbox::Folder::new()?;
    let status = sandbox::run_inside(&[
        "--seconds".into(),
        (options.length_ms() / 1_000).to_string(),
        "--seed".into(),
        options.seed.to_string(),
        "--nodes".into(),
        options.nodes.to_string(),
        "--shards".into(),
        options.shards.to_string(),
        "--binaries".into(),
        binaries.display().to_string(),
        "--out".into(),
        out.display().to_string(),
        "--inside".into(),
        folder.0.display().to_string(),
    ])?;
    let code = status.code().and_then(|c| u8::try_from(c).ok());
    Ok(code.unwrap_or(EXIT_ERROR))
}
