//! Decides when a store polls its background parts, such as the cleaner and the checkpointer. Polling all of
//! them once is a *pass*.
//!
//! Each part runs at its own deadline, and after its own I/O. Guest I/O also creates work for them, such as a
//! checkpoint, but that work can wait. Polling all parts after each request would add to every guest's
//! latency.

use proto::{Span, Time};

/// The interval between two passes during guest I/O.
const BUSY_INTERVAL: Span = Span::millis(2);
/// The longest delay of a pass after the last guest I/O. A timer that expires before the kernel's next tick
/// would make each sleep reprogram the hardware timer.
const TRAILING_DELAY: Span = Span::millis(20);

/// The times of the last pass and of the next one.
pub(crate) struct BackgroundTimer {
    last_pass: Time,
    deadline: Time,
}

impl BackgroundTimer {
    pub fn new(now: Time) -> BackgroundTimer {
        BackgroundTimer { last_pass: now, deadline: Time::NEVER }
    }

    /// Records a pass, after which the parts' earliest timer is `deadline`.
    pub fn on_pass(&mut self, now: Time, deadline: Time) {
        *self = BackgroundTimer { last_pass: now, deadline };
    }

    /// Postpones the pass after some guest I/O. Returns false if it is due now, and the caller must run it.
    pub fn postpone(&mut self, now: Time) -> bool {
        self.deadline = self.deadline.min(now + TRAILING_DELAY);
        now < self.deadline.min(self.last_pass + BUSY_INTERVAL)
    }

    /// Returns the latest time for the next pass.
    pub fn deadline(&self) -> Time {
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_postponed_pass_has_a_deadline() {
        let now = Time::ZERO + Span::secs(1);
        let mut timer = BackgroundTimer::new(now);
        assert!(timer.postpone(now));
        assert_eq!(timer.deadline(), now + TRAILING_DELAY);
        assert!(!timer.postpone(now + BUSY_INTERVAL));
        timer.on_pass(now, now);
        assert!(!timer.postpone(now));
    }
}
