//! ABA: any Raft command may be applied twice, or arbitrarily late, without harm.
//!
//! All other properties must hold under such commands. In addition, neither a duplicate nor a command from a
//! superseded session may change a drive, volume, session, snapshot or chunk configuration.

use crate::counts::Property;
use crate::world::World;

impl World {
    /// Checks a command that was a duplicate or outlived its session. `changed` lists the rows that it
    /// modified.
    pub fn check_aba(&mut self, command: &str, twice: bool, changed: &[String]) {
        self.counts.checked(Property::Aba, 1);
        if !changed.is_empty() {
            let when = if twice { "a second time" } else { "after its session ended" };
            self.fail("ABA", format!("{command}, applied {when}, changed {}", changed.join(", ")));
        }
    }
}
