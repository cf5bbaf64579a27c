//! Builds, queues and cancels journal entries on behalf of all parts of the store.
//!
//! An *entry* describes one change. Most concern a *layer*, the blocks that one generation (the writes
//! between two snapshots) has in one 64 KiB extent of a replica:
//!
//! | Entry | Effect |
//! | --- | --- |
//! | Write, zero, fetch | Sets blocks, for a guest's write, a guest's discard or a resync |
//! | Large write | Replaces a whole layer with one in a new *home*, a free extent of the drive |
//! | Drop | Frees layers |
//! | Merge | Passes the blocks of layers to a newer generation |
//! | Slot | Replaces a record: a branch, a replica, or a bitmap such as that of the *zero markers* (entirely discarded extents) |
//!
//! An entry takes effect when it is *applied*, after its batch has been written. Until then, its layer may be
//! only *reserved*.
//!
//! Queuing an entry fixes its position in the journal. A crash always leaves a prefix of the journal, so
//! callers rely on the order of these calls: an entry can never survive without the entries queued before it.

use crate::context::Context;
use crate::event::{Effect, Source};
use crate::format::entry::{self, DROP_EXTENTS, FLAG_LARGE, FLAG_LAYER, KIND_FETCH};
use crate::ids::{LayerId, ReplicaIndex, SlotIndex};
use crate::space::markers::group_by_window;
use crate::table::Allocation;
use crate::write::intake::{Blocked, BlockedRequest, ExtentRange, LargeWrite, Obstacle};
use crate::write::op::{Completion, MarkerChange, MarkerOrigin, Op};
use proto::bugs::Bug;
use proto::limits::{BLOCK, EXTENT};
use proto::record::{KIND_WRITE, KIND_ZERO, RawRecord};
use proto::{BlockRange, BranchId, Generation, Payload, Record, Refusal, Version};
use std::collections::BTreeMap;

/// Whether a layer is in the chain of its extent, where reads and other writes find it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    InChain,
    Unlinked,
}

impl Context {
    /// Returns the reason why a write, discard or fetch for these extents of a branch must wait, if there is
    /// one.
    pub fn obstacle(&self, branch: BranchId, range: &ExtentRange) -> Option<Obstacle> {
        // A crash could otherwise keep an acknowledged write, but not the epoch under which it was sent.
        if self.backlog.has_new_epoch(branch) {
            return Some(Obstacle::NewEpoch);
        }

        // The holder of a lock will replace or free the layer that this request would use.
        if self.intake.conflicts(range) {
            return Some(Obstacle::Conflict);
        }
        None
    }

    /// Creates an operation on a replica's blocks, and registers it as a pending write to `layer`. The
    /// caller sets the completion action and then queues the operation.
    pub fn data_op(
        &mut self,
        source: Source,
        mut raw: RawRecord,
        payload: Option<Payload>,
        replica: ReplicaIndex,
        layer: LayerId,
    ) -> Op {
        if layer.is_some() {
            // An entry never names an existing layer by its number, because the cleaner changes those numbers
            // without a journal entry. Only the new home of a large write is recorded.
            if raw.flags == FLAG_LARGE {
                raw.physical_extent = (layer.0 + 1).into();
            } else {
                raw.flags = FLAG_LAYER;
            }
            self.intake.add_pending_write(layer);
        }

        // The pages are taken only when the batch is sealed. They count as used from now on, so that later
        // admissions cannot promise them again.
        let op = Op { payload, replica, layer, source, ..Op::new(raw, self.intake.enter_period()) };
        self.disk_mut().promised_pages += op.promised_pages();
        op
    }

    /// Queues a data operation. During a resync, a session's write also protects its blocks from being
    /// overwritten by older fetched data.
    pub fn queue_data(&mut self, op: Op) {
        assert!(op.is_data(), "the operation would not be cancelled when its connection closes");
        debug_assert_eq!(
            op.payload.as_ref().map_or(0, |payload| payload.blocks()),
            if op.is_large() { EXTENT / BLOCK } else { op.blocks() },
            "the later entries of the batch would get the wrong pages"
        );

        // A replay skips the entries of a replica whose record has not survived.
        self.queue_record_before_data(op.replica);

        if let Some(attempt) = &mut self.disk_mut().records.replica_mut(op.replica).attempt
            && op.generation() >= attempt.generation
            && let Some(range) = written_by_session(&op)
        {
            attempt.written.insert(range.first, range.count);
        }

        self.intake.push(op);
    }

    /// Creates an operation that journals the current content of a record slot. The caller must queue it.
    pub fn slot_op(&mut self, branch: BranchId, slot: SlotIndex) -> Op {
        let image = Box::new(self.disk().records.content(slot).encode());
        Op { slot: Some(image), ..Op::new(entry::slot(branch, slot.0), self.intake.enter_period()) }
    }

    /// Queues an entry with the current content of a record slot.
    pub fn queue_slot(&mut self, branch: BranchId, slot: SlotIndex, completion: Completion) {
        let op = self.slot_op(branch, slot);
        self.intake.push(Op { completion, ..op });
    }

    /// Locks `extents` and queues an entry that frees them in one generation. They must lie within
    /// `DROP_EXTENTS` of each other. Returns false and does nothing if any extent in between is locked.
    pub fn queue_drop(
        &mut self,
        replica: ReplicaIndex,
        generation: Generation,
        extents: &[u32],
        completion: Completion,
    ) -> bool {
        let range =
            ExtentRange { dropped_generation: Some(generation), ..ExtentRange::spanning(replica, extents) };
        if self.intake.conflicts(&range) {
            return false;
        }

        // The entry frees whichever layers the generation has when it is applied. The lock keeps new writes
        // out of them until then.
        let raw = entry::drop_extents(
            &self.disk().extent_key(replica, range.first, generation),
            &bitmap_of(extents, range.first),
        );
        let lock = Some(self.intake.lock(range));
        let op = Op { replica, lock, completion, ..Op::new(raw, self.intake.enter_period()) };
        self.intake.push(op);
        true
    }

    /// Locks `extents` and queues an entry that merges their layers of generation `source` into those of
    /// `target`. They must lie within `DROP_EXTENTS` of each other, and no other operation may involve them.
    pub fn queue_merge(
        &mut self,
        replica: ReplicaIndex,
        source: Generation,
        target: Generation,
        extents: &[u32],
    ) {
        assert!(source < target, "a mount would reject a merge that is not into a newer generation");

        let range = ExtentRange::spanning(replica, extents);
        let raw = entry::merge(
            &self.disk().extent_key(replica, range.first, target),
            source,
            &bitmap_of(extents, range.first),
        );
        let lock = Some(self.intake.lock(range));
        let op = Op {
            replica,
            lock,
            completion: Completion::Collected,
            ..Op::new(raw, self.intake.enter_period())
        };
        self.intake.push(op);
    }

    /// Sets zero markers, or raises the version of existing ones. The caller must have checked
    /// `Allocator::can_add_markers`.
    pub fn set_markers(
        &mut self,
        replica: ReplicaIndex,
        generation: Generation,
        extents: &[u32],
        version: Version,
        origin: MarkerOrigin,
    ) {
        for (window, bits) in group_by_window(extents) {
            let slot = self.disk_mut().records.set_markers(replica, generation, window, &bits, version);
            let change = MarkerChange { replica, generation, window, bits, version: Some(version), origin };
            self.queue_markers(slot, change);
        }
    }

    /// Clears the zero markers of those `extents` that have one.
    pub fn clear_markers(&mut self, replica: ReplicaIndex, generation: Generation, extents: &[u32]) {
        for (window, bits) in group_by_window(extents) {
            if let Some(slot) = self.disk_mut().records.clear_markers(replica, generation, window, &bits) {
                let change = MarkerChange {
                    replica,
                    generation,
                    window,
                    bits,
                    version: None,
                    origin: MarkerOrigin::NewZeroes,
                };
                self.queue_markers(slot, change);
            }
        }
    }

    /// Clears zero markers of several generations, given as pairs of generation and logical extent.
    pub fn clear_marker_list(&mut self, replica: ReplicaIndex, markers: &[(Generation, u32)]) {
        let mut by_generation: BTreeMap<Generation, Vec<u32>> = BTreeMap::new();
        for (generation, extent) in markers {
            by_generation.entry(*generation).or_default().push(*extent);
        }
        for (generation, extents) in by_generation {
            self.clear_markers(replica, generation, &extents);
        }
    }

    fn queue_markers(&mut self, slot: SlotIndex, change: MarkerChange) {
        self.queue_record_before_data(change.replica);

        // The records have the change already, but the table gets it only when the entry is applied. The
        // count tells background work not to rely on the table's markers meanwhile.
        let replica = self.disk_mut().records.replica_mut(change.replica);
        replica.pending_marker_changes += 1;
        let branch = replica.record.branch;
        let op = self.slot_op(branch, slot);
        self.intake.push(Op { markers: Some(Box::new(change)), ..op });
    }

    /// Locks the logical extent, and adds a write of a whole extent of data to the reserved `layer`.
    pub fn add_large_write(
        &mut self,
        source: Source,
        layer: LayerId,
        record: &Record,
        payload: Payload,
        completion: Completion,
    ) {
        assert!(layer.is_plain(), "only a plain home is an extent to write to");
        assert_eq!(payload.len(), EXTENT, "the data must fill its home, and must not reach the next one");

        let replica = self.disk().table.get(layer).replica;
        let raw = RawRecord { flags: FLAG_LARGE, ..RawRecord::from_record(record) };
        let op = self.data_op(source, raw, Some(payload), replica, layer);

        // The entry has no place in the journal until a batch has room. Without the lock, a later write to
        // the extent could get there first, and would be freed with the layer that this one replaces.
        let range = ExtentRange::single(replica, record.range.extent());
        let lock = if Bug::LateLargeEntry.fires() { None } else { Some(self.intake.lock(range)) };
        let epoch = self.disk().records.branch_of(replica).record.epoch;
        self.intake.add_large(Op { completion, lock, ..op }, epoch);
    }

    /// Queues as many of the waiting large writes as the next batch can take.
    pub fn queue_large_writes(&mut self) {
        // The epoch needs no second check, because a new epoch would have cancelled the write.
        while let Some(op) = self.intake.take_large() {
            self.queue_data(op);
        }
    }

    /// Cancels the matching large writes that have no position in the journal yet.
    pub fn cancel_large(&mut self, matches: impl Fn(&LargeWrite) -> bool) {
        for large in self.intake.remove_large(matches) {
            self.cancel(&large.op);
        }
    }

    /// Cancels an operation that is not part of a batch. A cancelled fetch is reported, because the node
    /// counts its fetches in flight.
    pub fn cancel(&mut self, op: &Op) {
        if let Completion::Fetched { token, .. } = op.completion {
            self.emit(Effect::FetchApplied { token, result: Err(Refusal::ResyncAborted) });
        }

        // The operation will never reach `Store::apply`, which otherwise releases all of these.
        self.disk_mut().promised_pages -= op.promised_pages();
        self.intake.leave_period(op.period);
        self.intake.unlock(op.lock);
        self.intake.on_ended(op);
        if op.layer.is_some() {
            // The layer of a large write enters its chain only when the write is applied.
            let place = if op.is_large() { Place::Unlinked } else { Place::InChain };
            self.end_pending_write(op.layer, place);
        }
        self.release_zeroed(op);
    }

    /// Cancels the blocked requests that match.
    pub fn cancel_blocked(&mut self, matches: impl Fn(&Blocked) -> bool) {
        for blocked in self.intake.remove_blocked(matches) {
            if let BlockedRequest::Fetch(fetched) = blocked.request {
                self.emit(Effect::FetchApplied { token: fetched.token, result: Err(Refusal::ResyncAborted) });
            }
        }
    }

    /// Ends a discard's pending writes to the layers in its range.
    pub fn release_zeroed(&mut self, op: &Op) {
        for layer in op.zeroed.iter().flatten() {
            self.end_pending_write(*layer, Place::InChain);
        }
    }

    /// Ends a pending write. If the layer is still only reserved and no other operation needs it, it is
    /// freed.
    fn end_pending_write(&mut self, layer: LayerId, place: Place) {
        let was_last = self.intake.remove_pending_write(layer);
        let disk = self.disk_mut();

        // A reserved layer has never had an applied write, so it holds no data.
        if was_last && disk.table.get(layer).allocation == Allocation::Reserved {
            if place == Place::InChain {
                disk.unlink(disk.table.get(layer).extent.into(), layer);
            }
            disk.unreserve(layer);
        }
    }
}

/// Returns the blocks that a data operation changes, unless it comes from a resync or from a merge.
fn written_by_session(op: &Op) -> Option<BlockRange> {
    let range = entry::range_of(&op.raw);
    match (op.raw.kind, &op.completion) {
        // A fetch of a whole extent is journaled as a write, so the kind alone does not identify the sender.
        (_, Completion::Fetched { .. }) => None,
        (KIND_WRITE | KIND_ZERO, _) => Some(range),
        // The session marks consecutive blocks as lost. The entry's range is their whole extent.
        (KIND_FETCH, Completion::Ack { .. }) => {
            let mask = entry::placeholders(&op.raw);
            Some(BlockRange::new(range.first + mask.trailing_zeros(), mask.count_ones()))
        }
        _ => None,
    }
}

/// Returns the bitmap with which a drop or merge entry selects `extents`, counted from `first`.
fn bitmap_of(extents: &[u32], first: u32) -> [u32; 16] {
    let mut bits = [0; 16];
    for offset in extents.iter().map(|extent| extent - first) {
        assert!(offset < DROP_EXTENTS, "the extents are too far apart for one entry");
        bits[(offset / 32) as usize] |= 1 << (offset % 32);
    }
    bits
}
