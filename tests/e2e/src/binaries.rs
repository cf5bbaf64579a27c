//! Builds the workspace's programs with cargo.
//!
//! Cargo cannot make a test depend on another package's binaries, so the tests call cargo themselves. The
//! daemons are not built if `BLOCKD_BIN_DIR` names a directory of binaries.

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

/// The programs of the Debian package.
pub const PACKAGED: [&str; 5] = ["blockd", "metad", "blockctl", "blockd-map", "blockd-backup"];
/// The program that the Debian package has in `/usr/libexec`. A development cluster does not use it.
pub const HELPER: &str = "blockd-helper";
/// The program of the package `blockd-share`.
pub const SHARE_DAEMON: &str = "blockd-share";
/// The program of the package `blockd-files`.
pub const FILE_DAEMON: &str = "blockd-files";
/// The further programs that tests start.
const TEST_TOOLS: [&str; 3] = ["blockd-csi", "powercut-fs", "jepsen-like"];

/// The options with which cargo gives the libraries the features that they have in a build of the tests, so that
/// `cargo xtask verify` reuses the demo's build. Only the tests' compiler of `.proto` files enables the named ones.
pub const FEATURES_OF_TESTS: &str = "--workspace --features prost-reflect/miette,prost-reflect/text-format";

/// Builds `blockd`, `metad` and `blockctl` in the `dev` profile and returns their directory.
pub fn minimal() -> Result<PathBuf> {
    prebuilt_or(|| {
        cargo("build --bin blockd --bin metad --bin blockctl").words(FEATURES_OF_TESTS).run_attached()?;
        Ok(target_dir().join("debug"))
    })
}

/// Builds all programs that tests start in the `dev` profile, and returns their directory.
pub fn dev() -> Result<PathBuf> {
    prebuilt_or(|| {
        // Cargo compiles a library once per set of features. It picks the same sets as `cargo test` only if all
        // packages and at least one test target are selected.
        let programs = PACKAGED
            .iter()
            .chain(&[HELPER, SHARE_DAEMON, FILE_DAEMON])
            .chain(&TEST_TOOLS)
            .map(|name| format!("--bin={name}"));
        cargo("build --quiet --workspace --test e2e").args(programs).run_attached()?;
        Ok(target_dir().join("debug"))
    })
}

/// Returns the directory of the programs that long tests and benchmarks use, which are those of [`build_dist`].
pub fn optimized() -> Result<PathBuf> {
    prebuilt_or(build_dist)
}

/// Like [`optimized`], but the directory also has the `dev` builds of the CSI driver and the fault injectors.
pub fn optimized_with_test_tools() -> Result<PathBuf> {
    prebuilt_or(|| {
        let dir = target_dir().join("long-tests");
        std::fs::create_dir_all(&dir)?;
        let dist = build_dist()?;
        link_programs(&PACKAGED, &dist, &dir)?;
        link_programs(&[HELPER, SHARE_DAEMON, FILE_DAEMON], &dist, &dir)?;
        link_programs(&TEST_TOOLS, &dev()?, &dir)?;
        Ok(dir)
    })
}

/// Makes hard links, because `blockctl` looks for the daemons beside its own file.
fn link_programs(names: &[&str], from: &Path, to: &Path) -> Result<()> {
    for name in names {
        let source = from.join(name);
        let link = to.join(name);
        // The link does not exist before the first build.
        let _ = std::fs::remove_file(&link);
        std::fs::hard_link(&source, &link)
            .with_context(|| format!("cannot link {} to {}", link.display(), source.display()))?;
    }
    Ok(())
}

/// Builds the programs of the Debian packages and returns their directory.
pub fn build_dist() -> Result<PathBuf> {
    build_for_installation(&[&PACKAGED[..], &[HELPER, SHARE_DAEMON, FILE_DAEMON]].concat())
}

/// Builds `programs` in the `dist` profile and returns their directory.
pub fn build_for_installation(programs: &[&str]) -> Result<PathBuf> {
    // The selected packages decide the libraries' features. A fixed selection lets all programs share one build of each
    // library. `--workspace` would also compile the simulator's seeded bugs into the daemons.
    let mut build = cargo(
        "build --profile dist -p blockd -p metad -p blockctl -p blockd-map -p backupd -p shares -p files -p csi -p helper",
    );
    build.args(programs.iter().map(|name| format!("--bin={name}")));
    // Only blockd is on the data path, so only blockd gets link-time optimization. That step reads the libraries'
    // bitcode, while the other programs link their machine code.
    let flags = std::env::var("RUSTFLAGS").unwrap_or_default();
    build.env("RUSTFLAGS", format!("{flags} -C embed-bitcode=yes"));
    build.env("RUSTC_WORKSPACE_WRAPPER", workspace_root().join("tools/rustc-dist"));
    build.run_attached()?;
    Ok(target_dir().join("dist"))
}

/// Builds an optimized simulator and returns a command that runs it.
///
/// Link-time optimization (`lto`) costs a minute of build time and makes the simulator a seventh faster.
pub fn simulator(lto: bool) -> Result<Command> {
    Ok(simulator_in(&build(if lto { "sim-lto" } else { "sim" }, "-p simulator")?))
}

/// Returns a command that runs the simulator in `bin_dir`, without building it.
pub fn simulator_in(bin_dir: &Path) -> Command {
    let mut sim = Command::new(bin_dir.join("simulator"));
    // The simulator prints this in the command line that replays a failed seed.
    sim.env("SIM_COMMAND", "cargo xtask sim");
    sim
}

/// Builds the programs that cargo's options `packages` select, and returns their directory.
pub fn build(profile: &str, packages: &str) -> Result<PathBuf> {
    cargo(&format!("build --bins --profile {profile} {packages}")).run_attached()?;
    Ok(target_dir().join(if profile == "dev" { "debug" } else { profile }))
}

/// Compiles `tools/instruments/NAME.c` to `output`. `options` are those of `cc`, split at whitespace.
pub fn compile_instrument(name: &str, options: &str, output: &Path) -> Result<()> {
    let source = workspace_root().join(format!("tools/instruments/{name}.c"));
    Command::new("cc").args(["-O2", "-o"]).arg(output).arg(source).words(options).run().map(drop)
}

/// A relative `BLOCKD_BIN_DIR` starts at the workspace root, because cargo runs tests in their package's
/// directory.
fn prebuilt_or(build: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
    std::env::var_os("BLOCKD_BIN_DIR").map_or_else(build, |dir| Ok(workspace_root().join(dir)))
}
