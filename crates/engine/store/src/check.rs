//! The store's self-check, which tests and the simulator run. It verifies that the in-memory structures agree
//! with each other.
//!
//! The *table* has a *layer* for each 64 KiB extent and each generation (the writes between two snapshots)
//! that wrote there, and links the layers of an extent into a *chain*. A layer's data is in its *home* or in
//! *loose* pages, and a *zero marker* stands for an entirely discarded extent. The *census* has the table's
//! totals. The *records* describe branches and replicas, including which *views* (snapshots) are retained.

use crate::context::Context;
use crate::format::entry::{self, KIND_DROP};
use crate::format::layout::Pages;
use crate::format::states::Presence;
use crate::ids::LayerId;
use crate::state::Disk;
use crate::store::Store;
use crate::table::{Allocation, Census, Table, TableEntry};
use crate::write::op::Completion;
use proto::Map;
use proto::bugs::Bug;

impl Store {
    /// Asserts every invariant that can be verified from memory. Does nothing unless the drive is mounted.
    ///
    /// The check scans the whole table, so [`Store::handle`] never runs it, even with debug
    /// assertions. Only tests and the simulator call it.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check(&self) {
        if !self.cx.phase.is_mounted() {
            return;
        }
        let disk = self.cx.disk();
        check_pages(self);
        check_extents(disk);
        disk.table.check_indexes(disk.records.replicas().map(|(index, replica)| (index, &replica.index)));
        check_markers(disk);
        check_retention(disk);
        check_queued_drops(&self.cx);
        check_bad_blocks(disk);
        self.cx.intake.check();
        self.cx.check_backlog();
        self.deleter.check(&self.cx);
        let credits: u64 = disk.records.branches().map(|branch| branch.credits).sum();
        assert_eq!(credits, self.allocator.credits(), "the branches' credits do not add up to the total");
    }
}

/// Asserts that each page is in at most one block or home, that none of these is free, and that no page is
/// lost.
fn check_pages(store: &Store) {
    let Disk { table, space, journal, layout, .. } = store.cx.disk();
    assert!(
        journal.used() <= journal.capacity() && journal.flushed() <= journal.applied(),
        "the ring is out of bounds"
    );

    let mut used: Map<u32, u16> = Map::default();
    let mut census = Census::default();
    let mut add = |Pages { physical, mask }| {
        let known = used.entry(physical).or_default();
        assert_eq!(
            mask & (*known | space.free_mask(physical)),
            0,
            "pages of extent {physical} are used twice"
        );
        *known |= mask;
    };

    for pages in journal.in_flight().flat_map(|batch| &batch.payload) {
        add(*pages);
    }
    for layer in table.layers(LayerId(0)) {
        let entry = table.get(layer);
        census.count(layer, &entry, table.pages(layer, &entry), 1);
        if matches!(entry.allocation, Allocation::Owned | Allocation::Reserved) {
            for pages in store.cx.disk().home_pages(layer) {
                add(pages);
            }
        }
        for page in table.loose(&entry).filter_map(|(loose, _)| loose.page) {
            add(page.into());
        }
        check_places(table, layer, &entry);
    }
    assert_eq!(census, *table.census(), "the layers are miscounted");

    // A job of the cleaner may hold pages that no layer has yet.
    let pages = used.values().map(|mask| u64::from(mask.count_ones())).sum::<u64>()
        + space.free_pages()
        + space.returning_pages();
    assert!(
        pages == u64::from(layout.extents) * 16 || !store.cleaner.is_idle(&store.rewriter),
        "pages have leaked"
    );
}

/// Asserts that each data block of a layer has a place: a loose page, a page of the home, or a compressed
/// frame.
fn check_places(table: &Table, layer: LayerId, entry: &TableEntry) {
    let loose = table.loose_mask(entry);
    let data = entry.states.data_mask();
    assert_eq!(loose.count_ones(), u32::from(entry.loose), "the loose blocks of {layer:?} are miscounted");

    // Only data can be loose, and without a home all data must be.
    let expected = if layer.has_home() { data & loose } else { data };
    assert_eq!(loose, expected, "the map and the states of {layer:?} differ");

    if layer.is_packed() {
        let packing = table.packing(layer);
        let lacking = data & !loose & !packing.lengths.mask();
        assert!(packing.is_valid() && lacking == 0, "the frames of {layer:?} are incomplete");
    }
}

/// Asserts that every owned layer is linked into the chain that its entry names.
fn check_extents(disk: &Disk) {
    let mut linked = 0;
    for (index, replica) in disk.records.replicas() {
        for (extent, newest) in replica.index.range(0, u32::MAX) {
            for (layer, entry) in disk.table.walk(newest) {
                assert!(
                    entry.replica == index && (layer.is_marker() || u32::from(entry.extent) == extent),
                    "{layer:?} is in the wrong chain"
                );
                assert!(
                    disk.version(layer) <= replica.newest,
                    "{layer:?} exceeds its replica's newest version"
                );
                linked += usize::from(entry.allocation == Allocation::Owned);
            }
        }
    }

    let owned =
        disk.table.layers(LayerId(0)).filter(|layer| disk.table.get(*layer).allocation == Allocation::Owned);
    assert_eq!(owned.count(), linked, "an owned layer is in no chain");
}

/// Asserts that the table has exactly the admitted zero markers, except for replicas with pending changes.
fn check_markers(Disk { records, table, .. }: &Disk) {
    records.check_markers();
    let mut linked = 0;
    for (index, replica) in records.replicas() {
        let in_transition = replica.pending_marker_changes > 0 || !records.is_live(index);
        let mut in_table = 0;
        for (extent, newest) in replica.index.range(0, u32::MAX) {
            for (_, entry) in table.walk(newest).filter(|(layer, _)| layer.is_marker()) {
                in_table += 1;
                assert!(
                    in_transition || replica.has_marker(entry.generation, extent),
                    "a marker of extent {extent} was never admitted"
                );
            }
        }

        let admitted: u32 =
            replica.markers.values().flat_map(|window| window.bits).map(u64::count_ones).sum();
        linked += in_table;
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

        let all = || branch.replicas.values().map(|replica| &records.replica(*replica).record);
        let incomplete = all().filter(|record| !record.is_complete).map(|record| &record.chunk);
        assert!(incomplete.eq(&branch.incomplete), "the set of incomplete replicas is wrong");
        assert!(
            all().all(|record| !record.is_complete || record.incarnation <= branch.newest_complete),
            "a complete replica exceeds its branch's bound"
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

/// Asserts that no queued garbage collection entry frees a layer that a view references.
fn check_queued_drops(cx: &Context) {
    if Bug::FreeRetained.is_enabled() || Bug::LateListFrees.is_enabled() {
        return;
    }
    let disk = cx.disk();
    let drops = cx
        .intake
        .queued()
        .filter(|op| op.raw.kind == KIND_DROP && matches!(op.completion, Completion::Collected));
    for op in drops.filter(|op| disk.records.is_live(op.replica)) {
        let branch = disk.records.branch_of(op.replica);
        let list = branch.record.retention;
        assert!(op.generation() < list.first_unsealed, "garbage collection frees an unsealed generation");
        for extent in entry::selected_extents(&op.raw) {
            let layer =
                disk.find(op.replica, extent, op.generation()).expect("the drop has locked the extent");
            for view in branch.retained.iter().chain(list.has_volume.then_some(list.head)) {
                assert!(
                    disk.visible_mask(extent, layer, view) == 0,
                    "garbage collection frees extent {extent} of view {view}"
                );
            }
        }
    }
}

/// Asserts that every block listed as bad is a data block.
fn check_bad_blocks(disk: &Disk) {
    for &(layer, block) in disk.bad_blocks.keys() {
        let presence = disk.table.get(layer).states.get(block);
        assert_eq!(presence, Presence::Data, "block {block} of {layer:?} is listed as bad");
    }
}
