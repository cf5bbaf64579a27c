//! Read-only access to a store's in-memory state, for metrics, salvage, tests and the simulator's checkers.
//!
//! Methods that take a branch or chunk return `None`, `false` or an empty collection if the drive is not
//! mounted or does not hold the replica. Block and extent indexes are relative to the chunk.

use crate::format::page::Presence;
use crate::journal::overlay::Way;
use crate::read::Bytes;
use crate::space::table::{NONE, Use, is_bit};
use crate::store::{Phase, Store};
use crate::write::op::{Op, Then};
use proto::control::HeldReplica;
use proto::found::{FoundBranch, FoundList, FoundReplica};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, View};
use proto::record::Sum;
use proto::{
    BlockRange, BranchId, ChunkIndex, ConfigNumber, Configuration, DriveId, Epoch, Generation, Generations,
    Incarnation, ListIndex, Marks, NodeId, Payload, Version,
};

fn found(r: &crate::replica::records::Replica) -> FoundReplica {
    let r = &r.record;
    FoundReplica { chunk: r.chunk, incarnation: r.incarnation, configuration: r.configuration.clone() }
}

/// The state of a block according to the store's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockView {
    /// The block holds data with this checksum. The bytes on the drive may still be corrupt.
    Data(Sum),
    /// The block was discarded or zeroed.
    Zero,
    /// The block was never written.
    Absent,
}

/// The location of a block's bytes.
#[derive(Clone, Debug)]
pub enum BytesAt {
    /// In memory.
    Memory(Payload),
    /// At this byte offset on the drive, in the data zone or the journal.
    Drive(u64),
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
    pub marks: Marks,
    /// True if the drive may have lost acknowledged writes of the branch that were not flushed.
    pub in_doubt: bool,
    /// Extents granted to the branch's session and not used yet.
    pub credits: u64,
}

/// A drive's statistics. Extents are 64 KiB and pages are 4 KiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Physical extents in the data zone.
    pub extents: u32,
    /// Extents that can be allocated now.
    pub free_extents: u32,
    /// Extents reserved by large writes in flight.
    pub reserved_extents: u32,
    /// Free extents that sessions hold as credits and that others cannot use. Reported only while space is
    /// low, and zero otherwise.
    pub stocked_extents: u32,
    /// Record slots available for new replicas. Each replica needs one, and so does each branch.
    pub replicas_left: u32,
    /// Pages of the journal in use.
    pub journal_used: u64,
    /// Size of the journal in pages.
    pub journal_window: u64,
    /// Blocks that are in the journal and not yet written back.
    pub overlay_blocks: usize,
    /// Operations that are waiting for a batch, a lock or a large write.
    pub waiting: usize,
    /// Blocks currently known to be corrupt.
    pub bad_blocks: usize,
    /// Corrupt blocks found since the mount.
    pub found_bad: u64,
    /// Blocks repaired since the mount.
    pub mended: u64,
    /// Bytes that the scrub has read since the mount.
    pub scrubbed_bytes: u64,
    /// The physical extent that the scrub reads next.
    pub scrubbed: u32,
}

impl Store {
    /// Returns true from the end of the mount until the store fails or has closed.
    #[must_use]
    pub fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Closing(_))
    }
    /// Returns true if the store accepts requests: it is mounted, not closing, and trusted by metad.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Open) && self.serving
    }
    /// Returns true if the mount failed or the drive has stopped.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.phase, Phase::Failed)
    }
    /// Returns the drive's id, or `None` until the mount has read the metadata.
    #[must_use]
    pub fn drive_id(&self) -> Option<DriveId> {
        self.disk.as_ref().map(|d| d.drive)
    }
    /// Returns the acknowledged state of a block in a view, and the version of the extent that provides it.
    #[must_use]
    pub fn block(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
    ) -> Option<(BlockView, Version)> {
        self.blocks(branch, chunk, block..block + 1, view)?.next()
    }
    /// Like [`Store::block`], for a range of blocks.
    pub fn blocks(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        blocks: std::ops::Range<u32>,
        view: View,
    ) -> Option<impl Iterator<Item = (BlockView, Version)> + '_> {
        let disk = self.disk.as_ref()?;
        let replica = disk.records.replica_number(branch, chunk)?;
        Some(blocks.map(move |block| {
            let seen = disk.look(replica, block, view);
            let state = match seen.state {
                BlockState::Data | BlockState::Bad => BlockView::Data(seen.sum),
                BlockState::Zero => BlockView::Zero,
                BlockState::Absent => BlockView::Absent,
            };
            (state, seen.version)
        }))
    }
    /// Returns the generation of the physical extent that provides a block in a view. Returns generation 0 if
    /// the block is absent or comes from a zero marker.
    #[must_use]
    pub fn generation(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        block: u32,
        view: View,
    ) -> Option<Generation> {
        let disk = self.disk.as_ref()?;
        let replica = disk.records.replica_number(branch, chunk)?;
        let seen = disk.look(replica, block, view);
        Some(if is_bit(seen.px) { Generation(0) } else { seen.generation })
    }
    /// Like [`Store::is_flushed_in`], for the head.
    #[must_use]
    pub fn is_flushed(&self, branch: BranchId, chunk: ChunkIndex, block: u32) -> bool {
        self.is_flushed_in(branch, chunk, block, View::Head)
    }
    /// Returns true if the block is present in the view and its current state would survive a power loss.
    #[must_use]
    pub fn is_flushed_in(&self, branch: BranchId, chunk: ChunkIndex, block: u32, view: View) -> bool {
        let Some(disk) = &self.disk else { return false };
        let Some(replica) = disk.records.replica_number(branch, chunk) else { return false };
        let (extent, at) = (block / BLOCKS_PER_EXTENT, block % BLOCKS_PER_EXTENT);
        let mut px = disk.records.replica(replica).index.get(extent);
        while px != NONE {
            let e = disk.table.get(px);
            let entry = disk.overlay.get(px, at).map(|b| b.seq);
            let there = entry.is_some() || e.states.get(at) != Presence::Absent;
            if there && e.generation <= crate::replica::manifest::last_of(view) {
                if is_bit(px) {
                    return disk.table.bit_seq(px) <= disk.journal.flushed;
                }
                return e.usage == Use::Owned && entry.is_none_or(|seq| seq <= disk.journal.flushed);
            }
            px = e.next;
        }
        false
    }
    /// Returns true if an extent merge has been applied but not flushed. After a power loss the merged blocks
    /// may be back in their old extent.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.disk.as_ref().is_some_and(|d| d.journal.flushed < self.sweeper.joined)
    }
    /// Returns the block ranges changed by batches that are submitted but not applied. If the process dies
    /// now, each change may or may not survive.
    #[must_use]
    pub fn entering(&self) -> Vec<(BranchId, ChunkIndex, BlockRange)> {
        let Some(d) = &self.disk else { return Vec::new() };
        let batches = (d.journal.applied + 1..d.journal.next_seq).filter_map(|seq| d.journal.get(seq));
        let range = |op: &Op| {
            let branch = BranchId(op.raw.branch.get());
            if let Some(c) = op.bits.as_ref().filter(|c| c.version.is_some()) {
                let set: Vec<u32> = crate::space::markers::extents_of(c.window, &c.bits).collect();
                let first = set.first()? * BLOCKS_PER_EXTENT;
                let count = (set.last()? + 1) * BLOCKS_PER_EXTENT - first;
                let chunk = d.records.replicas.get(c.replica as usize)?.record.chunk;
                return Some((branch, chunk, BlockRange { first, count }));
            }
            let range = BlockRange { first: op.raw.first.get(), count: op.raw.count.get() };
            op.is_data().then_some((branch, ChunkIndex(op.raw.chunk.get()), range))
        };
        batches.flat_map(|b| b.ops.iter().filter_map(range)).collect()
    }
    /// Returns the location of a block's bytes, or `None` if the view has no readable data there.
    #[must_use]
    pub fn bytes_at(&self, branch: BranchId, chunk: ChunkIndex, block: u32, view: View) -> Option<BytesAt> {
        let disk = self.disk.as_ref()?;
        let replica = disk.records.replica_number(branch, chunk)?;
        match disk.look(replica, block, view).bytes {
            Bytes::None => None,
            Bytes::Memory(payload) => Some(BytesAt::Memory(payload)),
            Bytes::Drive { offset, .. } => Some(BytesAt::Drive(offset)),
        }
    }
    /// Like [`Store::home_offset_in`], for the head.
    #[must_use]
    pub fn home_offset(&self, branch: BranchId, chunk: ChunkIndex, block: u32) -> Option<u64> {
        self.home_offset_in(branch, chunk, block, View::Head)
    }
    /// Returns the byte offset of a block on the drive, if reads of it go to the data zone. Used for fault
    /// injection.
    #[must_use]
    pub fn home_offset_in(&self, branch: BranchId, chunk: ChunkIndex, block: u32, view: View) -> Option<u64> {
        let disk = self.disk.as_ref()?;
        let replica = disk.records.replica_number(branch, chunk)?;
        match disk.look(replica, block, view).bytes {
            Bytes::Drive { offset, pins: crate::read::Pins::Home(_) } => Some(offset),
            _ => None,
        }
    }
    /// Returns the replica that owns the data-zone block at a byte offset, if any view references the block.
    /// The flag is true if reads go to that offset, and false if they still go to the journal.
    #[must_use]
    pub fn home_at(&self, offset: u64) -> Option<(BranchId, ChunkIndex, bool)> {
        let disk = self.disk.as_ref()?;
        let place = (offset / proto::limits::BLOCK as u64).checked_sub(disk.layout.data_start)?;
        let per = u64::from(BLOCKS_PER_EXTENT);
        let px = u32::try_from(place / per).ok().filter(|px| *px < disk.table.len())?;
        let at = u32::try_from(place % per).expect("16 blocks");
        let replica = disk.table.get(px).replica;
        if !disk.records.is_live(replica) {
            return None;
        }
        disk.view_of(px, at)?;
        let home =
            matches!(disk.look_at(px, at)?.bytes, Bytes::Drive { pins: crate::read::Pins::Home(_), .. });
        let r = &disk.records.replica(replica).record;
        Some((r.branch, r.chunk, home))
    }
    /// Returns the byte offsets of all referenced blocks that are read from the data zone, in ascending
    /// order. Scans the whole table; used for fault injection.
    #[must_use]
    pub fn homes(&self) -> Vec<u64> {
        let Some(disk) = &self.disk else { return Vec::new() };
        let all = (0..disk.table.len()).filter(|px| disk.table.get(*px).states.any_data());
        let blocks = all.flat_map(|px| (0..BLOCKS_PER_EXTENT).map(move |b| (px, b)));
        let offsets = blocks.map(|(px, b)| disk.layout.data(px, b));
        offsets.filter(|offset| self.home_at(*offset).is_some_and(|h| h.2)).collect()
    }
    /// Returns the state of a branch.
    #[must_use]
    pub fn branch(&self, branch: BranchId) -> Option<BranchView> {
        let b = self.disk.as_ref()?.records.branch(branch)?;
        Some(BranchView {
            epoch: b.record.epoch,
            holder: b.record.holder,
            size: b.record.geometry.size,
            marks: b.record.marks,
            in_doubt: b.in_doubt,
            credits: b.credits,
        })
    }
    /// Returns the branches that are in doubt, sorted by id. The node reports them in handshakes.
    #[must_use]
    pub fn in_doubt(&self) -> Vec<BranchId> {
        let Some(d) = &self.disk else { return Vec::new() };
        d.records.sorted().iter().filter(|b| b.in_doubt).map(|b| b.record.branch).collect()
    }
    /// Returns true if a mount dropped a large write of this replica that other replicas may still have.
    #[must_use]
    pub fn has_lost(&self, branch: BranchId, chunk: ChunkIndex) -> bool {
        let Some(d) = &self.disk else { return false };
        let replica = d.records.replica_number(branch, chunk);
        replica.is_some_and(|n| d.records.replica(n).record.lost != Version::ZERO)
    }
    /// Returns a replica's incarnation and the number of its stored chunk configuration.
    #[must_use]
    pub fn replica(&self, branch: BranchId, chunk: ChunkIndex) -> Option<(Incarnation, ConfigNumber)> {
        let d = self.disk.as_ref()?;
        let r = &d.records.replica(d.records.replica_number(branch, chunk)?).record;
        Some((r.incarnation, r.configuration.number))
    }
    /// Returns the newest chunk configuration that a session has sent.
    #[must_use]
    pub fn configuration(&self, branch: BranchId, chunk: ChunkIndex) -> Option<&Configuration> {
        let d = self.disk.as_ref()?;
        Some(&d.records.replica(d.records.replica_number(branch, chunk)?).record.configuration)
    }
    /// Returns all replicas, sorted by branch and chunk.
    #[must_use]
    pub fn replicas(&self) -> Vec<HeldReplica> {
        let Some(d) = &self.disk else { return Vec::new() };
        d.records.sorted().iter().flat_map(|b| d.held(b)).collect()
    }
    /// Returns the drive's inventory for a metad that was restored from a backup, sorted by branch and chunk.
    /// Scans the whole table.
    #[must_use]
    pub fn found(&self) -> Vec<FoundBranch> {
        let Some(d) = &self.disk else { return Vec::new() };
        // The records learn of a new generation late or never, so take it from the extents. Otherwise the
        // restored head could be older than existing data.
        let mut newest: proto::Map<u32, (Generation, Epoch)> = proto::Map::default();
        for px in (0..d.table.len()).chain(d.table.all_bits()) {
            let e = d.table.get(px);
            if let Some(r) = d.records.replicas.get(e.replica as usize).filter(|_| e.usage != Use::Free) {
                let (generation, epoch) = newest.entry(r.branch).or_default();
                *generation = e.generation.max(*generation);
                *epoch = e.version().epoch.max(*epoch);
            }
        }
        let branch = |b: &crate::replica::records::Branch| {
            let r = &b.record;
            let newest = d.records.branch_number(r.branch).and_then(|n| newest.get(&n)).copied();
            let (written, served) = newest.unwrap_or_default();
            FoundBranch {
                branch: r.branch,
                name: r.name.clone(),
                geometry: r.geometry,
                parent: r.parent,
                epoch: r.epoch,
                holder: r.holder,
                served: served.max(r.marks.committed.epoch),
                generation: r.generation.max(r.list.head).max(written),
                list: FoundList {
                    index: r.list.index,
                    open: r.list.open,
                    head: r.list.head,
                    kept: b.kept.clone(),
                    named: r.list.named,
                },
                replicas: b.replicas.values().map(|n| d.records.replica(*n)).map(found).collect(),
            }
        };
        d.records.sorted().into_iter().map(branch).collect()
    }
    /// Returns the index of the branch's newest retention list, its first unsealed generation, and the
    /// retained generations.
    #[must_use]
    pub fn kept(&self, branch: BranchId) -> Option<(ListIndex, Generation, Generations)> {
        let b = self.disk.as_ref()?.records.branch(branch)?;
        Some((b.record.list.index, b.record.list.open, b.kept.clone()))
    }
    /// Returns true if a reader without a session may read this generation of the replica.
    #[must_use]
    pub fn serves(&self, branch: BranchId, chunk: ChunkIndex, g: Generation) -> bool {
        let Some(d) = &self.disk else { return false };
        let replica = d.records.replica_number(branch, chunk);
        replica.is_some_and(|n| d.serves(n, g, self.bugs().serve_incomplete))
    }
    /// Returns the logical extent and generation of each physical extent of a replica. Extents freed by an
    /// applied entry are excluded.
    #[must_use]
    pub fn extents(&self, branch: BranchId, chunk: ChunkIndex) -> Vec<(u32, Generation)> {
        let Some(d) = &self.disk else { return Vec::new() };
        let Some(n) = d.records.replica_number(branch, chunk) else { return Vec::new() };
        let homes = d.records.replica(n).index.range(0, u32::MAX);
        let each = |(e, newest)| d.chain(newest).into_iter().map(move |px| (e, px));
        homes.flat_map(each).filter(|h| !is_bit(h.1)).map(|(e, px)| (e, d.table.get(px).generation)).collect()
    }
    /// Returns the logical extent and generation of each zero marker of a replica.
    #[must_use]
    pub fn zero_extents(&self, branch: BranchId, chunk: ChunkIndex) -> Vec<(u32, Generation)> {
        let Some(d) = &self.disk else { return Vec::new() };
        let Some(n) = d.records.replica_number(branch, chunk) else { return Vec::new() };
        let homes = d.records.replica(n).index.range(0, u32::MAX);
        let each = |(e, newest)| d.chain(newest).into_iter().map(move |px| (e, px));
        homes.flat_map(each).filter(|h| is_bit(h.1)).map(|(e, px)| (e, d.table.get(px).generation)).collect()
    }
    /// Returns the physical extents and zero markers that no view references and that garbage collection has
    /// not freed yet.
    #[must_use]
    pub fn unseen_extents(&self, branch: BranchId, chunk: ChunkIndex) -> Vec<(u32, Generation)> {
        let Some(d) = &self.disk else { return Vec::new() };
        let Some(n) = d.records.replica_number(branch, chunk) else { return Vec::new() };
        let homes = d.records.replica(n).index.range(0, u32::MAX);
        let of =
            |extent| self.unseen(n, extent).into_iter().map(move |px| (extent, d.table.get(px).generation));
        homes.flat_map(|(extent, _)| of(extent)).collect()
    }
    /// Returns the number of the resync attempt that targets the replica.
    #[must_use]
    pub fn attempt(&self, branch: BranchId, chunk: ChunkIndex) -> Option<u64> {
        let d = self.disk.as_ref()?;
        let r = d.records.replica(d.records.replica_number(branch, chunk)?);
        r.attempt.as_ref().map(|a| a.number)
    }
    /// Returns the drive's statistics, which are all zero before the mount.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let Some(d) = &self.disk else { return Usage::default() };
        let reserved = u32::try_from(self.intake.larges.len()).unwrap_or(u32::MAX);
        Usage {
            extents: d.table.len(),
            free_extents: d.table.free_count(),
            reserved_extents: reserved,
            replicas_left: u32::try_from(d.records.free_slots().saturating_sub(d.records.spare_slots()))
                .unwrap_or(u32::MAX),
            stocked_extents: if self.space_low { u32::try_from(self.credits).unwrap_or(u32::MAX) } else { 0 },
            journal_used: d.journal.used(),
            journal_window: d.journal.window(),
            overlay_blocks: d.overlay.len(),
            waiting: self.intake.waiting.len() + self.intake.larges.len() + self.intake.blocked.len(),
            bad_blocks: d.rot.len(),
            found_bad: self.teller.found,
            mended: self.teller.mended,
            scrubbed_bytes: self.scrubber.bytes,
            scrubbed: self.scrubber.at,
        }
    }
    /// Returns true if no work is in flight or pending: all blocks are written back and the journal is empty.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        let Some(d) = &self.disk else { return false };
        self.intake.is_empty()
            && self.jobs.is_empty()
            && self.sweeper.is_idle()
            && d.overlay.len() == 0
            && d.journal.first_seq() == d.journal.next_seq
            && d.writing.is_none()
    }

    /// Asserts every invariant that can be verified from memory. Does nothing unless the drive is mounted.
    ///
    /// The check scans the whole extent table, so [`Store::handle`] never runs it, even with debug
    /// assertions. Only this crate's integration tests call it: the model test after every step, the others
    /// at selected points. The simulator and the daemon do not call it.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check(&self) {
        let Some(d) = &self.disk else { return };
        if !self.is_open() {
            return;
        }
        let j = &d.journal;
        assert!(j.tail <= j.head && j.head - j.tail <= j.window(), "the ring holds what it says");
        j.check_replay();
        assert!(j.flushed <= j.applied && j.applied < j.next_seq, "flushed <= applied <= sealed");
        let mut live: proto::Map<u64, u32> = proto::Map::default();
        for (px, dirty) in d.overlay.iter() {
            let usage = d.table.get(px).usage;
            assert!(matches!(usage, Use::Owned | Use::Fresh), "overlay of extent {px} which is {usage:?}");
            assert_eq!(dirty.count as usize, d.overlay.of(px).count(), "blocks are counted");
            for b in d.overlay.of(px) {
                assert!(b.seq <= j.applied, "the overlay holds what has taken effect");
                assert!(!matches!(b.way, Way::Written(s) if s > self.stamp), "stamps are of the past");
                *live.entry(b.seq).or_insert(0) += 1;
            }
        }
        for seq in j.first_seq()..j.next_seq {
            let b = j.get(seq).expect("the ring has no holes");
            assert_eq!(b.live, live.remove(&seq).unwrap_or(0), "blocks of batch {seq}");
        }
        assert!(live.is_empty(), "blocks of batches that the ring has passed: {live:?}");
        self.check_extents();
        self.check_lists();
        self.check_rot();
        let credits: u64 = d.records.branches.iter().map(|(_, b)| b.credits).sum();
        assert_eq!(credits, self.credits, "credits add up");
    }

    /// Asserts that retention state is stored consistently, and that no queued garbage collection entry frees
    /// a referenced extent. Windows and replica records may be ahead of the branch's list, if a crash
    /// interrupted a list.
    fn check_lists(&self) {
        let d = self.disk.as_ref().expect("the caller has looked");
        d.records.check_windows();
        d.records.check_zeroes();
        self.check_bits();
        for (_, b) in &d.records.branches {
            let list = b.record.list;
            assert!(b.list_flushed <= list.index && list.open <= list.head, "lists grow");
            for n in b.replicas.values() {
                let r = &d.records.replica(*n).record;
                assert!(r.complete < list.open || r.complete.0 == 0, "complete up to what is sealed");
            }
        }
        if self.bugs().free_kept || self.bugs().late_list_frees {
            return;
        }
        let swept = self.intake.waiting.iter().filter(|op| matches!(op.then, Then::Swept));
        for op in swept.filter(|op| d.records.is_live(op.replica)) {
            let b = d.records.branch_of(op.replica);
            let generation = Generation(op.raw.generation.get());
            assert!(generation < b.record.list.open, "what is not sealed is never swept");
            let head = b.record.list.named.then_some(b.record.list.head);
            for i in (0..512u32).filter(|i| op.raw.sums[(i / 32) as usize].get() >> (i % 32) & 1 == 1) {
                let extent = op.raw.first.get() + i;
                let px = d.find(op.replica, extent, generation).expect("held");
                let newest = d.records.replica(op.replica).index.get(extent);
                for view in b.kept.iter().chain(head) {
                    let seen = d.states(newest, View::At(view)).iter().any(|s| s.2 == px);
                    assert!(!seen, "a sweep frees what view {view} sees of extent {extent}");
                }
            }
        }
    }

    /// Asserts that the table has exactly the admitted zero markers, except for replicas with pending marker
    /// changes.
    fn check_bits(&self) {
        let d = self.disk.as_ref().expect("the caller has looked");
        let mut shown = 0;
        for (number, r) in &d.records.replicas {
            let number = u32::try_from(number).expect("no more than slots");
            for (extent, newest) in r.index.range(0, u32::MAX) {
                for px in d.chain(newest).into_iter().filter(|px| is_bit(*px)) {
                    shown += 1;
                    let generation = d.table.get(px).generation;
                    let known = !d.records.is_live(number) || r.has_bit(generation, extent);
                    assert!(known || r.bits_pending > 0, "bit {extent} {generation} is admitted");
                }
            }
            let admitted = r.zeroes.values().flat_map(|w| w.bits).map(u64::count_ones).sum::<u32>() as usize;
            let visible = d.table.all_bits().filter(|px| d.table.get(*px).replica == number).count();
            assert!(
                r.bits_pending > 0 || !d.records.is_live(number) || admitted == visible,
                "bits are shown"
            );
        }
        assert_eq!(shown, d.table.bits(), "each bit is in its chain");
    }

    /// Asserts that every extent is free, reserved or linked into exactly the chain that its entry names.
    fn check_extents(&self) {
        let d = self.disk.as_ref().expect("the caller has looked");
        let mut linked = 0;
        for (number, r) in &d.records.replicas {
            for (extent, newest) in r.index.range(0, u32::MAX) {
                let mut px = newest;
                while px != NONE {
                    let e = d.table.get(px);
                    assert_eq!(e.replica as usize, number, "extent {px} is its replica's");
                    assert_eq!(u32::from(e.extent), extent, "extent {px} is where it says");
                    assert!(d.version(px) <= r.newest, "extent {px} is no newer than its replica's newest");
                    linked += u32::from(matches!(e.usage, Use::Owned | Use::Fresh));
                    px = e.next;
                }
            }
        }
        let [free, _, owned, _] = d.table.census();
        let freed = d.table.free_soon() - d.table.free_count();
        assert_eq!(free, d.table.free_count() + d.table.void_count(), "free extents are counted");
        assert_eq!(owned, linked + freed, "what is owned is in some chunk's map, or about to be free");
        let larges = self.intake.larges.iter().filter(|(_, l)| l.op.px != NONE).count();
        let waiting = self.intake.waiting.iter().filter(|o| o.px != NONE).count();
        assert!(
            waiting + larges <= self.intake.users.values().map(|n| *n as usize).sum(),
            "users are counted"
        );
        assert!(self.intake.waiting.iter().all(|o| !matches!(o.then, Then::Flushed(_)) || o.slot.is_some()));
    }
}
