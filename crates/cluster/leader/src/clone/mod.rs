//! The leader's side of clone and rollback requests. The replicated side is `state/apply/clone.rs`.
//!
//! Cloning a volume's current contents, or rolling back with a safety snapshot, takes two steps: a snapshot,
//! and then the actual command. This module sequences them and chooses drives for the new branch.
//!
//! Nothing here needs to survive a leader change. The snapshot's name is derived from the request, so a retry
//! with the next leader finds it. A hidden snapshot that no retry claims is removed after a timeout.

mod driver;

use crate::admin::AdminRequest;
use crate::ids::Token;
use proto::{BranchId, Generation, LogIndex, RequestId, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// How long a request waits for its snapshot. This covers an earlier seal plus its own.
const SNAPSHOT_TIMEOUT: Span = Span::secs(12);

type Point = (BranchId, Generation);

#[derive(Debug)]
struct QueuedRequest {
    token: Token,
    id: Option<RequestId>,
    request: AdminRequest,
    since: Time,
    /// The request's snapshot has been proposed.
    snapshot_proposed: bool,
    /// For a rewind, the number of volumes whose safety snapshot is sealed.
    saved: usize,
}

#[derive(Debug, Default)]
pub(crate) struct CloneTracker {
    seen: LogIndex,
    queue: VecDeque<QueuedRequest>,
    /// The hidden snapshots, and when to remove each.
    unused: BTreeMap<Point, Time>,
}

impl CloneTracker {
    pub(crate) fn next_wake(&self) -> Time {
        let queue = self.queue.iter().map(|o| o.since + SNAPSHOT_TIMEOUT);
        self.unused.values().copied().chain(queue).min().unwrap_or(Time::NEVER)
    }
}
