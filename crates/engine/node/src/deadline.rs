//! The earliest deadline among many timers, without visiting all of them in every event loop iteration.
//!
//! A node has a timer for each attached volume and each connection, and must tell its event loop when to wake it. The
//! sets of volumes and of connections therefore each cache their earliest timer here.

use proto::Time;
use std::cell::Cell;

/// A time that is not later than any timer of its owner.
///
/// Guest I/O only [lowers](Self::lower) it. If a timer is postponed or stopped, the node therefore wakes early once.
/// The maintenance pass that follows [resets](Self::reset) it, as every other change must do.
#[derive(Default)]
pub(crate) struct EarliestDeadline(Cell<Option<Time>>);

impl EarliestDeadline {
    /// Returns the deadline. `scan` must return the earliest of all timers, and is needed only after a reset.
    pub fn get(&self, scan: impl FnOnce() -> Time) -> Time {
        let deadline = self.0.get().unwrap_or_else(scan);
        self.0.set(Some(deadline));
        deadline
    }

    /// Accounts for a timer that may have been started or advanced.
    pub fn lower(&mut self, timer: Time) {
        self.0.set(self.0.get().map(|deadline| deadline.min(timer)));
    }

    pub fn reset(&mut self) {
        self.0.set(None);
    }
}
