//! Long simulator runs: many seeds pass, and the same scenarios detect every seeded bug.

use anyhow::Result;
use e2e::{Host, Run, binaries};

fn simulate(args: &str) -> Result<()> {
    Host::run_alone(|| binaries::simulator(true)?.words(args).run_attached())
}

#[test]
#[ignore = "takes 20 minutes"]
fn ten_thousand_seeds_pass() -> Result<()> {
    simulate("--seeds 10000")
}

#[test]
#[ignore = "takes 15 minutes"]
fn every_seeded_bug_is_found_within_2000_seeds() -> Result<()> {
    simulate("--bugs all --seeds 2000")
}

#[test]
#[ignore = "takes 10 minutes"]
fn three_thousand_seeds_with_snapshots_pass() -> Result<()> {
    simulate("--snapshots --seeds 3000")
}

#[test]
#[ignore = "takes 15 minutes"]
fn every_seeded_bug_is_found_within_3000_seeds_with_snapshots() -> Result<()> {
    simulate("--snapshots --bugs all --seeds 3000")
}
