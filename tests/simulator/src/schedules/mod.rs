//! A second world, which runs schedules, retention and lifecycle rules for days of virtual time.
//!
//! The main world simulates every block and message, so it covers only seconds. This one has no data, and advances in
//! steps of minutes. `cluster::MetaState`, `cluster::Service` and `protection_rules::backups` make all decisions.
//!
//! | module | role |
//! | --- | --- |
//! | `truth` | the checks, in true time |
//! | `cluster` | metad, the hosts' clocks, and nodes that confirm whatever metad asks of them |
//! | `daemon` | a backup daemon whose repository is a list of dates |
//! | `workload` | guests, readers and the operator |
//! | `faults` | wrong clocks, restarts, elections and restores of the metadata |

mod cluster;
mod daemon;
mod faults;
mod truth;
mod workload;

use crate::cluster::metad::assert_loadable;
use crate::rng::Rng;
use crate::world::Failure;
use proto::Span;
use schedule::calendar::{DAY, MINUTE};
use std::panic::{AssertUnwindSafe, catch_unwind};
pub use truth::{Coverage, Event};

/// The leader distrusts its clock after five minutes without a command, so a step must be shorter.
const STEP_MS: u64 = 4 * MINUTE;
const STEPS: u64 = 2 * DAY / STEP_MS;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The first property violation or panic, if any.
    pub failure: Option<Failure>,
    /// How often each kind of event has happened.
    pub coverage: Coverage,
}

/// Runs one seed. With `steps`, it prints every command and fault.
#[must_use]
pub fn run(seed: u64, steps: bool) -> Outcome {
    let rng = &mut Rng::new(seed);
    let mut cluster = cluster::Cluster::new(steps);
    let result = catch_unwind(AssertUnwindSafe(|| {
        let mut daemon = daemon::Daemon::default();
        let mut faults = faults::Faults::default();
        cluster.start();
        workload::configure(&mut cluster, rng);
        for _ in 0..STEPS {
            cluster.advance(Span::millis(STEP_MS));
            workload::step(&mut cluster, rng);
            faults.step(&mut cluster, rng);
            daemon.step(&mut cluster, rng);
            cluster.truth.check_backups_are_current();
            if cluster.truth.failure.is_some() {
                break;
            }
        }
        assert_loadable(&cluster.state);
    }));
    let assertion = result.is_err().then(crate::run::last_assertion);
    Outcome { failure: cluster.truth.failure.or(assertion), coverage: cluster.truth.coverage }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_deletion_happens_but_never_early_or_while_in_use() {
        let mut missing = Event::ALL.to_vec();
        for seed in 1..=6 {
            let outcome = run(seed, false);
            assert!(outcome.failure.is_none(), "seed {seed}: {:?}", outcome.failure);
            missing.retain(|event| !outcome.coverage.contains_key(event));
        }
        assert!(missing.is_empty(), "never exercised: {missing:?}");
    }

    #[test]
    fn the_same_seed_gives_the_same_events() {
        assert_eq!(run(7, false).coverage, run(7, false).coverage);
    }
}
