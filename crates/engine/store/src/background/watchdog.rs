//! Detects a drive whose I/O never completes.
//!
//! The watchdog samples the oldest I/O in flight a few times per timeout, so it needs no timestamp per I/O.
//! It counts samples instead of measuring time. A process that was paused therefore loses only one sample,
//! and does not blame the drive for the pause.
//!
//! A drive that completes other I/Os is busy, and may only be putting the oldest one off. It gets several timeouts, but
//! not an unlimited number, because one lost write would hold up the journal for good.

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
        let oldest = cx.oldest_io();
        self.repeats = if oldest == self.oldest { self.repeats + 1 } else { 0 };
        self.oldest = oldest;
        let has_progressed = std::mem::replace(&mut self.completed, cx.completed_ios()) != self.completed;
        self.silent_repeats = if has_progressed || self.repeats == 0 { 0 } else { self.silent_repeats + 1 };
        if self.silent_repeats >= SAMPLES || self.repeats >= SAMPLES * BUSY_TIMEOUTS {
            if let Some(io) = oldest {
                cx.count_error(io);
            }
            cx.fail(Failure::Hung { seconds: self.timeout.as_millis() / 1000 });
        }
    }
}
