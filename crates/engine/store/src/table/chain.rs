//! The chains: the layers of each logical extent, linked from the newest generation to the oldest.
//!
//! A replica's [`ExtentIndex`] points at the start of each chain. Zero markers (see [`crate::space::markers`]) appear in
//! the chains as layers of sixteen zero blocks. Chains that end in equal markers share one entry, so a discarded range
//! of a clone takes four bytes per extent. A shared marker is the oldest entry of each of its chains, and never changes.

use super::{Allocation, Table, TableEntry};
use crate::format::states::States;
use crate::ids::{LayerId, ReplicaIndex};
use proto::{Generation, Version};

/// The contents of a zero marker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct MarkerState {
    pub replica: ReplicaIndex,
    pub generation: Generation,
    pub version: Version,
    /// The batch that last set the marker.
    pub seq: u64,
}

/// A zero marker.
#[derive(Clone, Copy)]
pub(super) struct Marker {
    pub entry: TableEntry,
    seq: u64,
    /// The number of chains that contain the marker.
    chains: u32,
}

pub(super) fn marker_key(marker: LayerId) -> usize {
    marker.index() - LayerId::FIRST_MARKER.index()
}

fn marker_with_key(key: usize) -> LayerId {
    LayerId::new(LayerId::FIRST_MARKER.index() + key)
}

/// Maps the logical extents of one replica to the newest entries of their chains. It has two levels, so that
/// a sparse chunk needs little memory.
#[derive(Default)]
pub struct ExtentIndex {
    leaves: Vec<Option<Box<[LayerId; LEAF]>>>,
}
const LEAF: usize = 64;

impl ExtentIndex {
    /// Returns the newest entry of the extent's chain, or [`LayerId::NONE`].
    pub fn get(&self, extent: u32) -> LayerId {
        let at = extent as usize;
        match self.leaves.get(at / LEAF) {
            Some(Some(leaf)) => leaf[at % LEAF],
            _ => LayerId::NONE,
        }
    }
    pub fn set(&mut self, extent: u32, layer: LayerId) {
        let at = extent as usize;
        if at / LEAF >= self.leaves.len() {
            self.leaves.resize_with(at / LEAF + 1, || None);
        }
        self.leaves[at / LEAF].get_or_insert_with(|| Box::new([LayerId::NONE; LEAF]))[at % LEAF] = layer;
    }
    /// Returns each logical extent in `from..to` that has a chain, with the chain's newest entry, in
    /// ascending order.
    pub fn range(&self, from: u32, to: u32) -> impl Iterator<Item = (u32, LayerId)> + '_ {
        let leaves = (from / 64..to.div_ceil(64)).zip(self.leaves.iter().skip(from as usize / LEAF));
        leaves
            .filter_map(|(number, leaf)| Some((number * 64, leaf.as_ref()?)))
            .flat_map(move |(first, leaf)| {
                (first.max(from)..to.min(first + 64)).map(|extent| (extent, leaf[extent as usize % LEAF]))
            })
            .filter(|(_, layer)| layer.is_some())
    }
}

impl Table {
    /// Returns the number of entries for zero markers. A shared marker counts once.
    pub fn marker_count(&self) -> usize {
        self.markers.len()
    }
    /// Returns all zero markers, each with the number of chains that contain it.
    pub fn markers(&self) -> impl Iterator<Item = (LayerId, u32)> + '_ {
        self.markers.iter().map(|(key, marker)| (marker_with_key(key), marker.chains))
    }
    pub fn marker_state(&self, marker: LayerId) -> MarkerState {
        let Marker { entry, seq, .. } = &self.markers[marker_key(marker)];
        MarkerState {
            replica: entry.replica,
            generation: entry.generation,
            version: entry.version,
            seq: *seq,
        }
    }
    /// Iterates over the chain that starts at `newest`, from newer to older entries.
    pub fn walk(&self, newest: LayerId) -> impl Iterator<Item = (LayerId, TableEntry)> {
        let mut next = newest;
        std::iter::from_fn(move || {
            let entry = next.is_some().then(|| self.get(next))?;
            Some((std::mem::replace(&mut next, entry.older), entry))
        })
    }

    /// Returns the layer of exactly this generation. Zero markers are ignored.
    pub fn find(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<LayerId> {
        self.first_in_generation(index, extent, generation).filter(|layer| !layer.is_marker())
    }
    /// Returns the zero marker of exactly this generation.
    pub fn find_marker(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<LayerId> {
        let layer = self.first_in_generation(index, extent, generation)?;
        let at = if layer.is_marker() { layer } else { self.get(layer).older };
        (at.is_marker() && self.get(at).generation == generation).then_some(at)
    }
    fn first_in_generation(
        &self,
        index: &ExtentIndex,
        extent: u32,
        generation: Generation,
    ) -> Option<LayerId> {
        let (layer, entry) =
            self.walk(index.get(extent)).find(|(_, entry)| entry.generation <= generation)?;
        (entry.generation == generation).then_some(layer)
    }

    /// Inserts a layer into its chain, or returns false if the chain already has one of the same
    /// generation.
    #[must_use]
    pub fn try_link(&mut self, index: &mut ExtentIndex, layer: LayerId) -> bool {
        let (extent, generation) = (u32::from(self.get(layer).extent), self.get(layer).generation);
        if self.find(index, extent, generation).is_some() {
            return false;
        }
        let older = self.walk(index.get(extent)).find(|(_, entry)| entry.generation <= generation);
        let older = older.map_or(LayerId::NONE, |(older, _)| older);
        self.update_unlogged(layer, |entry| entry.older = older);
        self.redirect(index, extent, older, layer);

        true
    }

    /// Gives a logical extent a zero marker, directly below the layer of the same generation. It
    /// replaces any marker of that generation.
    ///
    /// `shared` carries a marker from one call to the next, for neighbouring extents to share. It must start
    /// as `None`, and is valid only as long as each call is for another extent.
    pub fn set_marker(
        &mut self,
        index: &mut ExtentIndex,
        extent: u32,
        state: MarkerState,
        shared: &mut Option<LayerId>,
    ) -> LayerId {
        let MarkerState { replica, generation, version, seq } = state;
        if let Some(old) = self.find_marker(index, extent, generation) {
            self.unlink(index, extent, old);
        }
        let older = self.walk(index.get(extent)).find(|(_, entry)| entry.generation < generation);
        let older = older.map_or(LayerId::NONE, |(older, _)| older);
        let marker = shared.filter(|shared| older.is_none() && self.marker_state(*shared) == state);
        let marker = marker.unwrap_or_else(|| {
            let (states, allocation) = (States::ALL_ZERO, Allocation::Marker);
            let entry =
                TableEntry { states, replica, generation, version, older, allocation, ..TableEntry::FREE };
            marker_with_key(self.markers.insert(Marker { entry, seq, chains: 0 }))
        });
        self.markers[marker_key(marker)].chains += 1;
        if older.is_none() {
            *shared = Some(marker);
        }
        self.redirect(index, extent, older, marker);
        marker
    }

    /// Removes an entry from the chain of a logical extent. A zero marker ends with its last chain.
    pub fn unlink(&mut self, index: &mut ExtentIndex, extent: u32, layer: LayerId) {
        self.redirect(index, extent, layer, self.get(layer).older);
        if layer.is_marker() {
            let marker = &mut self.markers[marker_key(layer)];
            marker.chains -= 1;
            if marker.chains == 0 {
                self.markers.remove(marker_key(layer));
            }
        }
    }

    /// Returns the entry directly above `layer` in the chain of a logical extent.
    pub fn newer(&self, index: &ExtentIndex, extent: u32, layer: LayerId) -> Option<LayerId> {
        self.walk(index.get(extent)).find(|(_, entry)| entry.older == layer).map(|(newer, _)| newer)
    }

    /// Makes the link of a chain that points at `from` point at `to`. If that link belongs to a shared
    /// marker, the chain gets a copy of its own.
    fn redirect(&mut self, index: &mut ExtentIndex, extent: u32, from: LayerId, to: LayerId) {
        if index.get(extent) == from {
            return index.set(extent, to);
        }
        let newer = self.newer(index, extent, from).expect("the entry is in the chain");
        if newer.is_marker() && self.markers[marker_key(newer)].chains > 1 {
            let original = &mut self.markers[marker_key(newer)];
            original.chains -= 1;
            let copy = Marker { entry: TableEntry { older: to, ..original.entry }, chains: 1, ..*original };
            let copy = marker_with_key(self.markers.insert(copy));
            self.redirect(index, extent, newer, copy);
        } else if newer.is_marker() {
            self.markers[marker_key(newer)].entry.older = to;
        } else {
            self.update_unlogged(newer, |entry| entry.older = to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLICA: ReplicaIndex = ReplicaIndex(0);

    fn marker_state(generation: u32) -> MarkerState {
        MarkerState { replica: REPLICA, generation: Generation(generation), version: Version::ZERO, seq: 1 }
    }

    #[test]
    fn generations_of_an_extent_form_a_chain() {
        let mut table = Table::default();
        let mut index = ExtentIndex::default();
        for (home, g) in (0..).zip([2, 1, 3]) {
            let layer = table.reserve(Some(home), REPLICA, 9, Generation(g));
            assert!(table.try_link(&mut index, layer));
        }
        let at =
            |table: &Table, index: &ExtentIndex, g| table.find(index, 9, Generation(g)).map(|found| found.0);
        assert_eq!(at(&table, &index, 4), None);
        assert_eq!([3, 2, 1].map(|g| at(&table, &index, g)), [Some(2), Some(0), Some(1)]);
        table.unlink(&mut index, 9, LayerId(0));
        assert_eq!([3, 2, 1].map(|g| at(&table, &index, g)), [Some(2), None, Some(1)]);
        assert_eq!(index.range(0, 4096).collect::<Vec<_>>(), [(9, LayerId(2))]);
        assert_eq!(index.range(10, 4096).count(), 0);
    }

    #[test]
    fn a_marker_is_linked_below_the_extent_of_its_generation() {
        let mut table = Table::default();
        let mut index = ExtentIndex::default();
        let first = table.set_marker(&mut index, 9, marker_state(2), &mut None);
        assert_eq!(
            (table.find(&index, 9, Generation(2)), table.find_marker(&index, 9, Generation(2))),
            (None, Some(first))
        );
        for (home, g) in (0..).zip([1, 2, 3]) {
            let layer = table.reserve(Some(home), REPLICA, 9, Generation(g));
            assert!(table.try_link(&mut index, layer));
        }
        assert_eq!(
            (table.find(&index, 9, Generation(2)), table.find_marker(&index, 9, Generation(2))),
            (Some(LayerId(1)), Some(first))
        );
        assert_eq!((table.get(LayerId(1)).older, table.get(first).older), (first, LayerId(0)));
        let late = table.set_marker(&mut index, 9, marker_state(3), &mut None);
        assert_eq!((table.get(LayerId(2)).older, table.get(late).older), (late, LayerId(1)));
        let again = table.set_marker(&mut index, 9, marker_state(3), &mut None);
        assert_eq!(table.marker_count(), 2, "the new marker replaces the old one");
        table.unlink(&mut index, 9, again);
        assert_eq!((table.find_marker(&index, 9, Generation(3)), table.marker_count()), (None, 1));
    }

    #[test]
    fn a_shared_marker_is_copied_when_one_chain_gets_an_older_entry() {
        let mut table = Table::default();
        let (mut index, mut shared) = (ExtentIndex::default(), None);
        for extent in 0..1024 {
            table.set_marker(&mut index, extent, marker_state(2), &mut shared);
        }
        for (extent, generation) in [(7, 3), (7, 1), (8, 3)] {
            let layer = table.reserve(None, REPLICA, extent, Generation(generation));
            assert!(table.try_link(&mut index, layer));
        }
        let chain = |extent| table.walk(index.get(extent)).map(|(_, e)| e.generation.0).collect::<Vec<_>>();
        assert_eq!([6, 7, 8].map(chain), [vec![2], vec![3, 2, 1], vec![3, 2]]);
        assert_eq!(table.markers().map(|(_, chains)| chains).collect::<Vec<_>>(), [1023, 1]);
    }
}
