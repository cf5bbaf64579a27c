//! `cargo xtask fuzz`: runs libFuzzer on the targets in `tests/fuzz`, one target per core.

use anyhow::{Context, Result, bail, ensure};
use e2e::Run;
use e2e::binaries::{cargo, target_dir};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The coverage instrumentation that libFuzzer needs, in a form that a stable compiler accepts.
const COVERAGE_FLAGS: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1";
/// Inputs longer than 4 KiB reach no further code.
const LIBFUZZER_OPTIONS: &str = "-max_len=4096 -timeout=20 -rss_limit_mb=4096 -print_final_stats=1";
/// Has a subdirectory of committed inputs for each target, and so also serves as the list of targets.
const CORPUS_DIR: &str = "tests/fuzz/corpus";
const DEFAULT_SECS: u64 = 60;

#[derive(clap::Args)]
pub struct Options {
    /// Seconds to spend on each target
    #[arg(long, default_value_t = DEFAULT_SECS, value_parser = clap::value_parser!(u64).range(1..))]
    secs: u64,
    /// Targets to fuzz, named like the directories in tests/fuzz/corpus [default: all]
    targets: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Options { secs: DEFAULT_SECS, targets: Vec::new() }
    }
}

pub fn run(options: &Options) -> Result<()> {
    let mut known = Vec::new();
    for entry in std::fs::read_dir(CORPUS_DIR)? {
        known.push(entry?.file_name().to_string_lossy().into_owned());
    }
    known.sort();
    if let Some(unknown) = options.targets.iter().find(|target| !known.contains(target)) {
        bail!("unknown fuzz target `{unknown}`; choose from {}", known.join(", "));
    }
    let targets = if options.targets.is_empty() { &known } else { &options.targets };

    let fuzzer = &build()?;
    let mut failures = 0;
    for batch in targets.chunks(std::thread::available_parallelism()?.get()) {
        std::thread::scope(|scope| {
            let runs =
                Vec::from_iter(batch.iter().map(|t| scope.spawn(move || fuzz(fuzzer, t, options.secs))));
            for error in runs.into_iter().filter_map(|run| run.join().expect("`fuzz` does not panic").err()) {
                eprintln!("{error:#}");
                failures += 1;
            }
        });
    }
    ensure!(failures == 0, "{failures} of {} fuzz targets failed", targets.len());
    Ok(())
}

/// Fails if the fuzzer's lock file is out of date. The fuzzer is a workspace of its own, so cargo does not update that
/// file together with the main one.
pub fn check_lock_file() -> Result<()> {
    const MANIFEST: &str = "--manifest-path tests/fuzz/run/Cargo.toml";
    let tree = cargo(&format!("tree --locked {MANIFEST}")).run();
    tree.map(drop).with_context(|| format!("run `cargo update --workspace {MANIFEST}`"))
}

/// Builds the instrumented fuzzer and returns its path.
fn build() -> Result<PathBuf> {
    // libFuzzer is written in C++.
    e2e::prerequisites::require(&["g++"])?;
    check_lock_file()?;
    let version = Command::new("rustc").arg("-vV").run()?;
    let host = version.lines().find_map(|l| l.strip_prefix("host: ")).context("`rustc -vV` shows no host")?;
    let dir = target_dir().join("fuzz");
    // With an explicit `--target`, cargo does not instrument build scripts and procedural macros.
    let mut build = cargo("build --quiet --release --manifest-path tests/fuzz/run/Cargo.toml");
    build
        .args(["--target", host, "--target-dir"])
        .arg(&dir)
        .env("RUSTFLAGS", COVERAGE_FLAGS)
        .run_attached()?;
    Ok(dir.join(host).join("release/fuzz-run"))
}

fn fuzz(fuzzer: &Path, target: &str, secs: u64) -> Result<()> {
    let dir = target_dir().join("fuzz");
    // libFuzzer adds new inputs to the first directory only, so the committed corpus stays unchanged.
    let generated = dir.join("found").join(target);
    let committed = Path::new(CORPUS_DIR).join(target);
    std::fs::create_dir_all(&generated)?;
    let outcome = Command::new(fuzzer)
        .env("FUZZ_TARGET", target)
        .stdin(Stdio::null())
        .words(LIBFUZZER_OPTIONS)
        .args([format!("-max_total_time={secs}"), format!("-artifact_prefix={}/{target}-", dir.display())])
        .args([&generated, &committed])
        .outcome()?;
    if !outcome.status.success() {
        // Leave out the progress lines that precede the failure.
        let markers = ["panicked at", "ERROR:", "Test unit written to"];
        let failure = outcome.stderr.lines().skip_while(|line| !markers.iter().any(|m| line.contains(m)));
        bail!(
            "{target} failed:\n{}\nCopy that input to {} so that `cargo test -p fuzz` replays it.",
            Vec::from_iter(failure).join("\n"),
            committed.display()
        );
    }
    let runs = outcome.stderr.lines().find_map(|line| line.strip_prefix("stat::number_of_executed_units:"));
    println!("{target}: {} inputs in {secs} s", runs.unwrap_or("?").trim());
    Ok(())
}
