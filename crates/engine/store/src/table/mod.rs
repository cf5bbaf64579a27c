//! The in-memory table: the applied state of every layer.
//!
//! A *layer* holds the blocks that one generation has in one logical extent. Its data is in its *home*, a physical
//! extent, except for its *loose* blocks, which the [`map`] locates. A *sparse* layer has no home, so all its data
//! blocks are loose. A loose block of a layer with a home is a *shadow*: it takes space only until it is settled.
//!
//! The layers of one logical extent form a [`chain`], from the newest generation to the oldest.

pub mod chain;
mod directory;
mod entries;
mod index;
mod levels;
mod map;
pub mod rows;

use crate::bitmap::Bitmap;
use crate::format::log::{LayerRecord, LooseBlock};
use crate::ids::{LayerId, ReplicaIndex, Round};
pub use chain::{Holder, Level, MarkerState};
pub use entries::{Allocation, Filter, TableEntry};
use entries::{ENTRY_BYTES, Entries, OWNER_BYTES};
pub use index::ExtentIndex;
pub use levels::LevelSet;
use map::{BLOCK_BYTES, BlockMap};
use proto::Generation;
use proto::work::Unit;
use slab::Slab;
use std::collections::BTreeSet;

/// The totals of the owned and reserved layers.
#[derive(Default, Clone, PartialEq, Eq, Debug)]
pub struct Census {
    pub homes: u64,
    pub shadows: u64,
    pub sparse_layers: u64,
    pub sparse_blocks: u64,
    /// The number of sparse layers for each number of loose blocks.
    pub by_density: [u64; 17],
}

impl Census {
    /// Adds a layer if `sign` is 1, or removes it if `sign` is -1. Returns the pages that count as its space.
    pub fn count(&mut self, layer: LayerId, entry: &TableEntry, sign: i64) -> u8 {
        let add = |total: &mut u64, amount: u8| *total = total.wrapping_add_signed(sign * i64::from(amount));
        if !matches!(entry.allocation, Allocation::Owned | Allocation::Reserved) {
            0
        } else if layer.has_home() {
            add(&mut self.homes, 1);
            add(&mut self.shadows, entry.loose);
            16
        } else {
            add(&mut self.sparse_layers, 1);
            add(&mut self.sparse_blocks, entry.loose);
            add(&mut self.by_density[usize::from(entry.loose)], 1);
            entry.loose
        }
    }

    /// Returns the pages that cleaning cannot free.
    pub fn used_pages(&self) -> u64 {
        self.homes * 16 + self.sparse_blocks
    }

    pub fn loose_blocks(&self) -> u64 {
        self.shadows + self.sparse_blocks
    }
}

/// The layers and zero markers of one drive.
#[derive(Default)]
pub struct Table {
    entries: Entries,
    map: BlockMap,
    markers: Slab<chain::Marker>,
    /// The unused numbers of sparse layers below `sparse_end`, counted from [`LayerId::FIRST_SPARSE`].
    unused_sparse: Bitmap,
    sparse_end: u32,
    sparse_cursor: u32,
    census: Census,
    /// The used pages of each replica.
    replica_pages: Vec<u64>,
    /// The replicas that each generation has written to. An expiry visits only these.
    holders: BTreeSet<Holder>,
    /// The memory of all replicas' directories and levels in bytes.
    index_bytes: usize,
}

/// Returns the bytes of history memory that a sparse layer with these data blocks takes.
pub fn sparse_layer_bytes(blocks: u16) -> u64 {
    ENTRY_BYTES + u64::from(blocks.count_ones()) * BLOCK_BYTES
}

impl Table {
    #[inline]
    pub fn get(&self, layer: LayerId) -> TableEntry {
        Unit::Layer.count(1);
        if layer.is_marker() { self.markers[chain::marker_key(layer)].entry } else { self.entries.get(layer) }
    }

    /// Changes a layer, which the table log must then record. Only [`Table::set_states`] may change its states.
    pub fn update(&mut self, layer: LayerId, change: impl FnOnce(&mut TableEntry)) {
        self.entries.mark_dirty(layer);
        self.update_unlogged(layer, change);
    }

    /// Changes a layer in a way that does not affect its record.
    pub fn update_unlogged(&mut self, layer: LayerId, change: impl FnOnce(&mut TableEntry)) {
        Unit::Layer.count(1);
        let old = self.entries.get(layer);
        let mut new = old;
        change(&mut new);
        self.entries.set(layer, &new);
        for (entry, sign) in [(&old, -1), (&new, 1)] {
            let pages = self.census.count(layer, entry, sign);
            if entry.replica != ReplicaIndex::NONE {
                self.replica_pages.resize(self.replica_pages.len().max(entry.replica.index() + 1), 0);
                let total = &mut self.replica_pages[entry.replica.index()];
                *total = total.wrapping_add_signed(sign * i64::from(pages));
            }
        }
        if let Some(index) = layer.0.checked_sub(LayerId::FIRST_SPARSE.0) {
            if index >= self.sparse_end {
                self.unused_sparse.insert_range(self.sparse_end..index);
                self.sparse_end = index + 1;
            }
            _ = if new.allocation == Allocation::Free {
                self.unused_sparse.insert(index)
            } else {
                self.unused_sparse.remove(index)
            };
        }
    }

    /// Reserves a layer, either in the physical extent `home`, which the caller has allocated, or as a sparse one.
    pub fn reserve(
        &mut self,
        home: Option<u32>,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
    ) -> LayerId {
        let layer = LayerId(home.unwrap_or_else(|| {
            let unused =
                (!self.unused_sparse.is_empty()).then(|| self.unused_sparse.take_next(self.sparse_cursor));
            self.sparse_cursor = unused.flatten().unwrap_or(self.sparse_end);
            LayerId::FIRST_SPARSE.0 + self.sparse_cursor
        }));
        let extent = u16::try_from(extent).expect("a chunk has at most 65,536 extents");
        self.update_unlogged(layer, |entry| {
            *entry = TableEntry {
                replica,
                generation,
                extent,
                allocation: Allocation::Reserved,
                ..TableEntry::FREE
            }
        });
        layer
    }

    /// Returns the loose blocks of an entry in ascending order, each with the round in which it became loose.
    pub fn loose(&self, entry: &TableEntry) -> impl Iterator<Item = (LooseBlock, Round)> + use<'_> {
        self.map.iter(entry.list)
    }

    pub fn loose_block(&self, entry: &TableEntry, block: u32) -> Option<LooseBlock> {
        self.loose(entry)
            .map(|(loose, _)| loose)
            .find(|loose| loose.block >= block)
            .filter(|loose| loose.block == block)
    }

    /// Sets or removes a loose block, and returns the previous one. The caller frees its page.
    pub fn set_loose(
        &mut self,
        layer: LayerId,
        block: u32,
        new: Option<(LooseBlock, Round)>,
    ) -> Option<LooseBlock> {
        let mut list = self.get(layer).list;
        let old = self.map.set(&mut list, block, new);
        if old.is_some() || new.is_some() {
            self.update(layer, |entry| {
                entry.list = list;
                entry.loose = entry.loose + u8::from(new.is_some()) - u8::from(old.is_some());
            });
        }
        old
    }

    /// Replaces a layer with a record of the table log. Until the mount links it, its `replica` is the record's slot.
    pub fn load(&mut self, layer: LayerId, record: Option<&LayerRecord>) {
        let mut list = self.get(layer).list;
        while let Some((old, _)) = { self.map.iter(list).next() } {
            self.map.set(&mut list, old.block, None);
        }
        let mut new = TableEntry::FREE;
        if let Some(&LayerRecord { slot, extent, generation, version, states, digest, ref loose, .. }) =
            record
        {
            new = TableEntry {
                replica: ReplicaIndex(slot),
                extent,
                generation,
                version,
                states,
                digest,
                allocation: Allocation::Owned,
                ..new
            };
            for block in loose.iter().rev() {
                self.map.set(&mut new.list, block.block, Some((*block, Round::default())));
                new.loose += 1;
            }
        }
        self.update_unlogged(layer, |entry| *entry = new);
    }

    /// Returns the first matching layer from `from` on, in any allocation state but free. Sparse layers come last.
    pub fn next(&self, from: LayerId, filter: Filter) -> Option<LayerId> {
        self.entries.next(from, filter)
    }

    /// Returns all layers from `from` on, like [`Table::next`].
    pub fn layers(&self, from: LayerId) -> impl Iterator<Item = LayerId> {
        std::iter::successors(self.next(from, Filter::Any), |layer| self.next(layer.successor(), Filter::Any))
    }

    /// Estimates the percentage of the layers that precede `layer`, given that all homes are below `homes_end`.
    pub fn percent_before(&self, layer: LayerId, homes_end: u32) -> u64 {
        let share = |count: u64, position: u32, end: u32| {
            count * u64::from(position.min(end)) / u64::from(end.max(1))
        };
        let Census { homes, sparse_layers, .. } = self.census;
        let sparse_position = layer.0.saturating_sub(LayerId::FIRST_SPARSE.0);
        let before =
            share(homes, layer.0, homes_end) + share(sparse_layers, sparse_position, self.sparse_end);
        before * 100 / (homes + sparse_layers).max(1)
    }

    pub fn has_dense(&self) -> bool {
        self.entries.any(Filter::Dense)
    }

    pub fn census(&self) -> &Census {
        &self.census
    }

    pub fn replica_pages(&self, replica: ReplicaIndex) -> u64 {
        self.replica_pages.get(replica.index()).copied().unwrap_or(0)
    }

    /// Returns the bytes of the map that only new homes can free.
    pub fn sparse_bytes(&self) -> u64 {
        let Census { sparse_layers, sparse_blocks, .. } = self.census;
        sparse_layers * ENTRY_BYTES
            + sparse_blocks * BLOCK_BYTES
            + sparse_layers.min(self.entries.owner_count() as u64) * OWNER_BYTES
    }

    /// Returns the bytes of the map that settling in place frees.
    pub fn shadow_bytes(&self) -> u64 {
        self.census.shadows * BLOCK_BYTES
    }

    /// Returns the memory of the layers with a home and of the replicas' indexes, in bytes.
    pub fn home_bytes(&self) -> u64 {
        // The nodes of a B-tree are at least half full.
        let indexes = self.index_bytes + self.holders.len() * 2 * size_of::<Holder>();
        self.entries.home_bytes() + self.census.homes * size_of::<LayerId>() as u64 + indexes as u64
    }

    /// Returns the number of layers that have changed since they were last logged.
    pub fn dirty_count(&self) -> usize {
        self.entries.dirty_count()
    }

    pub fn take_dirty(&mut self) -> Option<LayerId> {
        self.entries.take_dirty()
    }
}
