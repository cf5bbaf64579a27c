//! `cargo xtask verify`: the README's test command, which CI runs too.
//!
//! It must finish within 30 minutes on two cores, and compiling takes half of that time. The workspace is
//! therefore compiled only once: the simulator and the daemons come from the same build as the tests. The
//! end-to-end tests mostly wait, so the checks that only need CPU time run beside them, at the lowest priority.

use anyhow::{Result, ensure};
use e2e::binaries::{self, cargo};
use e2e::{Run, prerequisites};
use std::time::{Duration, Instant};

/// The crates whose state machines the simulator runs. They must not do I/O, read clocks or draw randomness.
const PURE_CRATES: &[&str] = &[
    "proto", "store", "volume", "nbd", "node", "meta", "oracle", "schedule", "stream", "roles", "audit",
    "cache",
];
/// Crates that would give a pure crate the means to do so.
const IMPURE_CRATES: &[&str] =
    &["libc", "io-uring", "tokio", "mio", "rustix", "nix", "rand", "getrandom", "tonic", "redb", "openraft"];

/// A named check.
type Step<'a> = (&'static str, &'a (dyn Fn() -> Result<()> + Sync));

/// The result of a [`Step`].
struct Verdict {
    name: &'static str,
    duration: Duration,
    result: Result<()>,
}

/// Runs all steps, even after one has failed, and prints a summary.
pub fn run() -> Result<()> {
    prerequisites::install_if_root(
        &[
            prerequisites::CLIENTS,
            prerequisites::FAULT_INJECTION,
            prerequisites::FILE_SYSTEMS,
            prerequisites::PERL,
        ]
        .concat(),
    );
    let skip_log = tempfile::NamedTempFile::new()?;
    let start = Instant::now();
    let mut verdicts = run_steps(&[
        ("formatting", &|| cargo("fmt --all --check").run_attached()),
        ("dependencies of pure crates", &check_purity),
        ("build", &|| cargo("build --quiet --all-targets").run_attached()),
    ]);
    let bin_dir = binaries::target_dir().join("debug");
    // The debug simulator is a third slower than the optimized one, but building that would take longer
    // still.
    let simulate = |args| binaries::simulator_in(&bin_dir).words(args).run().map(|text| eprint!("\n{text}"));
    // The simulator comes first, so that the tests get cargo's lock before clippy does.
    let background: [Step; 4] = [
        ("simulator: 150 seeds", &|| simulate("--seeds 150")),
        ("simulator: recorded seeds", &|| simulate("--bugs recorded")),
        ("clippy", &|| cargo("clippy --quiet --all-targets -- -D warnings").run().map(drop)),
        ("rustdoc", &|| cargo("doc --quiet --no-deps").env("RUSTDOCFLAGS", "-D warnings").run().map(drop)),
    ];
    let test = || {
        let mut tests = cargo("test --quiet --no-fail-fast");
        // Without this variable, tests would run cargo themselves and wait for clippy to release the lock.
        tests.env("BLOCKD_BIN_DIR", &bin_dir).env(prerequisites::SKIP_LOG_VARIABLE, skip_log.path());
        tests.run_attached()
    };
    std::thread::scope(|scope| {
        let background = scope.spawn(|| {
            // On Linux, the priority belongs to the thread, and its child processes inherit it.
            let _ = rustix::process::nice(19);
            run_steps(&background)
        });
        verdicts.extend(run_steps(&[("tests", &test)]));
        verdicts.extend(background.join().expect("steps do not panic"));
    });
    print_summary(&verdicts, start.elapsed());

    let skipped = std::fs::read_to_string(skip_log.path())?;
    let mut notices: Vec<&str> = skipped.lines().collect();
    notices.sort_unstable();
    notices.dedup();
    notices.iter().for_each(|notice| println!("{notice}"));
    if let Some(packages) = prerequisites::missing_packages(prerequisites::CLIENTS) {
        println!("SKIPPED in all crates: the tests that need `apt-get install {packages}`");
    }
    let failures = verdicts.iter().filter(|verdict| verdict.result.is_err()).count();
    ensure!(failures == 0, "{failures} of {} steps failed", verdicts.len());
    Ok(())
}

fn run_steps(steps: &[Step]) -> Vec<Verdict> {
    let run = |&(name, step): &Step| {
        eprintln!("== {name}");
        let start = Instant::now();
        let result = step();
        Verdict { name, duration: start.elapsed(), result }
    };
    steps.iter().map(run).collect()
}

fn print_summary(verdicts: &[Verdict], total: Duration) {
    for Verdict { name, result, .. } in verdicts {
        if let Err(error) = result {
            eprintln!("\nerror in {name}: {error:#}");
        }
    }
    println!();
    for Verdict { name, duration, result } in verdicts {
        println!(
            "{name:<30}{:>5} s  {}",
            duration.as_secs(),
            if result.is_ok() { "passed" } else { "FAILED" }
        );
    }
    println!("{:<30}{:>5} s", "total", total.as_secs());
}

fn check_purity() -> Result<()> {
    for pure in PURE_CRATES {
        // On ARM, sha2 uses libc to detect the processor's features.
        let tree = format!("tree --edges normal --target x86_64-unknown-linux-gnu --package {pure}");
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
