//! Applies journaled operations to the overlay and the extent table, which makes them visible to reads.
//!
//! [`crate::recovery::replay`] must reach the same state from the same entries. Applying an operation can also
//! make older extents obsolete, so it schedules them for the garbage collector and the reclaimer.

use crate::format::entry::{FetchMasks, KIND_DROP, KIND_FETCH, KIND_SLOT, version_of};
use crate::format::page::States;
use crate::ids::{BlockRef, PhysicalExtent, ReplicaIndex, SlotIndex, blocks_in};
use crate::journal::overlay::{Block, Content, Writeback};
use crate::space::markers::extents_in_window;
use crate::space::table::{Allocation, MarkerState};
use crate::state::Disk;
use crate::store::Store;
use crate::write::op::{MarkerChange, Op};
use proto::Version;
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::BlockState;
use proto::record::{KIND_WRITE, KIND_ZERO};

impl Store {
    /// Applies one operation of batch `seq`, whose payload starts at journal position `position`.
    pub(super) fn apply(&mut self, op: &mut Op, seq: u64, position: u64) {
        match op.raw.kind {
            KIND_WRITE if op.is_large() => self.apply_large_write(op, seq),
            KIND_WRITE => self.apply_small_write(op, seq, position),
            KIND_ZERO => self.apply_zero(op, seq),
            KIND_FETCH if op.physical.is_some() => self.apply_fetch(op, seq, position),
            KIND_DROP => {
                for extent in op.dropped_extents() {
                    let physical = self.cx.disk().find(op.replica, extent, op.generation());
                    self.free_extent(physical.expect("the drop has locked the extent"), seq);
                }
            }
            KIND_SLOT => {
                if op.replica != ReplicaIndex::NONE {
                    self.apply_deletion(op.replica, seq);
                }
                if let Some(change) = op.markers.take() {
                    self.apply_markers(&change, seq);
                }
                let image = op.slot.take().expect("a slot entry has content");
                let slot = SlotIndex(op.raw.physical_extent.get() - 1);
                self.cx.disk_mut().records.on_slot_applied(seq, slot, image);
            }
            _ => {}
        }
        if op.physical.is_some() {
            self.cx.intake.remove_pending_write(op.physical);
        }
        self.cx.release_zeroed(op);
        self.cx.intake.unlock(op.lock);
        self.cx.intake.leave_period(op.period);
    }

    fn apply_small_write(&mut self, op: &Op, seq: u64, position: u64) {
        let first = op.raw.first.get() % BLOCKS_PER_EXTENT;
        let blocks = first..first + op.raw.count.get();
        if Bug::SupersedeSealed.is_enabled() {
            evict_older_generations(self.cx.disk_mut(), op.physical, blocks.clone(), seq);
        }
        let disk = self.cx.disk_mut();
        // Overwriting this generation's own data hides nothing new. After a snapshot most writes soon are of
        // that kind, and checking the older generations for each of them cost a tenth of the write rate.
        let had_data =
            |block| disk.lookup_in(op.physical, block).is_some_and(|old| old.state == BlockState::Data);
        let hides_more = disk.table.get(op.physical).older.is_some() && !blocks.clone().all(had_data);
        let version = version_of(&op.raw);
        disk.table.allocate(op.physical, seq);
        disk.raise_version(op.physical, version);
        for (index, block) in blocks.enumerate() {
            let (checksum, position) = (op.raw.checksums[index].get(), position + index as u64);
            disk.insert_block(
                op.physical,
                Block { checksum, position, ..Block::new(block, Content::Data, seq, version) },
            );
        }
        if hides_more {
            self.recheck_older(op.physical);
        }
    }

    /// Replaces the generation's physical extent with the one that the large write has filled.
    fn apply_large_write(&mut self, op: &Op, seq: u64) {
        let cx = &mut self.cx;
        if let Some(old) = cx.disk().find(op.replica, op.raw.first.get() / BLOCKS_PER_EXTENT, op.generation())
        {
            if cx.disk().table.get(old).allocation == Allocation::Reserved || cx.intake.has_pending_write(old)
            {
                assert!(
                    Bug::LateLargeEntry.is_enabled(),
                    "a newer write was admitted to an extent that a large write has locked"
                );
                return cx.disk_mut().table.unreserve(op.physical);
            }
            self.free_extent(old, seq);
        }
        let disk = self.cx.disk_mut();
        disk.table.allocate(op.physical, seq);
        let entry = disk.table.get_mut(op.physical);
        entry.states = States::ALL_DATA;
        entry.checksums = op.raw.checksums.map(|checksum| checksum.get());
        entry.set_version(version_of(&op.raw));
        disk.link(op.physical);
        self.recheck_older(op.physical);
    }

    fn apply_zero(&mut self, op: &Op, seq: u64) {
        let (first, end) = (op.raw.first.get(), op.raw.first.get() + op.raw.count.get());
        let version = version_of(&op.raw);
        let extent_version = self.version_after_discard(version);
        let disk = self.cx.disk();
        // An extent that a later write has reserved is not affected.
        let affected: Vec<(u32, PhysicalExtent)> = (disk.records.replica(op.replica).index)
            .range(first / BLOCKS_PER_EXTENT, end.div_ceil(BLOCKS_PER_EXTENT))
            .filter_map(|(extent, _)| Some((extent, disk.find(op.replica, extent, op.generation())?)))
            .filter(|(_, physical)| {
                *physical == op.physical || disk.table.get(*physical).allocation != Allocation::Reserved
            })
            .collect();
        for (extent, physical) in affected {
            let base = extent * BLOCKS_PER_EXTENT;
            self.cx.disk_mut().table.allocate(physical, seq);
            self.cx.disk_mut().raise_version(physical, extent_version);
            for block in first.saturating_sub(base)..(end - base).min(BLOCKS_PER_EXTENT) {
                self.cx.disk_mut().insert_block(physical, Block::new(block, Content::Zero, seq, version));
                self.cx.flusher.add_dataless(BlockRef { seq, physical, block });
            }
            self.recheck_older(physical);
        }
    }

    /// A discard must raise the versions of its extents, because a fence report selects extents by version.
    /// The seeded bug `forget_discards` omits that.
    fn version_after_discard(&self, version: Version) -> Version {
        if Bug::ForgetDiscards.fires() { Version::ZERO } else { version }
    }

    fn apply_fetch(&mut self, op: &Op, seq: u64, mut position: u64) {
        let (physical, masks, version) = (op.physical, FetchMasks::of(&op.raw), version_of(&op.raw));
        let skip_newer = Bug::ReplayFetchOverNewer.is_enabled();
        let disk = self.cx.disk.as_mut().expect("the drive is mounted");
        disk.table.allocate(physical, seq);
        disk.note_version(physical, version);
        let dirty = disk.overlay.get_or_insert(physical, disk.table.get(physical).version());
        dirty.version = if masks.covers_extent() { version } else { dirty.version.max(version) };
        let skipped = if skip_newer { written_during_attempt(disk, op) } else { 0 };
        for block in blocks_in(masks.all()) {
            let is_in = |mask: u16| mask >> block & 1 == 1;
            let content = match () {
                () if is_in(masks.data) => Content::Data,
                () if is_in(masks.zero) => Content::Zero,
                () if is_in(masks.bad) => Content::Bad,
                () => Content::Absent,
            };
            if !is_in(skipped) {
                let mut new = Block::new(block, content, seq, version);
                new.checksum = op.raw.checksums[block as usize].get();
                if content == Content::Data {
                    new.position = position;
                } else {
                    self.cx.flusher.add_dataless(BlockRef { seq, physical, block });
                }
                disk.insert_block(physical, new);
            }
            position += u64::from(content == Content::Data);
        }
        // An entry without blocks must not leave an empty extent in the overlay.
        if masks.all() == 0 && disk.overlay.extent(physical).is_some_and(|dirty| dirty.count == 0) {
            let version = disk.version(physical);
            disk.overlay.clear(physical);
            disk.table.get_mut(physical).set_version(version);
        }
        for block in blocks_in(masks.bad) {
            self.reporter.add(&mut self.cx, physical, block);
        }
        self.recheck_with_older(physical);
    }

    fn apply_markers(&mut self, change: &MarkerChange, seq: u64) {
        let MarkerChange { replica, generation, .. } = *change;
        self.cx.disk_mut().records.replica_mut(replica).pending_marker_changes -= 1;
        let mut shared = None;
        for extent in extents_in_window(change.window, &change.bits) {
            let existing = self.cx.disk().find_marker(replica, extent, generation);
            let Some(version) = change.version.map(|version| self.version_after_discard(version)) else {
                existing.into_iter().for_each(|marker| self.free_marker(extent, marker));
                continue;
            };
            let disk = self.cx.disk_mut();
            let old = existing.map(|marker| disk.table.marker_state(marker));
            let version = old.map_or(version, |old| old.version.max(version));
            let seq = if change.moved { old.map_or(0, |old| old.seq) } else { seq };
            let marker =
                disk.set_marker(extent, MarkerState { replica, generation, version, seq }, &mut shared);
            // A marker that hides nothing is needed only until the discard is durable on all replicas.
            if disk.records.is_live(replica)
                && !disk.has_parent(replica)
                && disk.table.get(marker).older.is_none()
            {
                self.reclaimer.add_entry(disk, extent, marker);
            }
            self.collector.schedule_if_sealed(&mut self.cx, extent, marker);
            self.recheck_below(extent, marker);
        }
    }

    /// Frees all extents and markers of a deleted replica.
    fn apply_deletion(&mut self, replica: ReplicaIndex, seq: u64) {
        let chains: Vec<_> = self.cx.disk().records.replica(replica).index.range(0, u32::MAX).collect();
        for (extent, mut physical) in chains {
            while physical.is_some() {
                let older = self.cx.disk().table.get(physical).older;
                if physical.is_marker() {
                    self.free_marker(extent, physical);
                } else {
                    self.free_extent(physical, seq);
                }
                physical = older;
            }
        }
        self.cx.disk_mut().records.remove_after_flush(replica, seq);
    }

    /// Removes an extent from its chain. It can be reallocated once batch `seq` is flushed.
    fn free_extent(&mut self, physical: PhysicalExtent, seq: u64) {
        let disk = self.cx.disk_mut();
        for old in disk.overlay.clear(physical) {
            disk.journal.block_superseded(old, seq);
        }
        let extent = u32::from(disk.table.get(physical).extent);
        let newer = disk.unlink(extent, physical);
        disk.bad_blocks.remove_extent(physical);
        disk.table.free(physical, seq);
        if Bug::ReuseBeforeFlush.fires() {
            disk.table.reuse_at_once(physical);
        }
        self.reclaimer.on_older_removed(disk, extent, newer);
    }

    fn free_marker(&mut self, extent: u32, marker: PhysicalExtent) {
        let disk = self.cx.disk_mut();
        let newer = disk.unlink(extent, marker);
        self.reclaimer.on_older_removed(disk, extent, newer);
    }

    /// Schedules a check of the older entries in a chain, which a physical extent may now hide completely.
    fn recheck_older(&mut self, physical: PhysicalExtent) {
        self.recheck_below(self.cx.disk().table.get(physical).extent.into(), physical);
    }

    /// Like [`Store::recheck_older`], for any entry in the chain of `extent`.
    fn recheck_below(&mut self, extent: u32, physical: PhysicalExtent) {
        let older = self.cx.disk().table.get(physical).older;
        if older.is_marker() {
            self.reclaimer.add_entry(self.cx.disk(), extent, older);
        }
        self.collector.schedule_older(&mut self.cx, extent, physical);
    }

    /// Like [`Store::recheck_older`], for a change that may be in a sealed generation. That generation's view
    /// may have been withdrawn in the meantime, so `physical` itself may be garbage too.
    pub(super) fn recheck_with_older(&mut self, physical: PhysicalExtent) {
        let extent = self.cx.disk().table.get(physical).extent.into();
        self.collector.schedule_if_sealed(&mut self.cx, extent, physical);
        self.recheck_older(physical);
    }
}

/// Supports the seeded bug `replay_fetch_over_newer`: returns the blocks of a fetch's extent that the session
/// has written since the attempt began.
fn written_during_attempt(disk: &Disk, op: &Op) -> u16 {
    let attempt = disk.records.replica(op.replica).attempt.as_ref();
    let attempt = attempt.filter(|attempt| attempt.generation == op.generation());
    attempt.map_or(0, |attempt| attempt.written.of_extent(op.raw.first.get() / BLOCKS_PER_EXTENT))
}

/// Implements the seeded bug `supersede_sealed`: treats overlay blocks of older generations as overwritten.
fn evict_older_generations(
    disk: &mut Disk,
    physical: PhysicalExtent,
    blocks: std::ops::Range<u32>,
    seq: u64,
) {
    for older in disk.chain(disk.table.get(physical).older) {
        for block in blocks.clone() {
            if disk.overlay.get(older, block).is_some_and(|old| old.writeback == Writeback::Pending)
                && Bug::SupersedeSealed.fires()
            {
                let (old, final_version) = disk.overlay.remove(older, block);
                disk.journal.block_superseded(old.seq, seq);
                if let Some(version) = final_version {
                    disk.table.get_mut(older).set_version(version);
                }
            }
        }
    }
}
