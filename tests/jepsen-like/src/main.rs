//! A Jepsen-style test: injects faults into a cluster of real processes and checks what its clients observed.
//!
//! The program reruns itself inside the private namespaces of [`e2e::namespaces`], so it never touches the host's
//! network or other processes. Start reading at `run`, which sets up the `cluster`, starts the guests in `workload`,
//! and lets the nemesis in `faults` execute a schedule derived from the seed. The guests record a `history`, which
//! `verdict` checks with the same `history-checker` as the simulator.

mod cluster;
mod faults;
mod history;
mod options;
mod rng;
mod run;
mod verdict;
mod workload;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use e2e::{Run, binaries, namespaces};
use options::{EXIT_ERROR, EXIT_SKIPPED, Options};
use std::path::Path;
use std::process::{ExitCode, Stdio};

const PROGRAMS: [&str; 4] = ["blockd", "metad", "blockctl", "powercut-fs"];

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
    if options.schedule {
        for fault in faults::schedule::schedule(options.seed, options.nodes, options.length_ms()) {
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
    if let Some(why) = namespaces::unavailable() {
        println!("SKIPPED: {why}");
        return Ok(EXIT_SKIPPED);
    }
    let profile = if options.release { "release" } else { "dev" };
    let build = || binaries::build(profile, &format!("--quiet -p {}", PROGRAMS.join(" -p ")));
    let bin_dir = std::path::absolute(options.binaries.clone().map_or_else(build, Ok)?)?;
    for name in PROGRAMS {
        ensure!(bin_dir.join(name).is_file(), "{} does not contain the program {name}", bin_dir.display());
    }
    let out = options.out.clone();
    let out =
        out.unwrap_or_else(|| binaries::target_dir().join(format!("jepsen-like/seed-{}", options.seed)));
    let out = std::path::absolute(out)?;
    std::fs::create_dir_all(&out).with_context(|| out.display().to_string())?;
    rerun_in_sandbox(&bin_dir, &out)
}

/// Runs this program again as process 1 of a sandbox, and returns its exit code.
fn rerun_in_sandbox(bin_dir: &Path, out: &Path) -> Result<u8> {
    let dir = tempfile::Builder::new().prefix("jepsen-like-").tempdir()?;
    // After Ctrl-C, the daemons may still be exiting, and writing to the directory.
    let _cleanup = e2e::watchdog(r#"sleep 2; rm -rf "$0""#).arg(dir.path()).start_uncaptured()?;

    let mut sandbox = namespaces::sandbox();
    sandbox.arg(std::env::current_exe().context("cannot locate this program")?);
    sandbox.args(std::env::args_os().skip(1));
    sandbox.arg("--binaries").arg(bin_dir).arg("--out").arg(out).arg("--inside").arg(dir.path());
    let status = sandbox.stdin(Stdio::null()).status().context("setpriv")?;

    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.unwrap_or(EXIT_ERROR))
}
