//! The service time that an acknowledgement reports: the time from a write's admission to the completion of
//! its journal batch. The *session* that writes a volume compares these times, and drops a replica whose
//! drive is far slower than its peers.
//!
//! Bulk work, such as a rebuild, loads some drives much more than others, and a guest's write may wait behind
//! it. Dropping a drive for that would cost another replica just when one is missing. A busy drive differs
//! from a slow one in that some of its batches still complete quickly. While they do, the store does not
//! report the longer waits.
//!
//! The same holds on a host that is short of CPU time, where the store learns late that an operation has
//! completed.

use proto::{Span, Time};

/// A batch that completes within this time shows that the drive is sound. No session calls such a time slow.
const QUICK: Span = Span::millis(20);
/// How long bulk work or a quick batch is remembered. It spans the pauses of paced resyncs.
const REMEMBERED_FOR: Span = Span::secs(2);

/// A shorter delay for lack of CPU time is normal on a host with guests, and cannot make a drive look slow.
const CPU_DELAY_MIN: Span = Span::millis(4);

/// Tells a busy drive from a slow one.
#[derive(Default)]
pub(crate) struct ServiceTimes {
    busy_until: Time,
    quick_until: Time,
    cpu_delay: Span,
}

impl ServiceTimes {
    pub fn on_bulk_work(&mut self, now: Time) {
        self.busy_until = now + REMEMBERED_FOR;
    }

    pub fn set_cpu_delay(&mut self, delay: Span) {
        self.cpu_delay = delay;
    }

    /// Notes whether a batch was quick, apart from the delay that a lack of CPU time explains.
    pub fn on_batch_written(&mut self, now: Time, submitted_at: Time) {
        if now.since(submitted_at + self.cpu_delay) <= QUICK {
            self.quick_until = now + REMEMBERED_FOR;
        }
    }

    /// Returns the microseconds to report for a write that completes now.
    pub fn micros(&self, now: Time, admitted_at: Time) -> u32 {
        let elapsed = now.since(admitted_at);
        let is_busy = now < self.busy_until || self.cpu_delay >= CPU_DELAY_MIN;
        let is_only_busy = is_busy && now < self.quick_until;
        let reported = if is_only_busy { elapsed.min(QUICK) } else { elapsed };
        u32::try_from(reported.0 / 1000).unwrap_or(u32::MAX)
    }
}
