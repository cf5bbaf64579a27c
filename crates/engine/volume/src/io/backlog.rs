//! The writes that wait for room on the links to their replicas (`docs/internals/protocol.md#flow-control`).
//!
//! Only the node knows the state of its links, so it releases these writes one at a time with
//! [`Event::SendWrite`](crate::Event::SendWrite). A write in the backlog holds its range lock, but has no version
//! yet. No timeout runs for it, and neither a flush nor a snapshot waits for it.

use super::requests::Requests;
use crate::index::OpId;
use std::collections::VecDeque;

#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    /// Oldest first.
    writes: VecDeque<OpId>,
}

impl Backlog {
    pub fn push(&mut self, id: OpId) {
        self.writes.push_back(id);
    }

    pub fn first(&self) -> Option<OpId> {
        self.writes.front().copied()
    }

    pub fn pop(&mut self) -> Option<OpId> {
        self.writes.pop_front()
    }

    /// Removes the writes whose client has disconnected. The caller must end them.
    pub fn take_cancelled(&mut self, requests: &Requests) -> Vec<OpId> {
        let cancelled = self.writes.iter().copied().filter(|&id| requests[id].cancelled).collect();
        self.writes.retain(|&id| !requests[id].cancelled);
        cancelled
    }

    /// Forgets all writes, when the session ends.
    pub fn clear(&mut self) {
        self.writes.clear();
    }
}
