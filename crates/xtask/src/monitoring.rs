//! `cargo xtask monitoring`: runs the end-to-end tests that need Prometheus or a browser.

use anyhow::{Result, ensure};
use e2e::binaries::cargo;
use e2e::{Run, prerequisites};
use std::path::Path;
use std::process::Command;

#[derive(clap::Args)]
pub struct Options {
    /// Run only the tests whose names contain one of these words
    filters: Vec<String>,
}

pub fn run(options: &Options) -> Result<()> {
    install_programs()?;
    let tests = || cargo("test --quiet --workspace --test e2e -- --ignored");
    // The test harness would combine the module's name and the filters with "or".
    let list = tests().words("--list monitoring::").run()?;
    let is_wanted =
        |name: &&str| options.filters.is_empty() || options.filters.iter().any(|word| name.contains(word));
    let names: Vec<&str> = list.lines().filter_map(|l| l.strip_suffix(": test")).filter(is_wanted).collect();
    ensure!(!names.is_empty(), "no test matches {:?}", options.filters);
    tests().words("--exact --format pretty --nocapture --test-threads 1").args(names).run_attached()
}

fn install_programs() -> Result<()> {
    let has_prometheus = || prerequisites::missing_packages(&["prometheus"]).is_none();
    let had_prometheus = has_prometheus();
    let result = prerequisites::require(&["prometheus", "promtool", "chromium", "chromedriver", "fio"])
        .and_then(|()| prerequisites::require(&["qemu-io", "faketime", "ip", "nft", "ping"]));
    // Debian's package enables and starts a service, but the tests run their own Prometheus.
    if !had_prometheus && has_prometheus() && Path::new("/run/systemd/system").exists() {
        Command::new("systemctl").words("disable --now prometheus.service").run()?;
    }
    result
}
