//! Builds the workspace's test programs, and runs them without cargo.
//!
//! Cargo runs one test program at a time, and locks the target directory while it builds. Starting the programs
//! directly lets tests run while other checks still compile.

use anyhow::{Context, Result, ensure};
use e2e::binaries::cargo;
use e2e::{Json, Run};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A program that Rust's test harness drives: the unit tests of a crate, or one of its integration tests.
#[derive(Clone, PartialEq, Eq)]
pub struct TestProgram {
    /// The directory of the package. Tests expect it as their working directory.
    pub package_dir: PathBuf,
    pub executable: PathBuf,
}

/// One test that has the attribute `#[ignore]`.
pub struct IgnoredTest {
    pub program: TestProgram,
    /// The name within the program, such as `faults::fencing::a_test`.
    pub name: String,
}

impl IgnoredTest {
    /// Returns the name within the workspace, which starts with the package, such as `e2e::faults::fencing::a_test`.
    pub fn full_name(&self) -> String {
        format!("{}::{}", self.program.package(), self.name)
    }
}

impl TestProgram {
    /// Returns the last component of the package's directory.
    pub fn package(&self) -> String {
        self.package_dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.current_dir(&self.package_dir).stdin(Stdio::null());
        command
    }
}

/// Builds all programs and all tests, and returns the test programs.
pub fn build_all() -> Result<Vec<TestProgram>> {
    build("--tests")
}

/// Builds all programs, and the tests that cargo's options `tests` select. Returns the test programs.
pub fn build(tests: &str) -> Result<Vec<TestProgram>> {
    let mut build =
        cargo(&format!("build --workspace --bins {tests} --message-format json-render-diagnostics"));
    let output = build.stderr(Stdio::inherit()).output().context("cannot start cargo")?;
    ensure!(output.status.success(), "the build failed; see above");
    let mut programs = Vec::new();
    for message in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
        let message = message?;
        if message["reason"] == "compiler-artifact" && message["profile"]["test"] == true {
            let package_dir = Path::new(message.string("manifest_path")?).with_file_name("");
            programs.push(TestProgram { package_dir, executable: message.string("executable")?.into() });
        }
    }
    programs.sort_by(|a, b| a.executable.cmp(&b.executable));
    Ok(programs)
}

pub fn ignored_tests(programs: &[TestProgram]) -> Result<Vec<IgnoredTest>> {
    let mut tests = Vec::new();
    for program in programs {
        let list = program.command().words("--list --ignored").run()?;
        let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
        tests.extend(names.map(|name| IgnoredTest { program: program.clone(), name: name.into() }));
    }
    Ok(tests)
}

/// Fails if a library or a program contains tests that are never compiled, because its manifest says `test = false`.
pub fn check_untested_targets() -> Result<()> {
    let metadata = cargo("metadata --no-deps --format-version 1").outcome()?.success()?.json()?;
    for package in metadata.list("packages")? {
        for target in package.list("targets")?.iter().filter(|target| target["test"] == false) {
            let root = Path::new(target.string("src_path")?);
            let sources = match target.string("kind/0")? {
                "lib" => root.with_file_name(""),
                // The other files in the directory belong to the package's library.
                "bin" => root.to_owned(),
                _ => continue,
            };
            let mut grep = Command::new("grep");
            let files = grep.args(["-rlE", r"^\s*#\[(tokio::)?test"]).arg(sources).outcome()?.text();
            let manifest = package.string("manifest_path")?;
            ensure!(
                files.is_empty(),
                "nothing runs the tests in {}; remove `test = false` from {manifest}",
                files.trim()
            );
        }
    }
    Ok(())
}
