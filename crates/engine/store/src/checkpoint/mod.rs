//! Checkpoints, which make the table durable, and so free the journal and the pages that are no longer
//! needed. The store calls [`Checkpointer::advance`] in each pass over its background work.
//!
//! The *table* says where every block is. A mount reads it from the table [`log`], and then replays the
//! journal's batches from the *tail* on. The *superblock* has the bounds of both. The checksums of most
//! blocks are stored apart, in *rows* of 16 that fill *checksum pages*. The log, the superblock and those
//! pages each have two copies.
//!
//! The changes between two checkpoints are a *round*. A checkpoint moves no guest data, and its work depends
//! only on the size of its round. It begins with the *cut*, the moment at which the log in memory has the
//! exact state after the last applied batch. Each of these stages is then followed by a flush:
//!
//! 1. Write the round's pages of the table [`log`]. The flush also covers all data that they refer to.
//! 2. Write one copy of the superblock, and then the other. The round is now *committed*.
//! 3. Write one copy of the checksum pages that have new rows, and then the other.
//!
//! Every update of the superblock is a checkpoint, including those that end a mount and a clean shutdown.
//! While guests are writing and nothing is short, each stage waits for the next regular flush instead of
//! requesting one.

pub mod log;

use crate::checkpoint::log::Logged;
use crate::context::{Context, Job, Phase};
use crate::event::{Effect, Failure, IoOp};
use crate::format::layout::{Layout, LayoutError};
use crate::format::superblock::Superblock;
use crate::table::rows::Copies;
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::{Payload, Span, Time};
use std::collections::VecDeque;

/// A checkpoint starts at most this long after the first change of its round.
const MAX_INTERVAL: Span = Span::secs(30);
/// The delay between two bounded steps of logging or releasing, in which the guests' requests are served.
const STEP_INTERVAL: Span = Span::micros(100);
/// The most pages in flight, and the most in one write.
const PAGES_IN_FLIGHT: usize = 128;
const PAGES_PER_WRITE: usize = 64;
/// The most checksum pages that are written between two flushes, and that are loaded at a time.
const CHECKSUM_PAGES_PER_FLUSH: usize = 1024;
const CHECKSUM_LOADS: usize = 16;

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    /// The last changes of the round are being appended.
    Cutting,
    /// The log, or `written` copies of the superblock, are being written.
    Committing {
        next: Box<Superblock>,
        written: u8,
    },
    /// The first copies of some checksum pages are being written.
    FirstChecksums,
    SecondChecksums,
}

/// The outcome of an attempt to advance a stage.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The stage has changed, and the new one may be able to proceed at once.
    Advanced,
    /// Nothing more can be done before the next event.
    Waiting,
}

/// Runs checkpoints.
#[derive(Default)]
pub(crate) struct Checkpointer {
    stage: Stage,
    /// The pages that the stage has yet to submit, each with its byte offset.
    queue: VecDeque<(u64, Payload)>,
    pages_in_flight: usize,
    /// The count of the store's completed writes that a flush must cover before the next stage.
    stamp: u64,
    /// The copy of the superblock that is written first. At the mount, it was not the newest.
    first_copy: u8,
    /// The checksum pages that are still to be started, those that wait for a load, and the second copies of
    /// the others.
    outdated: Vec<u32>,
    loading: Vec<u32>,
    second_copies: VecDeque<(u64, Payload)>,
    /// The superblock with all amendments so far.
    draft: Option<Superblock>,
    /// Whether the next checkpoint, and the running one, have been requested.
    requested: bool,
    was_requested: bool,
    /// The latest start of the next checkpoint, if anything has changed.
    start_by: Option<Time>,
    next_step: Time,
}

impl Checkpointer {
    /// Starts the checkpoint that ends a mount, which found the newest superblock in `copy`.
    pub fn start(&mut self, next: Superblock, copy: u8) {
        assert!(self.draft.is_none(), "a second start would forget the checkpoint in progress");

        // The other copy may be outdated or damaged. Overwriting it first keeps the good one if the write
        // tears.
        *self = Checkpointer {
            draft: Some(next),
            first_copy: 1 - copy,
            requested: true,
            ..Checkpointer::default()
        };
    }

    /// Changes the superblock with a checkpoint that starts as soon as possible.
    pub fn amend(&mut self) -> &mut Superblock {
        self.requested = true;
        self.draft.as_mut().expect("the drive is mounted")
    }

    /// Starts a checkpoint as soon as possible, because other work waits for one.
    pub fn request(&mut self) {
        self.requested = true;
    }

    /// Adds a region with the next checkpoint. Its space is used only once that is committed.
    pub fn grow(&mut self, cx: &Context, offset: u64, length: u64) -> Result<(), LayoutError> {
        let Some(draft) = &self.draft else { return Err(LayoutError::Busy) };
        // The layouts differ while an earlier growth awaits its commit.
        if cx.phase != Phase::Running || draft.layout != cx.disk().layout {
            return Err(LayoutError::Busy);
        }

        let grown = draft.layout.grown(offset, length)?;
        self.amend().layout = grown;
        Ok(())
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle) && self.start_by.is_none()
    }

    pub fn on_written(&mut self, cx: &Context, pages: usize) {
        assert!(pages <= self.pages_in_flight, "a stage may have ended before its pages were written");
        self.pages_in_flight -= pages;
        self.stamp = cx.stamp();
    }

    pub fn deadline(&self, cx: &Context) -> Time {
        let disk = cx.disk();
        if disk.space.has_releasable() || disk.unlogged_changes() >= log::CHANGES_PER_STEP {
            return self.next_step;
        }

        match self.stage {
            Stage::Cutting => self.next_step,
            Stage::Idle if self.requested && !disk.superblock.clean => cx.now,
            Stage::Idle if cx.phase == Phase::Running => {
                self.start_by.map_or(Time::NEVER, |time| time.min(cx.intake.idle_at()))
            }
            _ => Time::NEVER,
        }
    }

    /// Advances until the checkpoint has to wait. A new superblock also stores `scrub_position`.
    pub fn advance(&mut self, cx: &mut Context, scrub_position: u32) {
        // Changes are logged in memory throughout the round, so that little is left to do at the cut.
        if self.next_step <= cx.now
            && !matches!(self.stage, Stage::Cutting)
            && cx.disk().unlogged_changes() >= log::CHANGES_PER_STEP
        {
            cx.disk_mut().log_step();
            self.next_step = cx.now + STEP_INTERVAL;
        }

        while self.step(cx, scrub_position) == Step::Advanced {}

        // A round may have freed a whole volume, so its pages are released in bounded steps.
        let disk = cx.disk_mut();
        disk.release_committed();
        if disk.space.has_releasable() {
            self.next_step = cx.now + STEP_INTERVAL;
        }
    }

    fn step(&mut self, cx: &mut Context, scrub_position: u32) -> Step {
        match self.stage {
            Stage::Idle => self.start_if_due(cx),
            Stage::Cutting => self.cut(cx, scrub_position),
            Stage::Committing { .. } => {
                if self.sync(cx) {
                    self.continue_commit(cx)
                } else {
                    Step::Waiting
                }
            }
            Stage::FirstChecksums => self.write_first_checksums(cx),
            Stage::SecondChecksums => {
                if self.sync(cx) {
                    self.finish_checksums(cx)
                } else {
                    Step::Waiting
                }
            }
        }
    }

    fn start_if_due(&mut self, cx: &mut Context) -> Step {
        let disk = cx.disk();

        // The checkpoint of a shutdown must be the last. It has left its rows in the log, and a mount takes
        // rows only from the newest round.
        if disk.superblock.clean && cx.phase.is_closing() {
            return Step::Waiting;
        }

        // The cleaner changes the table without a journal entry, so an empty journal is not enough.
        let has_changes = disk.journal.applied() >= disk.superblock.tail_seq || disk.round_percent() > 0;
        if has_changes {
            self.start_by.get_or_insert(cx.now + MAX_INTERVAL);
        } else {
            self.start_by = None;
        }
        let is_due = self.start_by.is_some_and(|start_by| is_due(cx, start_by));

        // A shutdown ends with a checkpoint anyway.
        let is_needed = (is_due || disk.log.has_damage() || disk.rows.has_damage())
            && (cx.phase == Phase::Running || cx.intake.is_stalled());
        if !is_needed && !self.requested {
            return Step::Waiting;
        }

        cx.disk_mut().log.hurry_past_damage();
        self.stage = Stage::Cutting;
        self.next_step = cx.now;
        Step::Advanced
    }

    /// Ends the round once the log has the exact state after the last applied batch.
    fn cut(&mut self, cx: &mut Context, scrub_position: u32) -> Step {
        assert!(
            self.queue.is_empty() && self.pages_in_flight == 0,
            "the previous round's rows must be in their pages before the log stops providing them"
        );

        if cx.now < self.next_step {
            return Step::Waiting;
        }
        if cx.disk_mut().log_step() == Logged::Partly {
            self.next_step = cx.now + STEP_INTERVAL;
            return Step::Waiting;
        }

        // The rest happens within this event, so no batch is applied between the last record and the cut.
        let next = self.draft.as_mut().expect("the drive is mounted");

        // A cache that was enabled during this mount may be disabled again after a power loss. Only this
        // field then tells the next mount that acknowledged writes may be lost.
        next.write_through &= !cx.durability.has_volatile_cache();

        let disk = cx.disk_mut();
        let pages = disk.cut_log(next);
        if disk.log.has_overflowed {
            // No page of this round has been written, so the last checkpoint is still intact.
            cx.fail(Failure::LogFull);
            return Step::Waiting;
        }

        // Batches in flight are not in the table yet, so they stay in the journal for the next round.
        let end = disk.journal.applied_end();
        next.tail = end.position;
        next.tail_seq = end.seq;
        next.tail_prev = end.prev;
        next.sequence += 1;
        next.high_water = disk.space.high_water();
        next.scrub_position = scrub_position;

        // Both copies can be written at once, because no superblock refers to these locations yet.
        for copy in 0..2 {
            for (index, bytes) in &pages {
                let (offset, _) = disk.layout.log_page(*index, copy);
                self.queue.push_back((offset, bytes.clone()));
            }
        }
        disk.on_cut();

        // Even a round without log pages must wait for a flush of the writes that have completed so far.
        self.stamp = cx.stamp();
        self.start_by = None;
        self.was_requested = std::mem::take(&mut self.requested);

        // The draft is copied, because amendments from now on belong to the next checkpoint.
        self.stage = Stage::Committing { next: Box::new(next.clone()), written: 0 };
        if Bug::CheckpointUnflushed.fires() { self.continue_commit(cx) } else { Step::Advanced }
    }

    /// Submits queued pages. Adjacent ones share a write.
    fn submit(&mut self, cx: &mut Context) {
        while self.pages_in_flight < PAGES_IN_FLIGHT
            && let Some((offset, first)) = self.queue.pop_front()
        {
            let mut pieces = Vec::from([first]);
            while pieces.len() < PAGES_PER_WRITE
                && let Some((_, page)) =
                    self.queue.pop_front_if(|(at, _)| *at == offset + (pieces.len() * BLOCK) as u64)
            {
                pieces.push(page);
            }
            self.pages_in_flight += pieces.len();
            cx.submit(Job::Checkpoint(pieces.len()), IoOp::Write { offset, pieces, fua: false });
        }
    }

    /// Submits the queued pages, and requests their flush if work waits for it. Returns true once all are
    /// flushed.
    fn sync(&mut self, cx: &mut Context) -> bool {
        self.submit(cx);
        if self.pages_in_flight > 0 {
            return false;
        }

        // An extra flush slows down the guests' writes. Unless other work waits, the next regular one will
        // do.
        if self.requested || self.was_requested || cx.intake.guests_paused(cx.now) || is_urgent(cx) {
            cx.flusher.request_up_to(self.stamp);
        }
        cx.flusher.durable_mark() >= self.stamp
    }

    /// Queues the next copy of the superblock, or commits the round if both are flushed.
    fn continue_commit(&mut self, cx: &mut Context) -> Step {
        let Stage::Committing { next, written } = std::mem::take(&mut self.stage) else {
            unreachable!("a commit is in progress")
        };

        // The copies are flushed one after the other, so a power loss can tear only one. Both are needed
        // before any space is reused, because a mount falls back to either if the other goes bad.
        if written == 0 || (written == 1 && !Bug::OneSuperblock.fires()) {
            self.queue.push_back((Layout::superblock(self.first_copy ^ written), next.encode()));

            // If the drive ignores flushes and loses a later checkpoint, a rescue can go back to this one.
            if written == 1 {
                self.queue.push_back((Layout::earlier_superblock(next.sequence), next.encode()));
            }
            self.stage = Stage::Committing { next, written: written + 1 };
            return Step::Advanced;
        }

        assert!(
            self.pages_in_flight == 0 && cx.flusher.durable_mark() >= self.stamp,
            "a power loss could bring back a superblock whose space has been reused"
        );
        if next.layout != cx.disk().layout {
            cx.emit(Effect::Grown(Ok(next.layout.capacity())));
        }
        let disk = cx.disk_mut();
        disk.on_committed(*next);

        // After a shutdown, the next mount finds the new rows in the log.
        if !disk.superblock.clean {
            self.outdated = disk.rows.take_outdated_pages(disk.round);
            self.stage = Stage::FirstChecksums;
        }
        Step::Advanced
    }

    /// Starts the outdated checksum pages that are loaded, and loads further ones.
    fn write_first_checksums(&mut self, cx: &mut Context) -> Step {
        // A page also holds the rows of unchanged homes, so it can be rewritten only once those are verified.
        let mut waiting = std::mem::take(&mut self.loading).into_iter();
        while let Some(page) = waiting.next().or_else(|| self.take_outdated()) {
            let disk = cx.disk_mut();
            if let Some((copy, bytes)) = disk.rows.start_write(&disk.table, page, disk.round) {
                self.queue.push_back((disk.layout.checksum_page(page, copy), bytes.clone()));
                self.second_copies.push_back((disk.layout.checksum_page(page, 1 - copy), bytes));
            } else {
                cx.load_checksums(page, Copies::Both);
                self.loading.push(page);
            }
        }
        self.submit(cx);

        if !self.loading.is_empty() {
            return Step::Waiting;
        }

        // These pages are updated in place. If both copies were unflushed together, a power loss could tear
        // both, and lose the rows that are not in the log.
        let are_first_copies_flushed = self.sync(cx);
        if !are_first_copies_flushed && !Bug::ChecksumCopiesTogether.fires() {
            return Step::Waiting;
        }

        self.queue.append(&mut self.second_copies);
        self.stage = Stage::SecondChecksums;
        Step::Advanced
    }

    /// Takes the next outdated checksum page, unless too many are being loaded or await their second copy.
    fn take_outdated(&mut self) -> Option<u32> {
        if self.loading.len() >= CHECKSUM_LOADS || self.second_copies.len() >= CHECKSUM_PAGES_PER_FLUSH {
            return None;
        }
        self.outdated.pop()
    }

    /// Forgets the new rows that both copies of their pages have now, and continues with the next pages.
    fn finish_checksums(&mut self, cx: &mut Context) -> Step {
        assert!(
            self.queue.is_empty() && self.second_copies.is_empty(),
            "rows would be forgotten while a copy of their page lacks them"
        );

        let disk = cx.disk_mut();
        disk.rows.finish_writes(disk.round);
        self.stage = if self.outdated.is_empty() { Stage::Idle } else { Stage::FirstChecksums };
        Step::Advanced
    }
}

/// Returns true if a round that has changes should end now, given that it must end by `start_by`.
fn is_due(cx: &Context, start_by: Time) -> bool {
    let disk = cx.disk();
    let is_time = start_by.min(cx.intake.idle_at()) <= cx.now;
    let is_filling_up = disk.journal.used() * 4 > disk.journal.capacity() || disk.round_percent() >= 50;
    is_time || is_urgent(cx) || is_filling_up
}

/// Returns true if writes wait for a checkpoint, or soon will.
fn is_urgent(cx: &Context) -> bool {
    let disk = cx.disk();
    cx.phase != Phase::Running
        || cx.intake.lacks_pages()
        || disk.is_checkpoint_overdue()
        || disk.space.returning_pages() * 2 > disk.space.free_pages()
}
