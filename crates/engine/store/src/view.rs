//! Read-only access to a store's in-memory state, for metrics, salvage, tests and the simulator's checkers.
//!
//! A *branch* is the history of one volume, and a *generation* is its writes between two snapshots. A *view*
//! is a snapshot or the live *head*. A *layer* holds one generation's blocks in one 64 KiB extent, and a
//! *zero marker* stands for an entirely discarded extent. A layer's data is in its *home*, which is *plain*
//! or *packed* into compressed *frames*, except for *loose* blocks in single pages. A loose block above a
//! plain home is a *shadow*, and a *sparse* layer has no home. A *row* is the 16 checksums of a home.
//!
//! Methods that take a branch or chunk return `None`, `false` or an empty collection if the drive is not
//! mounted or does not hold the replica. Block and extent indexes are relative to the chunk.

use crate::context::Phase;
use crate::format::checksums::{Row, digest, row_at};
use crate::format::layout::Page;
use crate::format::packing::{Codec, Frame};
use crate::format::states::blocks_in;
use crate::ids::{LayerId, ReplicaIndex};
use crate::read::ResolvedBlock;
use crate::replica::inventory::InventoryScan;
use crate::replica::manifest::newest_generation;
use crate::replica::records::{Branch, Replica};
use crate::space::markers::extents_in_window;
use crate::state::Disk;
use crate::store::Store;
use crate::table::rows::page_of;
use crate::write::op::Op;
use proto::control::damage::DamageReport;
use proto::control::drive_health::{DriveCounts, RequestedScrub};
use proto::control::rescue::Standing;
use proto::control::{BadBlockCount, StoredReplica};
use proto::inventory::BranchInventory;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, View};
use proto::record::Checksum;
use proto::{
    BlockRange, BranchId, ChunkIndex, CommitIndex, ConfigNumber, Configuration, DriveId, Epoch, Generation,
    Generations, Incarnation, NodeId, Payload, Version, Watermarks,
};
use std::collections::BTreeMap;

/// The most branches that [`Store::history_by_branch`] returns.
const HISTORY_BRANCHES_MAX: usize = 8;

/// The state of a block according to the store's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockView {
    /// The block holds data with this checksum. The bytes on the drive may still be corrupt. The checksum is
    /// 0 if both copies of it are lost.
    Data(Checksum),
    /// The block was discarded or zeroed.
    Zero,
    /// The block was never written.
    Absent,
}

/// Synchronous access to a drive, for the checksums that its store does not have in memory.
pub trait ReadPage {
    /// Returns the 4 KiB at a byte offset of the store, or `None` if they are unreadable.
    fn read_page(&self, offset: u64) -> Option<Payload>;
}

/// The state of a branch on this drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BranchView {
    /// The newest session epoch seen.
    pub epoch: Epoch,
    /// The node that fenced with this epoch, or 0 if unknown.
    pub holder: NodeId,
    /// The volume's size in bytes, as last reported by a session.
    pub size: u64,
    /// The highest watermarks that a session has reported.
    pub watermarks: Watermarks,
    /// True if the drive may have lost acknowledged writes of the branch that were not flushed.
    pub in_doubt: bool,
    /// True if the branch's replicas have not been compared with their peers since an unclean mount.
    pub uncompared: bool,
    /// Extents granted to the branch's session and not used yet.
    pub credits: u64,
}

/// A drive's statistics. Extents are 64 KiB and pages are 4 KiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The capacity in extents.
    pub extents: u32,
    /// Extents that new data can still take.
    pub free_extents: u32,
    /// Extents reserved by large writes that have not been applied.
    pub reserved_extents: u32,
    /// Table entries that zero markers take in memory.
    pub marker_entries: usize,
    /// Record slots available for new replicas. Each replica needs one, and so does each branch.
    pub replicas_left: u32,
    /// Pages of the journal in use.
    pub journal_used: u64,
    /// Size of the journal in pages.
    pub journal_capacity: u64,
    /// Bytes of data written to replicas since the mount. Headers, cleaning and metadata do not count.
    pub data_bytes: u64,
    /// True if completed writes are durable without a flush.
    pub write_through: bool,
    /// The space that homes and all loose blocks but shadows take.
    pub used_bytes: u64,
    /// The size of the data in packed layers, less the space that those layers take.
    pub saved_bytes: u64,
    /// At most this much more space would the replicas need on another drive, because they have packed layers
    /// although their compression is off.
    pub expanding_bytes: u64,
    /// The layers with a packed home.
    pub packed_layers: u64,
    /// Bytes that packing and unpacking have written since the mount.
    pub rewritten_bytes: u64,
    /// The writes and discards since the mount that needed space, although their sessions had not secured
    /// any.
    pub unpromised_writes: u64,
    /// The fetches of resyncs that were refused for lack of space since the mount.
    pub refused_fetches: u64,
    /// The merges in the journal that the mount could not apply. A correct journal has none.
    pub skipped_merges: u64,
    /// Blocks that are not in their homes.
    pub loose_blocks: u64,
    /// The memory of the loose blocks of layers with a home, in bytes.
    pub map_bytes: u64,
    /// The size of the map in bytes at which writes wait for the cleaner.
    pub map_limit: u64,
    /// The most bytes that the cache of checksums takes.
    pub checksum_cache_limit: u64,
    /// The memory of the sparse layers in bytes.
    pub history_bytes: u64,
    /// The limit for that memory: the configured one, or less if the table log is too short. From 7/8 of it
    /// on, the sparse layers of the branches that have the most get whole extents.
    pub history_limit: u64,
    /// The layers that got a mostly unused extent for that reason since the mount.
    pub padded_layers: u64,
    /// The memory of the layers with a home and of the indexes, in bytes.
    pub table_bytes: u64,
    /// Bytes that the cleaner has copied since the mount.
    pub cleaned_bytes: u64,
    /// Checksum pages read since the mount.
    pub checksum_reads: u64,
    /// Bytes that the mount has read.
    pub mount_read_bytes: u64,
    /// True while garbage collection, cleaning or a checkpoint has work left.
    pub busy: bool,
    /// Operations that are waiting for a batch, a lock or a large write.
    pub waiting: usize,
    /// Blocks currently known to be corrupt, except for those that a resync has copied as bad.
    pub bad_blocks: usize,
    /// Corrupt blocks found since the mount.
    pub bad_blocks_found: u64,
    /// Blocks repaired since the mount.
    pub blocks_repaired: u64,
    /// Bytes that the scrub has read since the mount.
    pub scrubbed_bytes: u64,
    /// The approximate progress of the scrub's current pass, from 0 to 100.
    pub scrub_percent: u64,
}

impl Store {
    fn locate(&self, branch: BranchId, chunk: ChunkIndex) -> Option<(&Disk, ReplicaIndex)> {
        let disk = self.cx.replayed()?;
        Some((disk, disk.records.replica_index(branch, chunk)?))
    }

    fn find_replica(&self, branch: BranchId, chunk: ChunkIndex) -> Option<&Replica> {
        self.locate(branch, chunk).map(|(disk, replica)| disk.records.replica(replica))
    }

    /// Returns the logical extent and generation of the entries that `select` picks from each of a replica's
    /// chains.
    fn list_entries(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        select: impl Fn(&Disk, u32, LayerId) -> bool,
    ) -> Vec<(u32, Generation)> {
        let Some((disk, replica)) = self.locate(branch, chunk) else { return Vec::new() };
        let entries = |(extent, newest)| {
            let selected = disk.table.walk(newest).filter(|(layer, _)| select(disk, extent, *layer));
            Vec::from_iter(selected.map(|(_, entry)| (extent, entry.generation))).into_iter().rev()
        };
        disk.records.replica(replica).index.range(0, u32::MAX).flat_map(entries).collect()
    }

    /// Returns true from the end of the mount until the store fails or has closed.
    pub fn is_mounted(&self) -> bool {
        self.cx.phase.is_mounted()
    }

    /// Returns true if the store accepts requests: it is mounted, not closing, and trusted by metad.
    pub fn is_serving(&self) -> bool {
        self.cx.phase == Phase::Running && self.trusted
    }

    /// Returns true if the mount failed or the drive has stopped.
    pub fn has_failed(&self) -> bool {
        self.cx.phase == Phase::Failed
    }

    /// Returns the drive's id, or `None` until the mount has read the metadata.
    pub fn drive_id(&self) -> Option<DriveId> {
        self.cx.replayed().map(|disk| disk.drive)
    }

    /// Returns the acknowledged state of a block in a view, and the version of the layer that provides it.
    pub fn block(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
        drive: &dyn ReadPage,
    ) -> Option<(BlockView, Version)> {
        self.blocks(branch, chunk, block..block + 1, view, drive)?.next()
    }

    /// Like [`Store::block`], for a range of blocks.
    pub fn blocks(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        blocks: std::ops::Range<u32>,
        view: View,
        drive: &dyn ReadPage,
    ) -> Option<impl Iterator<Item = (BlockView, Version)>> {
        let (disk, replica) = self.locate(branch, chunk)?;

        // Neighboring blocks mostly have the same row, which may take a read.
        let mut row_of = LayerId::NONE;
        let mut row = Row::default();
        Some(blocks.map(move |block| {
            let resolved = disk.lookup(replica, block, view);
            let state = match (resolved.state, resolved.checksum) {
                (BlockState::Zero, _) => BlockView::Zero,
                (BlockState::Absent, _) => BlockView::Absent,
                (BlockState::Data | BlockState::Bad, Some(checksum)) => BlockView::Data(checksum),
                (BlockState::Data | BlockState::Bad, None) => {
                    if row_of != resolved.layer {
                        row_of = resolved.layer;
                        row = disk.read_row(row_of, drive).unwrap_or_default();
                    }
                    BlockView::Data(Checksum(row[(block % BLOCKS_PER_EXTENT) as usize]))
                }
            };
            (state, resolved.version)
        }))
    }

    /// Returns the generation of the layer that provides a block in a view. Returns generation 0 if
    /// the block is absent or comes from a zero marker.
    pub fn generation(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
    ) -> Option<Generation> {
        let (disk, replica) = self.locate(branch, chunk)?;
        let resolved = disk.lookup(replica, block, view);
        Some(if resolved.layer.is_marker() { Generation(0) } else { resolved.generation })
    }

    /// Like [`Store::is_flushed_in`], for the head.
    pub fn is_flushed(&self, branch: BranchId, chunk: ChunkIndex, block: u32) -> bool {
        self.is_flushed_in(branch, chunk, block, View::Head)
    }

    /// Returns true if the block is present in the view and its current state would survive a power loss.
    pub fn is_flushed_in(&self, branch: BranchId, chunk: ChunkIndex, block: u32, view: View) -> bool {
        let Some((disk, replica)) = self.locate(branch, chunk) else { return false };
        let durable = self.cx.durability.durable(&disk.journal);
        let ResolvedBlock { layer, generation, .. } = disk.lookup(replica, block, view);
        // A marker can also stand for a layer whose discard is not flushed yet, which the changes show.
        if layer.is_marker() && disk.table.marker_state(layer).seq > durable {
            return false;
        }
        let mut changes =
            disk.journal.unflushed.iter().filter(|change| change.seq > durable && change.replica == replica);
        layer.is_some()
            && !changes.any(|change| {
                (generation..=newest_generation(view)).contains(&change.generation)
                    && change.range.overlaps(BlockRange::new(block, 1))
                    && change.mask >> (block % BLOCKS_PER_EXTENT) & 1 == 1
            })
    }

    /// Returns true if a copying merge has been applied but not flushed. After a power loss the merged blocks
    /// may be back in their old layer.
    pub fn has_unflushed_merge(&self) -> bool {
        self.cx.replayed().is_some_and(|disk| disk.journal.flushed() < self.collector.last_merge_seq())
    }

    /// Returns the block ranges changed by batches that are submitted but not applied. If the process dies
    /// now, each change may or may not survive.
    pub fn ranges_in_flight(&self) -> Vec<(BranchId, ChunkIndex, BlockRange)> {
        let Some(disk) = self.cx.replayed() else { return Vec::new() };
        let ops = disk.journal.in_flight().flat_map(|batch| &batch.ops);
        ops.filter_map(|op| changed_range(disk, op)).collect()
    }

    /// Returns the byte offset of the page in which a block's data begins, or `None` if the view has no
    /// readable data there. The data may be compressed; [`Store::read_block`] decodes it.
    pub fn location(&self, branch: BranchId, chunk: ChunkIndex, block: u32, view: View) -> Option<u64> {
        self.locations(branch, chunk, block, view).next()
    }

    /// Returns the byte offsets of all pages that hold a block's data. Only a compressed block can have two.
    pub fn locations(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
    ) -> impl Iterator<Item = u64> {
        self.locate(branch, chunk).into_iter().flat_map(move |(disk, replica)| {
            stored_pages(&disk.lookup(replica, block, view)).map(|page| disk.layout.data(page))
        })
    }

    /// Reads a block's data, and decompresses it if necessary. The caller must verify its checksum.
    ///
    /// Returns `None` if the view has no data there, if a page is unreadable, or if the frame is invalid.
    pub fn read_block(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
        drive: &dyn ReadPage,
    ) -> Option<Payload> {
        let (disk, replica) = self.locate(branch, chunk)?;
        let resolved = disk.lookup(replica, block, view);
        match resolved.frame {
            Some(frame) => disk.read_frame(frame, drive),
            None => drive.read_page(disk.layout.data(resolved.page?)),
        }
    }

    /// Decodes all frames of a layer, including those of blocks that were overwritten since it was packed.
    /// Salvage computes a lost row of checksums from them. Returns `None` unless the layer has a packed home.
    pub fn read_frames(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        extent: u32,
        generation: Generation,
        drive: &dyn ReadPage,
    ) -> Option<Vec<Option<Payload>>> {
        let (disk, replica) = self.locate(branch, chunk)?;
        let packing =
            disk.table.packing(disk.find(replica, extent, generation).filter(|layer| layer.is_packed())?);
        Some((0..BLOCKS_PER_EXTENT).map(|block| disk.read_frame(packing.frame(block)?, drive)).collect())
    }

    /// Like [`Store::data_offset_in`], for the head.
    pub fn data_offset(&self, branch: BranchId, chunk: ChunkIndex, block: u32) -> Option<u64> {
        self.data_offset_in(branch, chunk, block, View::Head)
    }

    /// Returns the byte offset of a block on the drive, if a checkpoint has recorded it there. Used for fault
    /// injection.
    pub fn data_offset_in(&self, branch: BranchId, chunk: ChunkIndex, block: u32, view: View) -> Option<u64> {
        let (disk, replica) = self.locate(branch, chunk)?;
        let layer = Some(disk.lookup(replica, block, view).layer).filter(|layer| layer.is_some())?;
        disk.committed_offset(layer, block % BLOCKS_PER_EXTENT)
    }

    /// Returns the blocks of a replica that are placeholders without a page, or that lie in a page whose byte
    /// offset `is_suspect`. Each comes with a view that contains it. Scans the replica; used to check
    /// injected faults.
    pub fn suspect_blocks(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        is_suspect: impl Fn(u64) -> bool,
    ) -> Vec<(u32, View)> {
        let Some((disk, replica)) = self.locate(branch, chunk) else { return Vec::new() };
        let chains = disk.records.replica(replica).index.range(0, u32::MAX);
        let mut found = Vec::new();
        for (layer, entry) in chains.flat_map(|(_, newest)| disk.table.walk(newest)) {
            for block in blocks_in(entry.states.data_mask()) {
                let stored = disk.lookup_in(layer, block).expect("the layer has the block");
                if stored.is_placeholder()
                    || stored_pages(&stored).any(|page| is_suspect(disk.layout.data(page)))
                {
                    found.extend(disk.view_of(layer, block).map(|view| (entry.chunk_block(block), view)));
                }
            }
        }
        found
    }

    /// Returns the replica that owns the data-zone block at a byte offset, if any view references the block.
    /// The flag is true if reads go to that offset, and false if they go to a shadow. Scans the whole table.
    pub fn owner_at_offset(&self, offset: u64) -> Option<(BranchId, ChunkIndex, bool)> {
        let disk = self.cx.replayed()?;
        let is_there = |page: Page| disk.layout.data(page) == offset;
        disk.data_blocks().find_map(|(layer, block)| {
            let is_read = stored_pages(&disk.lookup_in(layer, block)?).any(is_there);
            let is_under_shadow = layer.is_plain() && is_there(layer.page(block));
            if !is_read && !is_under_shadow {
                return None;
            }

            let owner = disk.live_owner(layer)?;
            let is_referenced = disk.view_of(layer, block).is_some();
            if is_referenced { Some((owner.branch, owner.chunk, is_read)) } else { None }
        })
    }

    /// Returns the byte offsets of all referenced blocks that a checkpoint has recorded, in ascending
    /// order. Scans the whole table; used for fault injection.
    pub fn data_offsets(&self) -> Vec<u64> {
        let Some(disk) = self.cx.replayed() else { return Vec::new() };
        let referenced = disk.data_blocks().filter(|(layer, block)| {
            disk.live_owner(*layer).is_some() && disk.view_of(*layer, *block).is_some()
        });
        let mut offsets =
            Vec::from_iter(referenced.filter_map(|(layer, block)| disk.committed_offset(layer, block)));
        offsets.sort_unstable();
        // The frames of a packed home share their pages.
        offsets.dedup();
        offsets
    }

    /// Returns the state of a branch.
    pub fn branch(&self, branch: BranchId) -> Option<BranchView> {
        let &Branch { ref record, in_doubt, uncompared, credits, .. } =
            self.cx.replayed()?.records.branch(branch)?;
        Some(BranchView {
            epoch: record.epoch,
            holder: record.holder,
            size: record.geometry.size,
            watermarks: record.watermarks,
            in_doubt,
            uncompared,
            credits,
        })
    }

    /// Returns the newest session epoch of each branch, sorted by branch.
    pub fn epochs(&self) -> Vec<(BranchId, Epoch)> {
        let Some(disk) = self.cx.replayed() else { return Vec::new() };
        disk.records.sorted().iter().map(|branch| (branch.record.branch, branch.record.epoch)).collect()
    }

    /// Returns the branches that are in doubt, sorted by id. The node reports them in handshakes.
    pub fn in_doubt(&self) -> Vec<BranchId> {
        self.cx.replayed().map_or_else(Vec::new, |disk| disk.records.branches_in_doubt())
    }

    /// Returns the branches that have not been compared with their other replicas since an unclean mount,
    /// sorted by id.
    pub fn uncompared(&self) -> Vec<BranchId> {
        self.cx.replayed().map_or_else(Vec::new, |disk| disk.records.uncompared_branches())
    }

    /// Returns a replica's incarnation and the number of its stored chunk configuration.
    pub fn replica(&self, branch: BranchId, chunk: ChunkIndex) -> Option<(Incarnation, ConfigNumber)> {
        let record = &self.find_replica(branch, chunk)?.record;
        Some((record.incarnation, record.configuration.number))
    }

    /// Returns the newest chunk configuration that a session has sent.
    pub fn configuration(&self, branch: BranchId, chunk: ChunkIndex) -> Option<&Configuration> {
        Some(&self.find_replica(branch, chunk)?.record.configuration)
    }

    /// Returns all replicas, sorted by branch and chunk.
    pub fn replicas(&self) -> Vec<StoredReplica> {
        self.cx.replayed().map_or_else(Vec::new, |disk| disk.records.held_replicas())
    }

    /// Returns the drive's whole inventory at once, sorted by branch and chunk. A node uses [`InventoryScan`]
    /// instead.
    pub fn inventory(&self) -> Vec<BranchInventory> {
        let mut scan = InventoryScan::new(self, usize::MAX);
        loop {
            if let Some(parts) = scan.step(self) {
                return parts.into_iter().flatten().collect();
            }
        }
    }

    /// Returns the index of the branch's newest retention list, its first unsealed generation, and the
    /// retained generations.
    pub fn retention(&self, branch: BranchId) -> Option<(CommitIndex, Generation, Generations)> {
        let Branch { record, retained, .. } = self.cx.replayed()?.records.branch(branch)?;
        Some((record.retention.index, record.retention.first_unsealed, retained.clone()))
    }

    /// Returns true if a reader without a session may read this generation of the replica.
    pub fn serves_snapshot(&self, branch: BranchId, chunk: ChunkIndex, generation: Generation) -> bool {
        self.locate(branch, chunk).is_some_and(|(disk, replica)| disk.serves(replica, generation))
    }

    /// Returns what the drive's records prove about a replica. The hash is missing, because it takes a request.
    pub fn standing(&self, replica: StoredReplica) -> Option<Standing> {
        let disk = self.cx.replayed()?;
        let index = disk.records.find_replica(replica.branch, replica.chunk, replica.incarnation)?;
        let stored = disk.records.replica(index);
        let branch = disk.records.branch_of(index);
        Some(Standing {
            is_compared: !branch.uncompared && !branch.in_doubt,
            is_promoted: !stored.is_unpromoted,
            proven_through: disk.proven_through(index),
            newest: stored.newest,
            durable: if branch.uncompared {
                branch.durable_in_doubt
            } else {
                branch.record.watermarks.durable
            },
            hash: None,
        })
    }

    /// Returns the logical extent and generation of each layer of a replica. Layers freed by an
    /// applied entry are excluded.
    pub fn extents(&self, branch: BranchId, chunk: ChunkIndex) -> Vec<(u32, Generation)> {
        self.list_entries(branch, chunk, |_, _, layer| !layer.is_marker())
    }

    /// Returns true if the layer of this logical extent and generation has a plain home, and so takes a whole
    /// extent.
    pub fn has_home(&self, branch: BranchId, chunk: ChunkIndex, extent: u32, generation: Generation) -> bool {
        self.locate(branch, chunk)
            .and_then(|(disk, replica)| disk.find(replica, extent, generation))
            .is_some_and(LayerId::is_plain)
    }

    /// Returns the pages that the layer of this logical extent and generation takes, if it has a packed home.
    pub fn packed_pages(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        extent: u32,
        generation: Generation,
    ) -> Option<u8> {
        let (disk, replica) = self.locate(branch, chunk)?;
        let layer = disk.find(replica, extent, generation).filter(|layer| layer.is_packed())?;
        Some(disk.table.pages(layer, &disk.table.get(layer)))
    }

    /// Returns up to eight branches whose sparse layers take the most memory, each with its bytes, largest
    /// first.
    ///
    /// The bytes are an estimate, which gives each layer the average size.
    pub fn history_by_branch(&self) -> Vec<(BranchId, u64)> {
        let Some(disk) = self.cx.replayed() else { return Vec::new() };
        let total = u128::from(disk.table.census().sparse_layers.max(1));
        let estimate = |(index, branch): (_, &Branch)| {
            let layers = disk.table.branch_totals(index).sparse_layers;
            let bytes = u128::from(disk.table.sparse_bytes()) * u128::from(layers) / total;
            (layers > 0).then(|| (branch.record.branch, u64::try_from(bytes).unwrap_or(u64::MAX)))
        };
        let mut largest = Vec::from_iter(disk.records.indexed_branches().filter_map(estimate));
        largest.sort_unstable_by_key(|(branch, bytes)| (std::cmp::Reverse(*bytes), *branch));
        largest.truncate(HISTORY_BRANCHES_MAX);
        largest
    }

    /// Returns the positions of the drive's zones, or `None` until the mount has read the metadata.
    pub fn layout(&self) -> Option<&crate::layout::Layout> {
        self.cx.replayed().map(|disk| &disk.layout)
    }

    /// Returns the logical extent and generation of each zero marker of a replica.
    pub fn zero_extents(&self, branch: BranchId, chunk: ChunkIndex) -> Vec<(u32, Generation)> {
        self.list_entries(branch, chunk, |_, _, layer| layer.is_marker())
    }

    /// Returns the layers and zero markers that no view references and that garbage collection has
    /// not freed yet.
    pub fn unreferenced_extents(&self, branch: BranchId, chunk: ChunkIndex) -> Vec<(u32, Generation)> {
        self.list_entries(branch, chunk, Disk::is_garbage)
    }

    /// Returns the number of the resync attempt that targets the replica.
    pub fn attempt(&self, branch: BranchId, chunk: ChunkIndex) -> Option<u64> {
        Some(self.find_replica(branch, chunk)?.attempt.as_ref()?.number)
    }

    /// Returns the drive's statistics, which are all zero before the mount.
    pub fn usage(&self) -> Usage {
        let Some(disk) = self.cx.replayed() else { return Usage::default() };

        let usable_slots = disk.records.free_slots().saturating_sub(disk.records.spare_slots());
        Usage {
            extents: disk.layout.usable_extents(),
            free_extents: u32::try_from(disk.free_extents()).unwrap_or(u32::MAX),
            reserved_extents: u32::try_from(self.cx.intake.large_count()).unwrap_or(u32::MAX),
            marker_entries: disk.table.marker_count(),
            replicas_left: u32::try_from(usable_slots).unwrap_or(u32::MAX),

            journal_used: disk.journal.used(),
            journal_capacity: disk.journal.capacity(),
            data_bytes: self.data_bytes,
            write_through: self.cx.durability.is_write_through(),
            used_bytes: disk.table.census().used_pages() * BLOCK as u64,
            loose_blocks: disk.table.census().loose_blocks(),
            saved_bytes: disk.table.census().saved_pages() * BLOCK as u64,
            expanding_bytes: disk.expanding_pages() * BLOCK as u64,
            unpromised_writes: self.allocator.unpromised_writes,
            refused_fetches: self.allocator.refused_fetches,
            skipped_merges: disk.skipped_merges,
            packed_layers: disk.table.census().packed_layers,
            rewritten_bytes: self.rewriter.written_bytes,
            map_bytes: disk.table.map_bytes(),
            map_limit: disk.limits.map,
            checksum_cache_limit: disk.checksum_cache_limit(),
            history_bytes: disk.table.sparse_bytes(),
            history_limit: disk.history_limit(),
            padded_layers: self.cleaner.padded_layers,
            table_bytes: disk.table.home_bytes(),
            cleaned_bytes: self.cleaner.cleaned_bytes,
            checksum_reads: disk.rows.reads,
            mount_read_bytes: self.mount_read_bytes,
            busy: self.has_background_work(disk),
            waiting: self.cx.intake.len(),
            bad_blocks: disk.bad_blocks.values().filter(|known| !known.is_placeholder).count(),
            bad_blocks_found: self.reporter.found(),
            blocks_repaired: self.cx.counts.repaired_blocks,
            scrubbed_bytes: self.scrubber.bytes_read(),
            scrub_percent: disk
                .table
                .percent_before(LayerId(self.scrubber.position()), disk.space.high_water()),
        }
    }

    /// Returns the errors, repairs and scrubs since the mount began. They remain available after a failure.
    pub fn counts(&self) -> DriveCounts {
        self.cx.counts
    }

    /// Returns the state of the pass that [`Event::ScrubJob`](crate::Event::ScrubJob) has started.
    pub fn requested_scrub(&self) -> Option<RequestedScrub> {
        self.scrubber.requested()
    }

    /// Returns whether a scrub pass has begun and ended since the mount.
    pub fn is_scrubbed(&self) -> bool {
        self.reporter.untracked.is_complete()
    }

    /// Returns the number of known bad blocks per branch, sorted by branch.
    pub fn damage(&self) -> Vec<BadBlockCount> {
        self.cx.replayed().map_or_else(Vec::new, |disk| self.reporter.damage(disk))
    }

    /// Returns the positions of the known bad blocks, and the answers to metad's queries.
    pub fn damage_reports(&self) -> BTreeMap<BranchId, DamageReport> {
        self.cx.replayed().map(|disk| self.survey.reports(disk, &self.reporter.untracked)).unwrap_or_default()
    }

    /// Returns the number of blocks that have been decompressed since the mount.
    pub fn decompressed_blocks(&self) -> u64 {
        self.reader.frames_decoded
    }

    /// Returns true if garbage collection is about to free layers.
    pub fn is_freeing(&self) -> bool {
        self.collector.is_freeing()
    }

    /// Returns true if no work is in flight or pending, and a checkpoint has emptied the journal.
    pub fn is_idle(&self) -> bool {
        self.cx.replayed().is_some_and(|disk| {
            self.cx.intake.is_empty() && !self.cx.has_io_in_flight() && !self.has_background_work(disk)
        })
    }

    fn has_background_work(&self, disk: &Disk) -> bool {
        !self.reader.is_idle()
            || !self.collector.is_idle()
            || !self.reclaimer.is_idle()
            || !self.deleter.is_idle()
            || !self.cx.backlog.is_empty()
            || !self.cleaner.is_idle(&self.rewriter)
            || self.is_packing()
            || !self.checkpointer.is_idle()
            || disk.journal.used() > 0
            || disk.round_percent() > 0
    }
}

/// Returns a range that includes all blocks which an operation writes or discards, or `None` if there are
/// none.
fn changed_range(disk: &Disk, op: &Op) -> Option<(BranchId, ChunkIndex, BlockRange)> {
    // A change with a version sets zero markers.
    if let Some(change) = &op.markers
        && change.version.is_some()
    {
        let marked: Vec<u32> = extents_in_window(change.window, &change.bits).collect();
        let first = marked.first()? * BLOCKS_PER_EXTENT;
        let count = (marked.last()? + 1) * BLOCKS_PER_EXTENT - first;
        let chunk = disk.records.try_replica(change.replica)?.record.chunk;
        return Some((op.branch(), chunk, BlockRange { first, count }));
    }

    if !op.is_data() {
        return None;
    }
    let range = BlockRange { first: op.raw.first.get(), count: op.raw.count.get() };
    Some((op.branch(), ChunkIndex(op.raw.chunk.get()), range))
}

/// Returns the pages that hold a block's data.
fn stored_pages(block: &ResolvedBlock) -> impl Iterator<Item = Page> + use<> {
    block.page.into_iter().chain(block.frame.into_iter().flat_map(|frame| frame.pages()))
}

impl Disk {
    fn read_frame(&self, frame: Frame, drive: &dyn ReadPage) -> Option<Payload> {
        let read = |page| drive.read_page(self.layout.data(page));
        let first = read(frame.first)?;
        let second = frame.second.map_or(Some(Payload::empty()), read)?;
        Codec::default().decode(frame, first.bytes(), second.bytes())
    }

    /// Returns the pages that packing saves in the branches whose compression has been turned off.
    fn expanding_pages(&self) -> u64 {
        if self.table.census().packed_layers == 0 {
            return 0;
        }
        let uncompressed =
            self.records.indexed_branches().filter(|(_, branch)| !branch.record.label.compression);
        uncompressed.map(|(index, _)| self.table.branch_totals(index).spared_pages).sum()
    }

    /// Returns the row of a home from memory, or from the first copy on the drive that matches its digest.
    fn read_row(&self, layer: LayerId, drive: &dyn ReadPage) -> Option<Row> {
        if let Some(row) = self.rows.get(&self.table, layer) {
            return Some(row);
        }

        let copies =
            (0..2).filter_map(|copy| drive.read_page(self.layout.checksum_page(page_of(layer), copy)));
        let mut rows = copies.map(|page| row_at(page.bytes(), layer.0));
        rows.find(|row| digest(row) == self.table.get(layer).digest)
    }

    fn data_blocks(&self) -> impl Iterator<Item = (LayerId, u32)> {
        self.table.layers(LayerId(0)).flat_map(|layer| {
            blocks_in(self.table.get(layer).states.data_mask()).map(move |block| (layer, block))
        })
    }

    /// Returns the byte offset at which a block's data begins, if the last checkpoint has it there.
    fn committed_offset(&self, layer: LayerId, block: u32) -> Option<u64> {
        let loose = self.table.loose(&self.table.get(layer)).find(|(loose, _)| loose.block == block);
        let is_committed = match loose {
            Some((_, round)) => self.is_committed(round),
            None => self.rows.new_row(layer).is_none(),
        };

        let page = stored_pages(&self.lookup_in(layer, block)?).next()?;
        if is_committed { Some(self.layout.data(page)) } else { None }
    }
}
