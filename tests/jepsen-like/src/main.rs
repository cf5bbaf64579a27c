//! A Jepsen-style test: injects faults into a cluster of real processes and checks what its clients observed.
//!
//! The program reruns itself inside private namespaces (`sandbox`), so it never touches the host's network or
//! other processes. Start reading at `run`, which sets up the `cluster`, starts the guests in `workload`, and
//! lets the nemesis in `faults` execute a schedule derived from the seed. The guests record a `history`.
//! `verdict` checks it with the same `oracle` crate as the simulator, and `report` renders it as HTML.

mod cluster;
mod faults;
mod history;
mod options;
mod report;
mod rng;
mod run;
mod sandbox;
mod verdict;
mod workload;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use e2e::binaries;
use options::{EXIT_ERROR, EXIT_SKIPPED, Options};
use std::process::ExitCode;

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
    if let Some(why) = sandbox::missing() {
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
    let folder = sandbox::Folder::new()?;
    let status = sandbox::run_inside(&[("--binaries", &bin_dir), ("--out", &out), ("--inside", &folder.0)])?;
    let code = status.code().and_then(|c| u8::try_from(c).ok());
    Ok(code.unwrap_or(EXIT_ERROR))
}
