//! The results of the suites, saved after each test so that an interrupted run can resume.
//!
//! A rare failure of a fault test may be a rare loss of data. A test that has failed on a source therefore stays failed on
//! that source, however often it passes afterwards, and no run overwrites the log of another.

use super::runner::BUILD;
use super::suites::{CLEAN_ROOM, DEFAULT, SUITES};
use anyhow::{Context, Result};
use e2e::{Run, binaries};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the directory of the saved results and of the tests' logs.
pub fn directory() -> PathBuf {
    binaries::target_dir().join("verify")
}

/// Creates the log of one attempt at a test. Its name ends with the time in milliseconds since 1970.
pub fn create_log(test: &str) -> Result<(File, PathBuf)> {
    let logs = directory().join("logs");
    std::fs::create_dir_all(&logs)?;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    let path = logs.join(format!("{}.{now_ms}.log", test.replace("::", ".")));
    Ok((File::create_new(&path)?, path))
}

/// Keeps other runs out until the returned file is closed. They would disturb each other's tests and results.
pub fn lock() -> Result<File> {
    std::fs::create_dir_all(directory())?;
    let file = File::create(directory().join("lock"))?;
    file.try_lock().context("another run of the suites is in progress; wait for it, or stop it")?;
    Ok(file)
}

/// Identifies the source in the work tree: by its commit, such as `191fd9c9`, or with uncommitted changes by the
/// commit and a hash of all files, such as `191fd9c9+5be01a`. Without git, it is like `tarball+5be01a`.
pub fn source_id() -> Result<String> {
    let root = binaries::workspace_root();
    if !crate::source::is_checkout(root) {
        return Ok(format!("tarball+{}", crate::source::hash(root)?));
    }
    // An index of its own leaves the user's staged changes alone.
    let scratch = tempfile::tempdir()?;
    let git = |args: &str| {
        let output =
            Command::new("git").env("GIT_INDEX_FILE", scratch.path().join("index")).words(args).run();
        output.map(|text| text.trim().to_owned())
    };
    let commit = git("rev-parse --short=8 HEAD")?;
    git("read-tree HEAD")?;
    git("add --all")?;
    let tree = git("write-tree")?;
    Ok(if tree == git("rev-parse HEAD^{tree}")? { commit } else { format!("{commit}+{}", &tree[..6]) })
}

/// Returns whether a [`source_id`] names a commit without any uncommitted changes.
pub fn is_commit(source: &str) -> bool {
    !source.contains('+')
}

/// The attempts at one test, or at a suite that is a single check.
#[derive(Default, Serialize, Deserialize)]
struct Attempts {
    /// Whether the last attempt has passed.
    passed: bool,
    /// The number of attempts that have failed.
    failures: u32,
    /// The duration of the last attempt.
    duration: Duration,
}

impl Attempts {
    fn is_clean_pass(&self) -> bool {
        self.passed && self.failures == 0
    }
}

/// What is known about one suite on one source.
#[derive(Serialize, Deserialize)]
struct SuiteResult {
    source: String,
    /// Has an entry for every test of the suite, including those that have not run yet.
    tests: BTreeMap<String, Attempts>,
}

impl SuiteResult {
    fn summary(&self) -> String {
        let total = self.tests.len();
        let passed = self.tests.values().filter(|test| test.is_clean_pass()).count();
        let failed = self.tests.values().filter(|test| test.failures > 0).count();
        if failed > 0 {
            format!("FAILED ({failed} of {total})")
        } else if passed < total {
            format!("interrupted ({passed} of {total})")
        } else {
            "passed".into()
        }
    }
}

/// The last result of each suite, and of each build that suites share.
#[derive(Default, Serialize, Deserialize)]
pub struct Results {
    suites: BTreeMap<String, SuiteResult>,
    /// The source, the suite and the name of each test that has ever failed. A run on another source replaces a suite's
    /// result, so adding a print statement and removing it again would otherwise erase a failure.
    #[serde(default)]
    failed: BTreeSet<[String; 3]>,
}

impl Results {
    /// Reads the saved results. There are none before the first run.
    pub fn load() -> Result<Results> {
        let path = directory().join("results.json");
        if !path.exists() {
            return Ok(Results::default());
        }
        Results::read(&path).context("the saved results are unusable; delete their file")
    }

    /// Reads the results that a run has saved in the file `path`.
    pub fn read(path: &Path) -> Result<Results> {
        let json = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_slice(&json).with_context(|| format!("{} has no results of suites", path.display()))
    }

    /// Adds the results that `other` has for `source`, and returns the number of their suites.
    ///
    /// A test that has failed in either run stays failed. A second machine can thus not be used to repeat it until it
    /// passes.
    pub fn merge(&mut self, mut other: Results, source: &str) -> usize {
        self.failed.append(&mut other.failed);
        other.suites.retain(|_, result| result.source == source);
        for (suite, result) in &other.suites {
            self.begin(suite, source, std::iter::empty());
            let tests = &mut self.suites.get_mut(suite).expect("the suite has begun").tests;
            for (test, added) in &result.tests {
                let known = tests.entry(test.clone()).or_default();
                known.passed |= added.passed;
                known.failures = known.failures.max(added.failures);
                known.duration = known.duration.max(added.duration);
            }
        }
        self.restore_failures();
        other.suites.len()
    }

    /// Marks the tests that have failed on the source of their current result.
    fn restore_failures(&mut self) {
        for (suite, result) in &mut self.suites {
            for (test, attempts) in &mut result.tests {
                if self.failed.contains(&[result.source.clone(), suite.clone(), test.clone()]) {
                    attempts.failures = attempts.failures.max(1);
                }
            }
        }
    }

    pub fn save(&self) -> Result<()> {
        std::fs::create_dir_all(directory())?;
        let mut file = tempfile::NamedTempFile::new_in(directory())?;
        serde_json::to_writer_pretty(&mut file, self)?;
        file.persist(directory().join("results.json"))?;
        Ok(())
    }

    /// Makes all tests of a suite run again. Their failures stay on record.
    pub fn repeat(&mut self, suite: &str) {
        for test in self.suites.get_mut(suite).into_iter().flat_map(|result| result.tests.values_mut()) {
            test.passed = false;
        }
    }

    /// Adds a build, which counts as outstanding until it has succeeded. Unlike a test, a failed build may be repeated.
    pub fn expect_build(&mut self, build: &str) {
        if let Some(result) = self.suites.get_mut(BUILD) {
            result.tests.entry(build.into()).or_default().failures = 0;
        }
    }

    /// Starts or continues a suite that consists of `tests`. A result from another source is discarded, but
    /// its failures count again if that source returns.
    pub fn begin(&mut self, suite: &str, source: &str, tests: impl Iterator<Item = String>) {
        if self.suites.get(suite).is_none_or(|result| result.source != source) {
            let tests = tests.map(|test| (test, Attempts::default())).collect();
            self.suites.insert(suite.into(), SuiteResult { source: source.into(), tests });
            self.restore_failures();
        }
    }

    /// Records an attempt at a test. It has no effect unless the suite has begun.
    pub fn record(&mut self, suite: &str, test: &str, passed: bool, duration: Duration) {
        if let Some(result) = self.suites.get_mut(suite) {
            let attempts = result.tests.entry(test.into()).or_default();
            *attempts = Attempts { passed, failures: attempts.failures + u32::from(!passed), duration };
            if !passed && suite != BUILD {
                self.failed.insert([result.source.clone(), suite.into(), test.into()]);
            }
        }
    }

    fn attempts(&self, suite: &str, test: &str) -> Option<&Attempts> {
        self.suites.get(suite)?.tests.get(test)
    }

    /// Returns whether a test of a suite that has begun has passed, and has never failed.
    pub fn test_has_passed(&self, suite: &str, test: &str) -> bool {
        self.attempts(suite, test).is_some_and(Attempts::is_clean_pass)
    }

    /// Returns whether any attempt at a test of a suite that has begun has failed.
    pub fn test_has_failed(&self, suite: &str, test: &str) -> bool {
        self.attempts(suite, test).is_some_and(|test| test.failures > 0)
    }

    /// Returns whether a suite has begun on `source`, whatever its result.
    pub fn has_begun(&self, suite: &str, source: &str) -> bool {
        self.suites.get(suite).is_some_and(|result| result.source == source)
    }

    /// Returns whether the whole suite has passed on `source`.
    pub fn has_passed(&self, suite: &str, source: &str) -> bool {
        let result = self.suites.get(suite);
        result.is_some_and(|result| {
            result.source == source && result.tests.values().all(Attempts::is_clean_pass)
        })
    }

    /// Returns whether the suite `default` has not run by itself on `source`, but has passed in the clean room.
    fn clean_room_covers_default(&self, source: &str) -> bool {
        !self.has_begun(DEFAULT, source) && is_commit(source) && self.has_passed(CLEAN_ROOM, source)
    }

    /// Returns the names of the suites that have not passed on `source`.
    pub fn outstanding(&self, source: &str) -> Vec<&'static str> {
        let has_passed = |name: &str| {
            self.has_passed(name, source) || (name == DEFAULT && self.clean_room_covers_default(source))
        };
        SUITES.iter().map(|suite| suite.name).filter(|name| !has_passed(name)).collect()
    }

    /// Returns the table of all suites, with their last results. `source` is that of the work tree.
    pub fn table(&self, source: &str) -> String {
        let mut table = String::new();
        let mut row = |suite: &str, result: &str, duration: &str, commit: &str| {
            let line = format!("{suite:<14}{result:<24}{duration:>8}  {commit}");
            writeln!(table, "{}", line.trim_end()).expect("writing to a string");
        };
        row("SUITE", "RESULT", "DURATION", "COMMIT");
        for name in std::iter::once(BUILD).chain(SUITES.iter().map(|suite| suite.name)) {
            match self.suites.get(name) {
                _ if name == DEFAULT && self.clean_room_covers_default(source) => {
                    row(name, "passed in clean-room", "", source);
                }
                Some(result) => {
                    let duration = result.tests.values().map(|test| test.duration).sum();
                    row(name, &result.summary(), &clock_time(duration), &result.source);
                }
                None => row(name, "not run", "", ""),
            }
        }
        table
    }
}

/// Formats a duration as hours, minutes and seconds, such as `0:04:09`.
pub fn clock_time(duration: Duration) -> String {
    let secs = duration.as_secs();
    format!("{}:{:02}:{:02}", secs / 3600, secs / 60 % 60, secs % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn begin(results: &mut Results, source: &str) {
        results.begin("faults", source, ["a", "b"].map(String::from).into_iter());
    }

    fn row(results: &Results) -> String {
        let table = results.table("one");
        let line = table.lines().find(|line| line.starts_with("faults")).unwrap();
        Vec::from_iter(line.split_whitespace()).join(" ")
    }

    #[test]
    fn a_suite_resumes_only_on_the_same_source() {
        let mut results = Results::default();
        begin(&mut results, "one");
        results.record("faults", "a", true, MINUTE);
        assert_eq!(row(&results), "faults interrupted (1 of 2) 0:01:00 one");
        assert!(!results.has_passed("faults", "one"));

        begin(&mut results, "one");
        assert!(results.test_has_passed("faults", "a"));
        results.record("faults", "b", true, MINUTE);
        assert_eq!(row(&results), "faults passed 0:02:00 one");
        assert!(results.has_passed("faults", "one"));
        assert!(!results.has_passed("faults", "two"));

        begin(&mut results, "two");
        assert!(!results.test_has_passed("faults", "a"));
    }

    #[test]
    fn the_clean_room_covers_the_default_suite_only_for_its_own_commit() {
        let mut results = Results::default();
        let mut run = |suite: &str, source: &str, passed: bool| {
            results.begin(suite, source, std::iter::empty());
            results.record(suite, "a", passed, MINUTE);
            assert!(!results.clean_room_covers_default("two"));
            results.table(source).contains("passed in clean-room")
        };
        assert!(!run(CLEAN_ROOM, "one+changes", true));
        assert!(!run(CLEAN_ROOM, "failing", false));
        assert!(!run(CLEAN_ROOM, "failing", true));
        assert!(run(CLEAN_ROOM, "one", true));
        assert!(!run(DEFAULT, "one", false));
    }

    #[test]
    fn a_suite_is_outstanding_until_it_has_passed_on_the_same_source() {
        let mut results = Results::default();
        for suite in SUITES.iter().filter(|suite| suite.name != DEFAULT) {
            results.begin(suite.name, "one", std::iter::empty());
            results.record(suite.name, "a", suite.name != "faults", MINUTE);
        }
        assert_eq!(results.outstanding("one"), ["faults"]);
        assert_eq!(results.outstanding("two").len(), SUITES.len());
    }

    #[test]
    fn merged_runs_complete_each_other_but_hide_no_failure() {
        let run = |source: &str, test: &str, passed: bool| {
            let mut results = Results::default();
            begin(&mut results, source);
            results.record("faults", test, passed, MINUTE);
            results
        };
        let mut all = run("older", "b", true);
        assert_eq!(all.merge(run("one", "a", true), "one"), 1);
        assert_eq!(all.merge(run("two", "b", true), "one"), 0);
        assert_eq!(row(&all), "faults interrupted (1 of 2) 0:01:00 one");

        all.merge(run("one", "b", true), "one");
        assert!(all.has_passed("faults", "one"));

        all.merge(run("one", "b", false), "one");
        all.merge(run("one", "b", true), "one");
        assert_eq!(row(&all), "faults FAILED (1 of 2) 0:02:00 one");
    }

    #[test]
    fn a_failed_test_stays_failed_until_the_source_changes() {
        let mut results = Results::default();
        assert_eq!(row(&results), "faults not run");
        begin(&mut results, "one");
        results.record("faults", "a", false, MINUTE);
        results.record("faults", "b", true, MINUTE);
        assert_eq!(row(&results), "faults FAILED (1 of 2) 0:02:00 one");
        results.repeat("faults");
        assert!(!results.test_has_passed("faults", "b"));
        results.record("faults", "a", true, MINUTE);
        results.record("faults", "b", true, MINUTE);
        assert_eq!(row(&results), "faults FAILED (1 of 2) 0:02:00 one");
        assert!(results.test_has_failed("faults", "a") && results.outstanding("one").contains(&"faults"));

        begin(&mut results, "two");
        assert!(!results.test_has_failed("faults", "a"));

        begin(&mut results, "one");
        assert!(results.test_has_failed("faults", "a"));
    }
}
