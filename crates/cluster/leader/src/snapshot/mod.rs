//! The leader's side of taking snapshots. The replicated side is `state/apply/seal.rs`.
//!
//! This module queues a request while an earlier seal is in progress or the sessions of its group are not
//! ready. It aborts seals that time out, and holds back the response until the snapshots are sealed or
//! aborted.
//!
//! Nothing here needs to survive a leader change. A new leader times each seal from when it first sees it,
//! and a client that gets "outcome unknown" retries with the same request ID.

mod driver;

use crate::admin::AdminRequest;
use crate::ids::{Proposal, Token};
use proto::{BranchId, Generation, LogIndex, RequestId, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// How long a request may wait for an earlier seal.
const QUEUE_TIMEOUT: Span = Span::secs(5);
/// How long a group request may wait for earlier seals and for its sessions.
const GROUP_QUEUE_TIMEOUT: Span = Span::secs(10);

type Key = (BranchId, Generation);

#[derive(Debug)]
struct QueuedRequest {
    token: Token,
    id: Option<RequestId>,
    request: AdminRequest,
    since: Time,
}

#[derive(Debug, Default)]
pub(crate) struct SealTracker {
    seen: LogIndex,
    /// For each branch with a seal in progress: the generation, and when to abort.
    in_flight: BTreeMap<BranchId, (Generation, Time)>,
    /// Requests that cannot be proposed yet, in order of arrival.
    queue: VecDeque<QueuedRequest>,
    /// The branches of snapshot commands that are proposed but not applied yet.
    proposed: BTreeMap<Proposal, Vec<BranchId>>,
    /// Requests whose snapshots are committed but not sealed yet.
    waiting: Vec<(Token, Vec<Key>)>,
}

impl SealTracker {
    pub(crate) fn ended(&mut self, proposal: Proposal) {
        self.proposed.remove(&proposal);
    }
    pub(crate) fn next_wake(&self) -> Time {
        let queued = self.queue.iter().map(|o| o.since + queue_timeout(&o.request));
        self.in_flight.values().map(|(_, due)| *due).chain(queued).min().unwrap_or(Time::NEVER)
    }
}

fn queue_timeout(request: &AdminRequest) -> Span {
    match request {
        AdminRequest::SnapshotCreate { items, .. } if items.len() > 1 => GROUP_QUEUE_TIMEOUT,
        _ => QUEUE_TIMEOUT,
    }
}
