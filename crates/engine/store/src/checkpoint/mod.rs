//! Checkpoints, which make the table durable, and so free the journal and the pages that are no longer needed.
//!
//! The changes between two checkpoints are a *round*. A checkpoint moves no guest data, and its work depends only on
//! the size of its round. It has these stages, each followed by a flush:
//!
//! 1. Write the round's pages of the table [`log`]. The flush also covers all data that they refer to.
//! 2. Write one copy of the superblock, and then the other. The round is now *committed*.
//! 3. Write one copy of the checksum pages that have new rows, and then the other.
//!
//! Every update of the superblock is a checkpoint, including those that end a mount and a clean shutdown. While guests
//! are writing and nothing is short, each stage waits for the next regular flush instead of requesting one.

pub mod log;

use crate::context::{Context, Job, Phase};
use crate::event::{Effect, Failure, IoOp};
use crate::format::layout::{Layout, LayoutError};
use crate::format::superblock::Superblock;
use proto::bugs::Bug;
use proto::limits::BLOCK;
use proto::{List, Payload, Span, Time};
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

/// Runs checkpoints.
#[derive(Default)]
pub(crate) struct Checkpointer {
    stage: Stage,
    /// The pages that the stage has yet to submit, each with its byte offset.
    queue: VecDeque<(u64, Payload)>,
    pages_in_flight: usize,
    /// The write stamp that must be flushed before the next stage.
    stamp: u64,
    /// The copy of the superblock that is written first. At the mount, it was not the newest.
    first_copy: u8,
    /// The checksum pages that are still to be started, those that wait for a load, and the second copies of the others.
    outdated: List<u32>,
    loading: List<u32>,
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
        let draft = self
            .draft
            .as_ref()
            .filter(|draft| cx.phase == Phase::Running && draft.layout == cx.disk().layout);
        self.amend().layout = draft.ok_or(LayoutError::Busy)?.layout.grown(offset, length)?;
        Ok(())
    }

    pub fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle) && self.start_by.is_none()
    }

    pub fn on_written(&mut self, cx: &Context, pages: usize) {
        self.pages_in_flight -= pages;
        self.stamp = cx.stamp();
    }

    pub fn deadline(&self, cx: &Context) -> Time {
        let disk = cx.disk();
        match self.stage {
            _ if disk.space.has_releasable() || disk.unlogged_changes() >= log::CHANGES_PER_STEP => {
                self.next_step
            }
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
        if self.next_step <= cx.now
            && !matches!(self.stage, Stage::Cutting)
            && cx.disk().unlogged_changes() >= log::CHANGES_PER_STEP
        {
            cx.disk_mut().log_step();
            self.next_step = cx.now + STEP_INTERVAL;
        }
        while match self.stage {
            Stage::Idle => self.start_if_due(cx),
            Stage::Cutting => self.cut(cx, scrub_position),
            Stage::Committing { .. } => self.sync(cx) && self.continue_commit(cx),
            Stage::FirstChecksums => self.write_first_checksums(cx),
            Stage::SecondChecksums => self.sync(cx) && self.finish_checksums(cx),
        } {}
        let disk = cx.disk_mut();
        disk.release_committed();
        if disk.space.has_releasable() {
            self.next_step = cx.now + STEP_INTERVAL;
        }
    }

    fn start_if_due(&mut self, cx: &mut Context) -> bool {
        let disk = cx.disk();
        if disk.superblock.clean && cx.phase.is_closing() {
            return false;
        }
        let has_changes = disk.journal.applied() >= disk.superblock.tail_seq || disk.round_percent() > 0;
        self.start_by = has_changes.then(|| self.start_by.unwrap_or(cx.now + MAX_INTERVAL));
        let is_due = self.start_by.is_some_and(|time| {
            time.min(cx.intake.idle_at()) <= cx.now
                || is_urgent(cx)
                || disk.journal.used() * 4 > disk.journal.capacity()
                || disk.round_percent() >= 50
        });
        // A shutdown ends with a checkpoint anyway.
        let is_needed = (is_due || disk.log.has_damage() || disk.rows.has_damage())
            && (cx.phase == Phase::Running || cx.intake.is_stalled());
        if !is_needed && !self.requested {
            return false;
        }
        cx.disk_mut().log.hurry_past_damage();
        self.stage = Stage::Cutting;
        self.next_step = cx.now;
        true
    }

    /// Ends the round once the log has the exact state after the last applied batch.
    fn cut(&mut self, cx: &mut Context, scrub_position: u32) -> bool {
        if cx.now < self.next_step {
            return false;
        }
        if !cx.disk_mut().log_step() {
            self.next_step = cx.now + STEP_INTERVAL;
            return false;
        }
        let next = self.draft.as_mut().expect("the drive is mounted");
        // The setting may not survive a power loss, so the next mount depends on this field to put the branches in doubt.
        next.write_through &= !cx.durability.has_volatile_cache();
        let disk = cx.disk_mut();
        let pages = disk.cut_log(next);
        if disk.log.has_overflowed {
            cx.fail(Failure::LogFull);
            return false;
        }
        let end = disk.journal.applied_end();
        next.tail = end.position;
        next.tail_seq = end.seq;
        next.tail_prev = end.prev;
        next.sequence += 1;
        next.high_water = disk.space.high_water();
        next.scrub_position = scrub_position;
        for copy in 0..2 {
            self.queue.extend(
                pages.iter().map(|(index, bytes)| (disk.layout.log_page(*index, copy).0, bytes.clone())),
            );
        }
        disk.on_cut();
        self.stamp = cx.stamp();
        self.start_by = None;
        self.was_requested = std::mem::take(&mut self.requested);
        self.stage = Stage::Committing { next: Box::new(next.clone()), written: 0 };
        if Bug::CheckpointUnflushed.fires() { self.continue_commit(cx) } else { true }
    }

    /// Submits queued pages. Adjacent ones share a write.
    fn submit(&mut self, cx: &mut Context) {
        while self.pages_in_flight < PAGES_IN_FLIGHT
            && let Some((offset, first)) = self.queue.pop_front()
        {
            let mut pieces = List::from([first]);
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

    /// Returns true once all queued pages are written and flushed.
    fn sync(&mut self, cx: &mut Context) -> bool {
        self.submit(cx);
        if self.pages_in_flight > 0 {
            return false;
        }
        if self.requested || self.was_requested || cx.intake.guests_paused(cx.now) || is_urgent(cx) {
            cx.flusher.request_up_to(self.stamp);
        }
        cx.flusher.durable_mark() >= self.stamp
    }

    fn continue_commit(&mut self, cx: &mut Context) -> bool {
        let Stage::Committing { next, written } = std::mem::take(&mut self.stage) else {
            unreachable!("a commit is in progress")
        };
        if written == 0 || (written == 1 && !Bug::OneSuperblock.fires()) {
            self.queue.push_back((Layout::superblock(self.first_copy ^ written), next.encode()));
            self.stage = Stage::Committing { next, written: written + 1 };
            return true;
        }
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
        true
    }

    /// Starts the outdated checksum pages that are loaded, and loads further ones.
    fn write_first_checksums(&mut self, cx: &mut Context) -> bool {
        let mut waiting = std::mem::take(&mut self.loading).into_iter();
        while let Some(page) = waiting.next().or_else(|| {
            let has_room =
                self.loading.len() < CHECKSUM_LOADS && self.second_copies.len() < CHECKSUM_PAGES_PER_FLUSH;
            has_room.then(|| self.outdated.pop())?
        }) {
            let disk = cx.disk_mut();
            if let Some((copy, bytes)) = disk.rows.start_write(&disk.table, page, disk.round) {
                self.queue.push_back((disk.layout.checksum_page(page, copy), bytes.clone()));
                self.second_copies.push_back((disk.layout.checksum_page(page, 1 - copy), bytes));
            } else {
                cx.load_checksums(page, true);
                self.loading.push(page);
            }
        }
        self.submit(cx);
        if !self.loading.is_empty() || !(self.sync(cx) || Bug::ChecksumCopiesTogether.fires()) {
            return false;
        }
        self.queue.append(&mut self.second_copies);
        self.stage = Stage::SecondChecksums;
        true
    }

    fn finish_checksums(&mut self, cx: &mut Context) -> bool {
        let disk = cx.disk_mut();
        disk.rows.finish_writes(disk.round);
        self.stage = if self.outdated.is_empty() { Stage::Idle } else { Stage::FirstChecksums };
        true
    }
}

/// Returns true if writes wait for a checkpoint, or soon will.
fn is_urgent(cx: &Context) -> bool {
    let disk = cx.disk();
    cx.phase != Phase::Running
        || cx.intake.lacks_pages()
        || disk.is_checkpoint_overdue()
        || disk.space.returning_pages() * 2 > disk.space.free_pages()
}
