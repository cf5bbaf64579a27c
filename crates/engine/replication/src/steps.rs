//! Divides work that follows the size of a volume into short steps.
//!
//! A session shares its thread with other guests, and local drives respond within the same event. A loop over
//! all chunks, or a chain of requests without I/O, would therefore stop those guests until it ends.
//!
//! Such a loop calls [`Steps::take`] for each item. When that refuses, the loop remembers its position and
//! returns. The session is woken a millisecond later, and the loop continues.

use proto::{Span, Time};

/// The work of one step. One point is about as much as looking at one chunk.
const STEP_POINTS: u32 = 4096;
/// The interval between two steps.
const STEP_INTERVAL: Span = Span::millis(1);

/// The allowance of the current step, which all parts of a session share.
#[derive(Clone, Debug, Default)]
pub(crate) struct Steps {
    points: u32,
    next_step: Time,
    /// A part has been refused, and waits for the next step.
    is_awaited: bool,
}

impl Steps {
    /// Returns whether work of this many points may be done now. If not, the session advances all its parts
    /// again when the next step begins.
    pub fn take(&mut self, now: Time, points: u32) -> bool {
        if now >= self.next_step {
            self.next_step = now + STEP_INTERVAL;
            self.points = STEP_POINTS;
        }

        // The last item of a step may exceed the allowance. Otherwise a large item could never be done.
        let allowed = self.points > 0;
        self.points = self.points.saturating_sub(points);
        self.is_awaited |= !allowed;
        allowed
    }

    /// Like [`take`](Self::take), for one item of which a step may have `per_step`.
    pub fn take_one_of(&mut self, now: Time, per_step: usize) -> bool {
        let per_step = u32::try_from(proto::work::step_size(per_step)).unwrap_or(u32::MAX);
        self.take(now, STEP_POINTS.div_ceil(per_step))
    }

    pub fn next_wake(&self) -> Time {
        if self.is_awaited { self.next_step } else { Time::NEVER }
    }

    /// Returns true, once, when an awaited step is due.
    pub fn take_due(&mut self, now: Time) -> bool {
        let is_due = self.is_awaited && now >= self.next_step;
        if is_due {
            self.is_awaited = false;
        }
        is_due
    }
}
