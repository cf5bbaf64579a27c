//! Throttles resync in favour of guest I/O.
//!
//! Resync runs at full speed while no guest I/O is served on this node or on a source. Otherwise it fetches a
//! small batch of extents and then pauses for a multiple of the time that the batch took. This leaves guests
//! a fixed share of drives and networks of any speed, without configuration.

use proto::{Span, Time};

/// The maximum number of extents in flight at full speed, across all attempts.
pub(super) const WINDOW: usize = 32;
/// The number of extents in one batch while throttled.
pub(super) const BATCH: usize = 8;
/// How long one guest request keeps the throttle active.
pub(super) const GUEST_ACTIVE_FOR: Span = Span::millis(50);
/// The pause after a batch, as a multiple of the batch's duration.
pub(super) const PAUSE_FACTOR: u64 = 3;
const PAUSE_MAX: Span = Span::millis(500);

/// The throttle shared by all attempts on a node.
#[derive(Default)]
pub(super) struct Throttle {
    /// Until when guests count as active on this node.
    guests_until: Time,
    /// Until when guests count as active on this node or on any source.
    busy_until: Time,
    /// When the reads now in flight were started.
    batch_started: Option<Time>,
    paused_until: Time,
}

impl Throttle {
    /// Records a guest request on this node.
    pub fn on_guest_io(&mut self, now: Time) {
        self.guests_until = now + GUEST_ACTIVE_FOR;
        self.busy_until = self.busy_until.max(self.guests_until);
    }
    pub fn serves_guests(&self, now: Time) -> bool {
        now < self.guests_until
    }
    /// Records a `Busy` reply. A source sends it only in response to a read, so it must stay in effect for
    /// longer than the longest pause.
    pub fn on_source_busy(&mut self, now: Time) {
        self.busy_until = now + PAUSE_MAX + GUEST_ACTIVE_FOR;
    }
    /// Returns the current limit on extents in flight. Starts the pause if a batch has just completed.
    pub fn window(&mut self, now: Time, in_flight: usize) -> usize {
        if in_flight == 0
            && let Some(batch_started) = self.batch_started.take()
        {
            self.paused_until =
                now + Span(now.since(batch_started).0.saturating_mul(PAUSE_FACTOR)).min(PAUSE_MAX);
        }
        if now >= self.busy_until {
            WINDOW
        } else if in_flight > 0 || now < self.paused_until {
            0
        } else {
            BATCH
        }
    }
    /// Records that reads were started, leaving `in_flight` extents in flight.
    pub fn on_reads_started(&mut self, now: Time, in_flight: usize) {
        self.batch_started = (in_flight > 0).then_some(now);
    }
    /// Returns when more reads may start, assuming that none completes before then.
    pub fn next_wake(&self, in_flight: usize) -> Time {
        if in_flight == 0 { self.busy_until.min(self.paused_until) } else { self.busy_until }
    }
}
