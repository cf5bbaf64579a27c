//! Zero markers: a compact representation of extents that were discarded entirely.
//!
//! A discard over an older generation or a parent branch must be stored, or the older data would show
//! through. A zero marker stores it as one bit in a record slot instead of in a layer. It means
//! that the extent reads as zeroes wherever the marker's generation has no other block.
//!
//! Admitted markers are in the replica's record. They appear in the table, and so become visible to
//! reads, when their slot entry is applied.
//!
//! # Invariants
//!
//! - A marker's slot entry precedes the entry of its discard in the journal.
//! - Blocks of the same generation take precedence over the marker, so a write never changes a marker.
//! - A marker is cleared only if that changes no view, and no fence report needs it any more.

use crate::format::slot::{EXTENTS_PER_WINDOW, ZeroBits};
use crate::ids::{LayerId, ReplicaIndex};
use crate::state::Disk;
use crate::table::MarkerState;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::{BlockRange, Generation};
use std::collections::BTreeMap;

/// A drive's table may have this many entries for markers, plus one per physical extent. That suffices to hide
/// everything on the drive, and the markers that hide only a parent share their entries.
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
        let below = self.walk_from(replica, extent, generation).find(|(_, e)| e.generation < generation);
        below.is_some_and(|(layer, entry)| {
            layer.is_marker()
                && entry.generation < first_unsealed
                && self.records.replica(replica).has_marker(entry.generation, extent)
        })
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
        // In a clone, every zero hides the parent. During a resync, an older view may yet be fetched below
        // the zero, and another member may have data there and never receive the discard.
        let always_hides = state.attempt.is_some() || self.has_parent(replica);
        let mut needs = ZeroNeeds::default();
        let mut classify = |extent: u32| {
            if self.find(replica, extent, generation).is_some() {
                return;
            }
            let whole =
                range.first <= extent * BLOCKS_PER_EXTENT && (extent + 1) * BLOCKS_PER_EXTENT <= range.end();
            let has_marker = state.has_marker(generation, extent);
            // During a resync, newly zeroed blocks must be distinguishable from an older marker, which a
            // fetch may clear.
            if has_marker && (whole || state.attempt.is_none()) {
                needs.marked.push(extent);
            } else if (always_hides || has_marker || self.has_older(replica, extent, generation))
                && (state.attempt.is_some() || !self.rests_on_marker(replica, extent, generation))
            {
                if whole { &mut needs.whole } else { &mut needs.partial }.push(extent);
            }
        };
        let end = range.end().div_ceil(BLOCKS_PER_EXTENT);
        if always_hides {
            (range.extent()..end).for_each(classify);
        } else {
            // Only extents with a chain can hide anything. This skips admitted markers that are not in the
            // table yet, which is safe because they have nothing below them.
            state.index.range(range.extent(), end).for_each(|(extent, _)| classify(extent));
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
