//! The default level: the README's test command, which CI runs too.
//!
//! It takes about 50 minutes on two cores, including the build. To keep it that short, the workspace is compiled only once:
//! the simulator and the daemons come from the same build as the tests. The end-to-end tests mostly wait, so they
//! start as soon as the daemons exist. Everything that only needs CPU time runs beside them, at the lowest priority.

use super::harness::{self, TestProgram};
use super::suites;
use anyhow::{Result, bail, ensure};
use e2e::binaries::{self, cargo};
use e2e::{Run, prerequisites};
use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

/// The crates whose state machines the simulator runs. They must not do I/O, read clocks or draw randomness.
const PURE_CRATES: &[&str] = &[
    "proto",
    "errors",
    "cache",
    "store",
    "replication",
    "nbd",
    "node",
    "cluster",
    "schema",
    "protection-rules",
    "history-checker",
    "schedule",
    "fake-drive",
];
/// Crates that would give a pure crate the means to do so.
const IMPURE_CRATES: &[&str] =
    &["libc", "io-uring", "tokio", "mio", "rustix", "nix", "rand", "getrandom", "tonic", "redb", "openraft"];

/// The interval at which the output of a running test program is shown.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the file with the tests' output and the errors of the last run.
fn log_path() -> PathBuf {
    super::results::directory().join("default.log")
}

/// What happens to a test whose prerequisites are missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Skips {
    /// The test is skipped, unless the environment variable `CI` is `true`.
    FollowEnvironment,
    /// The test fails.
    Fail,
}

/// The outcome of one step.
struct Verdict {
    name: &'static str,
    duration: Duration,
    error: Option<anyhow::Error>,
}

/// Collects the verdicts of steps from several threads.
#[derive(Default)]
struct Steps(Mutex<Vec<Verdict>>);

impl Steps {
    /// Runs a step, and returns its value if it succeeds.
    fn run<T>(&self, name: &'static str, step: impl FnOnce() -> Result<T>) -> Option<T> {
        eprintln!("== {name}");
        let start = Instant::now();
        let (value, error) = step().map_or_else(|error| (None, Some(error)), |value| (Some(value), None));
        self.0.lock().expect("steps do not panic").push(Verdict { name, duration: start.elapsed(), error });
        value
    }

    /// Prints the errors and a summary. Fails if a step has failed.
    fn finish(self, total: Duration) -> Result<()> {
        let verdicts = self.0.into_inner().expect("steps do not panic");
        let mut log = File::options().append(true).open(log_path())?;
        for Verdict { name, error, .. } in &verdicts {
            if let Some(error) = error {
                let text = format!("\nerror in {name}: {error:#}");
                eprintln!("{text}");
                writeln!(log, "{text}")?;
            }
        }
        println!();
        for Verdict { name, duration, error } in &verdicts {
            let result = if error.is_none() { "passed" } else { "FAILED" };
            println!("{name:<30}{:>5} s  {result}", duration.as_secs());
        }
        println!("{:<30}{:>5} s", "total", total.as_secs());
        let failures = verdicts.iter().filter(|verdict| verdict.error.is_some()).count();
        if failures == 0 {
            return Ok(());
        }
        // The next run overwrites the log.
        let (mut kept, path) = super::results::create_log("default")?;
        std::io::copy(&mut File::open(log_path())?, &mut kept)?;
        bail!(
            "{failures} of {} steps failed. The errors and the tests' output are kept in {}",
            verdicts.len(),
            path.display()
        )
    }
}

/// Installs the programs that tests of many kinds use, if this process runs as root.
pub fn install_common_programs() {
    use prerequisites::{CLIENTS, FAULT_INJECTION, FILE_SYSTEMS, PERL, SHARES};
    prerequisites::install_if_root(&[CLIENTS, FAULT_INJECTION, FILE_SYSTEMS, PERL, SHARES].concat());
}

/// Runs all steps, even after one has failed, and prints a summary.
pub fn run(skips: Skips) -> Result<()> {
    let start = Instant::now();
    crate::preflight::verify()?;
    install_common_programs();
    // Many users have the mask 002, but the daemons refuse hooks that the group can change.
    rustix::process::umask(0o022.into());
    std::fs::create_dir_all(super::results::directory())?;
    File::create(log_path())?;
    let skip_log = tempfile::NamedTempFile::new()?;
    let run_tests =
        |programs: &[TestProgram], options: &str| run_tests(programs, options, skips, skip_log.path());

    let steps = Steps::default();
    steps.run("formatting", || cargo("fmt --all --check").run());
    steps.run("dependencies of pure crates", check_purity);
    steps.run("lock file of the fuzzer", crate::fuzz::check_lock_file);
    if let Some(end_to_end) = steps.run("build of the programs", || harness::build("--test e2e --test csi")) {
        let (sender, built) = mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(|| run_background_steps(&steps, sender));
            let threads = format!("--test-threads {}", e2e::Host::SLOTS);
            steps.run("end-to-end tests", || run_tests(&end_to_end, &threads));
            // Some of the other tests start daemons too, so they must not run at a low priority.
            if let Ok(mut others) = built.recv() {
                others.retain(|program| !end_to_end.contains(program));
                steps.run("other tests", || run_tests(&others, ""));
            }
        });
    }
    let result = steps.finish(start.elapsed());
    print_skipped(skip_log.path())?;
    result
}

/// Runs the steps that only need CPU time. Sends the test programs to `built` as soon as they exist.
fn run_background_steps(steps: &Steps, built: mpsc::Sender<Vec<TestProgram>>) {
    // On Linux, the priority belongs to the thread, and its child processes inherit it.
    let _ = rustix::process::nice(19);
    let Some(programs) = steps.run("build of the other tests", harness::build_all) else { return };
    built.send(programs.clone()).expect("the receiver outlives this thread");
    steps.run("every test is run", || {
        harness::check_test_files(&programs)?;
        harness::check_examples()?;
        suites::check_membership(&harness::ignored_tests(&programs)?)
    });
    steps.run("documentation tests", run_documentation_tests);
    // The debug simulator is slower than the optimized one, but building that would take longer still.
    let simulate = |args| {
        let mut simulator = binaries::simulator_in(&binaries::target_dir().join("debug"));
        simulator.words(args).run().map(|text| eprint!("\n{text}"))
    };
    steps.run("simulator: 50 seeds", || simulate("--seeds 50"));
    steps.run("simulator: seeded bugs", || simulate("--bugs all"));
    // The tests would double this step's time, so the suite `clippy` checks them.
    steps.run("clippy", || cargo("clippy --quiet -- -D warnings").run());
}

fn run_tests(programs: &[TestProgram], options: &str, skips: Skips, skip_log: &Path) -> Result<()> {
    let mut failed = Vec::new();
    for program in programs {
        eprintln!("Testing {} ({})", program.package(), program.executable.display());
        let mut tests = program.command();
        // Without this variable, tests would run cargo themselves and wait for its lock.
        tests.env("BLOCKD_BIN_DIR", binaries::target_dir().join("debug"));
        tests.env(prerequisites::SKIP_LOG_VARIABLE, skip_log);
        if skips == Skips::Fail {
            tests.env("CI", "true");
        }
        if !run_logged(tests.arg("--quiet").words(options))? {
            failed.push(program.package());
        }
    }
    ensure!(failed.is_empty(), "tests of these packages failed: {}; see above", failed.join(", "));
    Ok(())
}

/// Runs a program, shows its output and appends it to the log. Returns whether the program has succeeded.
fn run_logged(command: &mut Command) -> Result<bool> {
    // A pipe would never close if a failed test left a daemon behind, so the output is read back from the file.
    let log = File::options().append(true).open(log_path())?;
    let mut output = File::open(log_path())?;
    output.seek(SeekFrom::End(0))?;
    let mut process = command.stdout(log.try_clone()?).stderr(log).start_uncaptured()?;
    loop {
        let status = process.status()?;
        std::io::copy(&mut output, &mut std::io::stderr())?;
        if let Some(status) = status {
            return Ok(status.success());
        }
        std::thread::sleep(FOLLOW_INTERVAL);
    }
}

fn run_documentation_tests() -> Result<()> {
    let output = cargo("test --quiet --workspace --doc -- --format pretty").run()?;
    let ignored = Vec::from_iter(output.lines().filter(|line| line.ends_with("... ignored")));
    ensure!(ignored.is_empty(), "no suite runs ignored examples; mark them `no_run` or `text`: {ignored:#?}");
    Ok(())
}

fn print_skipped(skip_log: &Path) -> Result<()> {
    let skipped = std::fs::read_to_string(skip_log)?;
    let notices = std::collections::BTreeSet::from_iter(skipped.lines());
    notices.iter().for_each(|notice| println!("{notice}"));
    if let Some(packages) = prerequisites::missing_packages(prerequisites::CLIENTS) {
        println!("SKIPPED in all crates: the tests that need `apt-get install {packages}`");
    }
    if !notices.is_empty() && !rustix::process::geteuid().is_root() {
        println!(
            "To run the skipped tests too, run this command as root. On Debian, it then installs their programs."
        );
    }
    Ok(())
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
