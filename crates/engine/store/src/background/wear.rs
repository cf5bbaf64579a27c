//! A budget for the writes that only make a drive faster or emptier, and that it can do without.

use crate::context::Context;
use proto::{Span, Time};

/// A budget allows this percentage of the drive's capacity per day. Consumer drives are rated for about 30 %.
const PERCENT_PER_DAY: u64 = 5;
const DAY: Span = Span::secs(86_400);

/// A token bucket that holds the allowance of one day, and is full at the mount.
#[derive(Default)]
pub(crate) struct WearBudget {
    /// The time at which the bucket is full again.
    full_at: Time,
}

impl WearBudget {
    pub fn is_exhausted(&self, now: Time) -> bool {
        self.full_at >= now + DAY
    }

    pub fn spend(&mut self, cx: &Context, pages: usize) {
        let pages_per_day = (u64::from(cx.disk().layout.extents) * 16 * PERCENT_PER_DAY / 100).max(1);
        self.full_at = self.full_at.max(cx.now) + Span(DAY.0 / pages_per_day * pages as u64);
    }
}
