//! Pushes state changes to nodes over their watch streams.
//!
//! Updates cover who may connect, the node table, drives that are down, settings, limits, session assignments,
//! fenced sessions, changes to a session's branch, replicas to erase, and retention lists. They are derived from the
//! state's change log. A node that opens its stream first receives the full state.
//!
//! Safety never depends on the delivery of an update; a lost update only causes a delay. Deletions and
//! retention lists are repeated until they are acknowledged.

mod driver;

use crate::limits::SentLimits;
use meta::MetaState;
use proto::access::AccessList;
use proto::control::NodeSummary;
use proto::{BranchId, CommitIndex, DriveId, LogIndex, NodeId, ProcessNumber, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// How long an acknowledgement of a retention list waits for others, with which it shares a command.
const ACK_DELAY: Span = Span::millis(100);

/// The open watch streams, and what has been sent on them.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    watchers: BTreeMap<NodeId, ProcessNumber>,
    /// Watchers that have not received the full state yet.
    needs_full_state: BTreeSet<NodeId>,
    /// The log index up to which changes have been sent.
    seen: LogIndex,
    /// The node table as last sent.
    nodes: Vec<NodeSummary>,
    /// The access list as last sent.
    access: AccessList,
    limits: SentLimits,
    /// The drives that are down, as last sent.
    down: Vec<DriveId>,
    /// The drives that have replicas to erase.
    deletes: BTreeMap<DriveId, DeleteSchedule>,
    lists: ListSchedule,
    /// The acknowledgements of lists that are not proposed yet. If they are lost, the lists are sent again.
    acks: BTreeMap<(DriveId, BranchId), CommitIndex>,
    /// When `acks` are proposed. `None` while there are none.
    acks_due: Option<Time>,
}

/// The send times of unacknowledged retention lists, indexed both by key and by time.
#[derive(Debug, Default)]
struct ListSchedule {
    due: BTreeMap<(DriveId, BranchId), Time>,
    queue: BTreeSet<(Time, DriveId, BranchId)>,
    /// The earliest time to which a change can advance each list.
    earliest: BTreeMap<(DriveId, BranchId), Time>,
}
impl ListSchedule {
    fn set(&mut self, drive: DriveId, branch: BranchId, due: Time) {
        if let Some(old) = self.due.insert((drive, branch), due) {
            self.queue.remove(&(old, drive, branch));
        }
        self.queue.insert((due, drive, branch));
    }
    fn forget(&mut self, drive: DriveId, branch: BranchId) {
        self.earliest.remove(&(drive, branch));
        if let Some(old) = self.due.remove(&(drive, branch)) {
            self.queue.remove(&(old, drive, branch));
        }
    }
    /// Makes all lists of a drive due immediately.
    fn make_due(&mut self, drive: DriveId) {
        let range = (drive, BranchId(0))..=(drive, BranchId(u64::MAX));
        let all: Vec<BranchId> = self.due.range(range).map(|((_, b), _)| *b).collect();
        for branch in all {
            self.set(drive, branch, Time::ZERO);
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct DeleteSchedule {
    /// When the next delete request is sent.
    due: Time,
    /// The earliest time to which new garbage can advance `due`.
    earliest: Time,
}

impl Watch {
    pub(crate) fn open(&mut self, node: NodeId, process: ProcessNumber) {
        self.watchers.insert(node, process);
        self.needs_full_state.insert(node);
    }
    pub(crate) fn close(&mut self, node: NodeId) {
        self.watchers.remove(&node);
        self.needs_full_state.remove(&node);
    }
    pub(crate) fn is_watched(&self, node: NodeId) -> bool {
        self.watchers.contains_key(&node)
    }
    /// Returns the process that has the node's stream open.
    pub(crate) fn watcher(&self, node: NodeId) -> Option<ProcessNumber> {
        self.watchers.get(&node).copied()
    }
    /// Notes that a drive has stored the retention list with this index.
    pub(crate) fn list_stored(&mut self, now: Time, drive: DriveId, branch: BranchId, index: CommitIndex) {
        self.acks.insert((drive, branch), index);
        self.acks_due.get_or_insert(now + ACK_DELAY);
    }
    /// Starts over with the full state, after a leader change or when the change log has overflowed.
    pub(crate) fn reset(&mut self, state: &MetaState) {
        self.needs_full_state = self.watchers.keys().copied().collect();
        self.seen = state.applied();
        self.nodes = summaries(state);
        self.down = state.drives_down();
        self.access = state.access_list();
        self.limits.refresh(state);
        self.deletes = state.garbage_drives().into_iter().map(|d| (d, DeleteSchedule::default())).collect();
        self.lists = ListSchedule::default();
        for (drive, branch, _) in state.pending_retention_lists() {
            self.lists.set(drive, branch, Time::ZERO);
        }
    }
    pub(crate) fn next_wake(&self) -> Time {
        let list = self.lists.queue.first().map(|(due, ..)| *due);
        self.deletes.values().map(|t| t.due).chain(list).chain(self.acks_due).min().unwrap_or(Time::NEVER)
    }
}

fn summaries(state: &MetaState) -> Vec<NodeSummary> {
    let summary = |(id, n): (&NodeId, &meta::model::Node)| NodeSummary {
        node: *id,
        name: n.name.clone(),
        address: n.address.clone(),
        up: n.down.is_none(),
    };
    state.nodes().iter().map(summary).collect()
}
