//! Zero markers: a compact representation of 64 KiB extents that a guest has discarded entirely.
//!
//! Each write belongs to a *generation* (the writes between two snapshots), whose blocks in one extent are a
//! *layer*. Reads fall through to older generations, and in a clone to its parent. A discard above such data
//! must therefore be stored, or the data would show through. A zero marker stores it as one bit of a
//! *window*, a bitmap in a record slot, instead of in a layer. It means that the extent reads as zeroes
//! wherever the marker's generation has no other block.
//!
//! Admission asks this module what a discard has to store. Admitted markers are in the replica's record. They
//! appear in the table, and so become visible to reads, when their journal entry has been written.
//!
//! # Invariants
//!
//! - A marker's slot entry precedes the entry of its discard in the journal.
//! - Blocks of the same generation take precedence over the marker, so a write never changes a marker.
//! - A marker is cleared only if that changes no view, and all replicas have flushed its discard. Until
//!   then, a new session must be able to learn of the discard.

use crate::format::slot::{EXTENTS_PER_WINDOW, ZeroBits};
use crate::ids::{LayerId, ReplicaIndex};
use crate::state::Disk;
use crate::table::MarkerState;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::{BlockRange, Generation};
use std::collections::BTreeMap;

/// A drive's table may have this many entries for markers, plus one per physical extent. That suffices to
/// hide everything on the drive, and the markers that hide only a parent share their entries.
const SPARE_MARKERS: usize = 65_536;

/// The logical extents for which a discard has to store something new.
///
/// Extents that already have a layer in the discard's generation are not listed, and neither are
/// extents whose zeroes would hide nothing.
#[derive(Default)]
pub(crate) struct ZeroNeeds {
    /// Partly covered extents, which need a layer.
    pub partial: Vec<u32>,
    /// Fully covered extents, which need a new marker.
    pub whole: Vec<u32>,
    /// Extents that already have a marker, which only needs the discard's version.
    pub marked: Vec<u32>,
}

impl Disk {
    /// Enters a marker into the chain of a logical extent. See `Table::set_marker` for `shared`.
    pub(crate) fn set_marker(
        &mut self,
        extent: u32,
        state: MarkerState,
        shared: &mut Option<LayerId>,
    ) -> LayerId {
        let replica = self.records.replica_mut(state.replica);
        replica.newest = replica.newest.max(state.version);
        self.table.set_marker(&mut replica.index, extent, state, shared)
    }

    pub(crate) fn has_memory_for_markers(&self, additional: usize) -> bool {
        self.table.marker_count() + additional <= self.layout.extents as usize + SPARE_MARKERS
    }

    /// Returns true if the entry below `generation` is a marker of a sealed generation. Zeroes on top of it
    /// hide nothing, and storing them would add a marker for each snapshot of a regularly trimmed volume.
    fn rests_on_marker(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> bool {
        let first_unsealed = self.records.branch_of(replica).record.retention.first_unsealed;
        let mut chain = self.walk_from(replica, extent, generation);
        let Some((below, entry)) = chain.find(|(_, entry)| entry.generation < generation) else {
            return false;
        };

        // The table may still show a marker whose removal is queued, so the record must have it too.
        below.is_marker()
            && entry.generation < first_unsealed
            && self.records.replica(replica).has_marker(entry.generation, extent)
    }

    /// Returns the number of new record slots needed to give these extents markers.
    pub(crate) fn marker_slots_needed(
        &self,
        replica: ReplicaIndex,
        generation: Generation,
        extents: &[u32],
    ) -> usize {
        let existing = &self.records.replica(replica).markers;
        group_by_window(extents)
            .keys()
            .filter(|window| !existing.contains_key(&(generation, **window)))
            .count()
    }

    /// Determines what a discard of `range` has to store.
    pub(crate) fn needs_of_zero(
        &self,
        replica: ReplicaIndex,
        generation: Generation,
        range: BlockRange,
    ) -> ZeroNeeds {
        let state = self.records.replica(replica);
        let is_resync_target = state.attempt.is_some();

        // In a clone, every zero hides the parent. During a resync, an older view may yet be fetched below
        // the zero, and another member may have data there and never receive the discard.
        let always_hides = is_resync_target || self.has_parent(replica);

        let mut needs = ZeroNeeds::default();
        let mut add_extent = |extent: u32| {
            // The discard changes an existing layer in place.
            if self.find(replica, extent, generation).is_some() {
                return;
            }

            // During a resync, a fetch may clear an older marker. Newly zeroed blocks must survive that, so a
            // partial discard then gets a layer.
            let is_whole =
                range.first <= extent * BLOCKS_PER_EXTENT && (extent + 1) * BLOCKS_PER_EXTENT <= range.end();
            let has_marker = state.has_marker(generation, extent);
            if has_marker && (is_whole || !is_resync_target) {
                needs.marked.push(extent);
                return;
            }

            let may_hide = always_hides || has_marker || self.has_older(replica, extent, generation);
            if !may_hide || (!is_resync_target && self.rests_on_marker(replica, extent, generation)) {
                return;
            }
            if is_whole {
                needs.whole.push(extent);
            } else {
                needs.partial.push(extent);
            }
        };

        let end = range.end().div_ceil(BLOCKS_PER_EXTENT);
        if always_hides {
            for extent in range.extent()..end {
                add_extent(extent);
            }
        } else {
            // Only extents with older entries can hide anything. This skips admitted markers that are not in
            // the table yet, which is safe because they have nothing below them.
            for (extent, _) in state.index.range(range.extent(), end) {
                add_extent(extent);
            }
        }
        needs
    }
}

/// Converts logical extents to one bitmap per marker window.
pub(crate) fn group_by_window(extents: &[u32]) -> BTreeMap<u32, ZeroBits> {
    let mut windows: BTreeMap<u32, ZeroBits> = BTreeMap::new();
    for extent in extents {
        let window = extent / EXTENTS_PER_WINDOW;
        let bit = extent % EXTENTS_PER_WINDOW;
        windows.entry(window).or_default()[(bit / 64) as usize] |= 1 << (bit % 64);
    }
    windows
}

/// Returns the logical extents that are set in a window's bitmap, in ascending order.
pub(crate) fn extents_in_window(window: u32, bits: &ZeroBits) -> impl Iterator<Item = u32> + '_ {
    let is_set = |bit: &u32| bits[(bit / 64) as usize] >> (bit % 64) & 1 == 1;
    (0..EXTENTS_PER_WINDOW).filter(is_set).map(move |bit| window * EXTENTS_PER_WINDOW + bit)
}
