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
const LOOKUPS_PER_ITERATION: usize = 2;
/// Maximum number of lookups in flight per volume. They may run on another node, which also serves other
/// clients.
const LOOKUPS_PER_VOLUME: usize = 2;
/// A lookup that is older than this is blocked on something other than CPU, and no longer counts against its
/// volume.
const LOOKUP_STALL_TIMEOUT: Span = Span::millis(500);

/// The unit of lookup accounting: a branch, and whether the export is read-only. A volume's snapshots share
/// one entry.
pub(super) type LookupKey = (BranchId, bool);

/// Node-wide accounting of lookups and partial writes.
#[derive(Default)]
pub(super) struct Budget {
    /// Lookups started in the current iteration.
    lookups: usize,
    /// The volumes that have lookups in flight or deferred.
    volumes: BTreeMap<LookupKey, Lookups>,
    /// The volume that was served last, for round-robin.
    last: LookupKey,
    /// Total bytes that all connections hold for partial writes.
    partial_write_bytes: usize,
}

/// The lookups of one volume.
#[derive(Default)]
struct Lookups {
    /// Start times of the lookups in flight, oldest first.
    in_flight: Vec<Time>,
    /// Lookups that have not started, by connection.
    deferred: BTreeMap<ConnId, VecDeque<(RequestId, Op)>>,
    /// The connection that was served last, for round-robin.
    last: Option<ConnId>,
}

impl Lookups {
    /// Returns the earliest time at which another lookup may start.
    fn free_at(&self) -> Time {
        let nth = self.in_flight.len().checked_sub(LOOKUPS_PER_VOLUME);
        nth.map_or(Time::ZERO, |nth| self.in_flight[nth] + LOOKUP_STALL_TIMEOUT)
    }
    fn next(&mut self) -> Option<(ConnId, RequestId, Op)> {
        let id = next_round_robin(&self.deferred, self.last, |_| true)?;
        let queue = self.deferred.get_mut(&id)?;
        let (request, op) = queue.pop_front()?;
        if queue.is_empty() {
            self.deferred.remove(&id);
        }
        self.last = Some(id);
        Some((id, request, op))
    }
}

/// Returns the first key after `last`, wrapping around, whose value satisfies `eligible`.
fn next_round_robin<K: Ord + Copy, V>(
    all: &BTreeMap<K, V>,
    last: Option<K>,
    eligible: impl Fn(&V) -> bool,
) -> Option<K> {
    let after = last.map_or(Unbounded, Excluded);
    all.range((after, Unbounded)).chain(all).find(|(_, volume)| eligible(volume)).map(|(k, _)| *k)
}

impl Budget {
    /// Dequeues the next deferred lookup that may start.
    fn next(&mut self, now: Time) -> Option<(ConnId, RequestId, Op)> {
        let ready = |volume: &Lookups| !volume.deferred.is_empty() && volume.free_at() <= now;
        self.last = next_round_robin(&self.volumes, Some(self.last), ready)?;
        let found = self.volumes.get_mut(&self.last)?.next();
        self.remove_if_idle(self.last);
        found
    }

    fn remove_if_idle(&mut self, key: LookupKey) {
        if self
            .volumes
            .get(&key)
            .is_some_and(|volume| volume.in_flight.is_empty() && volume.deferred.is_empty())
        {
            self.volumes.remove(&key);
        }
    }

    /// Records that a lookup was passed to the state machine.
    pub fn start_lookup(&mut self, now: Time, key: LookupKey) {
        self.lookups += 1;
        self.volumes.entry(key).or_default().in_flight.push(now);
    }

    /// Records the completion of the lookup that started at `started`.
    pub fn finish_lookup(&mut self, started: Time, key: LookupKey) {
        let volume = self.volumes.get_mut(&key).expect("the lookup was started");
        let at = volume.in_flight.iter().position(|t| *t == started).expect("the lookup is in flight");
        volume.in_flight.remove(at);
        self.remove_if_idle(key);
    }
}

impl Exports {
    /// Resets the per-iteration limit and starts deferred lookups.
    pub(super) fn start_deferred_lookups(&mut self) {
        self.budget.lookups = 0;
        while self.budget.lookups < LOOKUPS_PER_ITERATION
            && let Some((id, request, op)) = self.budget.next(self.now)
        {
            self.submit_request(id, request, op);
        }
    }

    /// Returns the accounting key if `op` is a lookup on an open export.
    pub(super) fn lookup_key(&self, id: ConnId, op: &Op) -> Option<LookupKey> {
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
    pub(super) fn admit(&mut self, id: ConnId, request: RequestId, op: Op) -> Option<Op> {
        let Some(key) = self.lookup_key(id, &op) else { return Some(op) };
        let busy = |volume: &Lookups| volume.free_at() > self.now || !volume.deferred.is_empty();
        if self.budget.lookups < LOOKUPS_PER_ITERATION && !self.budget.volumes.get(&key).is_some_and(busy) {
            return Some(op);
        }
        let volume = self.budget.volumes.entry(key).or_default();
        volume.deferred.entry(id).or_default().push_back((request, op));
        None
    }

    /// Updates the memory that a connection holds for a partial write, and enforces the node-wide limit.
    ///
    /// Closing the connection that has been silent for longest removes stalled clients before merely slow
    /// ones.
    pub(super) fn account(&mut self, ring: &mut Ring<Tag>, id: ConnId) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let bytes = connection.server.partial_write_bytes();
        self.budget.partial_write_bytes = self.budget.partial_write_bytes + bytes
            - std::mem::replace(&mut connection.partial_write_bytes, bytes);
        while self.budget.partial_write_bytes > self.limits.partial_write_bytes {
            let waiting =
                self.connections.iter().filter(|(_, connection)| connection.partial_write_bytes > 0);
            let oldest =
                waiting.min_by_key(|(id, connection)| (connection.last_received, id.0)).map(|(id, _)| *id);
            let oldest = oldest.expect("some connection holds a partial write");
            self.reject("it stalled during a write while the memory limit for partial writes was exceeded");
            self.drop_connection(ring, oldest);
        }
    }

    /// Releases the memory and the deferred lookups of a closed connection.
    pub(super) fn release(&mut self, id: ConnId, partial_write_bytes: usize) {
        self.budget.partial_write_bytes -= partial_write_bytes;
        self.budget.volumes.retain(|_, volume| {
            volume.deferred.remove(&id);
            !volume.in_flight.is_empty() || !volume.deferred.is_empty()
        });
    }

    /// Returns when a deferred lookup can start, or `Time::NEVER` if there is none.
    pub(super) fn deferred_wake(&self) -> Time {
        let waiting = self.budget.volumes.values().filter(|volume| !volume.deferred.is_empty());
        waiting.map(|volume| volume.free_at().max(self.now)).min().unwrap_or(Time::NEVER)
    }
}
