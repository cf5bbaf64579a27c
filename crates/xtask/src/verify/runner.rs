//! Prepares what the chosen suites need, runs them in their [queues](Queue), and records their results.

use super::harness::{self, IgnoredTest};
use super::previous;
use super::results::{self, Results, clock_time};
use super::suites::{self, Need, Queue, Suite, Work};
use crate::{package, release, tools};
use anyhow::{Context, Result, ensure};
use e2e::{Run, binaries};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The name under which the table shows the builds and installations that the suites share.
pub const BUILD: &str = "(build)";
/// The time after which a test is killed. The longest test needs less than half of it.
const TEST_TIMEOUT_MINUTES: u64 = 150;
/// The exit code of `timeout` if the time was up.
const EXIT_TIMED_OUT: i32 = 124;
/// The number of lines of a failed test's log that are printed.
const LOG_TAIL_LINES: usize = 40;
/// The environment variables that replace the programs, or can make a test do less than its suite promises.
const REPLACING_VARIABLES: [&str; 8] = [
    "BLOCKD_BIN_DIR",
    "BLOCKD_CORRUPTION_SEEDS",
    "BLOCKD_LINK_MBIT",
    "BLOCKD_LINK_SECS",
    "BLOCKD_MODEL_SEEDS",
    "BLOCKD_POWER_SEEDS",
    "BLOCKD_SITE_PERCENT",
    "BLOCKD_SOAK_FAULTS",
];

/// Which tests of the chosen suites run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode<'a> {
    /// Those that have neither passed nor failed on the current source.
    Resume,
    /// All of them. A test that has failed on the current source still counts as failed.
    Repeat,
    /// The same for a run of every suite.
    Restart,
    /// Those whose names contain this text.
    Only(&'a str),
}

/// The environment variables that tell tests where to find something.
type Variables = Vec<(&'static str, OsString)>;

struct Runner<'a> {
    mode: Mode<'a>,
    /// The directory of the previous release's packages, unless they are to be built.
    previous: Option<&'a Path>,
    source: String,
    results: Mutex<Results>,
    /// A run of some tests, or with one of [`REPLACING_VARIABLES`], says nothing about a suite on this source.
    saves_results: bool,
    tests: Vec<IgnoredTest>,
    /// What has been built or installed successfully.
    prepared: BTreeMap<Need, Variables>,
}

/// Runs `chosen`, even after a suite has failed, and prints the table of results.
///
/// `previous` is the directory of the previous release's packages. Without it, they are built if a suite needs them.
pub fn run(chosen: &[&Suite], mode: Mode, previous: Option<&Path>) -> Result<()> {
    let _lock = results::lock()?;
    let replaced = REPLACING_VARIABLES.into_iter().find(|name| std::env::var_os(name).is_some());
    if let Some(name) = replaced {
        eprintln!("{name} is set, so the results of this run are not saved");
    }
    let saves_results = !matches!(mode, Mode::Only(_)) && replaced.is_none();
    let start = Instant::now();
    let mut results = if saves_results { Results::load()? } else { Results::default() };
    if matches!(mode, Mode::Repeat | Mode::Restart) {
        chosen.iter().for_each(|suite| results.repeat(suite.name));
    }
    let mut runner = Runner {
        mode,
        previous,
        source: results::source_id()?,
        results: Mutex::new(results),
        saves_results,
        tests: Vec::new(),
        prepared: BTreeMap::new(),
    };
    let mut pending = Vec::from_iter(chosen.iter().copied().filter(|suite| !runner.has_passed(suite)));
    // The clean room runs the default level on the last commit. A second run on the same source would check no more.
    if matches!(mode, Mode::Resume | Mode::Restart)
        && results::is_commit(&runner.source)
        && !runner.results().has_begun(suites::DEFAULT, &runner.source)
    {
        pending.retain(|suite| suite.name != suites::DEFAULT);
    }
    let result = runner.prepare(&mut pending).and_then(|()| runner.run_queues(&pending));
    if saves_results {
        print!("\n{}", runner.results().table(&runner.source));
        println!("This run took {}.", clock_time(start.elapsed()));
    }
    result?;
    let failed =
        Vec::from_iter(pending.iter().filter(|suite| !runner.has_passed(suite)).map(|suite| suite.name));
    ensure!(
        failed.is_empty(),
        "these suites have not passed: {}. The logs are in {}. A test that has failed stays failed until the source \
         changes, so find its cause",
        failed.join(", "),
        results::directory().join("logs").display()
    );
    Ok(())
}

impl Runner<'_> {
    fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().expect("no queue panics")
    }

    fn has_passed(&self, suite: &Suite) -> bool {
        self.results().has_passed(suite.name, &self.source)
    }

    /// Builds and installs everything before the first test, so that no build disturbs a test. Removes from `pending`
    /// the suites that have none of the chosen tests.
    fn prepare(&mut self, pending: &mut Vec<&Suite>) -> Result<()> {
        self.results().begin(BUILD, &self.source, std::iter::empty());
        if pending.iter().any(|suite| matches!(suite.work, Work::Tests(_))) {
            crate::preflight::verify()?;
            super::default::install_common_programs();
            self.tests = self.build("tests", || harness::ignored_tests(&harness::build_all()?))??;
        }
        if let Mode::Only(text) = self.mode {
            pending.retain(|suite| !self.test_names(suite).is_empty());
            ensure!(!pending.is_empty(), "no test of the chosen suites has `{text}` in its name");
        }
        for need in BTreeSet::from_iter(pending.iter().flat_map(|suite| suite.needs)) {
            // Only the suites that need it fail, so that one missing tool does not cost a whole run.
            match self.build(&format!("{need:?}"), || provide(*need, self.previous))? {
                Ok(variables) => drop(self.prepared.insert(*need, variables)),
                Err(error) => eprintln!("error: {error:#}"),
            }
        }
        Ok(())
    }

    /// Runs and records one build, whose own result is the inner one. The record keeps the duration of the first
    /// build, because a resumed run finds everything up to date.
    fn build<T>(&self, name: &str, build: impl FnOnce() -> Result<T>) -> Result<Result<T>> {
        self.results().expect_build(name);
        self.save()?;
        let start = Instant::now();
        let result = build();
        if result.is_err() || !self.results().test_has_passed(BUILD, name) {
            self.record(BUILD, name, result.is_ok(), start.elapsed())?;
        }
        Ok(result)
    }

    fn record(&self, suite: &str, test: &str, passed: bool, duration: Duration) -> Result<()> {
        // A failure is always saved, because the failed test may itself have left a file in the work tree.
        let has_changed = self.saves_results && results::source_id()? != self.source;
        if !passed || !has_changed {
            self.results().record(suite, test, passed, duration);
            self.save()?;
        }
        ensure!(
            !has_changed,
            "the source has changed while {test} ran, so no further pass is saved. `git status` shows the changes; \
             write logs outside the work tree, or to a file whose name ends in .log"
        );
        Ok(())
    }

    fn save(&self) -> Result<()> {
        if self.saves_results { self.results().save() } else { Ok(()) }
    }

    /// Returns the full names of the chosen tests of a suite.
    fn test_names(&self, suite: &Suite) -> Vec<String> {
        let mut names = match suite.work {
            Work::Check(_) => vec![suite.name.to_owned()],
            Work::Tests(_) => {
                let names = self.tests.iter().map(IgnoredTest::full_name);
                names.filter(|name| suites::suite_of(name) == Some(suite.name)).collect()
            }
        };
        if let Mode::Only(text) = self.mode {
            names.retain(|name| name.contains(text));
        }
        names
    }

    fn run_queues(&self, pending: &[&Suite]) -> Result<()> {
        let run_queue = |queue: Queue| {
            if queue == Queue::Background {
                // On Linux, the priority belongs to the thread, and its child processes inherit it.
                rustix::process::nice(19)?;
            }
            pending.iter().filter(|suite| suite.queue == queue).try_for_each(|suite| self.run_suite(suite))
        };
        std::thread::scope(|scope| {
            let queues = [Queue::Clusters, Queue::Platforms, Queue::Background];
            let threads = queues.map(|queue| scope.spawn(move || run_queue(queue)));
            threads.into_iter().try_for_each(|thread| thread.join().expect("no queue panics"))
        })?;
        run_queue(Queue::Exclusive)
    }

    /// Fails only if the run cannot continue. A failed test is recorded.
    fn run_suite(&self, suite: &Suite) -> Result<()> {
        eprintln!("\n=== {}: {}", suite.name, suite.description);
        let mut names = self.test_names(suite);
        ensure!(
            !names.is_empty(),
            "the suite {} has no tests; `cargo xtask verify` explains why",
            suite.name
        );
        self.results().begin(suite.name, &self.source, names.iter().cloned());
        names.retain(|name| !self.results().test_has_passed(suite.name, name));
        if self.mode == Mode::Resume {
            names.retain(|name| !self.results().test_has_failed(suite.name, name));
        }
        // Tests that could not start have not failed, and stay outstanding.
        let variables = match self.variables(suite) {
            Ok(variables) => variables,
            Err(error) => {
                eprintln!("{error:#}");
                return self.save();
            }
        };
        for name in names {
            eprintln!("running          {name}");
            let start = Instant::now();
            let result = match suite.work {
                Work::Check(check) => run_check(&name, check),
                Work::Tests(_) => self.run_test(suite, &name, variables.clone()),
            };
            let duration = start.elapsed();
            eprintln!(
                "{}  {}  {name}",
                if result.is_ok() { "passed" } else { "FAILED" },
                clock_time(duration)
            );
            let passed = result.inspect_err(|error| eprintln!("{error:#}")).is_ok();
            self.record(suite.name, &name, passed, duration)?;
        }
        Ok(())
    }

    fn variables(&self, suite: &Suite) -> Result<Variables> {
        let mut all = Variables::new();
        for need in suite.needs {
            let variables = self.prepared.get(need);
            all.extend_from_slice(
                variables.with_context(|| format!("{need:?} is missing; see the errors above"))?,
            );
        }
        Ok(all)
    }

    /// Runs one test in a process of its own, with its output in a log file.
    fn run_test(&self, suite: &Suite, full_name: &str, variables: Variables) -> Result<()> {
        let test = self.tests.iter().find(|test| test.full_name() == full_name).context("no such test")?;
        let (log, path) = results::create_log(full_name)?;

        // The test also ends if this process is killed.
        let mut command = Command::new("setpriv");
        command
            .words("--pdeathsig TERM timeout --foreground --kill-after 1m")
            .arg(format!("{}m", timeout_minutes(full_name)));
        if suite.needs_root {
            // A new namespace in another queue would otherwise copy this test's mounts, and keep their devices busy.
            command.words("unshare --mount");
        }
        command.arg(&test.program.executable);
        command.words("--ignored --nocapture --exact").arg(&test.name).current_dir(&test.program.package_dir);
        // With `CI`, a test fails instead of being skipped.
        command.envs(variables).env("PATH", tools::path()?).env("CI", "true");
        // The backtrace of an error would push its message out of the lines that are printed.
        command.env("RUST_LIB_BACKTRACE", "0");
        let status = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status()?;

        let tail = e2e::files::tail(&path, LOG_TAIL_LINES);
        let cause = if status.code() == Some(EXIT_TIMED_OUT) { "did not end in time" } else { "failed" };
        ensure!(status.success(), "{tail}\nThe test {cause}. Its whole output is in {}", path.display());
        Ok(())
    }
}

/// Runs a suite that is a single check, and keeps its error in a log.
fn run_check(name: &str, check: impl FnOnce() -> Result<()>) -> Result<()> {
    let result = check();
    if let Err(error) = &result {
        writeln!(results::create_log(name)?.0, "{error:#}")?;
    }
    result
}

/// Returns the time limit of a test. The long run gets its chosen duration in addition, and itself refuses a bad one.
fn timeout_minutes(test: &str) -> u64 {
    let chosen = std::env::var("BLOCKD_SOAK_MINUTES").ok().filter(|_| suites::suite_of(test) == Some("soak"));
    TEST_TIMEOUT_MINUTES.saturating_add(chosen.and_then(|minutes| minutes.parse().ok()).unwrap_or(0))
}

fn provide(need: Need, previous: Option<&Path>) -> Result<Variables> {
    Ok(match need {
        Need::Programs => vec![("BLOCKD_BIN_DIR", binaries::optimized_with_test_tools()?.into())],
        Need::Package => {
            let options = package::Options { bin_dir: Some(binaries::optimized()?), ..Default::default() };
            vec![
                ("BLOCKD_PACKAGE", package::build(&options)?.into()),
                ("BLOCKD_PVE_PACKAGE", package::build_plugin(&options)?.into()),
                ("BLOCKD_SHARE_PACKAGE", package::build_share(&options)?.into()),
                ("BLOCKD_FILES_PACKAGE", package::build_files(&options)?.into()),
            ]
        }
        Need::Release => {
            let bin_dir = Some(binaries::optimized_with_test_tools()?);
            let dir = binaries::target_dir().join("draft");
            release::build(&release::Options { bin_dir, ..Default::default() }, &dir)?;
            vec![("BLOCKD_RELEASE", dir.into())]
        }
        Need::PreviousPackages => match previous {
            Some(dir) => previous::find(dir)?,
            None => previous::find(&previous::build()?)?,
        },
        Need::Tool(program) => tools::install(program).map(|()| Vec::new())?,
    })
}
