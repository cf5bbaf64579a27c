//! The in-memory table, which says where every block of every replica is. It shows a change once its journal
//! entry has been written (*applied*). Reads search it, and checkpoints store its changed layers in the
//! *table log*.
//!
//! A *generation* is a volume's writes between two snapshots, and a *logical extent* is 64 KiB of a replica.
//!
//! A *layer* holds the blocks that one generation has in one logical extent. Its data is in its *home*, a
//! physical extent, except for its *loose* blocks, which the [`map`] locates. A *sparse* layer has no home,
//! so all its data blocks are loose. A loose block of a layer with a home is a *shadow*: it takes space only
//! until it is settled.
//!
//! A home is either *plain* or *packed*. A packed home holds compressed blocks in fewer pages, and cannot be
//! updated in place. The loose blocks above it are *overlays*: they take space until the whole layer is
//! rewritten.
//!
//! The layers of one logical extent form a [`chain`], from the newest generation to the oldest. A *zero
//! marker* in a chain stands for an entirely discarded extent. A layer is *reserved* until its first write is
//! applied, and then *owned*.

pub mod chain;
mod directory;
mod entries;
mod index;
mod levels;
mod map;
mod numbers;
mod packings;
pub mod rows;

use crate::format::log::{LayerRecord, LooseBlock};
use crate::format::packing::{Lengths, Packing};
use crate::ids::{BranchIndex, Kind, LayerId, ReplicaIndex, Round};
pub use chain::{Holder, Level, MarkerState};
pub use entries::{Age, Allocation, DENSE_BLOCKS, Filter, TableEntry};
use entries::{ENTRY_BYTES, Entries, OWNER_BYTES};
pub use index::ExtentIndex;
pub use levels::LevelSet;
use map::{BLOCK_BYTES, BlockMap};
use numbers::Numbers;
use packings::{PACKING_BYTES, Packings};
use proto::Generation;
use proto::work::Unit;
use slab::Slab;
use std::collections::BTreeSet;

/// The totals of the owned and reserved layers.
#[derive(Default, Clone, PartialEq, Eq, Debug)]
pub struct Census {
    /// The plain homes.
    pub homes: u64,
    pub shadows: u64,
    pub packed_layers: u64,
    /// The pages of the packed homes, the loose blocks above them, and all data blocks of their layers.
    pub packed_pages: u64,
    pub overlays: u64,
    pub packed_blocks: u64,
    pub sparse_layers: u64,
    pub sparse_blocks: u64,
    /// The number of sparse layers for each number of loose blocks.
    pub by_density: [u64; 17],
    /// The layers that a scan has found fragmented.
    pub scanned: u64,
}

impl Census {
    /// Adds a layer that takes `pages` if `sign` is 1, or removes it if `sign` is -1.
    pub fn count(&mut self, layer: LayerId, entry: &TableEntry, pages: u8, sign: i64) {
        let add = |total: &mut u64, amount: u8| *total = total.wrapping_add_signed(sign * i64::from(amount));
        add(&mut self.scanned, entry.is_scanned.into());
        match (layer.kind(), entry.allocation) {
            (Kind::Plain, Allocation::Owned | Allocation::Reserved) => {
                add(&mut self.homes, 1);
                add(&mut self.shadows, entry.loose);
            }
            (Kind::Packed, Allocation::Owned) => {
                add(&mut self.packed_layers, 1);
                add(&mut self.packed_pages, pages - entry.loose);
                add(&mut self.overlays, entry.loose);
                add(&mut self.packed_blocks, entry.states.data_blocks());
            }
            (Kind::Sparse, Allocation::Owned | Allocation::Reserved) => {
                add(&mut self.sparse_layers, 1);
                add(&mut self.sparse_blocks, entry.loose);
                add(&mut self.by_density[usize::from(entry.loose)], 1);
            }
            _ => {}
        }
    }

    /// Returns the pages that settling cannot free.
    pub fn used_pages(&self) -> u64 {
        self.homes * 16 + self.packed_pages + self.overlays + self.sparse_blocks
    }

    /// Returns how many pages more the packed layers would take if each of their blocks had one.
    pub fn saved_pages(&self) -> u64 {
        self.packed_blocks.saturating_sub(self.packed_pages + self.overlays)
    }

    pub fn loose_blocks(&self) -> u64 {
        self.shadows + self.overlays + self.sparse_blocks
    }

    pub fn layers(&self) -> u64 {
        self.homes + self.packed_layers + self.sparse_layers
    }
}

/// The totals of the layers in the chains of one branch.
#[derive(Default, Clone, Copy)]
pub struct BranchTotals {
    pub sparse_layers: u64,
    /// The pages by which its packed homes are smaller than plain ones.
    pub spared_pages: u64,
}

/// The layers and zero markers of one drive.
#[derive(Default)]
pub struct Table {
    entries: Entries,
    map: BlockMap,
    markers: Slab<chain::Marker>,
    packings: Packings,
    packed_numbers: Numbers,
    sparse_numbers: Numbers,
    census: Census,
    /// The used pages of each replica.
    replica_pages: Vec<u64>,
    /// The data blocks of each replica's packed layers, less their pages.
    replica_savings: Vec<i64>,
    branch_totals: Vec<BranchTotals>,
    /// The replicas that each generation has written to. The deletion of a snapshot visits only these.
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

    /// Changes a layer, which the table log must then record. Only [`Table::set_states`] may change its
    /// states.
    pub fn update(&mut self, layer: LayerId, change: impl FnOnce(&mut TableEntry)) {
        self.entries.mark_dirty(layer);
        self.update_unlogged(layer, |entry| {
            entry.age = Age::Fresh;
            change(entry);
        });
    }

    pub fn set_age(&mut self, layer: LayerId, age: Age) {
        self.update_unlogged(layer, |entry| entry.age = age);
    }

    /// Has the table log record a layer as it is now.
    pub fn mark_changed(&mut self, layer: LayerId) {
        self.update(layer, |_| ());
    }

    /// Changes a layer in a way that does not affect its record.
    pub fn update_unlogged(&mut self, layer: LayerId, change: impl FnOnce(&mut TableEntry)) {
        Unit::Layer.count(1);
        let old = self.entries.get(layer);
        let mut new = old;
        change(&mut new);
        self.entries.set(layer, &new);

        // A guest's write changes its layer several times, and most of those changes leave all totals as they
        // are.
        let counted = |entry: &TableEntry| (entry.allocation, entry.replica, entry.loose, entry.is_scanned);
        if counted(&old) == counted(&new) && !layer.is_packed() {
            return;
        }

        self.count_in_totals(layer, &old, -1);
        self.count_in_totals(layer, &new, 1);
        self.update_number(layer, new.allocation);
    }

    /// Adds a layer to the totals of the drive and of its replica if `sign` is 1, or removes it if `sign` is
    /// -1.
    fn count_in_totals(&mut self, layer: LayerId, entry: &TableEntry, sign: i64) {
        let pages = self.pages(layer, entry);
        self.census.count(layer, entry, pages, sign);
        if entry.replica == ReplicaIndex::NONE {
            return;
        }

        let replica = entry.replica.index();
        self.replica_pages.resize(self.replica_pages.len().max(replica + 1), 0);
        self.replica_pages[replica] =
            self.replica_pages[replica].wrapping_add_signed(sign * i64::from(pages));

        if layer.is_packed() && entry.allocation == Allocation::Owned {
            self.replica_savings.resize(self.replica_pages.len(), 0);
            let saved = i64::from(entry.states.data_blocks()) - i64::from(pages);
            self.replica_savings[replica] += sign * saved;
        }
    }

    /// Marks the number of a packed or sparse layer as used or unused. That of a plain layer belongs to its
    /// extent.
    fn update_number(&mut self, layer: LayerId, allocation: Allocation) {
        let number = layer.0 - layer.kind().first().0;
        let is_used = allocation != Allocation::Free;
        match layer.kind() {
            Kind::Plain => {}
            Kind::Packed => {
                self.packed_numbers.mark(number, is_used);
                if !is_used {
                    self.packings.forget(layer);
                }
            }
            Kind::Sparse => self.sparse_numbers.mark(number, is_used),
        }
    }

    /// Returns the pages that count as the space of a layer.
    ///
    /// A packed home that is only reserved does not count. It will replace a layer that is at least as large,
    /// so a write only has to wait for its pages.
    pub fn pages(&self, layer: LayerId, entry: &TableEntry) -> u8 {
        match (layer.kind(), entry.allocation) {
            (Kind::Plain, Allocation::Owned | Allocation::Reserved) => 16,
            (Kind::Packed, Allocation::Owned) => self.lengths(layer).pages(u16::MAX) + entry.loose,
            (Kind::Sparse, Allocation::Owned | Allocation::Reserved) => entry.loose,
            _ => 0,
        }
    }

    /// Returns the frames and pages of a packed layer.
    pub fn packing(&self, layer: LayerId) -> Packing {
        self.packings.get(layer)
    }

    pub fn lengths(&self, layer: LayerId) -> Lengths {
        self.packings.lengths(layer)
    }

    /// Returns how many numbers of packed layers are in use, including those that await their release.
    pub fn packed_numbers(&self) -> u32 {
        self.packed_numbers.used()
    }

    /// Adds a layer to the totals of its branch if `sign` is 1, or removes it if `sign` is -1.
    fn count_in_branch(&mut self, branch: BranchIndex, layer: LayerId, sign: i64) {
        if layer.is_plain() || layer.is_marker() {
            return;
        }
        let len = self.branch_totals.len().max(branch.index() + 1);
        self.branch_totals.resize(len, BranchTotals::default());
        let totals = &mut self.branch_totals[branch.index()];
        if layer.is_packed() {
            let spared = 16 - self.packings.lengths(layer).pages(u16::MAX);
            totals.spared_pages = totals.spared_pages.wrapping_add_signed(sign * i64::from(spared));
        } else {
            totals.sparse_layers = totals.sparse_layers.wrapping_add_signed(sign);
        }
    }

    pub fn branch_totals(&self, branch: BranchIndex) -> BranchTotals {
        self.branch_totals.get(branch.index()).copied().unwrap_or_default()
    }

    /// Returns the number of sparse layers of the branch that has the most.
    pub fn most_sparse_layers(&self) -> u64 {
        Unit::Item.count(self.branch_totals.len() / 32);
        self.branch_totals.iter().map(|totals| totals.sparse_layers).max().unwrap_or(0)
    }

    /// Reserves a layer, either in the physical extent `home`, which the caller has allocated, or as a sparse
    /// one.
    pub fn reserve(
        &mut self,
        home: Option<u32>,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
    ) -> LayerId {
        let number = match home {
            Some(physical) => physical,
            None => LayerId::FIRST_SPARSE.0 + self.sparse_numbers.choose(),
        };
        self.reserve_as(LayerId(number), replica, extent, generation)
    }

    /// Reserves a layer with a packed home, whose pages the caller has allocated. A number must be unused.
    pub fn reserve_packed(
        &mut self,
        packing: &Packing,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
    ) -> LayerId {
        let layer = LayerId(LayerId::FIRST_PACKED.0 + self.packed_numbers.choose());
        self.packings.set(layer, packing);
        self.reserve_as(layer, replica, extent, generation)
    }

    fn reserve_as(
        &mut self,
        layer: LayerId,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
    ) -> LayerId {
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

    pub fn loose_mask(&self, entry: &TableEntry) -> u16 {
        self.loose(entry).fold(0, |mask, (loose, _)| mask | 1 << loose.block)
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

    /// Replaces a layer with a record of the table log. Until the mount links it, its `replica` is the
    /// record's slot.
    pub fn load(&mut self, layer: LayerId, record: Option<&LayerRecord>) {
        let mut list = self.get(layer).list;
        while let Some((old, _)) = { self.map.iter(list).next() } {
            self.map.set(&mut list, old.block, None);
        }

        if let Some(packing) = record.and_then(|record| record.packing.as_ref()) {
            // The totals must lose the previous record while its lengths are still known.
            self.update_unlogged(layer, |entry| *entry = TableEntry::FREE);
            self.packings.set(layer, packing);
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

    /// Returns the first matching layer from `from` on, in any allocation state but free. Sparse layers come
    /// last.
    pub fn next(&self, from: LayerId, filter: Filter) -> Option<LayerId> {
        self.entries.next(from, filter)
    }

    /// Returns all layers from `from` on, like [`Table::next`].
    pub fn layers(&self, from: LayerId) -> impl Iterator<Item = LayerId> {
        std::iter::successors(self.next(from, Filter::Any), |layer| self.next(layer.successor(), Filter::Any))
    }

    /// Estimates the percentage of the layers that precede `layer`, given that all plain homes are below
    /// `homes_end`.
    pub fn percent_before(&self, layer: LayerId, homes_end: u32) -> u64 {
        let portion = |count: u64, position: u32, end: u32| {
            count * u64::from(position.min(end)) / u64::from(end.max(1))
        };
        let Census { homes, packed_layers, sparse_layers, .. } = self.census;
        let position = |kind: Kind| layer.0.saturating_sub(kind.first().0);
        let before = portion(homes, layer.0, homes_end)
            + portion(packed_layers, position(Kind::Packed), self.packed_numbers.end())
            + portion(sparse_layers, position(Kind::Sparse), self.sparse_numbers.end());
        before * 100 / self.census.layers().max(1)
    }

    /// Returns true if a layer matches.
    pub fn any(&self, filter: Filter) -> bool {
        self.entries.any(filter)
    }

    pub fn census(&self) -> &Census {
        &self.census
    }

    pub fn replica_pages(&self, replica: ReplicaIndex) -> u64 {
        self.replica_pages.get(replica.index()).copied().unwrap_or(0)
    }

    /// Returns the replica's part of [`Census::saved_pages`].
    pub fn replica_saved_pages(&self, replica: ReplicaIndex) -> u64 {
        self.replica_savings.get(replica.index()).map_or(0, |saved| u64::try_from(*saved).unwrap_or(0))
    }

    /// Returns the memory of the sparse layers in bytes, which is called the *history memory*.
    pub fn sparse_bytes(&self) -> u64 {
        let Census { sparse_layers, sparse_blocks, .. } = self.census;
        sparse_layers * ENTRY_BYTES
            + sparse_blocks * BLOCK_BYTES
            + sparse_layers.min(self.entries.owner_count() as u64) * OWNER_BYTES
    }

    /// Returns the memory of the shadows in bytes. Settling in place frees it.
    pub fn shadow_bytes(&self) -> u64 {
        self.census.shadows * BLOCK_BYTES
    }

    /// Returns the memory of the shadows and overlays in bytes, which the limit of the map applies to.
    pub fn map_bytes(&self) -> u64 {
        (self.census.shadows + self.census.overlays) * BLOCK_BYTES
    }

    /// Returns the memory of the packed layers in bytes, without their overlays.
    pub fn packed_bytes(&self) -> u64 {
        self.census.packed_layers * (ENTRY_BYTES + PACKING_BYTES) + self.packings.further_bytes()
    }

    /// Returns the memory of the layers with a home and of the replicas' indexes, in bytes.
    pub fn home_bytes(&self) -> u64 {
        // The nodes of a B-tree are at least half full.
        let indexes = self.index_bytes + self.holders.len() * 2 * size_of::<Holder>();
        let chains = (self.census.homes + self.census.packed_layers) * size_of::<LayerId>() as u64;
        self.entries.home_bytes() + self.packed_bytes() + chains + indexes as u64
    }

    /// Returns the number of layers that have changed since they were last logged.
    pub fn dirty_count(&self) -> usize {
        self.entries.dirty_count()
    }

    pub fn take_dirty(&mut self) -> Option<LayerId> {
        self.entries.take_dirty()
    }
}
