//! The in-memory state of a mounted drive, and the operations that keep its structures consistent with each
//! other.
//!
//! The table has the acknowledged state of every block.
//! [`Disk`] performs no I/O and sends no messages. Queries that serve a single feature are in
//! that feature's module.

use crate::checkpoint::log::LogWriter;
use crate::format::checksums::{Row, digest};
use crate::format::entry::ExtentKey;
use crate::format::layout::{Layout, Pages};
use crate::format::log::LooseBlock;
use crate::format::slot::ReplicaRecord;
use crate::format::states::{Presence, States, blocks_in};
use crate::format::superblock::Superblock;
use crate::ids::{LayerId, ReplicaIndex, Round};
use crate::journal::{Journal, JournalPoint};
use crate::replica::records::Records;
use crate::space::free::FreeSpace;
use crate::table::rows::Rows;
use crate::table::{Allocation, Level, Table, TableEntry};
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::message::Scope;
use proto::record::Checksum;
use proto::{BlockRange, DriveId, Generation, Refusal, Version};
use std::collections::BTreeMap;

/// The freed entries that are released per event.
const RELEASES_PER_STEP: usize = 1024;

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
    pub bad_blocks: BTreeMap<BlockAddress, Checksum>,
    /// The round that takes new changes, and the one that is being committed.
    pub round: Round,
    committing: Option<Round>,
    /// The pages that admitted operations will add to sparse layers.
    pub promised_pages: u64,
    /// The memory that the map may take, in bytes.
    pub map_limit: u64,
    /// The configured memory, of which a drive that has grown may use more.
    memory: u64,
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
            map_limit: u64::MAX,
            memory: 0,
        }
    }

    /// Divides the configured memory. An eighth caches checksums, and another is left for the list of holes.
    pub fn set_memory(&mut self, bytes: u64) {
        self.memory = bytes;
        // A lowered limit follows the map downwards, or writes would wait until all of the excess is cleaned.
        let present = self.map_limit.min((self.table.sparse_bytes() + self.table.shadow_bytes()) * 16 / 15);
        self.map_limit = (bytes / 4 * 3).max(present).min(self.layout.map_bytes_max());
        self.rows.set_capacity(usize::try_from(bytes / 8 / BLOCK as u64).unwrap_or(usize::MAX));
    }

    /// Returns false if the table log may not be able to store further sparse layers.
    pub fn can_log_more(&self) -> bool {
        self.table.sparse_bytes() <= self.layout.map_bytes_max()
    }

    /// Returns the number of extents that new data can still take. Shadows and freed pages count as free, because a write
    /// only has to wait for them.
    pub fn free_extents(&self) -> u64 {
        u64::from(self.layout.usable_extents())
            .saturating_sub((self.table.census().used_pages() + self.promised_pages).div_ceil(16))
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

    /// Iterates over the entries of a logical extent that are not above `generation`, from newer to older ones.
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
        self.find(replica, extent, generation).unwrap_or_else(|| {
            let layer = self.table.reserve(None, replica, extent, generation);
            self.link(layer);
            layer
        })
    }

    /// Returns true if data in the blocks of `mask` would take no more space than the layer has.
    pub fn has_room_in(&self, layer: Option<LayerId>, mask: u16) -> bool {
        layer.is_some_and(|layer| layer.has_home() || mask & !self.table.get(layer).states.data_mask() == 0)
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
        self.table.update_unlogged(layer, |entry| *entry = TableEntry::FREE);
        if layer.has_home() {
            self.space.release(Pages::whole(layer.0));
        }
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
        if let Some(page) =
            self.table.set_loose(layer, block, new.map(|new| (new, self.round))).and_then(|old| old.page)
        {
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
        let entry = self.table.get(layer);
        if entry.loose > 0 || !self.bad_blocks.is_empty() {
            for block in blocks_in(mask & entry.states.data_mask()) {
                self.bad_blocks.remove(&(layer, block));
                self.set_loose(layer, block, None);
            }
        }
        let mut states = entry.states;
        blocks_in(mask).for_each(|block| states.set(block, presence));
        self.set_states(layer, states);
    }

    /// Removes a layer from its chain and frees its pages. Returns the entry that was directly above it.
    pub fn free_layer(&mut self, layer: LayerId) -> Option<LayerId> {
        self.clear_blocks(layer, u16::MAX, Presence::Absent);
        let newer = self.unlink(self.table.get(layer).extent.into(), layer);
        let allocation = if layer.has_home() { Allocation::Freed } else { Allocation::Free };
        self.table.update(layer, |entry| {
            entry.allocation = allocation;
            entry.replica = ReplicaIndex::NONE;
        });
        if layer.has_home() {
            self.space.free(Pages::whole(layer.0));
        }
        newer
    }

    /// Moves the blocks of `mask` from a sparse layer into another layer without copying them, and frees the sparse one.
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
            if let Some(checksum) = self.bad_blocks.remove(&(sparse, block)) {
                self.bad_blocks.insert((into, block), checksum);
            }
        }
        self.free_layer(sparse);
    }

    /// Lays a sparse layer over `base`, which is not linked, and puts the result in the sparse layer's place.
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

    /// Records that a home now holds `blocks`, besides those of `row`. See [`Rows::insert`] for `replaces`.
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
    }

    /// Installs the superblock of that round, whose copies are both flushed.
    pub fn on_committed(&mut self, superblock: Superblock) {
        assert!(self.committing.is_some(), "only a round that has been cut can free its space");

        // No mount can return to the previous checkpoint now, so the space that only it needed can be reused.
        self.committing = None;
        self.space.on_committed();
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

        self.set_memory(self.memory);
        self.superblock = superblock;
    }

    /// Makes a bounded number of freed pages allocatable, if their round is committed.
    pub fn release_committed(&mut self) {
        self.space.release_committed(RELEASES_PER_STEP, |pages| {
            if pages.mask == u16::MAX {
                self.table.update_unlogged(LayerId(pages.physical), |entry| *entry = TableEntry::FREE);
                self.rows.remove(LayerId(pages.physical));
            }
        });
    }
}

/// A layer, and the index of a block within it.
pub(crate) type BlockAddress = (LayerId, u32);
