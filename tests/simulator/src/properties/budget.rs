//! BUDGET: no event of a node, no Raft command and no step of the leader does more than a fixed amount of work.
//!
//! Such a step takes no virtual time, but in a real daemon every guest of the shard, or every request to metad, waits
//! for it. Work is counted in the units of `proto::work`. The shards of a process share one budget for an event that
//! reaches all of them.

use crate::counts::Property;
use crate::world::{Phase, World, describe};
use node::Effect;
use proto::work::{Unit, Work};

/// The most units in one step. An optimized program needs a few milliseconds for them.
pub const BUDGET: u64 = 50_000;

/// The work of the state machines, without that of the simulator's checks.
#[derive(Debug, Default)]
pub struct Spent {
    /// The units of all steps.
    pub total: u64,
    /// The frames between nodes and the requests to metad, in [`Phase::Measuring`].
    pub messages: u64,
    /// The reads, writes, flushes and discards of all drives, in [`Phase::Measuring`].
    pub drive_ios: u64,
    /// The units of the most expensive step.
    pub peak: u64,
    /// The description of that step.
    pub peak_step: String,
}

impl World {
    /// Counts the messages or the I/O of a node's effect.
    pub fn count_effect(&mut self, effect: &Effect) {
        let spent = &mut self.properties.spent;
        match effect {
            // Decoding every frame twice would slow down ordinary seeds.
            _ if self.phase != Phase::Measuring => {}
            Effect::Send { bytes, .. } => {
                spent.messages += describe::messages(&bytes.clone().into_vec()).count() as u64
            }
            Effect::Meta { .. } => spent.messages += 1,
            Effect::Io { .. } => spent.drive_ios += 1,
            _ => {}
        }
    }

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
