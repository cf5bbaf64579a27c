//! A budget for optional writes, so that they do not wear out an SSD.
//!
//! The cleaner spends one on making scattered data sequential again, and the packer spends another on
//! recompressing data for a small gain. Writes that a shortage of space or memory requires are not limited.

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
    /// Returns true if the bucket is empty, so that it would take a whole day to refill.
    pub fn is_exhausted(&self, now: Time) -> bool {
        self.full_at >= now + DAY
    }

    /// Charges the write of `pages` pages of 4 KiB.
    pub fn spend(&mut self, cx: &Context, pages: usize) {
        let pages_per_day = (u64::from(cx.disk().layout.extents) * 16 * PERCENT_PER_DAY / 100).max(1);
        self.full_at = self.full_at.max(cx.now) + Span(DAY.0 / pages_per_day * pages as u64);
    }
}
