//! Checks the machine before a long build, and reports all problems at once.
//!
//! `build.rs` has already checked the operating system and the architecture, and cargo the version of Rust.

use anyhow::{Result, ensure};
use e2e::{Run, binaries};
use requirements::{Clusters, OTHER_TEMP_DIR, Unmet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The memory for compiling the largest crate, in MiB.
const BUILD_MEMORY_MIB: u64 = 1800;
/// The space for the files of the packages before they are compressed, in MiB.
const PACKAGE_TEMP_MIB: u64 = 256;
/// The clusters of the end-to-end tests that run at once.
const TEST_CLUSTERS: Clusters = Clusters { nodes: 16, space_mib: 3072, memory_mib: 2800 };

/// The output of a build.
#[derive(Clone, Copy)]
struct Build {
    /// Its directories in the target directory.
    dirs: &'static [&'static str],
    /// Their size after a first build, in MiB.
    size_mib: u64,
}

const DEMO_BUILD: Build = Build { dirs: &["debug"], size_mib: 4608 };
const TEST_BUILD: Build = Build { dirs: &["debug"], size_mib: 10240 };
const PACKAGE_BUILD: Build = Build { dirs: &["release", "dist"], size_mib: 2048 };

/// Fails unless this machine can build and run the demo.
pub fn demo() -> Result<()> {
    let mut unmet = Clusters::DEMO.unmet();
    if std::env::var_os("BLOCKD_BIN_DIR").is_none() {
        unmet.extend(DEMO_BUILD.unmet(Clusters::DEMO.space_mib));
    }
    report("run the demo", &unmet)
}

/// Fails unless this machine can build and run the default level of `verify`.
pub fn verify() -> Result<()> {
    let mut unmet = TEST_CLUSTERS.unmet();
    unmet.extend(TEST_BUILD.unmet(TEST_CLUSTERS.space_mib));
    for (command, component) in [("fmt", "rustfmt"), ("clippy", "clippy")] {
        if binaries::cargo(command).arg("--version").run().is_err() {
            let remedy = format!("run `rustup component add {component}`");
            unmet.push(Unmet::new(format!("`cargo {command}` is missing"), remedy));
        }
    }
    report("run the tests", &unmet)
}

/// Fails unless this machine can build the programs of the packages. That needs no io_uring.
pub fn package() -> Result<()> {
    let mut unmet = PACKAGE_BUILD.unmet(PACKAGE_TEMP_MIB);
    unmet.extend(requirements::space(&std::env::temp_dir(), PACKAGE_TEMP_MIB, OTHER_TEMP_DIR).err());
    report("build the packages", &unmet)
}

fn report(purpose: &str, unmet: &[Unmet]) -> Result<()> {
    let items =
        Vec::from_iter(unmet.iter().map(|unmet| format!("- {}\n  fix: {}", unmet.problem, unmet.remedy)));
    ensure!(
        unmet.is_empty(),
        "this machine cannot {purpose}, so the build was not started\n{}",
        items.join("\n")
    );
    Ok(())
}

impl Build {
    /// `temp_mib` is the space that the task needs in the temporary directory after the build.
    fn unmet(self, temp_mib: u64) -> Vec<Unmet> {
        let checks = [check_c_compiler(), requirements::memory(BUILD_MEMORY_MIB), self.check_space(temp_mib)];
        checks.into_iter().filter_map(Result::err).collect()
    }

    fn check_space(self, temp_mib: u64) -> Result<(), Unmet> {
        let target = binaries::target_dir();
        let built_mib = self.dirs.iter().filter_map(|dir| size_mib(&target.join(dir))).sum();
        let mut needed_mib = self.size_mib.saturating_sub(built_mib);
        let file_system = |dir: &Path| dir.metadata().map(|metadata| metadata.dev()).ok();
        if file_system(&target) == file_system(&std::env::temp_dir()) {
            needed_mib += temp_mib;
        }
        requirements::space(&target, needed_mib, "set CARGO_TARGET_DIR to another directory")
    }
}

/// Returns the space that a directory takes, or `None` if it does not exist.
fn size_mib(dir: &Path) -> Option<u64> {
    let du = Command::new("du").arg("-sm").arg(dir).outcome().ok()?;
    du.text().split_whitespace().next()?.parse().ok()
}

/// A linker was enough to build xtask, but the libraries for TLS and compression also need a compiler and headers.
fn check_c_compiler() -> Result<(), Unmet> {
    let script = "${CC:-cc} -fsyntax-only -include stdlib.h -include linux/random.h -x c /dev/null";
    let compiled = Command::new("sh").args(["-c", script]).stdin(Stdio::null()).run();
    compiled.map(drop).map_err(|_| {
        let remedy = "run `apt-get install gcc libc6-dev` as root, or set CC to a working compiler";
        Unmet::new("the C compiler or its headers are missing", remedy)
    })
}
