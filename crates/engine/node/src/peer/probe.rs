//! Finds out whether the peer's process still runs when a link that has carried I/O falls quiet.
//!
//! Each outgoing *link* (TCP connection to another node) has a [`Probe`]. `Links` sends the ping, and reports a missed
//! one to the volumes' writers, which then give up on that node's replicas sooner.
//!
//! A missing acknowledgement does not tell a busy drive from a dead host. A ping does, because the peer's event loop
//! answers it without waiting for a drive. See `docs/design/failures.md#dead-replicas`.

use proto::{Span, Time};

/// The ping is sent after this long without input. A response that takes longer than this indicates a busy network.
const QUIET: Span = Span::millis(100);
/// How long the ping may stay unanswered. A process that stalls for 0.8 s must still be in time.
const TIMEOUT: Span = Span::millis(900);

/// The probe of one outgoing link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Probe {
    /// The link has carried no I/O since the last probe was answered.
    Idle,
    /// A ping is due at this time, unless input arrives first.
    Due(Time),
    /// Nothing has arrived since the ping was sent at this time.
    Sent(Time),
    /// Nothing has arrived within the timeout, or since.
    Missed,
}

impl Probe {
    /// Records that a read, a write or a flush was handed to the link.
    pub fn on_io(&mut self, now: Time) {
        if *self == Probe::Idle {
            *self = Probe::Due(now + QUIET);
        }
    }

    /// Records that bytes have arrived. This never makes the deadline earlier.
    pub fn on_input(&mut self, now: Time) {
        *self = if matches!(self, Probe::Due(_)) { Probe::Due(now + QUIET) } else { Probe::Idle };
    }

    pub fn deadline(self) -> Time {
        match self {
            Probe::Due(at) => at,
            Probe::Sent(at) => at + TIMEOUT,
            Probe::Idle | Probe::Missed => Time::NEVER,
        }
    }

    /// Returns true if the caller must send the ping now.
    pub fn start(&mut self, now: Time) -> bool {
        let is_due = matches!(*self, Probe::Due(at) if at <= now);
        if is_due {
            *self = Probe::Sent(now);
        }
        is_due
    }

    /// If the ping has just timed out, returns when it was sent.
    pub fn expire(&mut self, now: Time) -> Option<Time> {
        match *self {
            Probe::Sent(at) if self.deadline() <= now => {
                *self = Probe::Missed;
                Some(at)
            }
            _ => None,
        }
    }

    /// Returns whether the ping has been unanswered for longer than a healthy network needs.
    pub fn is_late(self, now: Time) -> bool {
        self == Probe::Missed || matches!(self, Probe::Sent(at) if now.since(at) > QUIET)
    }
}
