//! Builds the workspace's programs with cargo.
//!
//! Cargo cannot make a test depend on another package's binaries, so the tests call cargo themselves. The
//! `dev`, `release` and `dist` builds are skipped if `BLOCKD_BIN_DIR` names a directory of binaries.

use crate::Run;
use anyhow::{Context, Result};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns the root directory of the workspace.
pub fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this package is at tests/e2e")
}

/// Returns cargo's output directory.
pub fn target_dir() -> PathBuf {
    workspace_root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Returns a cargo command that runs in the workspace root. `args` is split at whitespace.
pub fn cargo(args: &str) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(workspace_root()).stdin(Stdio::null()).words(args);
    cargo
}

/// Builds the daemons, `blockctl` and the fault injectors in the `dev` profile and returns their directory.
pub fn dev() -> Result<PathBuf> {
    prebuilt_or(|| {
        build_like_tests(
            "--bin blockd --bin metad --bin blockctl --bin blockd-map --bin blockd-csi --bin blockd-backup \
             --bin forgetful --bin jepsen-like",
        )
    })
}

/// Builds the daemons, `blockctl` and the fault injectors in the `release` profile and returns their
/// directory.
pub fn release() -> Result<PathBuf> {
    prebuilt_or(|| {
        // Built separately so that their dependencies' features, FUSE's in particular, do not reach the
        // daemons.
        build("release", "-p forgetful -p jepsen-like")?;
        build("release", "-p blockd -p metad -p blockctl -p mapper -p backupd")
    })
}

/// Returns the directory of the binaries that benchmarks measure, which are those of [`build_dist`].
pub fn dist() -> Result<PathBuf> {
    prebuilt_or(build_dist)
}

/// Builds the daemons and `blockctl` for installation and returns their directory.
///
/// Only blockd is on the data path, so only blockd gets the slow `dist` profile.
pub fn build_dist() -> Result<PathBuf> {
    let release = build("release", "-p metad -p blockctl -p mapper -p backupd")?;
    let dist = build("dist", "-p blockd")?;
    for name in ["metad", "blockctl", "blockd-map", "blockd-backup"] {
        let (from, to) = (release.join(name), dist.join(name));
        // A running executable cannot be overwritten, but it can be unlinked.
        let _ = std::fs::remove_file(&to);
        std::fs::copy(&from, &to)
            .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    }
    Ok(dist)
}

/// Builds an optimized simulator and returns a command that runs it.
///
/// Link-time optimization (`lto`) costs a minute of build time and makes the simulator a seventh faster.
pub fn simulator(lto: bool) -> Result<Command> {
    Ok(simulator_in(&build(if lto { "sim-lto" } else { "sim" }, "-p sim")?))
}

/// Returns a command that runs the simulator in `bin_dir`, without building it.
pub fn simulator_in(bin_dir: &Path) -> Command {
    let mut sim = Command::new(bin_dir.join("sim"));
    // The simulator prints this in the command line that replays a failed seed.
    sim.env("SIM_COMMAND", "cargo xtask sim");
    sim
}

/// Builds programs from the same libraries as `cargo test`, so that neither recompiles the other's work.
fn build_like_tests(targets: &str) -> Result<PathBuf> {
    // Cargo compiles a library once per set of features. It picks the same sets as `cargo test` only if all
    // packages and at least one test target are selected.
    cargo(&format!("build --quiet --workspace --test e2e {targets}")).run_attached()?;
    Ok(target_dir().join("debug"))
}

fn build(profile: &str, packages: &str) -> Result<PathBuf> {
    cargo(&format!("build --quiet --bins --profile {profile} {packages}")).run_attached()?;
    Ok(target_dir().join(profile))
}

/// A relative `BLOCKD_BIN_DIR` starts at the workspace root, because cargo runs tests in their package's
/// directory.
fn prebuilt_or(build: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
    std::env::var_os("BLOCKD_BIN_DIR").map_or_else(build, |dir| Ok(workspace_root().join(dir)))
}
