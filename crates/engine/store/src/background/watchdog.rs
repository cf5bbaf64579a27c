//! Detects a drive whose I/O never completes, and fails it, so that its replicas are replaced. The store
//! calls [`Watchdog::advance`] after it has handled an event.
//!
//! The watchdog samples the oldest I/O in flight a few times per timeout, so it needs no timestamp per I/O.
//! It counts samples instead of measuring time. A process that was paused therefore loses only one sample,
//! and does not blame the drive for the pause.
//!
//! A drive that completes other I/Os is busy, and may only be putting the oldest one off. It gets several
//! timeouts, but not an unlimited number, because one lost write would hold up the journal for good.

use crate::context::{Context, Phase};
use crate::event::{Failure, IoId};
use proto::{Span, Time};

/// The number of samples per timeout.
const SAMPLES: u64 = 8;
/// The number of timeouts for which a busy drive may put one I/O off.
const BUSY_TIMEOUTS: u64 = 4;

/// Fails the drive if an I/O stays in flight for longer than the timeout.
#[derive(Default)]
pub(crate) struct Watchdog {
    /// Zero disables the watchdog.
    timeout: Span,
    next_sample: Time,
    /// The oldest I/O at the last sample.
    oldest: Option<IoId>,
    /// The number of further samples that have found the same I/O.
    repeats: u64,
    /// The number of completed I/Os at the last sample.
    completed: u64,
    /// The number of further samples that have found the same I/O and no completion.
    silent_repeats: u64,
}

impl Watchdog {
    pub fn set_timeout(&mut self, timeout: Span) {
        self.timeout = timeout;
    }

    pub fn deadline(&self, cx: &Context) -> Time {
        let stopped = matches!(cx.phase, Phase::Failed | Phase::Closed);
        if self.timeout.0 == 0 || stopped || !cx.has_io_in_flight() { Time::NEVER } else { self.next_sample }
    }

    pub fn advance(&mut self, cx: &mut Context) {
        if cx.now < self.deadline(cx) {
            return;
        }

        self.next_sample = cx.now + Span(self.timeout.0.div_ceil(SAMPLES));
        self.sample(cx);

        let is_silent = self.silent_repeats >= SAMPLES;
        let has_lost_an_io = self.repeats >= SAMPLES * BUSY_TIMEOUTS;
        if is_silent || has_lost_an_io {
            if let Some(io) = self.oldest {
                cx.count_error(io);
            }
            cx.fail(Failure::Hung { seconds: self.timeout.as_millis() / 1000 });
        }
    }

    /// Compares the oldest I/O and the number of completions with those of the last sample.
    fn sample(&mut self, cx: &Context) {
        let oldest = cx.oldest_io();
        let completed = cx.completed_ios();
        let is_same_io = oldest == self.oldest;
        let has_progressed = completed != self.completed;

        self.repeats = if is_same_io { self.repeats + 1 } else { 0 };
        self.silent_repeats = if is_same_io && !has_progressed { self.silent_repeats + 1 } else { 0 };
        self.oldest = oldest;
        self.completed = completed;
    }
}
