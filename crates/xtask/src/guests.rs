//! `cargo xtask guests`: runs the tests of `tests/guests`, and builds the package for those that install it.

use crate::package;
use anyhow::{Result, ensure};
use e2e::Run;
use e2e::binaries::cargo;
use std::path::{PathBuf, absolute};

/// The module whose tests install the package in a guest.
const PACKAGE_TESTS: &str = "kernel_devices::";

#[derive(clap::Args)]
pub struct Options {
    /// Run only the tests whose names contain one of these words
    filters: Vec<String>,
    /// Install this package in the guests instead of building one
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
}

pub fn run(options: Options) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "the tests build a Debian image; run this command as root");
    let command = || {
        let mut tests = cargo("test --quiet --workspace --test guests -- --ignored");
        tests.args(&options.filters);
        tests
    };
    let selected = command().arg("--list").run()?;
    ensure!(selected.contains(": test"), "no test matches {:?}", options.filters);
    let mut tests = command();
    if let Some(path) = &options.package {
        tests.env("BLOCKD_PACKAGE", absolute(path)?);
    } else if selected.contains(PACKAGE_TESTS) {
        let bin_dir = std::env::var_os("BLOCKD_BIN_DIR").map(PathBuf::from);
        tests.env("BLOCKD_PACKAGE", package::build(&package::Options { bin_dir, ..Default::default() })?);
    }
    tests.words("--format pretty --nocapture --test-threads 1").run_attached()
}
