//! Erases the replicas that metad has ordered to be deleted, in bounded steps. metad decides whether that is
//! safe; this module only makes the deletion atomic and durable.
//!
//! A replica's record is stored in a *slot*, and its data in *layers* of up to 64 KiB. Each replica goes
//! through these stages:
//!
//! 1. An order names it by branch, chunk and *incarnation*, so a later replica of the same chunk is not
//!    affected.
//! 2. It becomes invisible to requests, and a journal entry that empties its slot is queued.
//! 3. Once that entry is flushed, its layers are freed (*purged*). If a crash interrupts that, the mount
//!    frees the rest, because their slot holds no replica.
//! 4. The order is confirmed after its last replica has been purged.
//!
//! # Invariants
//!
//! - The slot is not reused before the last layer is freed. The table log names a layer's replica by its
//!   slot, so a mount would give the remaining layers to the new replica.
//! - An order deletes further replicas only while few layers await their purge. A mount must log their
//!   removal in one round.

use crate::context::{Context, Phase};
use crate::event::Effect;
use crate::ids::ReplicaIndex;
use crate::store::Store;
use proto::control::StoredReplica;
use proto::work::Unit;
use proto::{Set, Span, Time};
use std::collections::VecDeque;

/// The layers that one step frees, and the most replicas of orders that it looks up.
const STEP: usize = 256;
const STEP_INTERVAL: Span = Span::micros(500);
/// Orders pause while the deleted replicas have this many layers.
const UNPURGED_LAYERS_MAX: usize = 4096;

/// One order of metad.
struct Order {
    replicas: Vec<StoredReplica>,
    /// The first of `replicas` that may still exist.
    next: usize,
    /// The order is confirmed when this many replicas have been purged since the mount. It is set when `next`
    /// reaches the end.
    ticket: usize,
}

/// A replica that requests no longer find.
struct Deleted {
    replica: ReplicaIndex,
    /// The number of its layers when it was deleted.
    layers: usize,
    /// The logical extent at which the purge continues.
    next_extent: u32,
}

/// The orders and deletions in progress.
#[derive(Default)]
pub(crate) struct Deleter {
    orders: VecDeque<Order>,
    /// The replicas that `orders` have yet to delete.
    condemned: Set<StoredReplica>,
    /// The orders that wait only for the purge.
    unconfirmed: VecDeque<Order>,
    /// In journal order.
    deleted: VecDeque<Deleted>,
    /// The batches of the leading elements of `deleted`, whose entries have been applied.
    applied: VecDeque<u64>,
    /// The sum of the `layers` in `deleted`.
    unpurged_layers: usize,
    /// The number of replicas purged since the mount.
    purged: usize,
    next_step: Time,
}

impl Deleter {
    pub fn is_idle(&self) -> bool {
        self.orders.is_empty() && self.deleted.is_empty()
    }

    /// Accepts an order, unless it repeats one that is in progress.
    pub fn add_order(&mut self, now: Time, replicas: Vec<StoredReplica>) {
        Unit::Chunk.count(replicas.len());
        if self.is_idle() {
            self.next_step = now;
        }
        if self.orders.iter().chain(&self.unconfirmed).all(|order| order.replicas != replicas) {
            self.condemned.extend(replicas.iter().copied());
            self.orders.push_back(Order { replicas, next: 0, ticket: 0 });
        }
    }

    /// Returns true if an accepted order has yet to delete this existing replica.
    pub fn is_condemned(&self, replica: &StoredReplica) -> bool {
        self.condemned.contains(replica)
    }

    /// Records that the entry which deletes a replica has been queued.
    pub fn on_queued(&mut self, cx: &Context, replica: ReplicaIndex) {
        let layers = cx.disk().records.replica(replica).index.entry_count();
        self.unpurged_layers += layers;
        self.deleted.push_back(Deleted { replica, layers, next_extent: 0 });
    }

    /// Records that batch `seq` has applied the next of those entries.
    pub fn on_applied(&mut self, cx: &mut Context, seq: u64) {
        self.applied.push_back(seq);
        cx.flusher.request();
    }

    pub fn deadline(&self, cx: &Context) -> Time {
        let has_work = self.can_delete(cx) || self.can_purge(cx);
        if has_work && cx.phase == Phase::Running { self.next_step } else { Time::NEVER }
    }

    fn can_delete(&self, cx: &Context) -> bool {
        !self.orders.is_empty() && self.unpurged_layers < UNPURGED_LAYERS_MAX && cx.room_for_records() > 0
    }

    /// Returns true if the layers of the first deleted replica may be freed now.
    fn can_purge(&self, cx: &Context) -> bool {
        let disk = cx.disk();
        let Some(&deleted_in) = self.applied.front() else { return false };

        // Until its entry is flushed, a power loss can bring the replica back.
        let is_durable = deleted_in <= disk.journal.flushed();

        // Each freed layer adds a record to the next checkpoint, and guests' writes wait if that grows too
        // large.
        is_durable && !disk.is_checkpoint_overdue()
    }

    /// Advances the first order by one replica, and returns that replica if it exists.
    fn take_next(&mut self, cx: &Context) -> Option<ReplicaIndex> {
        let order = self.orders.front_mut()?;
        let Some(held) = order.replicas.get(order.next) else {
            // An earlier order may have deleted some of the replicas, and that may not be durable yet.
            order.ticket = self.purged + self.deleted.len();
            self.unconfirmed.extend(self.orders.pop_front());
            return None;
        };

        self.condemned.remove(held);
        order.next += 1;
        cx.disk().records.find_replica(held.branch, held.chunk, held.incarnation)
    }

    /// Frees one entry of the first deleted replica, or the replica itself if none is left.
    fn purge_next(&mut self, cx: &mut Context) {
        let disk = cx.disk_mut();
        let first = self.deleted.front_mut().expect("an applied deletion was queued before");
        let next = disk.records.replica(first.replica).index.range(first.next_extent, u32::MAX).next();
        if let Some((extent, layer)) = next {
            first.next_extent = extent;
            if layer.is_marker() {
                disk.unlink(extent, layer);
            } else {
                disk.free_layer(layer);
            }
        } else {
            disk.records.remove_purged(first.replica);
            self.unpurged_layers -= first.layers;
            self.purged += 1;
            self.deleted.pop_front();
            self.applied.pop_front();
        }
    }

    /// Asserts that exactly the deleted replicas await their purge.
    pub fn check(&self, cx: &Context) {
        let records = &cx.disk().records;
        let mut listed = Vec::from_iter(self.deleted.iter().map(|deleted| deleted.replica));
        listed.sort_unstable();
        let dead = records.replicas().map(|(index, _)| index).filter(|index| !records.is_live(*index));
        assert!(dead.eq(listed), "the deleted replicas are not those that will be purged");
    }
}

impl Store {
    /// Runs one step if it is due, and confirms the finished orders.
    pub(crate) fn advance_deletions(&mut self) {
        if self.cx.now < self.deleter.deadline(&self.cx) {
            return;
        }
        let mut remaining = STEP;
        while remaining > 0 {
            if self.deleter.can_purge(&self.cx) {
                self.deleter.purge_next(&mut self.cx);
            } else if !self.deleter.can_delete(&self.cx) {
                break;
            } else if let Some(replica) = self.deleter.take_next(&self.cx) {
                self.delete_replica(replica);
            }
            remaining -= 1;
        }

        let Deleter { unconfirmed, purged, next_step, .. } = &mut self.deleter;
        // A shorter step waits for the drive anyway.
        if remaining == 0 {
            *next_step = self.cx.now + STEP_INTERVAL;
        }

        while let Some(order) = unconfirmed.pop_front_if(|order| order.ticket <= *purged) {
            self.cx.emit(Effect::Deleted { replicas: order.replicas });
        }
    }
}
