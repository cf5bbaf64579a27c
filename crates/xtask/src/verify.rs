//! `cargo xtask verify`: the README's test command, which CI runs too.
//!
//! It must finish within 20 minutes on two cores, and compiling takes most of that time. The workspace is
//! therefore compiled only once: the simulator and the daemons come from the build of `cargo test`.

use anyhow::{Result, ensure};
use e2e::binaries::{self, cargo};
use e2e::{Run, prerequisites};
use std::time::Instant;

/// The crates whose state machines the simulator runs. They must not do I/O, read clocks or draw randomness.
const PURE_CRATES: &[&str] =
    &["proto", "store", "volume", "nbd", "node", "meta", "oracle", "schedule", "stream"];
/// Crates that would give a pure crate the means to do so.
const IMPURE_CRATES: &[&str] =
    &["libc", "io-uring", "tokio", "mio", "rustix", "nix", "rand", "getrandom", "tonic", "redb", "openraft"];

/// Runs all steps, even after one has failed, and prints a summary.
pub fn run() -> Result<()> {
    prerequisites::install_if_root(&[prerequisites::CLIENTS, prerequisites::FAULT_INJECTION].concat());
    let skip_log = tempfile::NamedTempFile::new()?;
    // The debug simulator is a third slower than the optimized one, but building that would take longer
    // still.
    let simulate = |args| binaries::dev_simulator()?.words(args).run_attached();
    let steps: [(&str, &dyn Fn() -> Result<()>); 7] = [
        ("formatting", &|| cargo("fmt --all --check").run_attached()),
        ("dependencies of pure crates", &check_purity),
        ("clippy", &|| cargo("clippy --quiet --all-targets -- -D warnings").run_attached()),
        ("rustdoc", &|| cargo("doc --quiet --no-deps").env("RUSTDOCFLAGS", "-D warnings").run_attached()),
        ("tests", &|| {
            let mut tests = cargo("test --quiet --no-fail-fast");
            tests.env(prerequisites::SKIP_LOG_VARIABLE, skip_log.path()).run_attached()
        }),
        ("simulator: 150 seeds", &|| simulate("--seeds 150")),
        ("simulator: recorded seeds", &|| simulate("--bugs recorded")),
    ];

    let (start, mut summary, mut failures) = (Instant::now(), Vec::new(), 0);
    for (name, step) in steps {
        eprintln!("== {name}");
        let step_start = Instant::now();
        let result = step().inspect_err(|e| eprintln!("error: {e:#}"));
        failures += u32::from(result.is_err());
        let verdict = if result.is_ok() { "passed" } else { "FAILED" };
        summary.push(format!("{name:<30}{:>5} s  {verdict}", step_start.elapsed().as_secs()));
    }
    println!("\n{}\n{:<30}{:>5} s", summary.join("\n"), "total", start.elapsed().as_secs());

    let skipped = std::fs::read_to_string(skip_log.path())?;
    let mut notices: Vec<&str> = skipped.lines().collect();
    notices.sort_unstable();
    notices.dedup();
    notices.iter().for_each(|notice| println!("{notice}"));
    if let Some(packages) = prerequisites::missing_packages(prerequisites::CLIENTS) {
        println!("SKIPPED in all crates: the tests that need `apt-get install {packages}`");
    }
    ensure!(failures == 0, "{failures} of {} steps failed", steps.len());
    Ok(())
}

fn check_purity() -> Result<()> {
    for pure in PURE_CRATES {
        let tree = format!("tree --edges normal --package {pure}");
        for line in cargo(&tree).words("--prefix none").run()?.lines() {
            let dependency = line.split_whitespace().next().unwrap_or_default();
            ensure!(
                !IMPURE_CRATES.contains(&dependency),
                "the pure crate {pure} depends on {dependency}; `cargo {tree}` shows through which crates"
            );
        }
    }
    Ok(())
}
