//! Checkpoints, which free room in the journal by moving its contents to their final locations.
//!
//! A checkpoint covers the batches that are flushed when it starts. It has three stages, each followed by a
//! flush:
//!
//! 1. Write the batches' blocks back to the data zone ([`loader`], [`writeback`]).
//! 2. Write the table and record pages that the batches changed ([`pages`]).
//! 3. Write a superblock with the new journal tail ([`superblock`]).
//!
//! A checkpoint starts when the journal is under pressure, when writes have stopped, or after
//! [`MAX_INTERVAL`]. Starting late saves work, because blocks that are overwritten in the journal never need
//! writeback. Without pressure each stage waits for the next regular flush; under pressure it requests one.

pub mod loader;
pub mod pages;
pub mod superblock;
mod writeback;

use crate::checkpoint::loader::Loader;
use crate::context::{Context, Job};
use crate::event::IoOp;
use crate::format::page::{
    PageHeader, RECORDS_PER_PAGE, RECORDS_PER_PAGE_U32, RawExtent, TABLE_PER_PAGE, TABLE_PER_PAGE_U32, Zone,
    put_extent, put_slot, seal_page,
};
use crate::format::superblock::Superblock;
use crate::ids::{BlockRef, PhysicalExtent, SlotIndex};
use crate::space::table::Allocation;
use crate::state::Disk;
use proto::bugs::Bug;
use proto::{PageBuf, Span, Time};
use std::collections::VecDeque;

/// A checkpoint starts at most this long after the journal became non-empty.
const MAX_INTERVAL: Span = Span::secs(30);
/// A checkpoint also starts when no batch has been sealed for this long.
const IDLE_DELAY: Span = Span::secs(2);
/// The delay after a checkpoint that could not move the tail.
const RETRY_INTERVAL: Span = Span::millis(10);
/// Under pressure, a checkpoint covers only this fraction of the ring, so that waiting writes resume sooner.
const PRESSURE_FRACTION: u64 = 8;
/// A checkpoint submits this many writes at once, and waits for all of them. The kernel then notifies the device once
/// and needs few interrupts, which halves its CPU time per write. Longer bursts would delay the journal's writes.
const BURST_WRITES: usize = 32;
/// The number of bursts in flight when the journal's writes are waiting for the checkpoint anyway.
const URGENT_BURSTS: usize = 2;
/// Pages that a checkpoint may write per page that guests journal. Tying the two rates together spreads the
/// work evenly, instead of stalling guests in bursts.
const BUDGET_PER_PAGE: u64 = 1;
/// The additional budget per page when the ring is 7/8 full. It rises linearly from zero at 3/4.
const EXTRA_BUDGET_PER_PAGE: u64 = 3;
/// Unused budget accumulates up to this many pages.
const MAX_BUDGET: u64 = 256;
/// Once guests have not written for this long, the budget no longer applies.
const GUEST_PAUSE: Span = Span::millis(5);

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    Writeback(WritebackProgress),
    /// The table pages and record pages that remain to be written.
    Pages([(Zone, VecDeque<u32>); 2]),
    Superblock,
}

/// The writeback stage. It loads one slice of the ring at a time, which bounds its memory use.
struct WritebackProgress {
    /// The first batch of the next slice.
    next: u64,
    /// The last batch of the checkpoint.
    last: u64,
    /// The journal position at which the checkpoint may end early under pressure.
    early_end: u64,
    /// The blocks of the current slice that remain to be written, in the order of the data zone.
    blocks: VecDeque<BlockRef>,
}

/// Runs checkpoints and paces them against guest writes.
#[derive(Default)]
pub(crate) struct Checkpointer {
    stage: Stage,
    loader: Loader,
    /// Block and page writes in flight.
    in_flight: usize,
    /// Pages that may be written before guests must write more or pause.
    budget: u64,
    /// True if only the budget holds back the next write.
    out_of_budget: bool,
    /// When guests count as paused, unless another batch is sealed first.
    paused_at: Time,
    /// When guests count as idle, unless another batch is sealed first.
    idle_at: Time,
    /// The latest start of the next checkpoint.
    start_by: Option<Time>,
    /// The earliest start of the next checkpoint, after one that made no progress.
    retry_at: Option<Time>,
    /// True while the current event is submitting a burst.
    in_burst: bool,
}

/// Returns true during a shutdown, which needs no checkpoint unless queued entries are waiting for room.
fn is_suspended(cx: &Context) -> bool {
    cx.phase.is_closing() && !cx.intake.is_stalled()
}

impl Checkpointer {
    pub fn loader_mut(&mut self) -> &mut Loader {
        &mut self.loader
    }

    /// Returns true if no batch has been sealed recently, so that background work delays no guest.
    pub fn guests_paused(&self, now: Time) -> bool {
        self.paused_at <= now
    }

    /// Grants budget for a batch that causes `pages` pages of work, in a ring with `used` of its `capacity`
    /// pages in use.
    pub fn on_batch_sealed(&mut self, now: Time, pages: u64, capacity: u64, used: u64) {
        (self.idle_at, self.paused_at) = (now + IDLE_DELAY, now + GUEST_PAUSE);
        let excess = used.saturating_sub(capacity / 4 * 3).min(capacity / 8);
        let extra = pages * EXTRA_BUDGET_PER_PAGE * excess / (capacity / 8).max(1);
        self.budget = (self.budget + pages * BUDGET_PER_PAGE + extra).min(MAX_BUDGET);
    }

    pub fn on_page_written(&mut self, cx: &mut Context, zone: Zone, page: u32) {
        self.in_flight -= 1;
        let stamp = cx.stamp();
        cx.disk_mut().pages_mut(zone).on_written(page, stamp);
    }

    pub fn deadline(&self, cx: &Context) -> Time {
        match self.stage {
            _ if is_suspended(cx) => Time::NEVER,
            Stage::Idle => {
                self.retry_at.or(self.start_by.map(|time| time.min(self.idle_at))).unwrap_or(Time::NEVER)
            }
            _ if self.out_of_budget => self.paused_at,
            _ => Time::NEVER,
        }
    }

    /// Advances until the checkpoint has to wait. A new superblock also stores `scrub_position`.
    pub fn advance(&mut self, cx: &mut Context, scrub_position: u32) {
        if is_suspended(cx) {
            return;
        }
        self.loader.submit_reads(cx);
        (self.out_of_budget, self.in_burst) = (false, false);
        // Each stage stores its successor, or itself if it has to wait, and returns true in the first case.
        while match std::mem::take(&mut self.stage) {
            Stage::Idle => self.start_if_due(cx),
            Stage::Writeback(progress) => self.advance_writeback(cx, progress),
            Stage::Pages(pages) => self.advance_pages(cx, pages),
            Stage::Superblock => self.finish(cx, scrub_position),
        } {}
    }

    /// Returns true if the queue depth and the budget allow another write.
    fn may_write(&mut self, cx: &Context) -> bool {
        let journal = &cx.disk().journal;
        let urgent =
            cx.intake.is_stalled() || journal.used() * 8 > journal.capacity() * 7 || journal.index_lags();
        let depth = if urgent { URGENT_BURSTS * BURST_WRITES } else { BURST_WRITES };
        // A burst begins only when there is room and budget for all of it.
        let needed = if self.in_burst { 1 } else { BURST_WRITES };
        if self.in_flight + needed > depth {
            return false;
        }
        self.out_of_budget = !urgent && self.budget < needed as u64 && !self.guests_paused(cx.now);
        self.in_burst = !self.out_of_budget;
        self.in_burst
    }

    fn on_write_submitted(&mut self, pages: u64) {
        self.in_flight += 1;
        self.budget = self.budget.saturating_sub(pages);
    }

    fn start_if_due(&mut self, cx: &mut Context) -> bool {
        let journal = &cx.disk().journal;
        let first = journal.first_seq();
        if first == journal.next_seq() {
            (self.start_by, self.retry_at) = (None, None);
            return false;
        }
        let due_at = (*self.start_by.get_or_insert(cx.now + MAX_INTERVAL)).min(self.idle_at);
        self.retry_at = self.retry_at.filter(|time| *time > cx.now);
        let (last, early_end) = if Bug::WritebackBeforeFlush.is_enabled() {
            (journal.applied(), u64::MAX)
        } else if self.retry_at.is_some() || (!cx.is_under_pressure() && due_at > cx.now) {
            return false;
        } else if first > journal.flushed() {
            cx.flusher.request();
            self.retry_at = Some(cx.now + RETRY_INTERVAL);
            return false;
        } else {
            // Measure from the first batch, because the unused end of the ring may lie between it and the tail.
            let start = journal.get(first).expect("the ring is not empty").position;
            (journal.flushed(), start + (journal.capacity() / PRESSURE_FRACTION).max(1))
        };
        self.stage =
            Stage::Writeback(WritebackProgress { next: first, last, early_end, blocks: VecDeque::new() });
        true
    }

    fn advance_writeback(&mut self, cx: &mut Context, mut progress: WritebackProgress) -> bool {
        while self.loader.is_idle() {
            while !progress.blocks.is_empty() && self.may_write(cx) {
                self.write_back_next(cx, &mut progress.blocks);
            }
            if !progress.blocks.is_empty() || progress.next > progress.last {
                break;
            }
            // Checked for each slice, because the pressure may have begun after the checkpoint did.
            let next_batch = cx.disk().journal.get(progress.next);
            if cx.is_under_pressure() && next_batch.is_some_and(|batch| batch.position >= progress.early_end)
            {
                progress.last = progress.next - 1;
                break;
            }
            (progress.next, progress.blocks) = self.loader.start_slice(cx, progress.next, progress.last);
        }
        let submitted = progress.blocks.is_empty() && progress.next > progress.last && self.loader.is_idle();
        let written = submitted && self.in_flight == 0;
        if !written || cx.flusher.has_unflushed_writeback() {
            if written {
                cx.flush_if_under_pressure();
            }
            self.stage = Stage::Writeback(progress);
            return false;
        }
        self.loader.release();
        // Write only the pages that pin the tail. The others may collect more changes until the next time.
        let dirty = |zone| (zone, cx.disk_mut().pages_mut(zone).dirty_pages(progress.last).into());
        self.stage = Stage::Pages([Zone::Table, Zone::Records].map(dirty));
        true
    }

    fn advance_pages(&mut self, cx: &mut Context, mut remaining: [(Zone, VecDeque<u32>); 2]) -> bool {
        for (zone, pages) in &mut remaining {
            while let Some(page) = pages.pop_front_if(|_| self.may_write(cx)) {
                self.write_page(cx, *zone, page);
            }
        }
        let written = remaining.iter().all(|(_, pages)| pages.is_empty()) && self.in_flight == 0;
        if !written || cx.disk().table_pages.has_unflushed() || cx.disk().record_pages.has_unflushed() {
            if written {
                cx.flush_if_under_pressure();
            }
            self.stage = Stage::Pages(remaining);
            return false;
        }
        self.stage = Stage::Superblock;
        true
    }

    fn write_page(&mut self, cx: &mut Context, zone: Zone, page: u32) {
        let Some((copy, sequence)) = cx.disk_mut().pages_mut(zone).start_write(page) else { return };
        let disk = cx.disk();
        let mut buffer = PageBuf::zeroed(1);
        match zone {
            Zone::Table => fill_table_page(disk, page, &mut buffer),
            Zone::Records => {
                let slots = page * RECORDS_PER_PAGE_U32..disk.records.slots();
                for (index, slot) in slots.take(RECORDS_PER_PAGE).enumerate() {
                    put_slot(&mut buffer, index, &disk.records.stored(SlotIndex(slot)));
                }
            }
        }
        let ahead = zone == Zone::Table && Bug::PageAhead.is_enabled();
        let last_batch = if ahead { disk.journal.next_seq() - 1 } else { disk.journal.flushed() };
        seal_page(&mut buffer, zone, disk.drive, u64::from(page), PageHeader { sequence, last_batch });
        let offset = disk.layout.page(zone, u64::from(page), copy);
        self.on_write_submitted(1);
        cx.submit(Job::Page(zone, page), IoOp::Write { offset, pieces: vec![buffer.freeze()], fua: false });
    }

    /// Submits the superblock with the new tail. The room becomes usable when that write is flushed.
    fn finish(&mut self, cx: &mut Context, scrub_position: u32) -> bool {
        let Disk { superblock, journal, index, table_pages, record_pages, .. } = cx.disk();
        if superblock.is_writing() {
            // A flush submitted before that write has completed would not cover it.
            if superblock.awaits_flush() {
                cx.flush_if_under_pressure();
            }
            self.stage = Stage::Superblock;
            return false;
        }
        self.start_by = None;
        let seq = journal.oldest_needed(table_pages.pinned().min(record_pages.pinned()));
        if seq <= superblock.current().tail_seq {
            self.retry_at = Some(cx.now + RETRY_INTERVAL);
            cx.flush_if_under_pressure();
            return false;
        }
        let (tail, prev) = journal.tail_at(seq, superblock.current().tail_prev);
        let chunk = index.chunk_of(seq);
        cx.write_superblock(scrub_position, |new| {
            (new.tail, new.tail_seq, new.tail_prev, new.tail_chunk) = (tail, seq, prev, chunk);
            new.dropped.retain(|entry| entry.seq >= seq);
        });
        false
    }
}

/// Encodes the flushed state of a table page's extents.
fn fill_table_page(disk: &Disk, page: u32, buffer: &mut PageBuf) {
    for (index, physical) in (page * TABLE_PER_PAGE_U32..disk.table.len()).take(TABLE_PER_PAGE).enumerate() {
        let entry = disk.table.get(PhysicalExtent(physical));
        let owned = match entry.allocation {
            Allocation::Freed if Bug::PageAhead.fires() => false,
            Allocation::Unflushed if Bug::PageAhead.fires() => true,
            _ => entry.in_page(),
        };
        if owned {
            let (replica, version) = (&disk.records.replica(entry.replica).record, entry.version());
            let raw = RawExtent {
                branch: replica.branch.0.into(),
                incarnation: replica.incarnation.0.into(),
                chunk: replica.chunk.0.into(),
                extent: u32::from(entry.extent).into(),
                generation: entry.generation.0.into(),
                epoch: version.epoch.0.into(),
                seq: version.seq.into(),
                states: entry.states.0.into(),
                checksums: entry.checksums.map(Into::into),
                ..zerocopy::FromZeros::new_zeroed()
            };
            put_extent(buffer, index, &raw);
        }
    }
}

impl Context {
    /// Submits a superblock update, consisting of `change` and the current values of all progress fields.
    pub fn write_superblock(&mut self, scrub_position: u32, change: impl FnOnce(&mut Superblock)) {
        let Disk { superblock: state, journal, table_pages, record_pages, .. } = self.disk_mut();
        assert!(!state.is_writing(), "a superblock update is already in progress");
        let mut next = state.current.clone();
        change(&mut next);
        next.sequence += 1;
        next.flushed = next.flushed.max(journal.flushed());
        next.scrub_position = scrub_position;
        next.page_writes = table_pages.writes() + record_pages.writes();
        (next.record_end, next.table_end) = (record_pages.end(), table_pages.end());
        if std::mem::take(&mut state.confirmation_pending) {
            next.trusted = true;
            next.confirmed = *next.mounts.last().expect("the history contains this mount");
        }
        state.update = Some((next, None));
        let op = state.write_op();
        self.submit(Job::Superblock, op);
    }

    /// Installs the update if the flush with this `mark` covered it, and releases the ring behind its tail.
    pub fn on_superblock_flushed(&mut self, mark: u64) {
        let disk = self.disk_mut();
        if !matches!(disk.superblock.update, Some((_, Some(stamp))) if stamp <= mark) {
            return;
        }
        let old_tail_seq = disk.superblock.current.tail_seq;
        disk.superblock.install();
        let Superblock { tail, tail_seq, tail_chunk, .. } = disk.superblock.current;
        if tail_seq > old_tail_seq {
            disk.journal.advance_tail(tail_seq, tail);
            disk.index.advance_tail(tail_chunk, tail_seq);
            disk.table.on_tail_moved(tail_seq);
            let nearly_full = disk.journal.is_nearly_full();
            self.intake.on_tail_moved(self.now, nearly_full);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_follows_guest_writes_and_grows_as_the_ring_fills() {
        let budget = |used| {
            let mut checkpointer = Checkpointer::default();
            checkpointer.on_batch_sealed(Time::ZERO, 10, 800, used);
            checkpointer.budget
        };
        assert_eq!([0, 600, 650, 700, 800].map(budget), [10, 10, 25, 40, 40]);
        let mut checkpointer = Checkpointer::default();
        (0..100).for_each(|_| checkpointer.on_batch_sealed(Time::ZERO, 10, 800, 0));
        assert_eq!(checkpointer.budget, MAX_BUDGET, "unused budget is capped");
        checkpointer.on_write_submitted(100);
        checkpointer.on_write_submitted(200);
        assert_eq!((checkpointer.budget, checkpointer.in_flight), (0, 2));
    }
}
