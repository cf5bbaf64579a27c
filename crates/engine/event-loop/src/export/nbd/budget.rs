//! Limits that keep one NBD client from monopolizing the event loop or the node's memory.
//!
//! The NBD front end asks here before it starts a request, and after each receive. A [`LookupKey`] stands for one
//! volume, or for all its snapshots.
//!
//! **Extent lookups.** A block status request is a lookup in the in-memory tables of a replica, on this node
//! or another. It reads no drive but costs CPU time, and one packet can contain thousands of them. Lookups
//! are limited per event loop iteration and per [`LookupKey`]. The excess is deferred and served round-robin,
//! first across keys and then across a key's connections.
//!
//! **Partial writes.** The buffer for a write is allocated when its header arrives. If such buffers exceed the
//! shard's limit, the connections that have been silent for longest are closed.

use super::Nbd;
use crate::export::front_end::Context;
use crate::export::requester::LookupKey;
use crate::ring::tag::ConnId;
use nbd::{Op, RequestId};
use proto::{Span, Time};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

/// Maximum number of lookups started per event loop iteration, over all clients. Each takes up to a
/// millisecond, and heartbeats and other guests' I/O must run in between.
const LOOKUPS_PER_ITERATION: usize = 2;
/// Maximum number of lookups in flight per [`LookupKey`]. They may run on another node, which also serves
/// other clients. The limit is soft: lookups older than [`LOOKUP_STALL_TIMEOUT`] do not count.
const LOOKUPS_PER_KEY: usize = 2;
/// A lookup that is older than this is blocked on something other than CPU, and no longer counts against
/// [`LOOKUPS_PER_KEY`].
const LOOKUP_STALL_TIMEOUT: Span = Span::millis(500);

/// A shard's accounting of lookups and partial writes.
#[derive(Default)]
pub(super) struct Budget {
    /// Lookups started in the current iteration.
    lookups: usize,
    /// The keys that have lookups in flight or deferred.
    by_key: BTreeMap<LookupKey, Lookups>,
    /// The key that was served last, for round-robin.
    last: LookupKey,
    /// Total bytes that all connections hold for partial writes.
    partial_write_bytes: usize,
}

/// The lookups of one [`LookupKey`].
#[derive(Default)]
struct Lookups {
    /// Start times of the lookups in flight, oldest first.
    in_flight: Vec<Time>,
    /// Lookups that have not started, by connection. Each queue is bounded, because the NBD server stops
    /// reading from a connection that has [`proto::limits::EXPORT_CREDIT_REQUESTS`] unanswered requests.
    deferred: BTreeMap<ConnId, VecDeque<(RequestId, Op)>>,
    /// The connection that was served last, for round-robin.
    last: Option<ConnId>,
}

impl Lookups {
    /// Returns the earliest time at which another lookup may start.
    fn free_at(&self) -> Time {
        // If the limit is reached, a lookup may start once this one counts as stalled.
        let nth = self.in_flight.len().checked_sub(LOOKUPS_PER_KEY);
        nth.map_or(Time::ZERO, |nth| self.in_flight[nth] + LOOKUP_STALL_TIMEOUT)
    }

    /// Dequeues a deferred lookup of the connection whose turn it is.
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
    all.range((after, Unbounded)).chain(all).find(|(_, value)| eligible(value)).map(|(key, _)| *key)
}

impl Budget {
    /// Dequeues the next deferred lookup that may start.
    fn next(&mut self, now: Time) -> Option<(ConnId, RequestId, Op)> {
        let ready = |lookups: &Lookups| !lookups.deferred.is_empty() && lookups.free_at() <= now;
        self.last = next_round_robin(&self.by_key, Some(self.last), ready)?;
        let found = self.by_key.get_mut(&self.last)?.next();
        self.remove_if_idle(self.last);
        found
    }

    fn remove_if_idle(&mut self, key: LookupKey) {
        if self
            .by_key
            .get(&key)
            .is_some_and(|lookups| lookups.in_flight.is_empty() && lookups.deferred.is_empty())
        {
            self.by_key.remove(&key);
        }
    }

    /// Charges a lookup to both limits when it is passed to [`node::Node`], the state machine that serves
    /// guest I/O.
    pub fn start_lookup(&mut self, now: Time, key: LookupKey) {
        self.lookups += 1;
        self.by_key.entry(key).or_default().in_flight.push(now);
    }

    /// Records the completion of the lookup that started at `started`.
    pub fn finish_lookup(&mut self, started: Time, key: LookupKey) {
        let lookups = self.by_key.get_mut(&key).expect("the lookup was started");
        let at = lookups.in_flight.iter().position(|t| *t == started).expect("the lookup is in flight");
        lookups.in_flight.remove(at);
        self.remove_if_idle(key);
    }
}

impl Nbd {
    /// Resets the per-iteration limit and starts deferred lookups.
    pub(super) fn start_deferred_lookups(&mut self, cx: &mut Context) {
        self.budget.lookups = 0;
        while self.budget.lookups < LOOKUPS_PER_ITERATION
            && let Some((id, request, op)) = self.budget.next(self.now)
        {
            self.submit_request(cx, id, request, op);
        }
    }

    /// Returns the accounting key if `op` is a lookup on an open export.
    pub(super) fn lookup_key(&self, cx: &Context, id: ConnId, op: &Op) -> Option<LookupKey> {
        if !matches!(op, Op::Map { .. } | Op::Changes { .. }) {
            return None;
        }
        // On a broken export, the request will fail without a lookup.
        let info = cx.hub.info(self.connections.get(&id)?.export?)?;
        Some((info.branch, info.read_only))
    }

    /// Returns `op` if it may start now. A lookup that exceeds a limit is deferred instead.
    ///
    /// This only checks the limits. The caller must pass `op` to `submit_request`, which charges it, before
    /// admitting another.
    pub(super) fn admit_lookup(
        &mut self,
        cx: &Context,
        id: ConnId,
        request: RequestId,
        op: Op,
    ) -> Option<Op> {
        let Some(key) = self.lookup_key(cx, id, &op) else { return Some(op) };
        let busy = |lookups: &Lookups| lookups.free_at() > self.now || !lookups.deferred.is_empty();
        if self.budget.lookups < LOOKUPS_PER_ITERATION && !self.budget.by_key.get(&key).is_some_and(busy) {
            return Some(op);
        }

        let lookups = self.budget.by_key.entry(key).or_default();
        lookups.deferred.entry(id).or_default().push_back((request, op));
        None
    }

    /// Updates the memory that a connection holds for a partial write, and enforces the shard's limit.
    ///
    /// Closing the connection that has been silent for longest removes stalled clients before merely slow
    /// ones.
    pub(super) fn account_partial_write(&mut self, cx: &mut Context, id: ConnId) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let bytes = connection.server.partial_write_bytes();
        self.budget.partial_write_bytes -= connection.partial_write_bytes;
        self.budget.partial_write_bytes += bytes;
        connection.partial_write_bytes = bytes;

        while self.budget.partial_write_bytes > self.limits.partial_write_bytes {
            let waiting =
                self.connections.iter().filter(|(_, connection)| connection.partial_write_bytes > 0);
            let oldest =
                waiting.min_by_key(|(id, connection)| (connection.last_received, id.0)).map(|(id, _)| *id);
            let oldest = oldest.expect("some connection holds a partial write");
            self.log_rejection(
                "it stalled during a write while the memory limit for partial writes was exceeded",
            );
            self.evict(cx, oldest);
        }
    }

    /// Releases the memory and the deferred lookups of a closed connection.
    pub(super) fn release_budget(&mut self, id: ConnId, partial_write_bytes: usize) {
        self.budget.partial_write_bytes -= partial_write_bytes;
        self.budget.by_key.retain(|_, lookups| {
            lookups.deferred.remove(&id);
            !lookups.in_flight.is_empty() || !lookups.deferred.is_empty()
        });
    }

    /// Returns when a deferred lookup can start, or `Time::NEVER` if there is none.
    pub(super) fn deferred_wake(&self) -> Time {
        let waiting = self.budget.by_key.values().filter(|lookups| !lookups.deferred.is_empty());
        waiting.map(|lookups| lookups.free_at().max(self.now)).min().unwrap_or(Time::NEVER)
    }
}
