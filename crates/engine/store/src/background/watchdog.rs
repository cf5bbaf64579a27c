//! Detects a drive whose I/O never completes.
//!
//! The watchdog samples the oldest I/O in flight a few times per timeout, so it needs no timestamp per I/O.
//! It counts samples instead of measuring time. A process that was paused therefore loses only one sample,
//! and does not blame the drive for the pause.

use crate::context::{Context, Phase};
use crate::event::{Failure, IoId};
use proto::{Span, Time};

/// The number of samples per timeout.
const SAMPLES: u64 = 8;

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
        if self.repeats >= SAMPLES {
            cx.fail(Failure::Hung { seconds: self.timeout.as_millis() / 1000 });
        }
    }
}
