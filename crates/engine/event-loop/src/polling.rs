//! Decides for how long a shard polls for completions before it sleeps.
//!
//! A shard is one event loop thread. Before each wait for io_uring, it asks for the *window*, the time for which it
//! spins.
//!
//! Waking a thread takes tens of microseconds, and a replicated write waits for four wake-ups in a row. Polling avoids
//! them at the cost of CPU time, so a shard polls only just after it has moved data, and only while that succeeds.

use proto::{Span, Time};

/// The time after a request, or after data on a link, during which further completions are expected.
const ACTIVE_FOR: Span = Span::millis(1);

/// The state of adaptive polling. The default never polls.
#[derive(Default)]
pub(crate) struct Polling {
    limit: Span,
    window: Span,
    active_until: Time,
}

impl Polling {
    /// Polls for at most `limit` before each sleep.
    pub fn new(limit: Span) -> Polling {
        Polling { limit, window: limit, active_until: Time::ZERO }
    }

    /// Notes that the shard has moved data, so that more completions are likely to follow.
    pub fn on_activity(&mut self, now: Time) {
        self.active_until = now + ACTIVE_FOR;
    }

    /// Returns for how long to poll now.
    pub fn window(&self, now: Time) -> Span {
        if now < self.active_until { self.window } else { Span(0) }
    }

    /// Adapts the window to a wait from `start` to `end`, which includes any sleep.
    pub fn on_waited(&mut self, start: Time, end: Time) {
        if start < self.active_until {
            // If even the longest window would not have caught the completion, spinning was wasted.
            let was_short = end.since(start) <= self.limit;
            self.window = if was_short { self.limit } else { Span(self.window.0 / 2) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_needs_activity_and_backs_off_while_completions_are_late() {
        let limit = Span(200_000);
        let now = Time::ZERO + Span::secs(1);
        let mut polling = Polling::new(limit);
        assert_eq!(polling.window(now), Span(0));
        polling.on_activity(now);
        assert_eq!(polling.window(now), limit);
        assert_eq!(polling.window(now + ACTIVE_FOR), Span(0));
        (0..20).for_each(|_| polling.on_waited(now, now + Span::millis(5)));
        assert_eq!(polling.window(now), Span(0));
        polling.on_waited(now, now + Span(50_000));
        assert_eq!(polling.window(now), limit);
    }
}
