//! The writes that wait for room on the links to their replicas (`docs/internals/protocol.md#flow-control`).
//!
//! Only the node knows the state of its links, so it releases these writes one at a time with
//! [`Event::SendWrite`](crate::Event::SendWrite). A write in the backlog holds its *range lock*, which keeps
//! overlapping writes waiting. It does not yet have a *version*, the number that orders it among the volume's
//! writes. No timeout runs for it, or a guest that is faster than the network would make healthy replicas
//! look overdue. Neither a flush nor a snapshot waits for it.
//!
//! Each [class](super::write_class) of writes has its own lane, so a commit overtakes the writeback. Any order is safe
//! here, because no two writes in the backlog overlap, and none has been acknowledged. Versions are assigned at the
//! exit, so each link still carries a session's writes and flush requests in the order of their versions.

use super::requests::Requests;
use super::write_class::Class;
use crate::index::OpId;
use proto::flow::Lanes;
use proto::limits::BLOCK;

/// The writes that wait in one queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    Guest(Class),
    /// The writes of a flatten or a shrink.
    Job,
    /// The writes whose data has been [staged](super::relay).
    Staged,
}

/// The waiting writes, by the IDs of their operations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    writes: Lanes<Lane, OpId>,
}

impl Backlog {
    pub fn push(&mut self, requests: &Requests, id: OpId) {
        // The data of a staged write has had its turn. Only the record is left.
        if requests[id].staged.is_some() {
            self.writes.push(Lane::Staged, id, 0);
            return;
        }
        let lane = requests.class_of(id).map_or(Lane::Job, Lane::Guest);
        self.writes.push(lane, id, requests[id].piece.range.count as usize * BLOCK);
    }

    /// Returns the write whose turn it is.
    pub fn first(&self) -> Option<(Lane, OpId)> {
        self.writes.first().map(|(lane, id)| (lane, *id))
    }

    /// Returns the bytes that wait in a lane.
    pub fn bytes(&self, lane: Lane) -> usize {
        self.writes.bytes(lane)
    }

    pub fn pop(&mut self) -> Option<OpId> {
        self.writes.pop()
    }

    /// Removes the writes whose client has disconnected. The caller must end them.
    pub fn take_cancelled(&mut self, requests: &Requests) -> Vec<OpId> {
        let cancelled = self.writes.iter().copied().filter(|&id| requests[id].cancelled).collect();
        self.writes.retain(|&id| !requests[id].cancelled);
        cancelled
    }

    /// Forgets all writes, when the session ends.
    pub fn clear(&mut self) {
        self.writes = Lanes::default();
    }
}
