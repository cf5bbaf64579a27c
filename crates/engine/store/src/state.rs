//! The in-memory state of a mounted drive, and the operations that keep its structures consistent with each
//! other. The write path and the background jobs change layers through [`Disk`], which performs no I/O and
//! sends no messages. Queries that serve a single feature are in that feature's module.
//!
//! The *table* has the acknowledged state of every block:
//!
//! - A *layer* holds the blocks that one *generation* (the writes between two snapshots) has in one logical
//!   extent of 64 KiB. The layers of an extent form a *chain*, newest first. A *zero marker* in a chain
//!   stands for an entirely discarded extent.
//! - A layer's data is in its *home*, which is *plain* (16 pages) or *packed* (compressed). The home's *row*
//!   has the checksums. *Loose* blocks lie in other pages and take precedence. A *sparse* layer has no home.
//! - To *thin* a plain layer is to make it sparse, and to *settle* a loose block is to copy it into its home.
//! - A layer is *reserved* until its first write is applied, and then *owned*.
//!
//! A *round* is the changes between two checkpoints. It is *cut* when its checkpoint begins, and *committed*
//! when that is durable. Until then a crash returns to the previous checkpoint, so pages that the round has
//! freed are not reused.

use crate::background::bad_blocks::KnownBad;
use crate::checkpoint::log::LogWriter;
use crate::format::checksums::{Row, digest};
use crate::format::entry::ExtentKey;
use crate::format::layout::{Layout, Pages};
use crate::format::log::LooseBlock;
use crate::format::slot::ReplicaRecord;
use crate::format::states::{Presence, States, blocks_in};
use crate::format::superblock::Superblock;
use crate::ids::{Kind, LayerId, ReplicaIndex, Round};
use crate::journal::{Journal, JournalPoint};
use crate::replica::records::Records;
use crate::space::free::FreeSpace;
use crate::space::limits::Limits;
use crate::table::rows::Rows;
use crate::table::{Allocation, Level, Table, TableEntry};
use arrayvec::ArrayVec;
use proto::bugs::Bug;
use proto::message::Scope;
use proto::{BlockRange, DriveId, Generation, Map, Refusal, Version, VolumeLabel};
use std::collections::BTreeMap;

/// The freed entries that are released per event.
const RELEASES_PER_STEP: usize = 1024;

/// The pages saved in the open round, and in the one that is being committed.
#[derive(Default)]
struct Savings {
    open: u64,
    committing: u64,
}

/// The in-memory counterpart of everything that is stored on the drive.
pub(crate) struct Disk {
    pub layout: Layout,
    pub drive: DriveId,
    /// The superblock of the last committed checkpoint.
    pub superblock: Superblock,
    pub table: Table,
    pub rows: Rows,
    pub space: FreeSpace,
    pub records: Records,
    pub journal: Journal,
    pub log: LogWriter,
    /// The blocks that are known to be corrupt, with the checksums that they should have.
    pub bad_blocks: BTreeMap<BlockAddress, KnownBad>,
    /// The round that takes new changes, and the one that is being committed.
    pub round: Round,
    committing: Option<Round>,
    /// The pages that admitted operations will add to sparse and packed layers.
    pub promised_pages: u64,
    pub limits: Limits,
    /// The pages that packing and thinning have saved. They still count as used, because a crash would undo
    /// the saving.
    uncommitted_savings: Savings,
    /// The sparse layers that still have a home in the last checkpoint, each with the round in which it was
    /// thinned.
    thinned: Map<LayerId, Round>,
    /// True while changed layers are packed without waiting for them to age.
    pub is_short_of_space: bool,
    /// True if the packer should examine all layers soon.
    pub wants_packing_lap: bool,
    /// The merge entries that had no effect, because both of their layers had a home.
    pub skipped_merges: u64,
}

impl Disk {
    /// Creates the empty state into which a mount loads the table log and the journal up to `end`.
    pub fn new(superblock: Superblock, end: JournalPoint) -> Disk {
        let mut space = FreeSpace::default();
        space.grow(superblock.layout.extents);
        Disk {
            layout: superblock.layout.clone(),
            drive: superblock.drive,
            table: Table::default(),
            rows: Rows::default(),
            space,
            records: Records::default(),
            journal: Journal::new(&superblock.layout, superblock.tail, end),
            log: LogWriter::new(&superblock, Vec::new(), None),
            superblock,
            bad_blocks: BTreeMap::new(),
            round: Round(1),
            committing: None,
            promised_pages: 0,
            limits: Limits::default(),
            uncommitted_savings: Savings::default(),
            thinned: Map::default(),
            is_short_of_space: false,
            wants_packing_lap: false,
            skipped_merges: 0,
        }
    }

    /// Returns the number of extents that new data can still take. Shadows and freed pages count as free,
    /// because a write only has to wait for them.
    pub fn free_extents(&self) -> u64 {
        let used = self.table.census().used_pages() + self.promised_pages + self.uncommitted_savings();
        u64::from(self.layout.usable_extents()).saturating_sub(used.div_ceil(16))
    }

    /// Returns the pages that packing and thinning have saved, and that become free with the next
    /// checkpoints.
    pub fn uncommitted_savings(&self) -> u64 {
        let pages = self.uncommitted_savings.open + self.uncommitted_savings.committing;
        if Bug::SpendUncommittedSavings.fires_if(|| pages > 0) { 0 } else { pages }
    }

    pub fn has_savings_in_open_round(&self) -> bool {
        self.uncommitted_savings.open > 0
    }

    /// Returns true if the branch of a live replica asks for compression.
    pub fn is_compressed(&self, replica: ReplicaIndex) -> bool {
        self.records.branch_of(replica).record.label.compression
    }

    /// Gives an existing branch a label, if that is newer than its own.
    pub fn update_label(&mut self, branch: proto::BranchId, label: &VolumeLabel) {
        let stored = &mut self.records.branch_mut(branch).expect("the branch exists").record.label;
        let was_compressed = stored.compression;
        stored.update(label);
        self.wants_packing_lap |= stored.compression != was_compressed;
    }

    /// Accepts a request only from the branch's current session.
    pub fn check_epoch(&self, scope: &Scope) -> Result<(), Refusal> {
        let stored = self.records.branch(scope.branch).ok_or(Refusal::UnknownReplica)?.record.epoch;
        if scope.epoch < stored && !Bug::SkipEpochCheck.fires() {
            return Err(Refusal::OldEpoch);
        }
        if scope.epoch > stored { Err(Refusal::NotFenced) } else { Ok(()) }
    }

    /// Returns the replica that a request addresses. The incarnation must match.
    pub fn check_replica(&self, scope: &Scope) -> Result<ReplicaIndex, Refusal> {
        self.records.find_replica(scope.branch, scope.chunk, scope.incarnation).ok_or(Refusal::UnknownReplica)
    }

    /// Refuses a block range that is empty or extends beyond the replica's chunk.
    pub fn check_range(&self, replica: ReplicaIndex, range: BlockRange) -> Result<(), Refusal> {
        let end = range.first.checked_add(range.count).ok_or(Refusal::Invalid)?;
        if range.count > 0 && end <= self.chunk_blocks(replica) { Ok(()) } else { Err(Refusal::Invalid) }
    }

    /// Returns the number of blocks in the replica's chunk.
    pub fn chunk_blocks(&self, replica: ReplicaIndex) -> u32 {
        self.records.branch_of(replica).record.geometry.chunk_blocks()
    }

    /// Returns true if the replica's branch was created as a clone, so that absent and zero blocks differ.
    pub fn has_parent(&self, replica: ReplicaIndex) -> bool {
        self.records.branch_of(replica).record.parent.is_some()
    }

    /// Returns the key that identifies a logical extent in journal entries.
    pub fn extent_key(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> ExtentKey {
        let ReplicaRecord { branch, chunk, incarnation, .. } = self.records.replica(replica).record;
        ExtentKey { branch, chunk, incarnation, extent, generation }
    }

    /// Returns the layer's version, including all acknowledged writes.
    pub fn version(&self, layer: LayerId) -> Version {
        self.table.get(layer).version
    }

    /// Returns the layer of exactly this generation, which may be only reserved.
    pub fn find(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> Option<LayerId> {
        self.table.find(&self.records.replica(replica).index, extent, generation)
    }

    /// Returns the zero marker of exactly this generation.
    pub fn find_marker(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> Option<LayerId> {
        self.table.find_marker(&self.records.replica(replica).index, extent, generation)
    }

    /// Returns the newest entry in the chain of a logical extent, or [`LayerId::NONE`].
    pub fn newest(&self, replica: ReplicaIndex, extent: u32) -> LayerId {
        self.records.replica(replica).index.get(extent)
    }

    /// Iterates over the entries of a logical extent that are not above `generation`, from newer to older
    /// ones.
    pub fn walk_from(
        &self,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
    ) -> impl Iterator<Item = (LayerId, TableEntry)> {
        self.table.walk_from(&self.records.replica(replica).index, extent, generation)
    }

    /// Returns what one generation has in a logical extent.
    pub fn level(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> Level {
        self.table.level(&self.records.replica(replica).index, extent, generation)
    }

    /// Returns true if an older generation has a layer or zero marker for this logical extent.
    pub fn has_older(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> bool {
        self.level(replica, extent, generation).older.is_some()
    }

    /// Inserts a layer into its chain, which must not have one of the same generation.
    pub fn link(&mut self, layer: LayerId) {
        assert!(self.try_link(layer), "{layer:?} duplicates a generation of its chain");
    }

    /// Like [`Disk::link`], but returns false if the chain has a layer of the same generation.
    pub fn try_link(&mut self, layer: LayerId) -> bool {
        let TableEntry { replica, version, .. } = self.table.get(layer);
        let replica = self.records.replica_mut(replica);
        replica.newest = replica.newest.max(version);
        self.table.try_link(&mut replica.index, layer)
    }

    /// Removes a layer or zero marker from the chain of a logical extent, and returns the entry
    /// that was directly above it.
    pub fn unlink(&mut self, extent: u32, layer: LayerId) -> Option<LayerId> {
        let index = &mut self.records.replica_mut(self.table.get(layer).replica).index;
        self.table.unlink(index, extent, layer)
    }

    /// Returns the layer of exactly this generation, and reserves a sparse one if there is none.
    pub fn find_or_reserve(&mut self, replica: ReplicaIndex, extent: u32, generation: Generation) -> LayerId {
        if let Some(layer) = self.find(replica, extent, generation) {
            return layer;
        }

        let layer = self.table.reserve(None, replica, extent, generation);
        self.link(layer);
        layer
    }

    /// Returns true if data in the blocks of `mask` would take no more space than the layer has.
    pub fn has_room_in(&self, layer: Option<LayerId>, mask: u16) -> bool {
        let Some(layer) = layer else { return false };
        match layer.kind() {
            Kind::Plain => true,
            Kind::Packed if Bug::PackedHasRoom.fires() => true,
            // Overwriting a compressed block frees nothing, so only the blocks that are loose already have
            // room.
            Kind::Packed => mask & !self.table.loose_mask(&self.table.get(layer)) == 0,
            Kind::Sparse => mask & !self.table.get(layer).states.data_mask() == 0,
        }
    }

    /// Returns the pages of a layer's home. A sparse layer has none.
    pub fn home_pages(&self, layer: LayerId) -> ArrayVec<Pages, 16> {
        match layer.kind() {
            Kind::Plain => ArrayVec::from_iter([Pages::whole(layer.0)]),
            Kind::Packed => self.table.packing(layer).pages,
            Kind::Sparse => ArrayVec::new(),
        }
    }

    /// Returns true for a sparse layer whose home a mount would still find.
    pub fn has_home_on_drive(&self, layer: LayerId) -> bool {
        self.thinned.contains_key(&layer)
    }

    /// Reserves a layer with a home, without linking it. A whole extent must be free.
    pub fn reserve_home(&mut self, replica: ReplicaIndex, extent: u32, generation: Generation) -> LayerId {
        let home = self.space.take_whole().expect("the caller has found a whole extent");
        self.table.reserve(Some(home), replica, extent, generation)
    }

    /// Cancels the reservation of a layer that is not linked.
    pub fn unreserve(&mut self, layer: LayerId) {
        assert_eq!(
            self.table.get(layer).allocation,
            Allocation::Reserved,
            "only a reserved layer can be unreserved"
        );
        for pages in self.home_pages(layer) {
            self.space.release(pages);
        }
        self.table.update_unlogged(layer, |entry| *entry = TableEntry::FREE);
    }

    /// Sets the version of a layer, and turns a reservation into an allocation.
    pub fn set_version(&mut self, layer: LayerId, version: Version) {
        let TableEntry { replica, extent, generation, .. } = self.table.get(layer);
        let replica = self.records.replica_mut(replica);
        replica.index.note_version(extent.into(), generation, version);
        replica.newest = replica.newest.max(version);
        self.table.update(layer, |entry| {
            entry.version = version;
            entry.allocation = Allocation::Owned;
        });
    }

    pub fn raise_version(&mut self, layer: LayerId, version: Version) {
        self.set_version(layer, version.max(self.version(layer)));
    }

    /// Sets or removes the loose copy of a block, and frees the page of the previous one.
    pub fn set_loose(&mut self, layer: LayerId, block: u32, new: Option<LooseBlock>) {
        let old = self.table.set_loose(layer, block, new.map(|new| (new, self.round)));
        if let Some(LooseBlock { page: Some(page), .. }) = old {
            self.space.free(page.into());
        }
    }

    /// Stores a block of data. It supersedes any earlier version, including a corrupt one.
    pub fn put_data(&mut self, layer: LayerId, new: LooseBlock) {
        self.bad_blocks.remove(&(layer, new.block));
        self.set_loose(layer, new.block, Some(new));
        let mut states = self.table.get(layer).states;
        if states.get(new.block) != Presence::Data {
            states.set(new.block, Presence::Data);
            self.set_states(layer, states);
        }
    }

    pub fn set_states(&mut self, layer: LayerId, states: States) {
        let index = &mut self.records.replica_mut(self.table.get(layer).replica).index;
        self.table.set_states(index, layer, states);
    }

    /// Makes the blocks of `mask` zero or absent.
    pub fn clear_blocks(&mut self, layer: LayerId, mask: u16, presence: Presence) {
        debug_assert_ne!(presence, Presence::Data, "a block with data needs a page and a checksum");

        let entry = self.table.get(layer);
        if entry.loose > 0 || !self.bad_blocks.is_empty() {
            for block in blocks_in(mask & entry.states.data_mask()) {
                self.bad_blocks.remove(&(layer, block));
                self.set_loose(layer, block, None);
            }
        }

        let mut states = entry.states;
        for block in blocks_in(mask) {
            states.set(block, presence);
        }
        self.set_states(layer, states);
    }

    /// Removes a layer from its chain and frees its pages. Returns the entry that was directly above it.
    pub fn free_layer(&mut self, layer: LayerId) -> Option<LayerId> {
        self.end_layer(layer, &self.home_pages(layer))
    }

    /// Like [`Disk::free_layer`], but frees only these pages of the home. A layer with a home must free at
    /// least one.
    fn end_layer(&mut self, layer: LayerId, home: &[Pages]) -> Option<LayerId> {
        self.clear_blocks(layer, u16::MAX, Presence::Absent);
        let newer = self.unlink(self.table.get(layer).extent.into(), layer);

        // A home keeps its number until its pages are released, because reads in flight may still need its
        // row.
        let allocation = if layer.has_home() { Allocation::Freed } else { Allocation::Free };
        self.table.update(layer, |entry| {
            entry.allocation = allocation;
            entry.replica = ReplicaIndex::NONE;
            entry.is_scanned = false;
        });

        if let Some((last, others)) = home.split_last() {
            for pages in others {
                self.space.free(*pages);
            }
            self.space.free_with(*last, layer);
        }
        newer
    }

    /// Gives the reserved layer `new` the identity, the states and the loose blocks of `old`, except for the
    /// blocks of `copied`. It does not link `new`.
    fn inherit(&mut self, old: LayerId, new: LayerId, copied: u16) {
        // A merge may have passed the old layer to another generation since the reservation.
        let entry @ TableEntry { replica, extent, generation, version, states, .. } = self.table.get(old);
        self.table.update(new, |entry| {
            entry.replica = replica;
            entry.extent = extent;
            entry.generation = generation;
        });
        self.set_version(new, version);
        self.set_states(new, states);

        let loose = self.table.loose_mask(&entry);
        for block in blocks_in(states.data_mask() & !copied) {
            if loose >> block & 1 == 1 {
                // This bypasses `Disk::set_loose`, which would free the page that the new layer takes over.
                let moved = self.table.set_loose(old, block, None);
                self.set_loose(new, block, moved);
            }
            if let Some(known) = self.bad_blocks.remove(&(old, block)) {
                self.bad_blocks.insert((new, block), known);
            }
        }
    }

    /// Replaces a layer with the reserved `home`, which holds copies of the blocks of `copied` and has this
    /// row.
    ///
    /// All other data of the layer must be loose.
    pub fn replace_home(&mut self, layer: LayerId, home: LayerId, copied: u16, row: Row) {
        let before = self.table.pages(layer, &self.table.get(layer));
        let data = self.table.get(layer).states.data_mask();
        self.inherit(layer, home, copied);
        assert_eq!(
            u32::from(self.table.get(home).loose),
            (data & !copied).count_ones(),
            "a block has no place"
        );

        self.free_layer(layer);
        self.set_first_row(home, row);
        self.link(home);
        self.note_saving(before, home);
    }

    /// Replaces a layer that has a plain home with a sparse one, and returns that. The data stays in its
    /// pages, and the other pages of the home are freed. `row` is the home's row.
    pub fn thin(&mut self, home: LayerId, row: &Row) -> LayerId {
        let entry @ TableEntry { replica, extent, generation, states, .. } = self.table.get(home);
        let in_home = states.data_mask() & !self.table.loose_mask(&entry);

        // A plain home has the number of its extent. At least one page must therefore stay unavailable until
        // that number is released.
        assert_ne!(
            in_home,
            u16::MAX,
            "the extent could become another home while this one is still being read"
        );

        let sparse = self.table.reserve(None, replica, extent.into(), generation);
        self.inherit(home, sparse, 0);
        for block in blocks_in(in_home) {
            let loose = LooseBlock { block, checksum: row[block as usize], page: Some(home.page(block)) };
            self.set_loose(sparse, block, Some(loose));
        }
        self.end_layer(home, &[Pages { physical: home.0, mask: !in_home }]);
        self.link(sparse);
        self.thinned.insert(sparse, self.round);
        self.note_saving(16, sparse);
        sparse
    }

    /// Records that `layer` has replaced one that took `before` pages.
    fn note_saving(&mut self, before: u8, layer: LayerId) {
        let saved = before.saturating_sub(self.table.pages(layer, &self.table.get(layer)));
        self.uncommitted_savings.open += u64::from(saved);
    }

    /// Moves the blocks of `mask` from a sparse layer into another layer without copying them, and frees the
    /// sparse one.
    pub fn dissolve(&mut self, sparse: LayerId, into: LayerId, mask: u16) {
        assert!(!sparse.has_home(), "the blocks in a home cannot change layers without a copy");

        let TableEntry { states, version, .. } = self.table.get(sparse);
        self.raise_version(into, version);
        self.clear_blocks(into, mask & states.present_mask() & !states.data_mask(), Presence::Zero);
        for block in blocks_in(mask & states.data_mask()) {
            // This bypasses `Disk::set_loose`, which would free the page that the other layer takes over.
            let loose =
                self.table.set_loose(sparse, block, None).expect("the data of a sparse layer is loose");
            self.put_data(into, loose);
            if let Some(known) = self.bad_blocks.remove(&(sparse, block)) {
                self.bad_blocks.insert((into, block), known);
            }
        }
        self.free_layer(sparse);
    }

    /// Lays a sparse layer over `base`, which is not linked, and puts the result in the sparse layer's place.
    ///
    /// Where both have a block, that of the sparse layer wins, because it is newer.
    pub fn absorb(&mut self, base: LayerId, sparse: LayerId) {
        let TableEntry { replica, extent, generation, .. } = self.table.get(sparse);
        self.table.update(base, |entry| {
            entry.replica = replica;
            entry.extent = extent;
            entry.generation = generation;
        });
        let hidden = if Bug::MergeOverNewer.fires() { self.table.get(base).states.present_mask() } else { 0 };
        self.dissolve(sparse, base, !hidden);
        self.link(base);
    }

    /// Sets the checksums of a new home, whose data has been written.
    pub fn set_first_row(&mut self, home: LayerId, row: Row) {
        self.settle(home, row, None, []);
    }

    /// Records that the loose `blocks` have been copied into their layer's home, and frees their pages.
    ///
    /// `row` has the checksums of the home's other blocks. `replaces` is the digest of the row that the
    /// checksum page has for this home, or `None` for a new home.
    pub fn settle(
        &mut self,
        layer: LayerId,
        mut row: Row,
        replaces: Option<u64>,
        blocks: impl IntoIterator<Item = LooseBlock>,
    ) {
        for LooseBlock { block, checksum, .. } in blocks {
            row[block as usize] = checksum;
            self.set_loose(layer, block, None);
        }
        self.table.update(layer, |entry| entry.digest = digest(&row));
        self.rows.insert(layer, row, self.round, replaces);
    }

    /// Returns true if a durable checkpoint includes the changes of this round.
    pub fn is_committed(&self, round: Round) -> bool {
        round != self.round && Some(round) != self.committing
    }

    /// Ends the open round, whose changes are all logged.
    pub fn on_cut(&mut self) {
        assert!(self.committing.is_none(), "the previous round would count as committed too early");

        self.committing = Some(self.round);
        self.round = Round(self.round.0.wrapping_add(1));
        self.space.on_cut();
        self.uncommitted_savings = Savings { open: 0, committing: self.uncommitted_savings.open };
    }

    /// Installs the superblock of that round, whose copies are both flushed.
    pub fn on_committed(&mut self, superblock: Superblock) {
        assert!(self.committing.is_some(), "only a round that has been cut can free its space");

        // No mount can return to the previous checkpoint now, so the space that only it needed can be reused.
        self.committing = None;
        self.space.on_committed();
        self.uncommitted_savings.committing = 0;
        self.thinned.retain(|_, round| *round == self.round);
        self.journal.advance_tail(superblock.tail);
        self.log.advance_tail(superblock.log_tail);

        // A new region is used only from here on, because a mount rejects pages outside its superblock's
        // layout.
        if self.layout != superblock.layout {
            self.layout.clone_from(&superblock.layout);
            self.space.grow(self.layout.extents);
            self.log.grow(self.layout.log_pages());
            self.records.grow(self.layout.slots);
        }

        self.update_limits();
        self.superblock = superblock;
    }

    /// Makes a bounded number of freed pages allocatable, if their round is committed.
    pub fn release_committed(&mut self) {
        self.space.release_committed(RELEASES_PER_STEP, |home| {
            self.table.update_unlogged(home, |entry| *entry = TableEntry::FREE);
            self.rows.remove(home);
        });
    }
}

/// A layer, and the index of a block within it.
pub(crate) type BlockAddress = (LayerId, u32);
