//! Fair sharing: keeps one volume's streaming writes from delaying the small requests of other volumes.
//!
//! A small request waits behind all the data that is ahead of it in the links, in the event loops and in the drives.
//! None of these queues can be reordered cheaply, so the data is held back at its source instead. While other
//! volumes send small requests, a streaming session may have only a *window* of bytes in flight. Its remaining writes
//! wait in its backlog, where no timeout runs.
//!
//! Each node watches the requests that its own sessions send, and those that its replicas receive. If the streaming
//! session is on another node, it is notified with an unsolicited `Busy` reply. The restriction expires by itself, and
//! needs no timer, because a session that is held back has writes in flight whose completion runs it again.
//!
//! See `docs/guides/tuning.md` for the operator's view.

use crate::attachment::Instance;
use proto::message::{Request, RequestFrame};
use proto::{BranchId, Map, RecordKind, Span, Time};
use store::Source;

/// A read or write of at most this many blocks is small. This covers the pages of common databases.
const SMALL_BLOCKS_MAX: u32 = 4;
/// A write of at least this many blocks is a part of a stream. Sessions split longer writes into extents.
const STREAMING_BLOCKS_MIN: u32 = 8;
/// How long a small request makes its origin count as active.
const ACTIVE_FOR: Span = Span::millis(50);
/// A session is asked to slow down at most once in this time.
const NOTICE_INTERVAL: Span = Span::millis(20);
/// How long a session keeps to the window after it was last asked to.
const RESTRICTED_FOR: Span = Span::millis(150);

/// The sender of a request.
///
/// A branch would not identify the volume, because a clone also reads from the branches of its parents. The sessions
/// of another shard need not be distinguished, because that shard detects the contention between them itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// A session or snapshot reader on this node.
    Local(Instance),
    /// Any session or snapshot reader behind this incoming link.
    Peer(Source),
}

#[derive(Default)]
pub(crate) struct FairShare {
    /// The bytes that a restricted session may have in flight. 0 turns fair sharing off.
    window: usize,
    /// The two origins that have sent small requests most recently, newest first, and until when each is active. Two
    /// suffice to tell whether any origin other than a given one is active.
    active: [Option<(Origin, Time)>; 2],
    /// The branches whose sessions were asked to slow down in the interval that ends at `interval_end`.
    notified: Vec<BranchId>,
    interval_end: Time,
    /// The local sessions that must keep to the window, and until when.
    restricted: Map<BranchId, Time>,
}

impl FairShare {
    pub fn set_window(&mut self, bytes: usize) {
        self.window = bytes;
    }

    /// Observes a request to a replica. Returns true if its session must be asked to slow down.
    pub fn observe(&mut self, now: Time, origin: Origin, frame: &RequestFrame) -> bool {
        let (blocks, is_write) = match &frame.request {
            _ if self.window == 0 => return false,
            Request::Write { record, .. } if record.kind == RecordKind::Write => (record.range.count, true),
            Request::Read { range, source_process: None, .. } => (range.count, false),
            _ => return false,
        };
        if blocks <= SMALL_BLOCKS_MAX {
            if self.active[0].is_none_or(|(newest, _)| newest != origin) {
                self.active[1] = self.active[0];
            }
            self.active[0] = Some((origin, now + ACTIVE_FOR));
        }
        is_write
            && blocks >= STREAMING_BLOCKS_MIN
            && self.active.iter().flatten().any(|&(other, until)| other != origin && now < until)
            && self.is_notice_due(now, frame.scope.branch)
    }

    fn is_notice_due(&mut self, now: Time, branch: BranchId) -> bool {
        if self.interval_end <= now {
            self.interval_end = now + NOTICE_INTERVAL;
            self.notified.clear();
        }
        let due = !self.notified.contains(&branch);
        self.notified.extend(due.then_some(branch));
        due
    }

    /// Makes the local session of `branch` keep to the window for a while.
    pub fn restrict(&mut self, now: Time, branch: BranchId) {
        if self.window > 0 {
            self.restricted.retain(|_, until| now < *until);
            self.restricted.insert(branch, now + RESTRICTED_FOR);
        }
    }

    /// Returns whether the session of `branch`, which has `in_flight` bytes of unfinished writes, may send another.
    pub fn accepts_write(&self, now: Time, branch: BranchId, in_flight: usize) -> bool {
        in_flight < self.window || self.restricted.get(&branch).is_none_or(|until| *until <= now)
    }
}
