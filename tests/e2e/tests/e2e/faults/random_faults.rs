//! Runs `tests/jepsen-like`, which injects random faults into a cluster with a network namespace per node and
//! checks the history of all requests.

use anyhow::Result;
use e2e::{Host, Run, prerequisites};

/// The exit code of `jepsen-like` if it cannot create namespaces.
const EXIT_UNSUPPORTED: i32 = 3;

#[test]
fn history_is_valid_after_twenty_seconds_of_faults() -> Result<()> {
    let host = Host::exclusive()?;
    // Seed 12 injects most kinds of faults even in so short a run.
    let mut jepsen = host.command("jepsen-like");
    let outcome = jepsen.words("--seconds 20 --seed 12 --binaries").arg(host.bin_dir()).outcome()?;
    if outcome.status.code() == Some(EXIT_UNSUPPORTED) {
        return prerequisites::skip(outcome.text().trim().trim_start_matches("SKIPPED: "));
    }
    outcome.success().map(drop)
}

#[test]
#[ignore = "takes twelve minutes; needs root"]
fn history_is_valid_after_five_minutes_of_faults_with_two_seeds() -> Result<()> {
    let host = Host::optimized_with_test_tools()?;
    prerequisites::require(&[prerequisites::CLIENTS, prerequisites::FAULT_INJECTION].concat())?;
    for seed in [2, 57] {
        let mut jepsen = host.command("jepsen-like");
        let summary =
            jepsen.words(&format!("--minutes 5 --seed {seed} --binaries")).arg(host.bin_dir()).run()?;
        println!("seed {seed}: {summary}");
    }
    Ok(())
}
