//! Updates of the superblock while the drive is mounted.
//!
//! One update is in progress at a time, and it goes to the copy that is not current. It takes effect in
//! memory only when it is flushed, because until then a crash would fall back to the previous copy.

use crate::event::IoOp;
use crate::format::layout::Layout;
use crate::format::superblock::Superblock;

/// The current superblock and the update in progress.
pub(crate) struct SuperblockState {
    pub(crate) current: Superblock,
    /// The copy (0 or 1) that holds `current`.
    copy: u8,
    /// The next superblock, with its write stamp once the write has completed.
    pub(crate) update: Option<(Superblock, Option<u64>)>,
    /// True if metad has confirmed this mount and no update has recorded that yet.
    pub(crate) confirmation_pending: bool,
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
