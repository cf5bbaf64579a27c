//! Directed scenarios: for each seeded bug, a small run in which its rule is needed and its damage becomes visible.
//!
//! A random scenario finds some bugs only once in a thousand seeds. A directed one states the workload, the faults and
//! the moment of the decisive fault. The seed still chooses the requests and all delays, so a scenario keeps working
//! when a change to the code gives each seed a different schedule.
//!
//! `plans` lists the scenarios. `workload` defines their features, and `script` defines and performs their steps.
//!
//! A directed scenario uses the same fault injectors, exemptions and checks as a random one, and must pass while its
//! bug is off.

mod plans;
mod script;
mod workload;

pub use script::{Script, Trigger};

use crate::scenario::Scenario;
use proto::bugs::Bug;
use script::Step;
use workload::Feature;

/// The directed scenario of one seeded bug.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The differences from [`Scenario::quiet`].
    workload: &'static [Feature],
    /// The faults and operator actions, in order.
    steps: Vec<Step>,
    /// How often the steps are performed.
    rounds: usize,
    /// The bug of a second rule that would repair the damage. It is on even while the scenario's own bug is off.
    pub masked_by: Option<Bug>,
}

impl Plan {
    /// Returns whether the scenario needs [`proto::work::ShortSteps`].
    pub fn has_short_steps(&self) -> bool {
        self.workload.iter().any(|feature| matches!(feature, Feature::ShortSteps))
    }

    fn then(mut self, steps: &[Step]) -> Plan {
        self.steps.extend(steps);
        self
    }

    fn rounds(self, rounds: usize) -> Plan {
        Plan { rounds, ..self }
    }

    /// Returns the parameters of the run with this seed.
    pub fn scenario(&self, seed: u64) -> Scenario {
        let mut scenario = Scenario::quiet(seed);
        self.workload.iter().for_each(|feature| feature.apply(&mut scenario));
        scenario.scripted_snapshots = self
            .steps
            .iter()
            .any(|step| matches!(step, Step::Snapshot | Step::CloneVolume | Step::History(_)));
        scenario
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use crate::counts::Guest;

    /// Fencing every guest would violate no property.
    #[test]
    fn guest_without_recent_writes_is_spared() {
        let options = Options { directed: Some(Bug::ProofDespiteUnflushed), ..Options::default() };
        let outcome = crate::run(1, options);
        assert_eq!(outcome.failure, None);
        assert!(!outcome.counts.zeroes().contains(&Guest::Spared.name()));
    }
}
