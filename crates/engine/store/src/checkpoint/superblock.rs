//! Updates of the superblock while the drive is mounted.
//!
//! One update is in progress at a time, and it goes to the copy that is not current. It takes effect in
//! memory only when it is flushed, because until then a crash would fall back to the previous copy.

use crate::context::{Context, Job};
use crate::event::IoOp;
use crate::format::layout::Layout;
use crate::format::superblock::Superblock;
use crate::state::Disk;

/// The current superblock and the update in progress.
pub(crate) struct SuperblockState {
    current: Superblock,
    /// The copy (0 or 1) that holds `current`.
    copy: u8,
    /// The next superblock, with its write stamp once the write has completed.
    update: Option<(Superblock, Option<u64>)>,
    /// True if metad has confirmed this mount and no update has recorded that yet.
    confirmation_pending: bool,
}

impl SuperblockState {
    /// Creates the state during a mount, which found `current` in `copy` and is about to write `next`.
    pub fn new(current: Superblock, copy: u8, next: Superblock) -> SuperblockState {
        SuperblockState { current, copy, update: Some((next, None)), confirmation_pending: false }
    }

    /// Returns the newest flushed superblock.
    pub fn current(&self) -> &Superblock {
        &self.current
    }

    /// Returns true if an update is in flight or waiting for a flush.
    pub fn is_writing(&self) -> bool {
        self.update.is_some()
    }

    pub fn awaits_flush(&self) -> bool {
        matches!(self.update, Some((_, Some(_))))
    }

    /// Makes the next update record that metad has confirmed this mount.
    pub fn confirm(&mut self) {
        self.confirmation_pending = true;
    }

    /// Returns true if the confirmation needs an update of its own.
    pub fn needs_confirmation_write(&self) -> bool {
        self.confirmation_pending && !self.is_writing()
    }

    /// Returns the I/O that writes the update in progress.
    pub fn write_op(&self) -> IoOp {
        let (next, _) = self.update.as_ref().expect("an update is in progress");
        IoOp::Write { offset: Layout::superblock(1 - self.copy), pieces: vec![next.encode()], fua: false }
    }

    pub fn on_written(&mut self, stamp: u64) {
        self.update.as_mut().expect("an update is in progress").1 = Some(stamp);
    }

    /// Makes the update current. The caller must know that it is flushed.
    pub fn install(&mut self) {
        (self.current, _) = self.update.take().expect("an update is in progress");
        self.copy = 1 - self.copy;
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
