//! Mounting a drive, which includes recovery from a crash.
//!
//! A mount performs these steps in order:
//!
//! 1. Read the superblock and check that the drive belongs to this node.
//! 2. Find the valid batches of the journal ([`chain`]).
//! 3. Read the record pages and then the table pages.
//! 4. Verify the data of the large writes that a power loss may have affected.
//! 5. Apply the journal to the pages in memory ([`replay`]).
//! 6. Flush, write the superblock for this mount, and flush again.
//!
//! Nothing is written before the last step, so a failed or interrupted mount leaves the drive unchanged. The
//! first flush makes everything that was read from the drive's cache durable before the new superblock relies
//! on it. The case analysis is in [`mod@decide`].

pub mod chain;
pub mod decide;
mod ranges;
pub mod replay;

use crate::checkpoint::pages::FoundPage;
use crate::checkpoint::superblock::SuperblockState;
use crate::context::{Context, Job, Phase};
use crate::event::{Effect, Failure, IoOp, IoResult, MountInfo, Notice};
use crate::format::entry::Entry;
use crate::format::layout::SUPERBLOCK_PAGES;
use crate::format::page::{
    RECORDS_PER_PAGE, Slot, Zone, newest_slot, record_page_of, slot_at, table_page_of,
};
use crate::format::superblock::{self, Superblock};
use crate::recovery::chain::{Step, Walk};
use crate::recovery::decide::{DOUBT, decide};
use crate::recovery::replay::Replay;
use crate::state::Disk;
use proto::bugs::Bug;
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::{ClusterId, MountId, NodeId, Payload, Time};

/// Maximum pages per read of the record or table zone, counting both copies.
const MAX_ZONE_READ_PAGES: u64 = 512;

/// The reaction to finding that flushed metadata is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnLoss {
    /// The mount fails. The other replicas still have the data.
    Fail,
    /// The mount continues without the missing metadata, for salvage.
    Skip,
}

impl OnLoss {
    pub fn report(self, failure: Failure) -> Result<(), Failure> {
        if self == OnLoss::Skip { Ok(()) } else { Err(failure) }
    }
}

/// The state of a mount after an I/O has completed.
pub(crate) enum Progress {
    Pending,
    Done,
}

/// The I/O that the mount is waiting for.
#[derive(Clone, Copy)]
enum Stage {
    ReadSuperblock,
    ReadIndexChunk,
    ReadRing {
        position: u64,
        pages: u64,
    },
    /// Pages of a zone, starting with the given page.
    ReadZone(Zone, u64),
    /// The data of the large write with this index in the replay's list.
    ReadLargeWrite(usize),
    FirstFlush,
    WriteSuperblock,
    FinalFlush,
}

/// A mount in progress.
pub(crate) struct Recovery {
    params: MountParams,
    on_loss: OnLoss,
    stage: Stage,
    /// The superblock found on the drive, with the number of its copy.
    superblock: Option<(u8, Superblock)>,
    /// Present until the replay takes it over.
    walk: Option<Walk>,
    replay: Option<Replay>,
    slots: Vec<Slot>,
    record_pages: Vec<FoundPage>,
    /// The number of record pages that may ever have been written.
    record_end: u64,
    /// The number of table pages that may ever have been written.
    table_end: u64,
    replayed_bytes: u64,
    replayed_batches: u64,
    /// The error of the last unreadable journal page.
    errno: i32,
}

impl Recovery {
    /// Submits the read of the superblock.
    pub fn start(cx: &mut Context, params: MountParams, on_loss: OnLoss) -> Recovery {
        if params.size < 2 * SUPERBLOCK_PAGES * BLOCK as u64 {
            cx.fail(Failure::NoSuperblock);
        } else {
            let blocks = u32::try_from(2 * SUPERBLOCK_PAGES).expect("a small constant");
            cx.submit(Job::Mount, IoOp::Read { offset: 0, blocks });
        }
        Recovery {
            params,
            on_loss,
            stage: Stage::ReadSuperblock,
            superblock: None,
            walk: None,
            replay: None,
            slots: Vec::new(),
            record_pages: Vec::new(),
            record_end: 0,
            table_end: 0,
            replayed_bytes: 0,
            replayed_batches: 0,
            errno: 0,
        }
    }

    fn superblock(&self) -> &Superblock {
        &self.superblock.as_ref().expect("the superblock has been read").1
    }

    fn walk(&mut self) -> &mut Walk {
        self.walk.as_mut().expect("the journal walk is in progress")
    }

    fn replay(&mut self) -> &mut Replay {
        self.replay.as_mut().expect("the replay is in progress")
    }

    fn submit(&mut self, cx: &mut Context, stage: Stage, op: IoOp) {
        self.stage = stage;
        cx.submit(Job::Mount, op);
    }

    /// Processes the result of the current stage's I/O and submits the next one.
    pub fn on_io(
        &mut self,
        cx: &mut Context,
        offset: Option<u64>,
        result: IoResult,
    ) -> Result<Progress, Failure> {
        let bytes = match result {
            IoResult::Read(bytes) => bytes,
            IoResult::Written | IoResult::Flushed | IoResult::Discarded => Payload::empty(),
            IoResult::Failed(errno) => {
                return self.on_io_error(cx, offset, errno).map(|()| Progress::Pending);
            }
        };
        match self.stage {
            Stage::ReadSuperblock => {
                let (first, second) = bytes.bytes().split_at(bytes.len() / 2);
                let (copy, superblock) = superblock::newest([first, second])?;
                superblock.check_owner(self.params.cluster, self.params.node, self.params.size)?;
                self.walk = Some(Walk::new(&superblock));
                self.superblock = Some((copy, superblock));
                self.continue_walk(cx)?;
            }
            Stage::ReadIndexChunk => {
                self.walk().supply_chunk(&bytes);
                self.continue_walk(cx)?;
            }
            Stage::ReadRing { position, .. } => {
                self.walk().supply_pages(position, bytes);
                self.continue_walk(cx)?;
            }
            Stage::ReadZone(zone, first) => self.on_zone_read(cx, zone, first, &bytes)?,
            Stage::ReadLargeWrite(index) => {
                self.replay().verify_large(index, Some(&bytes));
                self.read_large_write(cx, index + 1)?;
            }
            Stage::FirstFlush => {
                let op = cx.disk().superblock.write_op();
                self.submit(cx, Stage::WriteSuperblock, op);
            }
            Stage::WriteSuperblock => self.submit(cx, Stage::FinalFlush, IoOp::Flush),
            Stage::FinalFlush => return Ok(Progress::Done),
        }
        Ok(Progress::Pending)
    }

    /// Works around a failed read where that is safe, and fails the mount otherwise.
    fn on_io_error(&mut self, cx: &mut Context, offset: Option<u64>, errno: i32) -> Result<(), Failure> {
        match self.stage {
            // Narrow the read down, so that a bad sector does not hide its neighbors.
            Stage::ReadRing { position, pages } if pages > 1 => {
                self.read_ring(cx, position, pages / 2);
                Ok(())
            }
            // The walk fails later if this page would end the chain.
            Stage::ReadRing { position, .. } => {
                self.errno = errno;
                self.walk().supply_unreadable(position);
                self.continue_walk(cx)
            }
            // The ring has the same headers as the index.
            Stage::ReadIndexChunk => {
                self.walk().supply_chunk(&Payload::empty());
                self.continue_walk(cx)
            }
            // The write was never flushed, so it is allowed to be lost.
            Stage::ReadLargeWrite(index) => {
                self.replay().verify_large(index, None);
                self.read_large_write(cx, index + 1)
            }
            _ => Err(Failure::from_io(offset, errno)),
        }
    }

    fn continue_walk(&mut self, cx: &mut Context) -> Result<(), Failure> {
        let layout = self.superblock().layout;
        match self.walk().step() {
            Step::Read { position, pages } => self.read_ring(cx, position, pages),
            Step::Chunk(number) => {
                let read = IoOp::Read { offset: layout.chunk(number), blocks: layout.chunk_pages };
                self.submit(cx, Stage::ReadIndexChunk, read);
            }
            Step::Lost => {
                self.on_loss.report(Failure::JournalLost)?;
                self.walk().end_here();
                return self.continue_walk(cx);
            }
            Step::Unreadable(position) => {
                return Err(Failure::Io { errno: self.errno, offset: layout.journal(position) });
            }
            Step::End => {
                self.find_zone_ends();
                self.read_zone(cx, Zone::Records, 0);
            }
        }
        Ok(())
    }

    fn read_ring(&mut self, cx: &mut Context, position: u64, pages: u64) {
        let offset = self.superblock().layout.journal(position);
        let blocks = u32::try_from(pages).expect("at most MAX_RING_READ_PAGES");
        self.submit(cx, Stage::ReadRing { position, pages }, IoOp::Read { offset, blocks });
    }

    /// Determines how many record and table pages must be read.
    ///
    /// The superblock bounds the pages written before it. A page written later reflects a flushed entry that
    /// is still in the journal, so the entries bound the rest.
    fn find_zone_ends(&mut self) {
        let (mut max_slot, mut max_extent) = (0, 0);
        for entry in self.walk().links.iter().flat_map(|link| &link.entries) {
            match entry {
                Entry::Write { physical, .. } => max_extent = max_extent.max(*physical),
                Entry::Fetch { physical, .. } | Entry::Zero { physical, .. } => {
                    max_extent = max_extent.max(physical.unwrap_or(0))
                }
                Entry::Watermarks { slot, .. } | Entry::Slot { slot, .. } => max_slot = max_slot.max(*slot),
                Entry::Drop { .. } => {}
            }
        }
        let Superblock { record_end, table_end, layout, .. } = *self.superblock();
        self.record_end = u64::from(record_end.max(record_page_of(max_slot) + 1)).min(layout.record_pages);
        self.table_end = u64::from(table_end.max(table_page_of(max_extent) + 1)).min(layout.table_pages);
    }

    fn zone_end(&self, zone: Zone) -> u64 {
        if zone == Zone::Table { self.table_end } else { self.record_end }
    }

    fn read_zone(&mut self, cx: &mut Context, zone: Zone, first: u64) {
        let offset = self.superblock().layout.page(zone, first, 0);
        let pages = (2 * (self.zone_end(zone) - first)).min(MAX_ZONE_READ_PAGES);
        let blocks = u32::try_from(pages).expect("at most MAX_ZONE_READ_PAGES");
        self.submit(cx, Stage::ReadZone(zone, first), IoOp::Read { offset, blocks });
    }

    fn on_zone_read(
        &mut self,
        cx: &mut Context,
        zone: Zone,
        first: u64,
        bytes: &Payload,
    ) -> Result<(), Failure> {
        let next = first + bytes.blocks() as u64 / 2;
        let finished = next >= self.zone_end(zone);
        if !finished {
            self.read_zone(cx, zone, next);
        }
        match zone {
            Zone::Records => self.load_records(first, bytes)?,
            Zone::Table => self.replay().load_table(first, bytes)?,
        }
        match zone {
            _ if !finished => Ok(()),
            Zone::Records => self.start_replay(cx),
            Zone::Table => {
                if self.replay().newest_batch_in_table() >= self.replay().end().next_seq {
                    self.on_loss.report(Failure::JournalLost)?;
                }
                let nothing_lost = !self.may_have_lost_writes();
                self.replay().select_large_checks(nothing_lost);
                self.read_large_write(cx, 0)
            }
        }
    }

    /// Decodes record pages starting at page `first`. `bytes` holds both copies of each page.
    fn load_records(&mut self, first: u64, bytes: &Payload) -> Result<(), Failure> {
        let (drive, on_loss) = (self.superblock().drive, self.on_loss);
        for (page, copies) in (first..).zip(bytes.bytes().chunks_exact(2 * BLOCK)) {
            let found = newest_slot(copies, Zone::Records, drive, page);
            self.record_pages
                .push(found.map_or(FoundPage::default(), |(copy, header, _)| FoundPage { copy, header }));
            for index in 0..RECORDS_PER_PAGE {
                let slot = found.and_then(|(_, _, body)| slot_at(body, index));
                if slot.is_none() {
                    on_loss.report(Failure::TableLost(page))?;
                }
                self.slots.push(slot.unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Replays the records, which are needed to resolve the owners in the table, and starts reading the table.
    fn start_replay(&mut self, cx: &mut Context) -> Result<(), Failure> {
        let walk = self.walk.take().expect("the journal walk is in progress");
        let superblock = self.superblock().clone();
        let mut upto: Vec<u64> = self.record_pages.iter().map(|page| page.header.last_batch).collect();
        // Pages include only flushed batches, so a chain that ends before such a batch has lost it.
        if upto.iter().any(|seq| *seq >= walk.end().next_seq) {
            self.on_loss.report(Failure::JournalLost)?;
        }
        upto.resize(usize::try_from(superblock.layout.record_pages).expect("fits in memory"), 0);
        let mut slots = std::mem::take(&mut self.slots);
        slots.resize(superblock.layout.record_slots() as usize, Slot::Empty);
        self.replay = Some(Replay::new(walk, superblock, slots, &upto, self.on_loss));
        self.read_zone(cx, Zone::Table, 0);
        Ok(())
    }

    /// Reads the next large write to verify. After the last one, runs the replay and submits the first flush.
    fn read_large_write(&mut self, cx: &mut Context, index: usize) -> Result<(), Failure> {
        if let Some(physical) = self.replay().large_extent(index) {
            let offset = self.superblock().layout.data(physical.0, 0);
            self.submit(cx, Stage::ReadLargeWrite(index), IoOp::Read { offset, blocks: BLOCKS_PER_EXTENT });
            return Ok(());
        }
        let mut replay = self.replay.take().expect("the replay is in progress");
        replay.run()?;
        self.build_state(cx, replay)?;
        self.submit(cx, Stage::FirstFlush, IoOp::Flush);
        Ok(())
    }

    /// Returns true if completed but unflushed writes may have been lost. The cache setting of the previous
    /// mount counts too, because the cache may have been disabled since.
    fn may_have_lost_writes(&self) -> bool {
        let old = self.superblock();
        let cached = self.params.volatile_cache || !old.write_through;
        decide(DOUBT, [old.clean, old.boot_id == self.params.boot_id, cached])
    }

    /// Returns the superblock that records this mount.
    fn next_superblock(&self, replay: &Replay) -> Superblock {
        let (mut next, end) = (self.superblock().clone(), replay.end());
        if self.may_have_lost_writes() && !Bug::IgnoreDoubt.fires() {
            next.doubt_at = end.next_seq;
        } else if next.doubt_at != 0 && Bug::ForgetDoubt.fires() {
            next.doubt_at = 0;
        }
        if !next.clean && !Bug::TrustUncleanMount.fires() {
            next.unclean_at = end.next_seq;
        }
        next.sequence += 1;
        next.clean = false;
        next.trusted &= next.boot_id == self.params.boot_id;
        next.boot_id = self.params.boot_id;
        next.write_through = !self.params.volatile_cache;
        next.mount_count = next.mount_count.max(end.mount_count) + 1;
        next.chain_end = end.next_seq;
        next.flushed = end.next_seq - 1;
        next.dropped = replay.dropped().to_vec();
        next.add_mount(self.params.mount_id);
        next
    }

    /// Builds the drive's in-memory state from the finished replay.
    fn build_state(&mut self, cx: &mut Context, replay: Replay) -> Result<(), Failure> {
        let next = self.next_superblock(&replay);
        let (copy, old) = self.superblock.take().expect("the superblock has been read");
        self.replayed_batches = replay.end().next_seq - old.tail_seq;
        self.replayed_bytes = replay.pages_read() * BLOCK as u64;
        let (page_writes, doubt_at, unclean_at) = (old.page_writes, next.doubt_at, next.unclean_at);
        let (mut disk, dataless) =
            replay.finish(SuperblockState::new(old, copy, next), &self.record_pages)?;
        if disk.table_pages.writes() + disk.record_pages.writes() < page_writes {
            self.on_loss.report(Failure::PageLost)?;
        }
        disk.records.on_mounted(doubt_at, unclean_at);
        dataless.into_iter().for_each(|block| cx.flusher.add_dataless(block));
        cx.disk = Some(disk);
        Ok(())
    }

    /// Installs the flushed superblock and announces the mount.
    pub fn finish(&self, cx: &mut Context) {
        cx.flusher.on_mounted(cx.stamp());
        cx.phase = Phase::Running;
        cx.disk_mut().superblock.install();
        let Disk { superblock, records, layout, drive, .. } = cx.disk();
        let info = MountInfo {
            drive: *drive,
            capacity: u64::from(layout.extents) * proto::limits::EXTENT as u64,
            mounts: superblock.current().mounts.to_vec(),
            replicas: records.held_replicas(),
            in_doubt: records.branches_in_doubt(),
            replayed_bytes: self.replayed_bytes,
            same_boot: superblock.current().trusted,
        };
        if self.replayed_batches > 0 {
            let dropped = superblock.current().dropped.len() as u64;
            cx.notice(Notice::Recovered {
                batches: self.replayed_batches,
                dropped,
                bytes: self.replayed_bytes,
            });
        }
        cx.emit(Effect::Mounted(Box::new(info)));
    }
}

/// The parameters for mounting a drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MountParams {
    /// The current size of the drive in bytes.
    pub size: u64,
    /// The kernel's boot id. A change since the last mount means that the drive's cache may have been lost.
    pub boot_id: [u8; 16],
    /// The cluster that the drive must belong to.
    pub cluster: ClusterId,
    /// The node that the drive must belong to.
    pub node: NodeId,
    /// The id of this mount, chosen at random by the caller.
    pub mount_id: MountId,
    /// False for a block device that reports no volatile write cache, where completed writes are durable.
    pub volatile_cache: bool,
    /// The current time.
    pub now: Time,
}
