//! BUDGET: no event of a node, no Raft command and no step of the leader does more than a fixed amount of work.
//!
//! Such a step takes no virtual time, but in a real daemon every guest of the shard, or every request to metad, waits
//! for it. Work is counted in the units of `proto::work`. The shards of a process share one budget for an event that
//! reaches all of them.

use crate::counts::Property;
use crate::world::World;
use proto::work::{Unit, Work};

/// The most units in one step. An optimized program needs a few milliseconds for them.
pub const BUDGET: u64 = 50_000;

/// The work of the state machines, without that of the simulator's checks.
#[derive(Debug, Default)]
pub struct Spent {
    pub total: u64,
    /// The units of the most expensive step.
    pub peak: u64,
    /// The description of that step.
    pub peak_step: String,
}

impl World {
    /// Checks the work of one step, which `describe` names.
    pub fn check_budget(&mut self, work: Work, describe: impl FnOnce() -> String) {
        self.counts.checked(Property::Budget, 1);
        let units = work.total();
        let spent = &mut self.properties.spent;
        spent.total += units;
        if units <= spent.peak {
            return;
        }
        spent.peak = units;
        spent.peak_step = describe();
        if units > BUDGET {
            let parts = Unit::ALL.map(|unit| format!("{unit:?} {}", work.of(unit))).join(", ");
            let text = format!("{units} units of work ({parts}) exceed {BUDGET} in {}", spent.peak_step);
            self.fail("BUDGET", text);
        }
    }
}
