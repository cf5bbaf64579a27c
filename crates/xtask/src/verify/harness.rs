//! Builds the workspace's test programs, and runs them without cargo.
//!
//! Cargo runs one test program at a time, and locks the target directory while it builds. Starting the programs
//! directly lets tests run while other checks still compile.

use anyhow::{Context, Result, ensure};
use e2e::binaries::cargo;
use e2e::{Json, Run};
use serde_json::Value;
use std::collections::BTreeSet;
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

/// Returns the Rust files below `directories` that have a line which matches the extended regular expression.
fn files_matching(pattern: &str, directories: &[&Path]) -> Result<Vec<String>> {
    let mut grep = Command::new("grep");
    let found =
        grep.args(["-rlE", "--include=*.rs", "--exclude-dir=target", pattern]).args(directories).outcome()?;
    Ok(found.text().lines().map(String::from).collect())
}

/// Fails if a file contains tests but is part of none of `programs`. That happens if its `mod` line is missing, or if
/// its manifest says `test = false`.
pub fn check_test_files(programs: &[TestProgram]) -> Result<()> {
    let mut compiled = BTreeSet::new();
    for program in programs {
        // rustc lists the sources of a program in a makefile, each of them also as a target without prerequisites.
        let rules = std::fs::read_to_string(program.executable.with_extension("d"))?;
        let sources = rules.lines().filter_map(|line| line.strip_suffix(':'));
        compiled.extend(sources.filter_map(|source| Path::new(source).canonicalize().ok()));
    }
    let mut files = files_matching(r"^\s*#\[(tokio::)?test", &["crates", "tests"].map(Path::new))?;
    ensure!(!files.is_empty(), "no tests were found; run this command in the root of the workspace");
    files.retain(|file| !Path::new(file).canonicalize().is_ok_and(|file| compiled.contains(&file)));
    ensure!(
        files.is_empty(),
        "no test program includes {files:?}; add a `mod` line, or remove `test = false`"
    );
    Ok(())
}

/// Fails if a library has an example in its documentation although its manifest says `doctest = false`.
pub fn check_examples() -> Result<()> {
    let metadata = cargo("metadata --no-deps --format-version 1").outcome()?.success()?.json()?;
    for package in metadata.list("packages")? {
        let is_untested = |target: &&Value| target["kind"][0] == "lib" && target["doctest"] == false;
        for library in package.list("targets")?.iter().filter(is_untested) {
            let sources = Path::new(library.string("src_path")?).with_file_name("");
            for file in files_matching(r"^\s*//[/!] ```", &[&sources])? {
                let text = std::fs::read_to_string(&file)?;
                let fences = text.lines().map(str::trim).filter(|line| line.starts_with("//"));
                let mut languages = fences.filter_map(|line| line.get(3..)?.strip_prefix(" ```")).step_by(2);
                ensure!(
                    !languages.any(|language| ["", "rust", "no_run", "should_panic"].contains(&language)),
                    "nothing runs the example in {file}; remove `doctest = false` from {}",
                    package.string("manifest_path")?
                );
            }
        }
    }
    Ok(())
}
