//! Backpressure for a nearly full journal.
//!
//! The throttle spaces out batches so that the remaining room lasts until the tail is expected to move again.
//! Guests then slow down gradually instead of stalling whenever the ring fills up.

use proto::{Span, Time};

/// The longest delay that the throttle puts between two batches.
const MAX_DELAY: Span = Span::millis(10);
/// Only this many eighths of the remaining room are budgeted, because the tail may move later than expected.
const BUDGET_EIGHTHS: u64 = 7;

/// Predicts the next move of the journal's tail and delays batches accordingly.
#[derive(Default)]
pub(crate) struct Throttle {
    /// The earliest time at which the next batch may be sealed.
    next: Time,
    /// When the ring became nearly full, or when the tail last moved while the ring stayed nearly full.
    since: Option<Time>,
    /// How long the tail's last move took.
    last_duration: Option<Span>,
}

impl Throttle {
    pub fn next_batch_at(&self) -> Time {
        self.next
    }

    /// Records that the tail has moved. `full` is true if the ring is still nearly full.
    pub fn on_tail_moved(&mut self, now: Time, full: bool) {
        if let Some(since) = self.since {
            self.last_duration = Some(now.since(since));
        }
        self.since = full.then_some(now);
    }
    /// Records that a batch of `pages` pages was sealed into a nearly full ring, leaving `left` pages free.
    pub fn on_batch_sealed(&mut self, now: Time, pages: u64, left: u64) {
        let since = *self.since.get_or_insert(now);
        let Some(last_duration) = self.last_duration else { return };
        // If the move is overdue, keep assuming that it needs another eighth of the previous duration.
        let remaining = (since + last_duration).since(now).0.max(last_duration.0 / 8);
        let budget = (left * BUDGET_EIGHTHS / 8).max(1);
        self.next = now + Span(remaining.saturating_mul(pages) / budget).min(MAX_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates guests that always have an 8-page batch ready. Returns the pages left at `end` and the
    /// longest delay.
    fn run_until(throttle: &mut Throttle, mut now: Time, end: Time, mut left: u64) -> (u64, Span) {
        let mut longest = Span(0);
        while now < end {
            assert!(left >= 8, "the ring filled up");
            left -= 8;
            throttle.on_batch_sealed(now, 8, left);
            longest = longest.max(throttle.next.since(now));
            now = throttle.next.max(now + Span::micros(10));
        }
        (left, longest)
    }

    #[test]
    fn room_lasts_until_the_tail_moves() {
        let mut throttle = Throttle::default();
        let at = |ms| Time::ZERO + Span::millis(ms);
        throttle.on_batch_sealed(at(0), 8, 100);
        assert_eq!(throttle.next, Time::ZERO, "no delay before the first measurement");
        throttle.on_tail_moved(at(100), true);
        let mut left = 4096;
        for round in 1..20 {
            let longest;
            (left, longest) = run_until(&mut throttle, at(100 * round), at(100 * (round + 1)), left);
            assert!(longest <= Span::millis(1), "{longest:?} between batches in round {round}");
            throttle.on_tail_moved(at(100 * (round + 1)), true);
            left += 4096;
        }
        // This checkpoint takes 50% longer than the previous one.
        let (_, longest) = run_until(&mut throttle, at(2000), at(2150), left);
        assert!(longest <= MAX_DELAY);
        // A long period without pressure must not count as the duration of a checkpoint.
        throttle.on_tail_moved(at(2150), false);
        throttle.on_tail_moved(at(30_000), false);
        throttle.on_batch_sealed(at(60_000), 8, 4096);
        assert!(throttle.next.since(at(60_000)) <= Span::millis(1), "{:?}", throttle.next.since(at(60_000)));
    }
}
