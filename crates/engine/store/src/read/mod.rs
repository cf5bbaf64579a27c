//! The read path, for guests and for every background job that reads data.
//!
//! Each write belongs to a *generation* (the writes between two snapshots), whose blocks in one 64 KiB extent
//! are a *layer*. A *view* is a snapshot or the live *head*. A read has three steps:
//!
//! 1. *Resolve* each block to the newest layer of the view that has it. The block is either *loose* in a page
//!    of its own, or in the layer's *home*. In a *packed* home it is a compressed *frame*. A *zero marker*
//!    stands for a layer of zeroes.
//! 2. Read the pages in [`segments`], and at the same time any *rows* (the 16 checksums of a home) that are not in memory.
//! 3. Decompress the frames, verify every block, and report the bad ones.
//!
//! Reads never wait for writes: their pages are *pinned*, so nothing reuses or overwrites them in the
//! meantime.
//!
//! Bulk reads must not delay small requests. They wait for a [`budget`] before the second step, and share a limit on the
//! frames that one iteration of the event loop decompresses.

mod budget;
mod segments;

use crate::background::bad_blocks::BadBlockReporter;
use crate::background::merge::Merge;
use crate::context::{Context, Job};
use crate::event::{Failure, IoOp, IoResult};
use crate::format::PLACEHOLDER_PAGE;
use crate::format::checksums::mix;
use crate::format::layout::Page;
use crate::format::packing::{Codec, Frame};
use crate::format::states::{Presence, mask_of};
use crate::ids::{LayerId, ReplicaIndex};
use crate::replica::manifest::newest_generation;
use crate::replica::read_back::PendingStep;
use crate::state::Disk;
use crate::table::rows::{Copies, page_of};
use crate::write::op::ReplyTo;
use budget::Budget;
use proto::Map;
use proto::checksum::{Checksum, xxh3};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, FRAME_PAYLOAD_MAX, READER_EPOCH, SMALL_BLOCKS_MAX};
use proto::message::{BlockState, ManifestEntry, Reply, Request, Run, Scope, View};
use proto::work::step_size;
use proto::{BlockRange, BranchId, Generation, PageBuf, Payload, Refusal, Span, Time, Version};
use segments::Wanted;
use slab::Slab;
use std::collections::VecDeque;
use std::ops::Range;

/// Maximum extents in one `Verify` request.
const MAX_VERIFY_EXTENTS: u32 = 256;

/// The frames of bulk reads that one iteration of the event loop decompresses. That takes 0.1 to 0.2 ms.
const FRAMES_PER_ITERATION: usize = 20;

/// Linux's number for an I/O error.
pub(crate) const EIO: i32 = 5;
/// The errors that indicate an unreadable sector: `EIO`, `ENODATA`, `EILSEQ` and `EREMOTEIO`. Any other error
/// implies nothing about the block, and stops the drive.
pub(crate) const MEDIA_ERRORS: [i32; 4] = [EIO, 61, 84, 121];

/// A block as a view sees it.
#[derive(Clone)]
pub(crate) struct ResolvedBlock {
    pub state: BlockState,
    /// The version of the layer that provides the block.
    pub version: Version,
    pub generation: Generation,
    /// The checksum of a data block. For a block in its home, it is `None` until a read has found the row.
    pub checksum: Option<Checksum>,
    /// The page of a data block that is not in a packed home.
    pub page: Option<Page>,
    /// The place of a data block in a packed home.
    pub frame: Option<Frame>,
    /// The data, once it has been read. A finished job has it only for intact blocks.
    pub bytes: Option<Payload>,
    /// The layer or zero marker that provides the block.
    pub layer: LayerId,
    /// True if a read has found [`PLACEHOLDER_PAGE`] in place of the data.
    pub is_marked: bool,
}

impl ResolvedBlock {
    pub const ABSENT: ResolvedBlock = ResolvedBlock {
        state: BlockState::Absent,
        version: Version::ZERO,
        generation: Generation(0),
        checksum: None,
        page: None,
        frame: None,
        bytes: None,
        layer: LayerId::NONE,
        is_marked: false,
    };

    /// Returns true if the drive has bytes for the block, which may be corrupt.
    pub fn is_stored(&self) -> bool {
        self.page.is_some() || self.frame.is_some()
    }

    pub fn is_at_same_place(&self, other: &ResolvedBlock) -> bool {
        self.page == other.page && self.frame == other.frame
    }

    /// Returns true for a block that a resync has copied as bad, or that is marked lost. The drive has its
    /// checksum, but has never had its data. Once the cleaner has settled such a block, only a read can tell.
    pub fn is_placeholder(&self) -> bool {
        self.state == BlockState::Bad && (!self.is_stored() || self.is_marked || self.is_marked_lost())
    }

    /// Returns true for a placeholder that a session has written. No replica has data for it.
    pub fn is_marked_lost(&self) -> bool {
        self.state == BlockState::Bad && self.checksum == Some(Checksum::LOST)
    }

    /// Returns true if this lookup has found the block that an earlier `read` has tried, at the same place.
    pub fn is_same_as(&self, read: &ResolvedBlock) -> bool {
        self.is_at_same_place(read) && (self.is_stored() || self.checksum == read.checksum)
    }

    /// Returns what must be pinned so that the block's bytes and its checksum stay where they are.
    pub fn pinned_pages(&self) -> impl Iterator<Item = Page> + use<> {
        let row = self.layer.page(0);
        // A packed home has no page that stands for its row, so page 0 of its number is pinned instead.
        self.page.into_iter().chain(self.frame.into_iter().flat_map(move |frame| frame.pages().chain([row])))
    }
}

impl Disk {
    /// Returns the entry from which a view reads each block of an extent, or [`LayerId::NONE`] for an absent
    /// block.
    pub(crate) fn providers(&self, replica: ReplicaIndex, extent: u32, view: View) -> [LayerId; 16] {
        self.table.providers(&self.records.replica(replica).index, extent, newest_generation(view), u16::MAX)
    }

    /// Resolves a block of a replica in a view. `block` is relative to the chunk.
    pub(crate) fn lookup(&self, replica: ReplicaIndex, block: u32, view: View) -> ResolvedBlock {
        self.lookup_range(replica, BlockRange::new(block, 1), view).next().expect("the range has one block")
    }

    /// Like [`Disk::lookup`], for consecutive blocks. It searches each chain only once.
    fn lookup_range(
        &self,
        replica: ReplicaIndex,
        range: BlockRange,
        view: View,
    ) -> impl Iterator<Item = ResolvedBlock> {
        let index = &self.records.replica(replica).index;
        let view = newest_generation(view);
        let mut providers = [LayerId::NONE; 16];
        (range.first..range.end()).map(move |position| {
            let extent = position / BLOCKS_PER_EXTENT;
            let block = position % BLOCKS_PER_EXTENT;
            if position == range.first || block == 0 {
                providers = self.table.providers(index, extent, view, mask_of(extent, range));
            }

            let layer = providers[block as usize];
            if layer.is_none() {
                return ResolvedBlock::ABSENT;
            }
            let mut found = self.lookup_in(layer, block).expect("the provider has the block");

            // A marker shares its stored version with its whole window. Prefer the version of the layer
            // above it, which is newer than the marker's real one.
            if layer.is_marker()
                && let Some((_, newer)) = self.table.walk(self.table.newer(index, extent, layer)).next()
                && newer.generation <= view
            {
                found.version = newer.version;
            }
            found
        })
    }

    /// Resolves a block (0 to 15) within one layer. Returns `None` if it is absent there.
    pub(crate) fn lookup_in(&self, layer: LayerId, block: u32) -> Option<ResolvedBlock> {
        let entry = &self.table.get(layer);
        let mut found = ResolvedBlock {
            version: entry.version,
            generation: entry.generation,
            layer,
            ..ResolvedBlock::ABSENT
        };
        match entry.states.get(block) {
            Presence::Absent => return None,
            Presence::Zero => {
                found.state = BlockState::Zero;
                return Some(found);
            }
            Presence::Data => found.state = BlockState::Data,
        }

        // A loose block is newer than the one in the home.
        if let Some(loose) = self.table.loose_block(entry, block) {
            found.checksum = Some(Checksum(loose.checksum));
            found.page = loose.page;
            if loose.page.is_none() {
                // The source of a resync had lost this block, so only its checksum was copied.
                found.state = BlockState::Bad;
            }
        } else if layer.is_packed() {
            found.frame = Some(self.table.packing(layer).frame(block).expect("packed data has a frame"));
        } else {
            found.page = Some(layer.page(block));
        }
        Some(found)
    }

    /// Checks that a request may read a view, and returns the replica.
    ///
    /// A *session*, the process that writes the volume, may read any view whose snapshot has not been
    /// deleted. A reader without a session, such as a backup, may read only the snapshots that this replica
    /// holds completely.
    pub(crate) fn check_reader(
        &self,
        scope: &Scope,
        view: View,
        access: Access,
    ) -> Result<ReplicaIndex, Refusal> {
        let View::At(generation) = view else { return self.check_session(scope, access) };
        if scope.epoch != READER_EPOCH {
            // The blocks of a deleted snapshot may have been freed, and would read as absent.
            let replica = self.check_session(scope, access)?;
            let is_withdrawn = self.records.branch_of(replica).is_withdrawn(generation);
            return if is_withdrawn { Err(Refusal::UnknownView) } else { Ok(replica) };
        }

        let replica = self.check_replica(scope)?;
        let is_served = access == Access::Ordinary && self.serves(replica, generation);
        let branch = self.records.branch_of(replica);
        if !is_served {
            return Err(Refusal::UnknownView);
        }

        // The drive has crashed since it was last compared with its peers, and may have lost a part of the
        // snapshot. The reader accepts such a replica only as its last choice.
        if branch.uncompared && !scope.accept_uncompared {
            return Err(if branch.in_doubt { Refusal::InDoubt } else { Refusal::Uncompared });
        }
        Ok(replica)
    }

    /// Checks that a session may read, and returns the replica.
    pub(crate) fn check_session(&self, scope: &Scope, access: Access) -> Result<ReplicaIndex, Refusal> {
        let replica = self.check_replica(scope)?;
        let branch = self.records.branch_of(replica);

        // A newer session has taken the volume over.
        if scope.epoch < branch.record.epoch {
            return Err(Refusal::OldEpoch);
        }

        // The drive may have lost acknowledged writes, and a resync would spread that loss.
        if access == Access::ResyncSource && branch.in_doubt {
            return Err(Refusal::InDoubt);
        }
        Ok(replica)
    }
}

/// The use that a request will make of a replica's contents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Ordinary,
    /// Another replica will be overwritten with them.
    ResyncSource,
}

/// The reason for a read, which determines where its result goes.
pub(crate) enum Purpose {
    /// A `Read` request. A resync also receives the expected checksums of bad blocks.
    Read { to: ReplyTo, resync: bool },
    /// A `Verify` request. `next_stored` is the field of that name in its reply.
    Verify { to: ReplyTo, first_extent: u32, next_stored: Option<u32> },
    /// A `Salvage` request.
    Salvage(ReplyTo),
    /// A step of a read-back, which reads whole layers.
    ReadBack(Box<PendingStep>),
    /// The garbage collector is reading the blocks that a merge moves.
    Merge(Box<Merge>),
    /// The cleaner is reading the blocks of its job with this key.
    Clean(usize),
    /// A layer is being copied by the rewrite with this key.
    Rewrite(usize),
    /// The scrubber is reading whole layers, which may belong to different replicas.
    Scrub,
    /// metad has asked whether the blocks are still bad.
    Damage,
}

/// A read of consecutive blocks, which may need several I/Os.
pub(crate) struct ReadJob {
    purpose: Purpose,
    /// The index within the chunk of the first block. Internal reads start at an extent boundary and use 0.
    first: u32,
    /// The requested blocks. Until the job is finished, they are followed by an item for each page that holds
    /// frames.
    blocks: Vec<ResolvedBlock>,
    /// The number of requested blocks.
    count: usize,
    /// The pages of `blocks`, in their order on the drive.
    pages: Vec<Wanted>,
    /// The ranges of `pages` that one I/O each reads.
    segments: Vec<Range<usize>>,
    /// The number of I/Os and checksum pages that the job waits for.
    in_flight: usize,
    /// The buffer of the only I/O. If all its blocks are intact, it can be sent without copying.
    single_buffer: Option<Payload>,
    /// The indexes in `blocks` that the device could not read.
    unreadable: Vec<usize>,
    /// The part of the budget that the job takes once it has started. It is 0 unless the job is a bulk read.
    cost: usize,
    /// The number of requested blocks that decompression has passed, and the number of frames' pages that it is done with.
    decoded: (usize, usize),
}

/// The reads in flight.
#[derive(Default)]
pub(crate) struct Reader {
    jobs: Slab<ReadJob>,
    /// Each checksum page that is being loaded, with each job that waits for it.
    waiting: Map<u32, Vec<usize>>,
    codec: Codec,
    budget: Budget,
    /// The jobs that have all their pages, and wait to be decompressed, each with the time at which its wait began.
    decoding: VecDeque<(usize, Time)>,
    /// The time of the latest iteration that has decompressed such jobs, and the frames that it may still do.
    iteration: (Time, usize),
    /// The frames that have been decompressed since the mount.
    pub frames_decoded: u64,
}

impl Reader {
    /// Starts a job. If it needs no I/O, the job is finished and is returned immediately.
    pub fn start(
        &mut self,
        cx: &mut Context,
        reporter: &mut BadBlockReporter,
        mut job: ReadJob,
    ) -> Option<ReadJob> {
        job.add_frame_pages(cx.disk_mut());
        job.pin_and_divide(cx.disk_mut());

        if let Some(branch) = job.bulk_reader() {
            let cost = budget::cost(job.count * BLOCK, job.segments.len());
            let key = self.jobs.insert(ReadJob { cost, ..job });
            self.budget.push(cx.now, branch, key, cost);
            self.start_bulk_reads(cx);
            return None;
        }

        let key = self.jobs.insert(job);
        self.submit(cx, key);
        self.take_if_finished(cx, reporter, key)
    }

    fn submit(&mut self, cx: &mut Context, key: usize) {
        for segment in 0..self.jobs[key].segments.len() {
            self.jobs[key].submit_segment(cx, key, segment);
        }
        self.find_checksums(cx, key);
    }

    fn start_bulk_reads(&mut self, cx: &mut Context) {
        while let Some(key) = self.budget.pop(cx.now) {
            self.submit(cx, key);
        }
    }

    /// Notes a guest's read or write of `blocks`. Bulk reads make way for a while if it is small.
    pub fn on_guest_io(&mut self, now: Time, blocks: u32) {
        if blocks <= SMALL_BLOCKS_MAX {
            self.budget.on_small_request(now);
        }
    }

    /// Starts the bulk reads that have waited for too long, and decompresses what this iteration may. Returns the next job
    /// that is finished.
    pub fn advance(&mut self, cx: &mut Context, reporter: &mut BadBlockReporter) -> Option<ReadJob> {
        self.start_bulk_reads(cx);
        let (key, since) = *self.decoding.front()?;

        // All events of an iteration have the same time.
        if self.iteration.0 != cx.now {
            self.iteration = (cx.now, step_size(FRAMES_PER_ITERATION));
        }

        // If other work makes the iterations long, their limit alone could delay a read beyond its timeout.
        let limit = if cx.now.since(since) < budget::WAIT_MAX { self.iteration.1 } else { usize::MAX };
        let frames = self.decode(cx, key, limit);
        self.iteration.1 = self.iteration.1.saturating_sub(frames);
        if self.jobs[key].has_frames_left() {
            return None;
        }
        self.decoding.pop_front();
        Some(self.finish(cx, reporter, key))
    }

    /// Returns when [`advance`](Self::advance) next has work.
    pub fn deadline(&self) -> Time {
        if self.decoding.is_empty() { self.budget.deadline() } else { self.iteration.0 + Span(1) }
    }

    /// Returns whether no job is unfinished. A job can be without any I/O in flight.
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Decompresses up to `limit` frames of a job, and returns their number.
    fn decode(&mut self, cx: &mut Context, key: usize, limit: usize) -> usize {
        let frames = self.jobs[key].decode_frames(cx.disk_mut(), &mut self.codec, limit);
        self.frames_decoded += frames as u64;
        frames
    }

    /// Completes a job's checksums from the rows in memory, and loads the pages of the others. A row may be
    /// newer than the job, but the checksum of a pinned page does not change.
    fn find_checksums(&mut self, cx: &mut Context, key: usize) {
        let job = &mut self.jobs[key];
        let mut layer = LayerId::NONE;
        let mut row = None;
        for block in &mut job.blocks[..job.count] {
            // Only the data in a home lacks its checksum.
            let index = block.page.map(|page| page.index).or(block.frame.map(|frame| frame.block));
            let (Some(index), None) = (index, block.checksum) else { continue };

            if layer != block.layer {
                layer = block.layer;
                row = cx.disk().rows.get(&cx.disk().table, layer);
                if row.is_none() {
                    // The job waits for each page only once, however many of its rows are there.
                    let waiting = self.waiting.entry(page_of(layer)).or_default();
                    if let Err(position) = waiting.binary_search(&key) {
                        waiting.insert(position, key);
                        job.in_flight += 1;
                        cx.load_checksums(page_of(layer), Copies::First);
                    }
                }
            }
            block.checksum = row.map(|row| Checksum(row[usize::from(index)]));
        }
    }

    /// Handles the end of a checksum page's load, and returns the jobs that are finished.
    pub fn on_checksums(
        &mut self,
        cx: &mut Context,
        reporter: &mut BadBlockReporter,
        page: u32,
    ) -> Vec<ReadJob> {
        let mut finished = Vec::new();
        for key in self.waiting.remove(&page).unwrap_or_default() {
            self.jobs[key].in_flight -= 1;
            self.find_checksums(cx, key);
            if let Some(job) = self.take_if_finished(cx, reporter, key) {
                finished.push(job);
            }
        }
        finished
    }

    /// Handles the completion of one segment's I/O, and returns the job if it is finished.
    pub fn on_io(
        &mut self,
        cx: &mut Context,
        reporter: &mut BadBlockReporter,
        key: usize,
        segment: usize,
        offset: Option<u64>,
        result: IoResult,
    ) -> Option<ReadJob> {
        let job = &mut self.jobs[key];
        let range = job.segments[segment].clone();
        let pages = &job.pages[range.clone()];
        job.in_flight -= 1;

        match result {
            IoResult::Read(bytes) if bytes.blocks() == segments::length(pages) => {
                for (position, block) in segments::positions(pages) {
                    job.blocks[block].bytes = Some(bytes.slice(position, 1));
                }
                let is_only_buffer = job.segments.len() == 1
                    && job.blocks.len() == job.count
                    && pages.len() == bytes.blocks()
                    && pages.is_sorted_by_key(|page| page.block);
                job.single_buffer = if is_only_buffer { Some(bytes) } else { None };
            }
            IoResult::Failed(errno) if !MEDIA_ERRORS.contains(&errno) => {
                cx.fail(Failure::from_io(offset, errno));
                return None;
            }

            // The sector is unreadable, or the read was short.
            _ if range.len() == 1 => {
                job.blocks[pages[0].block].state = BlockState::Bad;
                job.unreadable.push(pages[0].block);
            }
            _ => {
                // Retry each block separately, so that one bad sector does not fail its neighbors. That leaves out the gaps.
                for index in range {
                    job.segments.push(index..index + 1);
                    job.submit_segment(cx, key, job.segments.len() - 1);
                }
            }
        }
        self.take_if_finished(cx, reporter, key)
    }

    /// Finishes a job if it has no I/O in flight, unless it must wait for its turn to be decompressed.
    fn take_if_finished(
        &mut self,
        cx: &mut Context,
        reporter: &mut BadBlockReporter,
        key: usize,
    ) -> Option<ReadJob> {
        let job = &self.jobs[key];
        if job.in_flight > 0 {
            return None;
        }
        if job.has_frames_left() && job.count > BLOCKS_PER_EXTENT as usize {
            self.decoding.push_back((key, cx.now));
            return None;
        }

        self.decode(cx, key, usize::MAX);
        Some(self.finish(cx, reporter, key))
    }

    /// Removes a job that has all its bytes, and reports the bad blocks that it found.
    fn finish(&mut self, cx: &mut Context, reporter: &mut BadBlockReporter, key: usize) -> ReadJob {
        let mut job = self.jobs.remove(key);
        if job.cost > 0 {
            self.budget.finish(job.cost);
            self.start_bulk_reads(cx);
        }
        job.verify(cx);
        job.report_findings(cx, reporter);

        // A placeholder can never help. If it counted as a bad block, metad would keep this replica for it.
        if matches!(job.purpose, Purpose::Salvage(_)) {
            for block in job.blocks.iter_mut().filter(|block| block.is_placeholder()) {
                *block = ResolvedBlock::ABSENT;
            }
        }
        job
    }
}

impl ReadJob {
    pub fn new(purpose: Purpose, first: u32, blocks: Vec<ResolvedBlock>) -> ReadJob {
        ReadJob {
            purpose,
            first,
            count: blocks.len(),
            blocks,
            pages: Vec::new(),
            segments: Vec::new(),
            in_flight: 0,
            single_buffer: None,
            unreadable: Vec::new(),
            cost: 0,
            decoded: (0, 0),
        }
    }

    /// Validates a `Read` or `Verify` request and resolves its blocks.
    pub fn for_request(
        cx: &Context,
        to: ReplyTo,
        scope: &Scope,
        request: &Request,
    ) -> Result<ReadJob, Refusal> {
        let (view, range, mut purpose) = match *request {
            // The `bypass_cache` flag changes nothing, because the store has no cache to bypass.
            Request::Read { view, range, bypass_cache: _, source_process } => {
                (view, range, Purpose::Read { to, resync: source_process.is_some() })
            }
            Request::Verify { view, first_extent, extents } if extents <= MAX_VERIFY_EXTENTS => {
                let first = first_extent.checked_mul(BLOCKS_PER_EXTENT).ok_or(Refusal::Invalid)?;
                (
                    view,
                    BlockRange::new(first, extents * BLOCKS_PER_EXTENT),
                    Purpose::Verify { to, first_extent, next_stored: None },
                )
            }
            _ => return Err(Refusal::Invalid),
        };

        let disk = cx.disk();
        let is_resync = matches!(purpose, Purpose::Read { resync: true, .. });
        let access = if is_resync { Access::ResyncSource } else { Access::Ordinary };
        let replica = disk.check_reader(scope, view, access)?;
        disk.check_range(replica, range)?;
        if matches!(purpose, Purpose::Read { .. }) && range.count as usize * BLOCK > FRAME_PAYLOAD_MAX {
            return Err(Refusal::Invalid);
        }

        if let Purpose::Verify { next_stored, .. } = &mut purpose {
            let index = &disk.records.replica(replica).index;
            let mut later = index.range(range.end() / BLOCKS_PER_EXTENT, u32::MAX);
            *next_stored = later.next().map(|(extent, _)| extent);
        }
        let blocks = disk.lookup_range(replica, range, view).collect();
        Ok(ReadJob::new(purpose, range.first, blocks))
    }

    /// Validates a `Salvage` request, which seeks a good copy of blocks that are bad on another replica, and
    /// resolves them.
    pub fn for_salvage(
        disk: &Disk,
        to: ReplyTo,
        scope: &Scope,
        view: View,
        range: BlockRange,
    ) -> Result<ReadJob, Refusal> {
        let replica = disk.check_replica(scope)?;
        disk.check_range(replica, range)?;

        // The sender may not know yet that the view is withdrawn. A merge may have moved its blocks up to
        // the next view. If this replica denied having them, it could be erased with their only intact copy.
        let branch = disk.records.branch_of(replica);
        let view = match view {
            View::At(generation) if branch.is_withdrawn(generation) => {
                branch.oldest_view(generation).map_or(view, View::At)
            }
            _ => view,
        };
        let blocks = disk.lookup_range(replica, range, view).collect();
        Ok(ReadJob::new(Purpose::Salvage(to), range.first, blocks))
    }

    pub fn purpose(&self) -> &Purpose {
        &self.purpose
    }

    /// Returns the page of a block that the device could not read, unlike one that has failed its checksum.
    pub fn first_unreadable(&self) -> Option<Page> {
        self.unreadable.iter().find_map(|index| self.blocks.get(*index)?.page)
    }

    pub fn blocks(&self) -> &[ResolvedBlock] {
        &self.blocks
    }

    /// Returns the parts of a guest's read that lie in one logical extent each, if the read is as long as an
    /// extent.
    pub fn scanned_extents(&self) -> impl Iterator<Item = &[ResolvedBlock]> {
        let extent = BLOCKS_PER_EXTENT as usize;
        let is_scan = self.count >= extent && matches!(self.purpose, Purpose::Read { resync: false, .. });
        let blocks = if is_scan { &self.blocks[..self.count] } else { &[] };
        let (head, rest) = blocks.split_at(blocks.len().min(extent - self.first as usize % extent));
        [head].into_iter().chain(rest.chunks(extent))
    }

    /// Returns the branch if the job is a bulk read that needs the drive. Resyncs and background work pace themselves.
    fn bulk_reader(&self) -> Option<BranchId> {
        let (Purpose::Read { to, resync: false } | Purpose::Verify { to, .. }) = &self.purpose else {
            return None;
        };
        (self.count >= BLOCKS_PER_EXTENT as usize && !self.segments.is_empty()).then_some(to.branch)
    }

    /// Pins the pages, and divides them into segments.
    fn pin_and_divide(&mut self, disk: &mut Disk) {
        for (block, resolved) in self.blocks.iter().enumerate() {
            if let Some(page) = resolved.page {
                disk.space.pin(page);
                self.pages.push(Wanted { offset: disk.layout.data(page), block });
            }
        }

        // A request reads at most 1.5 times its bytes. Background work is in no hurry, and reads nothing in vain.
        let spare =
            if matches!(self.purpose, Purpose::Read { .. }) { self.pages.len() as u64 / 2 } else { 0 };
        self.segments = segments::divide(&mut self.pages, spare);
    }

    /// Appends the pages that hold the frames, and pins the rows of their homes. Neighboring frames share a
    /// page.
    fn add_frame_pages(&mut self, disk: &mut Disk) {
        for index in 0..self.count {
            let ResolvedBlock { frame: Some(frame), layer, .. } = self.blocks[index] else { continue };
            disk.space.pin(layer.page(0));
            for page in frame.pages() {
                if self.blocks[self.count..].last().is_none_or(|last| last.page != Some(page)) {
                    self.blocks.push(ResolvedBlock { page: Some(page), ..ResolvedBlock::ABSENT });
                }
            }
        }
    }

    fn has_frames_left(&self) -> bool {
        self.blocks.len() > self.count
    }

    /// Gives up to `limit` further blocks with a frame their bytes, or marks them as bad, and returns their number. After
    /// the last one, it undoes [`ReadJob::add_frame_pages`].
    fn decode_frames(&mut self, disk: &mut Disk, codec: &mut Codec, limit: usize) -> usize {
        if !self.has_frames_left() {
            return 0;
        }

        let (blocks, pages) = self.blocks.split_at_mut(self.count);
        let (next_block, next_page) = &mut self.decoded;
        let mut frames = 0;
        while let Some(block) = blocks.get_mut(*next_block) {
            if let Some(frame) = block.frame {
                if frames == limit {
                    return frames;
                }
                frames += 1;

                // The frames come in the order in which their pages were appended.
                let mut contents = [Some(&[][..]); 2];
                for (page, content) in frame.pages().zip(&mut contents) {
                    // A frame begins in the page where the previous one has ended, or in the next.
                    if pages[*next_page].page != Some(page) {
                        *next_page += 1;
                    }
                    *content = pages[*next_page].bytes.as_ref().map(Payload::bytes);
                }
                match contents {
                    [Some(first), Some(second)] => block.bytes = codec.decode(frame, first, second),
                    _ => self.unreadable.push(*next_block),
                }
                if block.bytes.is_none() {
                    block.state = BlockState::Bad;
                }
            }
            *next_block += 1;
        }

        // The pins last until now, so that a bad block is still reported at the place where it was read.
        for block in blocks.iter().filter(|block| block.frame.is_some()) {
            disk.space.unpin(block.layer.page(0));
        }
        for page in self.blocks.drain(self.count..).filter_map(|item| item.page) {
            disk.space.unpin(page);
        }
        frames
    }

    fn submit_segment(&mut self, cx: &mut Context, key: usize, segment: usize) {
        let pages = &self.pages[self.segments[segment].clone()];
        let offset = pages[0].offset;
        let blocks = u32::try_from(segments::length(pages)).expect("at most the blocks of a chunk");
        self.in_flight += 1;
        cx.submit(Job::Read { job: key, segment }, IoOp::Read { offset, blocks });
    }

    /// Unpins the blocks, and marks those as bad that do not match their checksums.
    fn verify(&mut self, cx: &mut Context) {
        for block in &mut self.blocks {
            if let Some(page) = block.page {
                cx.disk_mut().space.unpin(page);
            }

            // Wrong bytes are dropped here, so that no caller can return or copy them.
            if let Some(bytes) = &block.bytes
                && Some(Checksum::of(cx.cluster, bytes.bytes())) != block.checksum
            {
                block.is_marked = bytes.bytes() == PLACEHOLDER_PAGE;
                block.state = BlockState::Bad;
                block.bytes = None;
            }
        }
    }

    /// Tells the reporter which blocks were bad, and which of the known bad ones were intact.
    fn report_findings(&self, cx: &mut Context, reporter: &mut BadBlockReporter) {
        if !cx.disk().bad_blocks.is_empty() {
            for (position, block) in (self.first..).zip(&self.blocks) {
                if block.bytes.is_some() {
                    reporter.on_intact_read(cx, position % BLOCKS_PER_EXTENT, block);
                }
            }
        }

        // metad asks only about blocks that were found earlier, so each mount would count them again.
        let is_known_loss = matches!(self.purpose, Purpose::Damage);
        for (position, block) in (self.first..).zip(&self.blocks) {
            if block.state != BlockState::Bad {
                continue;
            }
            let is_new = reporter.on_bad_read(cx, position % BLOCKS_PER_EXTENT, block);

            // A placeholder was already lost on the source of a resync, so this drive is not at fault.
            let was_read =
                !block.is_placeholder() && !self.unreadable.contains(&((position - self.first) as usize));
            if is_new && was_read && !is_known_loss {
                cx.counts.checksum_errors += 1;
            }
        }
    }

    /// Builds the response to a `Read` or a `Salvage`. Only runs of absent blocks may cross an extent
    /// boundary.
    pub fn read_reply(&self) -> Reply {
        let mut runs: Vec<Run> = Vec::new();
        for (index, &ResolvedBlock { state, version, generation, .. }) in (self.first..).zip(&self.blocks) {
            let may_extend = !index.is_multiple_of(BLOCKS_PER_EXTENT) || state == BlockState::Absent;
            match runs.last_mut() {
                Some(run)
                    if may_extend
                        && (run.state, run.version, run.generation) == (state, version, generation) =>
                {
                    run.count += 1
                }
                _ => runs.push(Run { count: 1, state, version, generation }),
            }
        }

        let checksums_of = |state| {
            self.blocks.iter().filter(move |block| block.state == state).filter_map(|block| block.checksum)
        };
        let mut checksums: Vec<Checksum> = checksums_of(BlockState::Data).collect();
        let payload = self.payload(checksums.len());

        // Another replica needs to know which data a bad block should have. A session needs to know which
        // blocks are marked lost, because it reconciles those like data.
        let is_for_replica = matches!(self.purpose, Purpose::Read { resync: true, .. } | Purpose::Salvage(_));
        if is_for_replica || self.blocks.iter().any(ResolvedBlock::is_marked_lost) {
            checksums.extend(checksums_of(BlockState::Bad));
        }
        Reply::ReadDone { runs, checksums, payload }
    }

    /// Returns the job's `count` intact data blocks in order. They are copied only if several I/Os read them.
    pub fn payload(&self, count: usize) -> Payload {
        if let Some(buffer) = self.single_buffer.as_ref().filter(|buffer| buffer.blocks() == count) {
            return buffer.clone();
        }
        let data = || self.blocks.iter().filter_map(|block| block.bytes.as_ref());
        assert_eq!(data().count(), count, "every intact data block has been read");
        if count == 1
            && let Some(single) = data().next()
        {
            return single.clone();
        }

        // The assertion has shown that the loop overwrites every block.
        let mut buffer = PageBuf::for_overwrite(count);
        for (to, from) in buffer.bytes_mut().as_chunks_mut::<BLOCK>().0.iter_mut().zip(data()) {
            to.copy_from_slice(from.bytes());
        }
        buffer.freeze()
    }

    /// Builds the response to a `Verify`: a hash of each extent's states and bytes, and the bad blocks.
    pub fn verify_reply(&self, first_extent: u32, next_stored: Option<u32>, has_parent: bool) -> Reply {
        let mut extents = Vec::new();
        let mut bad = Vec::new();
        for (extent, blocks) in (first_extent..).zip(self.blocks.chunks(BLOCKS_PER_EXTENT as usize)) {
            let mut hash = 0;
            for (index, block) in (0..).zip(blocks) {
                // Replicas free their zeroes at different times, so zero and absent differ only in a clone.
                let state = match block.state {
                    // The mark is the block's correct content, so only a replica that lacks it is faulty.
                    BlockState::Bad if block.is_marked_lost() => 4,
                    BlockState::Bad => {
                        bad.push(extent * BLOCKS_PER_EXTENT + index);
                        3
                    }
                    BlockState::Data => 1,
                    BlockState::Zero if has_parent => 2,
                    BlockState::Zero | BlockState::Absent => 0,
                };
                hash = mix(hash, state);
                if let Some(payload) = &block.bytes {
                    hash = xxh3(hash, payload.bytes());
                }
            }
            let version = blocks.iter().map(|block| block.version).max().unwrap_or_default();
            extents.push(ManifestEntry { extent, version, hash });
        }
        Reply::Verified { extents, bad, next_stored }
    }
}
