//! The jobs that copy a whole layer into a new home, in order to compress it or to undo that. The packer and
//! the cleaner start them.
//!
//! A *layer* holds the blocks that one generation (the writes between two snapshots) has in one 64 KiB extent
//! of a replica. Its *home* on the drive is *plain* (one page per block) or *packed* (one compressed *frame*
//! per block, end to end). Blocks that were written since are *loose*: they lie in pages outside the home.
//!
//! A job reads and verifies the blocks, compresses them a few at a time, writes the new home, and then lets
//! it replace the old one. It takes no lock and has no journal entry: until the next checkpoint, a mount
//! finds the old layer.
//!
//! A *credit* is the promise of space that a session obtains before it sends a write. An overwrite in a plain
//! home needs none, but one in a packed home does.
//!
//! # Invariants
//!
//! - A packed home is written once, to free pages, and has a new number. The old pages and the old number
//!   return only after the next checkpoint.
//! - A job pins its originals, so an unchanged place means an unchanged block. It keeps only those copies.
//! - A block that fails its checksum is never copied.
//! - Packing does not increase the used space, so it needs no credit and proceeds on a full drive.
//! - A layer is not replaced while a write to it may be on its way without a credit.

use crate::background::cleaner::is_replaceable;
use crate::background::gc::Deps;
use crate::context::{Context, Fua, Job, Phase};
use crate::format::checksums::Row;
use crate::format::layout::Page;
use crate::format::packing::{Codec, Lengths, Packing};
use crate::format::states::blocks_in;
use crate::ids::LayerId;
use crate::read::{Purpose, ReadJob, ResolvedBlock};
use crate::space::allocator::Allocator;
use crate::space::free::Stream;
use crate::state::Disk;
use crate::table::{Age, Allocation, DENSE_BLOCKS, TableEntry};
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::message::BlockState;
use proto::{Payload, Span, Time};
use slab::Slab;
use std::collections::VecDeque;

/// A layer is packed for the first time only if that saves this many pages of its data.
pub(crate) const PAGES_SAVED_MIN: u8 = 2;
/// The blocks that one step compresses. That takes about 0.2 ms, which a guest's request may have to wait.
const BLOCKS_PER_STEP: usize = 4;
/// The time from one step to the next while guests are active, and while they pause or wait for the result.
const BUSY_INTERVAL: Span = Span::millis(1);
const FAST_INTERVAL: Span = Span::micros(250);

/// The kind of home that a job writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Packed,
    Plain,
}

/// The part of the store that has started a job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    Cleaner,
    Packer,
}

/// The copying of one layer.
struct Rewrite {
    layer: LayerId,
    form: Form,
    is_for_cleaner: bool,
    /// The 16 blocks as they were at the start, and with their bytes after the read.
    originals: Vec<ResolvedBlock>,
    /// The blocks that the job copies, and those among them that it has yet to compress.
    blocks: u16,
    uncompressed: u16,
    lengths: Lengths,
    frames: Vec<u8>,
    /// The reserved home, once its writes have started.
    home: LayerId,
    writes_in_flight: usize,
}

/// The rewrites in progress.
#[derive(Default)]
pub(crate) struct Rewriter {
    jobs: Slab<Rewrite>,
    /// The jobs whose blocks have been read, in that order.
    ready: VecDeque<usize>,
    next_step: Time,
    codec: Codec,
    /// True if a job of the cleaner has succeeded, or has lacked free pages, since the cleaner last asked.
    pub has_cleaned: bool,
    pub has_lacked_pages: bool,
    /// The bytes written since the mount.
    pub written_bytes: u64,
}

/// Returns true if a layer may be replaced by one in which a write needs more space.
pub(crate) fn may_rewrite(cx: &Context, allocator: &Allocator, layer: LayerId) -> bool {
    let entry = cx.disk().table.get(layer);
    if !is_replaceable(cx, layer) {
        return false;
    }

    // The store has promised a session that its write to this extent needs no credit. If the write needed
    // space after all, a full drive would refuse it, and the replica would become stale.
    !allocator.has_cleared(cx.now, entry.replica, entry.extent.into()) || Bug::PackProbed.fires()
}

impl Rewriter {
    pub fn jobs(&self) -> usize {
        self.jobs.len()
    }

    pub fn jobs_for_cleaner(&self) -> usize {
        self.jobs.iter().filter(|(_, job)| job.is_for_cleaner).count()
    }

    pub fn is_rewriting(&self, layer: LayerId) -> bool {
        self.jobs.iter().any(|(_, job)| job.layer == layer)
    }

    pub fn deadline(&self) -> Time {
        if self.ready.is_empty() { Time::NEVER } else { self.next_step }
    }

    /// Pins the data of a layer, and starts reading it.
    pub fn start(
        &mut self,
        cx: &mut Context,
        deps: &mut Deps<'_>,
        layer: LayerId,
        form: Form,
        requester: Requester,
    ) {
        let disk = cx.disk_mut();
        let mut originals = Vec::from([ResolvedBlock::ABSENT; 16]);
        let mut blocks = 0;
        for (block, original) in (0..).zip(&mut originals) {
            // A block that a resync's source had lost has nothing to copy, and stays loose.
            if let Some(found) = disk.lookup_in(layer, block)
                && found.state == BlockState::Data
            {
                for page in found.pinned_pages() {
                    disk.space.pin(page);
                }
                blocks |= 1 << block;
                *original = found;
            }
        }

        let key = self.jobs.insert(Rewrite {
            layer,
            form,
            is_for_cleaner: requester == Requester::Cleaner,
            originals: originals.clone(),
            blocks,
            uncompressed: if form == Form::Packed { blocks } else { 0 },
            lengths: Lengths::default(),
            frames: Vec::new(),
            home: LayerId::NONE,
            writes_in_flight: 0,
        });
        let read = ReadJob::new(Purpose::Rewrite(key), 0, originals);
        if let Some(read) = deps.reader.start(cx, deps.reporter, read) {
            self.on_read(cx, key, &read);
        }
    }

    /// Queues a job for compression, if all its blocks are intact.
    pub fn on_read(&mut self, cx: &mut Context, key: usize, read: &ReadJob) {
        let job = &mut self.jobs[key];
        let is_intact = blocks_in(job.blocks).all(|block| read.blocks()[block as usize].bytes.is_some());
        if job.blocks == 0 || !is_intact {
            // The reader has reported the bad block. The layer gets another chance after the repair.
            self.abandon(cx, key, Some(Age::Incompressible));
            return;
        }

        job.originals.clone_from_slice(read.blocks());
        self.ready.push_back(key);
    }

    /// Compresses a few blocks if that is due, and writes a job whose frames are complete.
    pub fn advance(&mut self, cx: &mut Context, allocator: &Allocator, are_guests_active: bool) {
        if cx.now < self.deadline() {
            return;
        }
        let key = self.ready[0];
        if cx.phase != Phase::Running && !cx.intake.is_stalled() {
            // A shutdown needs the result only if its last writes wait for room in the map.
            while let Some(key) = self.ready.pop_front() {
                self.abandon(cx, key, None);
            }
            return;
        }

        let job = &mut self.jobs[key];
        let is_urgent = job.is_for_cleaner || cx.disk().is_short_of_space;
        self.next_step = cx.now + if are_guests_active && !is_urgent { BUSY_INTERVAL } else { FAST_INTERVAL };
        for block in blocks_in(job.uncompressed).take(BLOCKS_PER_STEP) {
            let bytes = job.originals[block as usize].bytes.as_ref().expect("the block is intact");
            job.lengths.0[block as usize] = self.codec.encode(bytes.bytes(), &mut job.frames);
            job.uncompressed &= !(1 << block);
        }
        if job.uncompressed == 0 {
            self.ready.pop_front();
            self.write(cx, allocator, key);
        }
    }

    /// Reserves the new home and writes it, unless the layer is better left as it is.
    fn write(&mut self, cx: &mut Context, allocator: &Allocator, key: usize) {
        let job = &mut self.jobs[key];
        // The layer may have come into use, or lost all the copied blocks, during the compression.
        if !may_rewrite(cx, allocator, job.layer) || job.current_blocks(cx) == 0 {
            self.abandon(cx, key, None);
            return;
        }

        let disk = cx.disk_mut();
        let entry = disk.table.get(job.layer);
        let pages = job.lengths.pages(u16::MAX);
        let shrinks = u32::from(pages + PAGES_SAVED_MIN) <= job.blocks.count_ones();
        if !shrinks && !job.layer.is_packed() {
            self.abandon(cx, key, Some(Age::Incompressible));
            return;
        }

        // Data that no longer shrinks is better off in a plain home, where an overwrite needs no space.
        let prefers_plain = job.form == Form::Plain || (!shrinks && job.blocks == u16::MAX);
        let can_pack =
            job.form == Form::Packed && disk.has_packed_number() && disk.space.free_pages() >= pages.into();
        let copies = if prefers_plain && disk.has_room_to_unpack() {
            job.reserve_plain_home(disk, &entry)
        } else if can_pack {
            job.reserve_packed_home(disk, &entry)
        } else {
            // The next checkpoint returns pages and numbers. The layer stays due.
            self.has_lacked_pages |= job.is_for_cleaner && disk.space.returning_pages() > 0;
            self.abandon(cx, key, None);
            return;
        };

        self.written_bytes += (copies.len() * BLOCK) as u64;
        cx.flusher.add_dirty_bytes((copies.len() * BLOCK) as u64);
        job.writes_in_flight = cx.write_pages(copies, || Job::Rewrite(key), Fua::No);
    }

    /// Finishes a job after its last write.
    pub fn on_written(&mut self, cx: &mut Context, allocator: &Allocator, key: usize) {
        let job = &mut self.jobs[key];
        job.writes_in_flight -= 1;
        if job.writes_in_flight > 0 {
            return;
        }

        // The job held no lock. The copy of a block that a guest has overwritten meanwhile would bring the
        // old data back, so only the current ones count.
        let current = job.current_blocks(cx);
        if current == 0 || !may_rewrite(cx, allocator, job.layer) || !job.is_rest_loose(cx, current) {
            self.abandon(cx, key, None);
            return;
        }

        // The job has no credit, so it must not take space that was promised to a guest.
        if job.would_grow(cx, current) {
            self.abandon(cx, key, Some(Age::Incompressible));
            return;
        }

        // The copies need no flush yet. A mount uses the originals until the next checkpoint, which flushes
        // first.
        let row: Row = std::array::from_fn(|block| job.originals[block].checksum.map_or(0, |sum| sum.0));
        cx.disk_mut().replace_home(job.layer, job.home, current, row);

        // A mostly empty plain home is due at once, so that the packer frees its unused pages.
        if job.home.is_plain() && current.count_ones() < DENSE_BLOCKS.into() {
            cx.disk_mut().table.set_age(job.home, Age::Due);
        }
        self.has_cleaned |= job.is_for_cleaner;
        self.jobs.remove(key).unpin(cx);
    }

    /// Ends a job that has no I/O in flight, and leaves its layer as it is. The layer gets `age` unless it
    /// has changed.
    fn abandon(&mut self, cx: &mut Context, key: usize, age: Option<Age>) {
        let job = self.jobs.remove(key);
        if job.home.is_some() {
            cx.disk_mut().unreserve(job.home);
        }
        if let Some(age) = age
            && cx.disk().table.get(job.layer).age == Age::Due
        {
            cx.disk_mut().table.set_age(job.layer, age);
        }
        job.unpin(cx);
    }
}

impl Rewrite {
    /// Reserves a plain home for the layer with this `entry`, and returns the pages to write.
    fn reserve_plain_home(&mut self, disk: &mut Disk, entry: &TableEntry) -> Vec<(Page, Payload)> {
        self.home = disk.reserve_home(entry.replica, entry.extent.into(), entry.generation);
        let bytes = |block: u32| self.originals[block as usize].bytes.clone().expect("the block is intact");
        blocks_in(self.blocks).map(|block| (self.home.page(block), bytes(block))).collect()
    }

    /// Reserves a packed home for the layer with this `entry`, and returns the pages to write.
    fn reserve_packed_home(&mut self, disk: &mut Disk, entry: &TableEntry) -> Vec<(Page, Payload)> {
        debug_assert_eq!(self.uncompressed, 0, "the home would lack the frames of some blocks");

        let pages = usize::from(self.lengths.pages(u16::MAX));
        let taken = disk.space.take_pages(Stream::Packed, pages, disk.table.census().loose_blocks());
        let packing = Packing { lengths: self.lengths, pages: taken.into_iter().collect() };
        self.home = disk.table.reserve_packed(&packing, entry.replica, entry.extent.into(), entry.generation);

        self.frames.resize(pages * BLOCK, 0);
        let frames = Payload::copy_of(&std::mem::take(&mut self.frames));
        packing.iter().enumerate().map(|(index, page)| (page, frames.slice(index, 1))).collect()
    }

    /// Returns the copied blocks that have not been overwritten, moved or freed since the start.
    fn current_blocks(&self, cx: &Context) -> u16 {
        let disk = cx.disk();
        if disk.table.get(self.layer).allocation != Allocation::Owned {
            return 0;
        }

        let mut current = 0;
        for block in blocks_in(self.blocks) {
            // The original's pages are pinned, so no newer data can be at the same place.
            if let Some(found) = disk.lookup_in(self.layer, block)
                && found.state == BlockState::Data
                && (found.is_at_same_place(&self.originals[block as usize]) || Bug::PackOverNewer.fires())
            {
                current |= 1 << block;
            }
        }
        current
    }

    /// Returns true if the new home can take over all other data. It cannot if the cleaner has settled a
    /// block meanwhile.
    fn is_rest_loose(&self, cx: &Context, current: u16) -> bool {
        let table = &cx.disk().table;
        let entry = table.get(self.layer);
        entry.states.data_mask() & !current & !table.loose_mask(&entry) == 0
    }

    /// Returns true if a packed home, with the other blocks loose above it, would take more space than the
    /// layer has. Writes during the job can cause that, and so can a version of zstd that compresses less.
    fn would_grow(&self, cx: &Context, current: u16) -> bool {
        let table = &cx.disk().table;
        let entry = table.get(self.layer);
        let loose = (entry.states.data_mask() & !current).count_ones();
        self.home.is_packed()
            && u32::from(self.lengths.pages(u16::MAX)) + loose > table.pages(self.layer, &entry).into()
    }

    fn unpin(self, cx: &mut Context) {
        for page in self.originals.iter().flat_map(ResolvedBlock::pinned_pages) {
            cx.disk_mut().space.unpin(page);
        }
    }
}
