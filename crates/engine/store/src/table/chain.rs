//! The chains, in which reads and writes find the layers of an extent.
//!
//! A *layer* holds the blocks that one *generation* (a volume's writes between two snapshots) has in one
//! logical extent of 64 KiB. The extent's *chain* links its layers from the newest generation to the oldest.
//! A *view*, a snapshot or the live head, reads each block from the newest layer that it includes: the
//! block's *provider*. A replica's [`ExtentIndex`] points at the start of each chain.
//!
//! A *zero marker* stands for an extent that a generation has discarded entirely, and appears in the chain
//! like a layer of sixteen zero blocks. Chains that end in equal markers share one entry, so a discarded
//! range of a clone takes four bytes per extent. A shared marker is the oldest entry of each of its chains,
//! and never changes.
//!
//! A short chain is searched by walking it. A long one also has a [`Directory`], so that no search costs its
//! length.

use super::directory::{Directory, Listed};
use super::{Allocation, ExtentIndex, LevelSet, Table, TableEntry};
use crate::format::states::{States, blocks_in};
use crate::ids::{BranchIndex, LayerId, ReplicaIndex};
use proto::work::Unit;
use proto::{Generation, Version};
use std::collections::BTreeSet;

/// A longer chain has a directory. It keeps the directory until it has shrunk to half of this length.
const SHORT_CHAIN: usize = 16;

/// One entry of a chain for each block of an extent, or [`LayerId::NONE`].
pub type Providers = [LayerId; 16];

/// A position in a chain. A generation's layer lies above its zero marker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Rank {
    generation: Generation,
    is_layer: bool,
}

impl Rank {
    pub fn of(layer: LayerId, generation: Generation) -> Rank {
        Rank { generation, is_layer: !layer.is_marker() }
    }

    fn layer(generation: Generation) -> Rank {
        Rank { generation, is_layer: true }
    }

    fn marker(generation: Generation) -> Rank {
        Rank { generation, is_layer: false }
    }
}

/// The entries of one generation in a chain, and their neighbors. Each may be [`LayerId::NONE`].
#[derive(Clone, Copy, Debug)]
pub struct Level {
    pub generation: Generation,
    pub layer: LayerId,
    pub marker: LayerId,
    /// The nearest entry of a newer generation.
    pub newer: LayerId,
    /// The nearest entry of an older generation.
    pub older: LayerId,
}

/// A replica that has entries in a generation of its branch.
pub type Holder = (BranchIndex, Generation, ReplicaIndex);

fn listed((layer, entry): (LayerId, TableEntry)) -> Listed {
    Listed { layer, generation: entry.generation, blocks: entry.states.present_mask() }
}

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
            if next.is_none() {
                return None;
            }
            let layer = next;
            let entry = self.get(layer);
            next = entry.older;
            Some((layer, entry))
        })
    }

    /// Like [`Table::walk`], from the newest entry of an extent that is not above `generation`.
    pub fn walk_from(
        &self,
        index: &ExtentIndex,
        extent: u32,
        generation: Generation,
    ) -> impl Iterator<Item = (LayerId, TableEntry)> {
        let (_, first) = self.around(index, extent, Rank::layer(generation));
        self.walk(first)
    }

    /// Returns the oldest entry above `rank`, and the newest one at or below it. Either may be
    /// [`LayerId::NONE`].
    fn around(&self, index: &ExtentIndex, extent: u32, rank: Rank) -> (LayerId, LayerId) {
        let mut newer = LayerId::NONE;
        for (layer, entry) in self.walk(index.get(extent)) {
            if Rank::of(layer, entry.generation) <= rank {
                return (newer, layer);
            }
            // A guest's write ends at the first entry, and so never has to look for a directory.
            if newer.is_none()
                && let Some(directory) = index.directories.get(&extent)
            {
                return directory.around(rank);
            }
            newer = layer;
        }
        (newer, LayerId::NONE)
    }

    fn has_rank(&self, layer: LayerId, rank: Rank) -> bool {
        layer.is_some() && Rank::of(layer, self.get(layer).generation) == rank
    }

    /// Returns the layer of exactly this generation. Zero markers are ignored.
    pub fn find(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<LayerId> {
        self.find_rank(index, extent, Rank::layer(generation))
    }

    /// Returns the zero marker of exactly this generation.
    pub fn find_marker(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Option<LayerId> {
        self.find_rank(index, extent, Rank::marker(generation))
    }

    fn find_rank(&self, index: &ExtentIndex, extent: u32, rank: Rank) -> Option<LayerId> {
        let (_, found) = self.around(index, extent, rank);
        if self.has_rank(found, rank) { Some(found) } else { None }
    }

    /// Returns what one generation has in a logical extent, which may be nothing.
    pub fn level(&self, index: &ExtentIndex, extent: u32, generation: Generation) -> Level {
        let (newer, first) = self.around(index, extent, Rank::layer(generation));
        let mut level =
            Level { generation, layer: LayerId::NONE, marker: LayerId::NONE, newer, older: first };
        for (layer, entry) in self.walk(first).take_while(|(_, entry)| entry.generation == generation) {
            if layer.is_marker() {
                level.marker = layer;
            } else {
                level.layer = layer;
            }
            level.older = entry.older;
        }
        level
    }

    /// Returns the entry from which the view at `view` reads each block of `wanted`. The other elements are
    /// unspecified.
    pub fn providers(
        &self,
        index: &ExtentIndex,
        extent: u32,
        view: Generation,
        mut wanted: u16,
    ) -> Providers {
        if let Some(directory) = index.directories.get(&extent) {
            return directory.providers(Rank::layer(view), wanted);
        }
        let mut found = [LayerId::NONE; 16];
        for (layer, entry) in self.walk(index.get(extent)).filter(|(_, entry)| entry.generation <= view) {
            let provided = entry.states.present_mask() & wanted;
            for block in blocks_in(provided) {
                found[block as usize] = layer;
            }
            wanted &= !provided;
            if wanted == 0 {
                break;
            }
        }
        found
    }

    /// Returns for each block of `wanted` the oldest entry above `generation` that has it. The others get [`LayerId::NONE`].
    pub fn overwriters(
        &self,
        index: &ExtentIndex,
        extent: u32,
        generation: Generation,
        wanted: u16,
    ) -> Providers {
        if let Some(directory) = index.directories.get(&extent) {
            return directory.overwriters(Rank::layer(generation), wanted);
        }
        let mut found = [LayerId::NONE; 16];
        for (layer, entry) in
            self.walk(index.get(extent)).take_while(|(_, entry)| entry.generation > generation)
        {
            // The walk runs towards older entries, so the oldest one is assigned last.
            for block in blocks_in(entry.states.present_mask() & wanted) {
                found[block as usize] = layer;
            }
        }
        found
    }

    /// Returns the first holder from `from` on, in the order of the tuple. Its replica may have been deleted.
    pub fn next_holder(&self, from: Holder) -> Option<Holder> {
        Unit::Chunk.count(1);
        self.holders.range(from..).next().copied()
    }

    /// Sets the states of a layer's blocks. `index` is that of its replica, but the layer need not be linked.
    pub fn set_states(&mut self, index: &mut ExtentIndex, layer: LayerId, states: States) {
        self.update(layer, |entry| {
            let before = std::mem::replace(&mut entry.states, states);
            if before.present_mask() != states.present_mask()
                && let Some(directory) = index.directories.get_mut(&u32::from(entry.extent))
            {
                directory.replace(layer, listed((layer, *entry)));
            }
        });
    }

    /// Inserts a layer into its chain, or returns false if the chain already has one of the same
    /// generation.
    #[must_use]
    pub fn try_link(&mut self, index: &mut ExtentIndex, layer: LayerId) -> bool {
        let TableEntry { extent, generation, .. } = self.get(layer);
        let (newer, older) = self.around(index, extent.into(), Rank::layer(generation));
        if self.has_rank(older, Rank::layer(generation)) {
            return false;
        }
        self.update_unlogged(layer, |entry| entry.older = older);
        self.insert_below(index, extent.into(), newer, layer);
        true
    }

    /// Enters an entry that already points at its older neighbor into its chain and into all indexes.
    fn insert_below(&mut self, index: &mut ExtentIndex, extent: u32, newer: LayerId, layer: LayerId) {
        let entry = self.get(layer);
        self.redirect(index, extent, newer, layer);

        self.index_bytes -= bytes_for(index, extent);
        if !index.levels.has_generation(entry.generation) {
            self.holders.insert((index.branch, entry.generation, entry.replica));
        }
        index.levels.insert(entry.generation, extent);
        index.entry_count += 1;
        self.count_in_branch(index.branch, layer, 1);
        index.note_version(extent, entry.generation, entry.version);

        if let Some(directory) = index.directories.get_mut(&extent) {
            directory.insert(listed((layer, entry)));
        } else if self.walk(index.get(extent)).count() > SHORT_CHAIN {
            let directory = Directory::new(self.walk(index.get(extent)).map(listed));
            index.directories.insert(extent, Box::new(directory));
        }
        self.index_bytes += bytes_for(index, extent);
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

        // A marker has only one link to an older entry, so only the last one of a chain can be shared.
        let (newer, older) = self.around(index, extent, Rank::marker(generation));
        let marker = match *shared {
            Some(marker) if older.is_none() && self.marker_state(marker) == state => marker,
            _ => {
                let states = States::ALL_ZERO;
                let allocation = Allocation::Marker;
                let entry = TableEntry {
                    states,
                    replica,
                    generation,
                    version,
                    older,
                    allocation,
                    ..TableEntry::FREE
                };
                marker_with_key(self.markers.insert(Marker { entry, seq, chains: 0 }))
            }
        };

        self.markers[marker_key(marker)].chains += 1;
        if older.is_none() {
            *shared = Some(marker);
        }
        self.insert_below(index, extent, newer, marker);
        marker
    }

    /// Removes an entry from the chain of a logical extent, and returns the entry that was directly above it.
    /// A zero marker ends with its last chain.
    pub fn unlink(&mut self, index: &mut ExtentIndex, extent: u32, layer: LayerId) -> Option<LayerId> {
        let TableEntry { replica, generation, older, .. } = self.get(layer);
        let rank = Rank::of(layer, generation);
        let (newer, found) = self.around(index, extent, rank);
        assert_eq!(found, layer, "the entry is not in the chain of extent {extent}");
        self.redirect(index, extent, newer, older);

        self.index_bytes -= bytes_for(index, extent);
        index.entry_count -= 1;
        self.count_in_branch(index.branch, layer, -1);

        // The generation may have both a layer and a marker in this extent.
        let is_level_left =
            self.has_rank(newer, Rank::layer(generation)) || self.has_rank(older, Rank::marker(generation));
        if !is_level_left {
            index.levels.remove(generation, extent);
            if !index.levels.has_generation(generation) {
                self.holders.remove(&(index.branch, generation, replica));
            }
        }
        if let Some(directory) = index.directories.get_mut(&extent) {
            directory.remove(rank);
            if directory.len() <= SHORT_CHAIN / 2 {
                index.directories.remove(&extent);
            }
        }
        self.index_bytes += bytes_for(index, extent);

        if layer.is_marker() {
            let marker = &mut self.markers[marker_key(layer)];
            marker.chains -= 1;
            if marker.chains == 0 {
                self.markers.remove(marker_key(layer));
            }
        }
        newer.is_some().then_some(newer)
    }

    /// Returns the entry directly above `layer` in the chain of a logical extent, or [`LayerId::NONE`].
    pub fn newer(&self, index: &ExtentIndex, extent: u32, layer: LayerId) -> LayerId {
        let (newer, _) = self.around(index, extent, Rank::of(layer, self.get(layer).generation));
        newer
    }

    /// Makes `newer`, or the start of the chain if that is [`LayerId::NONE`], point at `to`. If `newer` is a
    /// shared marker, the chain gets a copy of its own.
    fn redirect(&mut self, index: &mut ExtentIndex, extent: u32, newer: LayerId, to: LayerId) {
        if newer.is_none() {
            index.set(extent, to);
        } else if newer.is_marker() && self.markers[marker_key(newer)].chains > 1 {
            // The other chains that end in this marker must not get the new entry.
            let original = &mut self.markers[marker_key(newer)];
            original.chains -= 1;
            let copy = Marker { entry: TableEntry { older: to, ..original.entry }, chains: 1, ..*original };
            let copy = marker_with_key(self.markers.insert(copy));
            let above = self.newer(index, extent, newer);
            self.redirect(index, extent, above, copy);
            if let Some(directory) = index.directories.get_mut(&extent) {
                directory.replace(newer, listed((copy, self.get(copy))));
            }
        } else if newer.is_marker() {
            self.markers[marker_key(newer)].entry.older = to;
        } else {
            self.update_unlogged(newer, |entry| entry.older = to);
        }
    }

    /// Asserts that the chains of all `replicas` are sorted, and that every index agrees with them.
    pub fn check_indexes<'a>(&self, replicas: impl Iterator<Item = (ReplicaIndex, &'a ExtentIndex)>) {
        let mut holders = BTreeSet::new();
        let mut bytes = 0;
        let mut chain = Vec::new();
        for (replica, index) in replicas {
            let mut levels = LevelSet::default();
            let mut entry_count = 0;
            for (extent, newest) in index.range(0, u32::MAX) {
                chain.clear();
                for (layer, entry) in self.walk(newest) {
                    assert!(
                        index.bounds(extent, entry.generation, entry.version),
                        "a fence would miss {layer:?}"
                    );
                    levels.insert(entry.generation, extent);
                    chain.push(listed((layer, entry)));
                }
                let ranks = chain.iter().map(|entry| Rank::of(entry.layer, entry.generation));
                assert!(ranks.is_sorted_by(|newer, older| newer > older), "extent {extent} is out of order");
                if let Some(directory) = index.directories.get(&extent) {
                    directory.check(&chain);
                    bytes += directory.bytes();
                } else {
                    assert!(chain.len() <= SHORT_CHAIN, "extent {extent} lacks a directory");
                }
                entry_count += chain.len();
            }
            assert!(levels == index.levels, "the levels of {replica:?} differ from its chains");
            assert_eq!(entry_count, index.entry_count, "the entries of {replica:?} are miscounted");
            holders.extend(
                levels.generations(Generation(0)).map(|generation| (index.branch, generation, replica)),
            );
            bytes += levels.bytes();
        }
        assert!(holders == self.holders, "the holders differ from the chains");
        assert_eq!(bytes, self.index_bytes, "the memory of the indexes is miscounted");
    }
}

/// Returns the memory of the parts of an index that can change with the chain of `extent`, in bytes.
fn bytes_for(index: &ExtentIndex, extent: u32) -> usize {
    index.levels.bytes() + index.directories.get(&extent).map_or(0, |directory| directory.bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng};

    const REPLICA: ReplicaIndex = ReplicaIndex(0);

    fn marker_state(generation: u32) -> MarkerState {
        MarkerState { replica: REPLICA, generation: Generation(generation), version: Version::ZERO, seq: 1 }
    }

    #[test]
    fn generations_of_an_extent_form_a_chain() {
        let mut table = Table::default();
        let mut index = ExtentIndex::new(BranchIndex(0));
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
        let mut index = ExtentIndex::new(BranchIndex(0));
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
        let mut index = ExtentIndex::new(BranchIndex(0));
        let mut shared = None;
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

    /// Compares all searches at `view` with a walk of the chain.
    fn assert_searches_match(table: &Table, index: &ExtentIndex, view: Generation) {
        let chain = Vec::from_iter(table.walk(index.get(0)).map(listed));
        let (above, below) = chain.split_at(chain.partition_point(|entry| entry.generation > view));
        let layer_of = |entry: Option<&Listed>| entry.map_or(LayerId::NONE, |entry| entry.layer);
        let has = |block: usize| move |entry: &&Listed| entry.blocks >> block & 1 == 1;
        let providers: Providers = std::array::from_fn(|block| layer_of(below.iter().find(has(block))));
        let overwriters: Providers = std::array::from_fn(|block| layer_of(above.iter().rfind(has(block))));
        assert_eq!(table.providers(index, 0, view, u16::MAX), providers);
        assert_eq!(table.overwriters(index, 0, view, u16::MAX), overwriters);
        let only_third = std::array::from_fn(|block| if block == 2 { overwriters[2] } else { LayerId::NONE });
        assert_eq!(table.overwriters(index, 0, view, 1 << 2), only_third);
        assert_eq!(
            table.around(index, 0, Rank::layer(view)),
            (layer_of(above.last()), layer_of(below.first()))
        );
    }

    #[test]
    fn searches_agree_with_a_walk_while_a_chain_grows_and_shrinks() {
        for seed in 0..4 {
            let mut rng = rand_xoshiro::Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut table = Table::default();
            let mut index = ExtentIndex::new(BranchIndex(0));
            // The chain is usually long before it gets an entry below this shared marker.
            let mut shared = None;
            for extent in 0..2 {
                table.set_marker(&mut index, extent, marker_state(3), &mut shared);
            }
            for step in 0..3000 {
                let generation = Generation(rng.random_range(1..200));
                let Level { layer, marker, .. } = table.level(&index, 0, generation);
                let block = if rng.random_ratio(1, 8) { rng.random_range(0..16) } else { 0 };
                if step / 1000 == 1 || rng.random_ratio(1, 5) {
                    if let Some(entry) = [layer, marker].into_iter().find(|entry| entry.is_some()) {
                        table.unlink(&mut index, 0, entry);
                    }
                } else if rng.random_ratio(1, 200) {
                    table.set_marker(&mut index, 0, marker_state(generation.0), &mut None);
                } else if layer.is_some() {
                    table.set_states(&mut index, layer, States(1 << (2 * block)));
                } else {
                    let layer = table.reserve(None, REPLICA, 0, generation);
                    table.set_states(&mut index, layer, States(2 << (2 * block)));
                    assert!(table.try_link(&mut index, layer));
                }
                table.check_indexes([(REPLICA, &index)].into_iter());
                assert_searches_match(&table, &index, Generation(rng.random_range(0..210)));
            }
        }
    }
}
