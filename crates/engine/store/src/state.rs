//! The in-memory state of a mounted drive, and the operations that keep its structures consistent with each
//! other.
//!
//! The acknowledged state of a block is in the overlay if the overlay has the block, and otherwise in the
//! extent table. [`Disk`] performs no I/O and sends no messages. Queries that serve a single feature are in
//! that feature's module.

use crate::checkpoint::pages::Pages;
use crate::checkpoint::superblock::SuperblockState;
use crate::format::entry::ExtentKey;
use crate::format::layout::Layout;
use crate::format::page::{ReplicaRecord, Zone, record_page_of, table_page_of};
use crate::ids::{BlockRef, PhysicalExtent, ReplicaIndex};
use crate::journal::Journal;
use crate::journal::index::Index;
use crate::journal::overlay::{Block, Content, Overlay};
use crate::replica::records::Records;
use crate::space::table::Table;
use proto::bugs::Bug;
use proto::message::Scope;
use proto::{BlockRange, DriveId, Generation, Refusal, Version};
use std::collections::BTreeSet;

/// The in-memory counterpart of everything that is stored on the drive.
pub(crate) struct Disk {
    pub layout: Layout,
    pub drive: DriveId,
    pub superblock: SuperblockState,
    pub table: Table,
    pub table_pages: Pages,
    pub records: Records,
    pub record_pages: Pages,
    pub overlay: Overlay,
    pub journal: Journal,
    pub index: Index,
    pub bad_blocks: BadBlocks,
}

impl Disk {
    pub fn pages_mut(&mut self, zone: Zone) -> &mut Pages {
        match zone {
            Zone::Table => &mut self.table_pages,
            Zone::Records => &mut self.record_pages,
        }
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

    /// Returns the extent's version, including all acknowledged writes.
    pub fn version(&self, physical: PhysicalExtent) -> Version {
        self.overlay
            .extent(physical)
            .map_or_else(|| self.table.get(physical).version(), |dirty| dirty.version)
    }

    /// Returns the physical extent of exactly this generation, which may be only reserved.
    pub fn find(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> Option<PhysicalExtent> {
        self.table.find(&self.records.replica(replica).index, extent, generation)
    }

    /// Returns the zero marker of exactly this generation.
    pub fn find_marker(
        &self,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
    ) -> Option<PhysicalExtent> {
        self.table.find_marker(&self.records.replica(replica).index, extent, generation)
    }

    /// Returns the newest entry in the chain of a logical extent, or [`PhysicalExtent::NONE`].
    pub fn newest(&self, replica: ReplicaIndex, extent: u32) -> PhysicalExtent {
        self.records.replica(replica).index.get(extent)
    }

    /// Returns true if an older generation has a physical extent or zero marker for this logical extent.
    pub fn has_older(&self, replica: ReplicaIndex, extent: u32, generation: Generation) -> bool {
        self.table.walk(self.newest(replica, extent)).any(|(_, entry)| entry.generation < generation)
    }

    /// Keeps the replica's upper bound on versions at or above a version of this extent.
    pub fn note_version(&mut self, physical: PhysicalExtent, version: Version) {
        let replica = self.records.replica_mut(self.table.get(physical).replica);
        replica.newest = replica.newest.max(version);
    }

    /// Inserts a physical extent into its chain, which must not have one of the same generation.
    pub fn link(&mut self, physical: PhysicalExtent) {
        assert!(self.try_link(physical), "{physical:?} duplicates a generation of its chain");
    }

    pub fn try_link(&mut self, physical: PhysicalExtent) -> bool {
        self.note_version(physical, self.table.get(physical).version());
        let replica = self.table.get(physical).replica;
        self.table.try_link(&mut self.records.replica_mut(replica).index, physical)
    }

    /// Removes a physical extent or zero marker from the chain of a logical extent, and returns the entry
    /// that was directly above it.
    pub fn unlink(&mut self, extent: u32, physical: PhysicalExtent) -> Option<PhysicalExtent> {
        let index = &mut self.records.replica_mut(self.table.get(physical).replica).index;
        let newer = self.table.newer(index, extent, physical);
        self.table.unlink(index, extent, physical);
        newer
    }

    /// Raises the extent's acknowledged version to at least `version`, and prepares it for overlay blocks.
    pub fn raise_version(&mut self, physical: PhysicalExtent, version: Version) {
        self.note_version(physical, version);
        let dirty = self.overlay.get_or_insert(physical, self.table.get(physical).version());
        dirty.version = dirty.version.max(version);
    }

    /// Adds a block to the overlay. It supersedes any earlier version, including a corrupt one.
    pub fn insert_block(&mut self, physical: PhysicalExtent, block: Block) {
        let seq = block.seq;
        self.bad_blocks.remove(physical, u32::from(block.block));
        if block.content == Content::Data {
            self.journal.get_mut(seq).blocks.push((physical, block.block));
        }
        let replaced = self.overlay.insert(physical, block);
        self.journal.block_added(seq, replaced);
    }

    /// Returns the overlay block, unless a newer write has replaced this version of it.
    pub fn current_block(&self, at: BlockRef) -> Option<&Block> {
        self.overlay.get(at.physical, at.block).filter(|block| block.seq == at.seq)
    }

    /// Moves a durable block from the overlay into the table.
    pub fn commit_block(&mut self, physical: PhysicalExtent, index: u32) {
        let (block, final_version) = self.overlay.remove(physical, index);
        let entry = self.table.get_mut(physical);
        entry.states.set(index, block.content.presence());
        entry.checksums[index as usize] = block.checksum;
        entry.set_version(final_version.unwrap_or(entry.version().max(block.version)));
        self.journal.block_committed(block.seq);
        self.table_pages.mark_dirty(table_page_of(physical.0), block.seq);
    }

    /// Returns true if the extent has no data in the table and no blocks in the overlay.
    pub fn holds_no_data(&self, physical: PhysicalExtent) -> bool {
        !self.table.get(physical).states.any_data() && self.overlay.extent(physical).is_none()
    }

    /// Records that the writes up to stamp `mark` and the batches up to `upto` are durable.
    pub fn on_flushed(&mut self, mark: u64, upto: u64) {
        let Disk { table, table_pages, records, record_pages, journal, index, .. } = self;
        table_pages.on_flushed(mark);
        record_pages.on_flushed(mark);
        journal.flush_to(upto);
        if let Some(indexed) = index.last_durable_batch(mark) {
            journal.index_to(indexed.min(journal.flushed()));
        }
        table.on_flushed(journal.flushed(), |physical, seq| {
            table_pages.mark_dirty(table_page_of(physical.0), seq)
        });
        records
            .on_flushed(journal.flushed(), |slot, seq| record_pages.mark_dirty(record_page_of(slot.0), seq));
    }
}

/// A physical extent, and the index of a block within it.
pub(crate) type BlockAddress = (PhysicalExtent, u32);

/// The blocks that are known to be corrupt. Code that overwrites or frees a block must remove it here.
#[derive(Default)]
pub(crate) struct BadBlocks {
    pub(crate) blocks: BTreeSet<BlockAddress>,
}

impl BadBlocks {
    pub fn len(&self) -> usize {
        self.blocks.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = BlockAddress> {
        self.blocks.iter().copied()
    }

    pub fn remove(&mut self, physical: PhysicalExtent, block: u32) {
        if !self.blocks.is_empty() {
            self.blocks.remove(&(physical, block));
        }
    }

    pub fn remove_extent(&mut self, physical: PhysicalExtent) {
        if !self.blocks.is_empty() {
            self.blocks.retain(|(extent, _)| *extent != physical);
        }
    }
}
