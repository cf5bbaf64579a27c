//! How fast a node pulls: at full speed while guests are quiet, here and at its sources; else a few extents at a time, and then a
//! rest in proportion to how long they took. So guests keep their speed on drives and networks of any speed.

use proto::{Span, Time};

/// Extents on their way, over all attempts: at full speed, and of one round while guests are served.
pub(super) const WINDOW: usize = 32;
pub(super) const ROUND: usize = 8;
/// Guests count as served for so long after a request.
pub(super) const BUSY: Span = Span::millis(50);
/// A round is followed by a rest of so many times its length, and not more than this.
pub(super) const REST: u64 = 3;
const REST_MAX: Span = Span::millis(500);

#[derive(Default)]
pub(super) struct Pace {
    /// Guests are served here ...
    guests_until: Time,
    /// ... or at a source.
    busy_until: Time,
    /// Since when what is on its way was begun.
    since: Option<Time>,
    rest_until: Time,
}

impl Pace {
    /// A guest is served.
    pub fn guest(&mut self, now: Time) {
        self.guests_until = now + BUSY;
        self.busy_until = self.busy_until.max(self.guests_until);
    }
    pub fn serves_guests(&self, now: Time) -> bool {
        now < self.guests_until
    }
    /// A source says it only when it is read: so it is believed for longer than a rest.
    pub fn source_is_busy(&mut self, now: Time) {
        self.busy_until = now + REST_MAX + BUSY;
    }
    /// How many extents may be on their way, where so many are.
    pub fn window(&mut self, now: Time, flying: usize) -> usize {
        if flying == 0
            && let Some(since) = self.since.take()
        {
            self.rest_until = now + Span(now.since(since).0.saturating_mul(REST)).min(REST_MAX);
        }
        if now >= self.busy_until {
            WINDOW
        } else if flying > 0 || now < self.rest_until {
            0
        } else {
            ROUND
        }
    }
    /// So many are on their way after some were begun.
    pub fn begun(&mut self, now: Time, flying: usize) {
        self.since = (flying > 0).then_some(now);
    }
    /// When more may be begun, if none of what is on its way comes back before.
    pub fn wake(&self, flying: usize) -> Time {
        if flying == 0 { self.busy_until.min(self.rest_until) } else { self.busy_until }
    }
}
