//! `cargo xtask hosts`: builds the packages and runs the tests of `tests/hosts` on them.

use crate::package;
use anyhow::{Result, ensure};
use e2e::Run;
use e2e::binaries::cargo;
use std::path::{PathBuf, absolute};

#[derive(clap::Args)]
pub struct Options {
    /// Run only the tests whose names contain one of these words
    filters: Vec<String>,
    /// Build the packages with the dev profile
    #[arg(long)]
    dev: bool,
    /// Test this package instead of building one
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Upgrade to this package instead of building the test-only next version
    #[arg(long, value_name = "FILE")]
    next_package: Option<PathBuf>,
    /// Directory for the root file systems and Ansible, about 1.5 GiB [default: /var/cache/blockd-hosts]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
}

pub fn run(options: Options) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "the tests boot containers; run this command as root");
    let package = |given: Option<PathBuf>, next_version| match given {
        Some(path) => Ok(absolute(path)?),
        None => package::build(&package::Options { dev: options.dev, next_version, ..Default::default() }),
    };
    let mut tests = cargo("test -p hosts --test hosts -- --ignored --nocapture --test-threads 1");
    // The next version is built first, so that it is not the one that remains in the target directory.
    tests.env("BLOCKD_NEXT_PACKAGE", package(options.next_package, true)?);
    tests.env("BLOCKD_PACKAGE", package(options.package, false)?);
    if let Some(cache) = options.cache {
        tests.env("BLOCKD_HOSTS_CACHE", absolute(cache)?);
    }
    tests.args(options.filters).run_attached()
}
