//! The record of the jumps of the cluster's wall clock, and the age of a date across them.

use crate::rows::{Period, Timeline};

/// The wall clock has jumped if it gains or loses more than this against the uptime between two commands. A
/// restart of all metads loses up to a minute of uptime, which must stay below this limit.
pub const JUMP_MIN_MS: u64 = 5 * 60_000;
/// The number of past periods in a [`Timeline`].
const PERIODS_MAX: usize = 1000;

/// Returns whether `date_ms` is so far ahead of `wall_ms` that the clock must have been set back since.
#[must_use]
pub fn is_in_future(date_ms: u64, wall_ms: u64) -> bool {
    date_ms > wall_ms.saturating_add(JUMP_MIN_MS)
}

impl Timeline {
    /// Ends the current period at `from_ms`, and begins the next at `to_ms`.
    pub fn jump(&mut self, from_ms: u64, to_ms: u64) {
        self.past.push(Period { start_ms: self.start_ms, end_ms: from_ms });
        self.start_ms = to_ms;
        self.past.drain(..self.past.len().saturating_sub(PERIODS_MAX));
    }

    /// Returns the time that has certainly passed between two readings of the clock, of which `now_ms` is from the
    /// current period. If the clock has shown `date_ms` more than once, the latest occasion counts.
    #[must_use]
    pub fn age_ms(&self, date_ms: u64, now_ms: u64) -> u64 {
        let mut age_ms = 0_u64;
        let current = Period { start_ms: self.start_ms, end_ms: now_ms };
        for &Period { start_ms: start, end_ms: end } in self.past.iter().chain([&current]).rev() {
            if !is_in_future(date_ms, end) && !is_in_future(start, date_ms) {
                return age_ms.saturating_add(end.saturating_sub(date_ms.max(start)));
            }
            age_ms = age_ms.saturating_add(end.saturating_sub(start));
        }
        age_ms.min(now_ms.saturating_sub(date_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use schedule::calendar::DAY;

    #[test]
    fn an_age_leaves_out_the_jumps() {
        let mut timeline = Timeline { past: Vec::new(), start_ms: 100 * DAY };
        timeline.jump(103 * DAY, 500 * DAY);
        timeline.jump(502 * DAY, 10 * DAY);
        timeline.jump(11 * DAY, 106 * DAY);
        let age = |day| timeline.age_ms(day * DAY, 110 * DAY) / DAY;
        assert_eq!([107, 10, 501, 101].map(age), [3, 5, 6, 9]);
        assert_eq!([50, 900].map(age), [10, 0], "these dates are from no known period");
    }

    #[test]
    fn a_date_that_has_occurred_twice_counts_as_the_later_one() {
        let mut timeline = Timeline::default();
        timeline.jump(100 * DAY, 90 * DAY);
        assert_eq!([95, 98].map(|day| timeline.age_ms(day * DAY, 96 * DAY) / DAY), [1, 8]);
    }
}
