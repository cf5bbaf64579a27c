//! ALARM: a restarted leader never finds the metadata older than the drives, because no fault rolls it back.

use crate::counts::Property;
use crate::world::World;

impl World {
    /// Checks the conclusion of a restarted leader that has received an inventory.
    pub fn check_alarm(&mut self, evidence: Option<String>) {
        self.counts.checked(Property::Alarm, 1);
        if let Some(evidence) = evidence {
            self.fail("ALARM", format!("the leader stopped although its metadata is current: {evidence}"));
        }
    }
}
