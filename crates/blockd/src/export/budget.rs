//! Limits that keep one NBD client from monopolizing the event loop or the node's memory.
//!
//! **Extent lookups.** Block status requests cost CPU time but no I/O, and one packet can contain thousands
//! of them. Only a few start per event loop iteration and per volume. The others are deferred and served
//! round-robin, first across volumes and then across a volume's connections.
//!
//! **Partial writes.** The buffer for a write is allocated when its header arrives. If such buffers exceed a
//! node-wide limit, the connections that have been silent for longest are closed.

use super::{ConnId, Exports, Phase};
use crate::ring::Ring;
use crate::shard::Tag;
use nbd::{Op, RequestId};
use proto::{BranchId, Span, Time};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

/// Maximum number of lookups started per event loop iteration, over all clients. Each takes up to a
/// millisecond, and heartbeats and other guests' I/O must run in between.
const LOOKUPS: usize = 2;
/// Maximum number of lookups in flight per volume. They may run on another node, which also serves other
/// clients.
const OF_VOLUME: usize = 2;
/// A lookup that is older than this is blocked on something other than CPU, and no longer counts against its
/// volume.
const STUCK: Span = Span::millis(500);

/// The unit of lookup accounting: a branch, and whether the export is read-only. A volume's snapshots share
/// one entry.
pub(super) type Looked = (BranchId, bool);

/// Node-wide accounting of lookups and partial writes.
#[derive(Default)]
pub(super) struct Budget {
    /// Lookups started in the current iteration.
    lookups: usize,
    /// The volumes that have lookups in flight or deferred.
    volumes: BTreeMap<Looked, Lookups>,
    /// The volume that was served last, for round-robin.
    last: Looked,
    /// Total bytes that all connections hold for partial writes.
    awaited: usize,
}

/// The lookups of one volume.
#[derive(Default)]
struct Lookups {
    /// Start times of the lookups in flight, oldest first.
    unanswered: Vec<Time>,
    /// Lookups that have not started, by connection.
    later: BTreeMap<ConnId, VecDeque<(RequestId, Op)>>,
    /// The connection that was served last, for round-robin.
    last: Option<ConnId>,
}

impl Lookups {
    /// Returns the earliest time at which another lookup may start.
    fn free_at(&self) -> Time {
        let nth = self.unanswered.len().checked_sub(OF_VOLUME);
        nth.map_or(Time::ZERO, |nth| self.unanswered[nth] + STUCK)
    }
    fn next(&mut self) -> Option<(ConnId, RequestId, Op)> {
        let id = next_of(&self.later, self.last, |_| true)?;
        let queue = self.later.get_mut(&id)?;
        let (request, op) = queue.pop_front()?;
        if queue.is_empty() {
            self.later.remove(&id);
        }
        self.last = Some(id);
        Some((id, request, op))
    }
}

/// Returns the first key after `last`, wrapping around, whose value satisfies `eligible`.
fn next_of<K: Ord + Copy, V>(all: &BTreeMap<K, V>, last: Option<K>, will: impl Fn(&V) -> bool) -> Option<K> {
    let behind = last.map_or(Unbounded, Excluded);
    all.range((behind, Unbounded)).chain(all).find(|(_, v)| will(v)).map(|(k, _)| *k)
}

impl Budget {
    /// Dequeues the next deferred lookup that may start.
    fn next(&mut self, now: Time) -> Option<(ConnId, RequestId, Op)> {
        let ready = |v: &Lookups| !v.later.is_empty() && v.free_at() <= now;
        self.last = next_of(&self.volumes, Some(self.last), ready)?;
        let found = self.volumes.get_mut(&self.last)?.next();
        self.tidy(self.last);
        found
    }

    fn tidy(&mut self, of: Looked) {
        if self.volumes.get(&of).is_some_and(|v| v.unanswered.is_empty() && v.later.is_empty()) {
            self.volumes.remove(&of);
        }
    }

    /// Records that a lookup was passed to the state machine.
    pub fn begun(&mut self, now: Time, of: Looked) {
        self.lookups += 1;
        self.volumes.entry(of).or_default().unanswered.push(now);
    }

    /// Records the completion of the lookup that started at `started`.
    pub fn answered(&mut self, begun: Time, of: Looked) {
        let v = self.volumes.get_mut(&of).expect("it has begun");
        let at = v.unanswered.iter().position(|t| *t == begun).expect("it was not answered before");
        v.unanswered.remove(at);
        self.tidy(of);
    }
}

impl Exports {
    /// Resets the per-iteration limit and starts deferred lookups.
    pub(super) fn look_up_later(&mut self) {
        self.budget.lookups = 0;
        while self.budget.lookups < LOOKUPS
            && let Some((id, request, op)) = self.budget.next(self.now)
        {
            self.request(id, request, op);
        }
    }

    /// Returns the accounting key if `op` is a lookup on an open export.
    pub(super) fn looked_up(&self, id: ConnId, op: &Op) -> Option<Looked> {
        if !matches!(op, Op::Map { .. } | Op::Changes { .. }) {
            return None;
        }
        let export = self.connections.get(&id)?.export?;
        match &self.exports.get(&export)?.phase {
            Phase::Open(info) => Some((info.branch, info.read_only)),
            // The request will fail without a lookup.
            Phase::Opening | Phase::Broken => None,
        }
    }

    /// Returns `op` if it may start now. A lookup that exceeds a limit is deferred instead.
    pub(super) fn has_room(&mut self, id: ConnId, request: RequestId, op: Op) -> Option<Op> {
        let Some(of) = self.looked_up(id, &op) else { return Some(op) };
        let busy = |v: &Lookups| v.free_at() > self.now || !v.later.is_empty();
        if self.budget.lookups < LOOKUPS && !self.budget.volumes.get(&of).is_some_and(busy) {
            return Some(op);
        }
        let v = self.budget.volumes.entry(of).or_default();
        v.later.entry(id).or_default().push_back((request, op));
        None
    }

    /// Updates the memory that a connection holds for a partial write, and enforces the node-wide limit.
    ///
    /// Closing the connection that has been silent for longest removes stalled clients before merely slow
    /// ones.
    pub(super) fn account(&mut self, ring: &mut Ring<Tag>, id: ConnId) {
        let Some(c) = self.connections.get_mut(&id) else { return };
        let held = c.server.awaited();
        self.budget.awaited = self.budget.awaited + held - std::mem::replace(&mut c.awaited, held);
        while self.budget.awaited > self.limits.awaited {
            let waiting = self.connections.iter().filter(|(_, c)| c.awaited > 0);
            let oldest = waiting.min_by_key(|(id, c)| (c.heard, id.0)).map(|(id, _)| *id);
            let oldest = oldest.expect("somebody holds it");
            self.turn_away("it stopped in the middle of a write, and such clients held too much memory");
            self.drop_connection(ring, oldest);
        }
    }

    /// Releases the memory and the deferred lookups of a closed connection.
    pub(super) fn release(&mut self, id: ConnId, awaited: usize) {
        self.budget.awaited -= awaited;
        self.budget.volumes.retain(|_, v| {
            v.later.remove(&id);
            !v.unanswered.is_empty() || !v.later.is_empty()
        });
    }

    /// Returns when a deferred lookup can start, or `Time::FAR` if there is none.
    pub(super) fn later_wake(&self) -> Time {
        let waiting = self.budget.volumes.values().filter(|v| !v.later.is_empty());
        waiting.map(|v| v.free_at().max(self.now)).min().unwrap_or(Time::FAR)
    }
}
