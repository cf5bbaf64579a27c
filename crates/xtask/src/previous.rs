//! Builds the previous release from the repository's history, for the tests of upgrades and for benchmarks.

use anyhow::{Context, Result};
use e2e::{Run, binaries};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The version of the previous release.
const VERSION: &str = "0.1.0";
/// The commit of the previous release.
const COMMIT: &str = "191fd9c9";
/// The programs of that release.
const PROGRAMS: [&str; 5] = ["blockd", "metad", "blockctl", "blockd-map", "blockd-backup"];
/// Settings of cargo's `dev` profile that shorten the build. Optimization does not change a format or a protocol.
const PROFILE: &str = "--config profile.dev.debug=false --config profile.dev.incremental=false \
    --config profile.dev.lto=\"off\" --config profile.dev.package.meta.opt-level=0";

/// The files of a release.
pub struct Release {
    /// The directory of its programs.
    pub bin_dir: PathBuf,
    /// Its Debian package `blockd`.
    pub package: PathBuf,
}

/// Returns the previous release, and first builds it unless `target/releases` has it.
pub fn build() -> Result<Release> {
    let dir = binaries::target_dir().join("releases").join(format!("{VERSION}-{COMMIT}"));
    if !dir.exists() {
        eprintln!("Building release {VERSION} from commit {COMMIT}");
        // An interrupted build continues in this directory.
        let work_dir = dir.with_file_name(format!("building-{COMMIT}"));
        let output = build_in(&work_dir).with_context(|| format!("cannot build release {VERSION}"))?;
        fs::rename(output, &dir)?;
        fs::remove_dir_all(work_dir)?;
    }
    let package = format!("blockd_{VERSION}_{}.deb", crate::package::architecture()?);
    Ok(Release { bin_dir: dir.join("bin"), package: dir.join(package) })
}

/// Builds the programs and the package in `work_dir`, and returns the directory that holds them.
fn build_in(work_dir: &Path) -> Result<PathBuf> {
    let output = work_dir.join("output");
    let bin_dir = output.join("bin");
    fs::create_dir_all(&bin_dir)?;
    export_source(COMMIT, work_dir)?;

    // The release's own xtask packages it, because the contents of the package differ between releases.
    let cargo = |args: &str| {
        let mut cargo = binaries::cargo(&format!("{PROFILE} {args}"));
        cargo.current_dir(work_dir).env("CARGO_TARGET_DIR", work_dir.join("target"));
        cargo
    };
    let mut build = cargo("build --locked --workspace --bin xtask");
    build.args(PROGRAMS.map(|program| format!("--bin={program}"))).run_attached()?;
    let built = work_dir.join("target/debug");
    for program in PROGRAMS {
        fs::copy(built.join(program), bin_dir.join(program))?;
    }
    let time = Command::new("git").args(["log", "-1", "--format=%ct", COMMIT]).run()?;
    let mut package = Command::new(built.join("xtask"));
    package.env("SOURCE_DATE_EPOCH", time.trim()).arg("package").arg("--bin-dir").arg(&bin_dir);
    package.arg("--output").arg(&output).run()?;
    Ok(output)
}

/// Returns a directory with the previous release's programs, of which blockd is optimized as it is for installation.
pub fn build_optimized() -> Result<PathBuf> {
    let unoptimized = build()?.bin_dir;
    let dir = unoptimized.with_file_name("dist");
    if !dir.exists() {
        eprintln!("Building an optimized blockd of release {VERSION}");
        let work_dir = dir.with_file_name("building-dist");
        let output = work_dir.join("output");
        fs::create_dir_all(&output)?;
        export_source(COMMIT, &work_dir)?;
        let mut cargo = binaries::cargo("build --locked --profile dist -p blockd --bin blockd");
        cargo.current_dir(&work_dir).env("CARGO_TARGET_DIR", work_dir.join("target")).run_attached()?;
        let optimized = work_dir.join("target/dist");
        for program in PROGRAMS {
            let source = if program == "blockd" { &optimized } else { &unoptimized };
            fs::copy(source.join(program), output.join(program))?;
        }
        fs::rename(output, &dir)?;
        fs::remove_dir_all(work_dir)?;
    }
    Ok(dir)
}

/// Returns a directory with the programs of a git revision, as its own `cargo xtask dist` builds them.
pub fn build_revision(revision: &str) -> Result<PathBuf> {
    let output =
        Command::new("git").words("rev-parse --verify").arg(format!("{revision}^{{commit}}")).run()?;
    let commit = output.trim();
    let dir = binaries::target_dir().join("releases").join(commit);
    if !dir.exists() {
        eprintln!("Building commit {commit}");
        let work_dir = dir.with_file_name(format!("building-{commit}"));
        let programs = work_dir.join("output");
        fs::create_dir_all(&programs)?;
        export_source(commit, &work_dir)?;
        let mut cargo = binaries::cargo("xtask dist");
        cargo.current_dir(&work_dir).env("CARGO_TARGET_DIR", work_dir.join("target")).run_attached()?;
        for program in binaries::PACKAGED {
            fs::copy(work_dir.join("target/dist").join(program), programs.join(program))?;
        }
        fs::rename(programs, &dir)?;
        fs::remove_dir_all(work_dir)?;
    }
    Ok(dir)
}

fn export_source(commit: &str, work_dir: &Path) -> Result<()> {
    let archive = work_dir.join("source.tar");
    let exported = Command::new("git").args(["archive", commit, "--output"]).arg(&archive).run();
    exported.context("the history lacks the commit; in a shallow clone, run `git fetch --unshallow`")?;
    Command::new("tar").current_dir(work_dir).arg("-xf").arg(archive).run()?;
    Ok(())
}
