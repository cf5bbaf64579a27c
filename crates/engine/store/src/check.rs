//! The store's self-check, for tests. It verifies that the in-memory structures agree with each other.

use crate::context::Context;
use crate::format::page::Presence;
use crate::journal::overlay::Writeback;
use crate::space::table::Allocation;
use crate::state::Disk;
use crate::store::Store;
use crate::write::op::Completion;
use proto::Map;
use proto::bugs::Bug;
use proto::message::View;

impl Store {
    /// Asserts every invariant that can be verified from memory. Does nothing unless the drive is mounted.
    ///
    /// The check scans the whole extent table, so [`Store::handle`] never runs it, even with debug
    /// assertions. Only this crate's integration tests call it: the model test after every step, the others
    /// at selected points. The simulator and the daemon do not call it.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check(&self) {
        if !self.cx.phase.is_mounted() {
            return;
        }
        let disk = self.cx.disk();
        check_journal(disk, self.cx.stamp());
        check_extents(disk);
        check_markers(disk);
        check_retention(disk);
        check_queued_drops(&self.cx);
        check_bad_blocks(disk);
        self.cx.intake.check();
        let credits: u64 = disk.records.branches().map(|branch| branch.credits).sum();
        assert_eq!(credits, self.allocator.credits(), "the branches' credits do not add up to the total");
    }
}

/// Asserts that the ring is within its bounds, and that its block counts match the overlay.
fn check_journal(Disk { journal, overlay, table, .. }: &Disk, stamp: u64) {
    journal.check();
    let mut live: Map<u64, u32> = Map::default();
    for (physical, dirty) in overlay.iter() {
        let allocation = table.get(physical).allocation;
        assert!(
            matches!(allocation, Allocation::Owned | Allocation::Unflushed),
            "{physical:?} is in the overlay but {allocation:?}"
        );
        assert_eq!(
            dirty.count as usize,
            overlay.blocks_of(physical).count(),
            "overlay blocks are miscounted"
        );
        for block in overlay.blocks_of(physical) {
            assert!(block.seq <= journal.applied(), "the overlay has a block of an unapplied batch");
            assert!(
                !matches!(block.writeback, Writeback::Written(at) if at > stamp),
                "a write stamp is in the future"
            );
            *live.entry(block.seq).or_insert(0) += 1;
        }
    }
    for seq in journal.first_seq()..journal.next_seq() {
        let batch = journal.get(seq).expect("the ring has no gaps");
        assert_eq!(
            batch.live,
            live.remove(&seq).unwrap_or(0),
            "the live blocks of batch {seq} are miscounted"
        );
    }
    assert!(live.is_empty(), "the overlay has blocks of batches behind the tail: {live:?}");
}

/// Asserts that every allocated extent is either about to be freed or linked into the chain that its entry names.
fn check_extents(disk: &Disk) {
    let mut linked = 0;
    for (index, replica) in disk.records.replicas() {
        for (extent, newest) in replica.index.range(0, u32::MAX) {
            for (physical, entry) in disk.table.walk(newest) {
                assert!(
                    entry.replica == index && (physical.is_marker() || u32::from(entry.extent) == extent),
                    "{physical:?} is in the wrong chain"
                );
                assert!(
                    disk.version(physical) <= replica.newest,
                    "{physical:?} exceeds its replica's newest version"
                );
                linked += u32::from(matches!(entry.allocation, Allocation::Owned | Allocation::Unflushed));
            }
        }
    }
    let [free, _, allocated, _] = disk.table.census();
    let unowned = disk.table.free_count() + disk.table.discarding_count();
    let being_freed = disk.table.free_soon() - unowned;
    assert_eq!(free, unowned + disk.table.quarantined_count(), "free extents are miscounted");
    assert_eq!(allocated, linked + being_freed, "an allocated extent is in no chain");
}

/// Asserts that the table has exactly the admitted zero markers, except for replicas with pending changes.
fn check_markers(Disk { records, table, .. }: &Disk) {
    records.check_markers();
    let mut linked = 0;
    for (index, replica) in records.replicas() {
        let in_transition = replica.pending_marker_changes > 0 || !records.is_live(index);
        for (extent, newest) in replica.index.range(0, u32::MAX) {
            for (_, entry) in table.walk(newest).filter(|(physical, _)| physical.is_marker()) {
                linked += 1;
                assert!(
                    in_transition || replica.has_marker(entry.generation, extent),
                    "a marker of extent {extent} was never admitted"
                );
            }
        }
        let admitted: u32 =
            replica.markers.values().flat_map(|window| window.bits).map(u64::count_ones).sum();
        let own = table.markers().filter(|(marker, _)| table.get(*marker).replica == index);
        let in_table: u32 = own.map(|(_, chains)| chains).sum();
        assert!(in_transition || admitted == in_table, "an admitted marker is missing from the table");
    }
    let counted: u32 = table.markers().map(|(_, chains)| chains).sum();
    assert_eq!(linked, counted, "the chains of a marker are miscounted");
}

/// Asserts that the retention state is consistent. It may still be ahead of the branch's list index, if a
/// crash interrupted a list.
fn check_retention(Disk { records, .. }: &Disk) {
    records.check_windows();
    for branch in records.branches() {
        let list = branch.record.retention;
        assert!(
            branch.flushed_list <= list.index && list.first_unsealed <= list.head,
            "the retention list went backwards"
        );
        for replica in branch.replicas.values() {
            let complete = records.replica(*replica).record.complete_through;
            assert!(
                complete < list.first_unsealed || complete.0 == 0,
                "a replica is complete beyond the sealed generations"
            );
        }
    }
}

/// Asserts that no queued garbage collection entry frees an extent that a view references.
fn check_queued_drops(cx: &Context) {
    if Bug::FreeRetained.is_enabled() || Bug::LateListFrees.is_enabled() {
        return;
    }
    let disk = cx.disk();
    let drops = cx.intake.queued().filter(|op| matches!(op.completion, Completion::Collected));
    for op in drops.filter(|op| disk.records.is_live(op.replica)) {
        let branch = disk.records.branch_of(op.replica);
        let list = branch.record.retention;
        assert!(op.generation() < list.first_unsealed, "garbage collection frees an unsealed generation");
        for extent in op.dropped_extents() {
            let physical =
                disk.find(op.replica, extent, op.generation()).expect("the drop has locked the extent");
            for view in branch.retained.iter().chain(list.has_volume.then_some(list.head)) {
                let visible = disk.visible_blocks(disk.newest(op.replica, extent), View::At(view));
                assert!(
                    visible.iter().all(|block| block.2 != physical),
                    "garbage collection frees extent {extent} of view {view}"
                );
            }
        }
    }
}

/// Asserts that every block listed as bad is a data block.
fn check_bad_blocks(disk: &Disk) {
    for (physical, block) in disk.bad_blocks.iter() {
        let stored = disk.table.get(physical).states.get(block);
        let presence = disk.overlay.get(physical, block).map_or(stored, |dirty| dirty.content.presence());
        assert_eq!(presence, Presence::Data, "block {block} of {physical:?} is listed as bad");
    }
}
