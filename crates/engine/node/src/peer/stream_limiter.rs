//! Keeps streaming writes from delaying small requests, those of the same volume included.
//!
//! A small request waits behind all the data that is ahead of it in the links, in the event loops and in the drives.
//! None of these queues can be reordered cheaply, so the data is held back at its source instead. That source is a
//! *session*, the writer of one *branch* (a volume's data). While there are small requests, a streaming session may
//! have only a *window* of bytes in flight, which follows the delay of its writes. Its remaining writes wait in the
//! session, where no timeout runs and small writes go first.
//!
//! `Node` shows the limiter the requests that its own sessions send, and those that its replicas receive. If the
//! streaming session is on another node, it is notified with an unsolicited `Busy` reply. The restriction expires by
//! itself, and needs no timer, because a session that is held back has writes in flight whose completion runs it again.
//!
//! `docs/guides/tuning.md` describes this to operators as *fair sharing*.

use proto::flow::{DelayWindow, Sample};
use proto::limits::{BLOCKS_PER_EXTENT, EXPORT_CREDIT_BYTES, EXTENT, SMALL_BLOCKS_MAX};
use proto::message::{Request, RequestFrame};
use proto::{BranchId, Map, RecordKind, Span, Time};
use replication::Session;

/// How long a small request counts as recent.
const ACTIVE_FOR: Span = Span::millis(50);
/// A session is asked to slow down at most once in this time.
const NOTICE_INTERVAL: Span = Span::millis(20);
/// How long a session keeps to the window after it was last asked to.
const RESTRICTED_FOR: Span = Span::millis(150);
/// The time for which a restricted session's writes may wait in all queues together.
const QUEUE_TOLERANCE: Span = Span::micros(750);
/// The bytes by which urgent writes may exceed the window. The last bulk write can take up to half of them.
const SMALL_HEADROOM: usize = 2 * EXTENT;

struct Restriction {
    until: Time,
    window: DelayWindow,
}

#[derive(Default)]
pub(crate) struct StreamLimiter {
    /// The smallest window in bytes. 0 turns the limiter off.
    window_min: usize,
    /// Until when the last small request counts as recent.
    active_until: Time,
    /// The branches whose sessions were asked to slow down in the interval that ends at `interval_end`.
    notified: Vec<BranchId>,
    interval_end: Time,
    /// The local sessions that must keep to a window.
    restricted: Map<BranchId, Restriction>,
}

impl StreamLimiter {
    pub fn set_window(&mut self, bytes: usize) {
        self.window_min = bytes;
    }

    /// Returns until when the last small request counts as recent.
    pub fn active_until(&self) -> Time {
        self.active_until
    }

    /// Observes a request to a replica. Returns true if its session must be asked to slow down.
    pub fn observe(&mut self, now: Time, frame: &RequestFrame) -> bool {
        let (blocks, is_write) = match &frame.request {
            _ if self.window_min == 0 => return false,
            Request::Write { record, .. } | Request::StagedWrite { record, .. }
                if record.kind == RecordKind::Write =>
            {
                (record.range.count, true)
            }
            Request::Read { range, source_process: None, .. } => (range.count, false),
            _ => return false,
        };
        if blocks <= SMALL_BLOCKS_MAX {
            self.active_until = now + ACTIVE_FOR;
        }

        // Sessions split a stream into extents of 64 KiB.
        let is_streaming = is_write && blocks == BLOCKS_PER_EXTENT;
        is_streaming && now < self.active_until && self.take_notice(now, frame.scope.branch)
    }

    /// Returns whether the session of `branch` has yet to be notified in this interval, and counts it as notified.
    fn take_notice(&mut self, now: Time, branch: BranchId) -> bool {
        if self.interval_end <= now {
            self.interval_end = now + NOTICE_INTERVAL;
            self.notified.clear();
        }
        if self.notified.contains(&branch) {
            return false;
        }
        self.notified.push(branch);
        true
    }

    /// Makes the local session of `branch` keep to a window for a while.
    pub fn restrict(&mut self, now: Time, branch: BranchId) {
        if self.window_min == 0 {
            return;
        }
        self.restricted.retain(|_, restriction| now < restriction.until);

        // A restriction that is renewed keeps the size that its window has reached.
        let window = DelayWindow::new(self.window_min..=self.window_min.max(EXPORT_CREDIT_BYTES));
        let restriction = self.restricted.entry(branch).or_insert(Restriction { until: now, window });
        restriction.until = now + RESTRICTED_FOR;
    }

    /// Adjusts the session's window to the writes that have finished, and returns whether it may send its next one.
    pub fn accepts_write(&mut self, now: Time, session: &mut Session) -> bool {
        // Only the session can recognize a commit that is not small.
        if session.is_commit_behind_bulk_data() {
            self.restrict(now, session.branch());
        }

        let finished = session.take_finished_extents();
        let restriction =
            self.restricted.get_mut(&session.branch()).filter(|restriction| now < restriction.until);
        let Some(Restriction { window, .. }) = restriction else { return true };

        let in_flight = session.unfinished_write_bytes();
        if let Some((bytes, delay)) = finished {
            window.on_sample(now, QUEUE_TOLERANCE, Sample { bytes, delay, in_flight: in_flight + bytes });
        }
        let headroom = if session.is_next_write_urgent() { SMALL_HEADROOM } else { 0 };
        session.is_next_write_staged() || in_flight < window.size() + headroom
    }
}
