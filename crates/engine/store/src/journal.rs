//! The bookkeeping of the journal, which records every change before the change is acknowledged.
//!
//! The journal is a ring of headers. A *batch* is one header, which describes some operations, and their
//! data, which goes to free pages at the same time. A batch is *sealed* when its contents are fixed and its
//! writes are submitted. It is *applied* when those writes have completed and the state in memory shows it,
//! and *flushed* when it would survive a power loss.
//!
//! The write path adds batches at the *head*. Each checkpoint stores their effects elsewhere, and moves the
//! *tail*.
//!
//! # Invariants
//!
//! - Batches are applied and flushed in sequence order: `flushed <= applied < next_seq`.
//! - A batch is applied only when its header and all its data are written.

use crate::format::layout::{HEADER_PAGES_MAX, Layout, Pages};
use crate::ids::ReplicaIndex;
use crate::write::op::Op;
use proto::{BlockRange, Generation, Time};
use std::collections::VecDeque;

/// Maximum batches that are sealed but not applied. A higher limit would produce smaller batches.
/// Recovery relies on this number, so it is part of the format.
pub const MAX_BATCHES_IN_FLIGHT: usize = 2;

/// The boundary before a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalPoint {
    /// The position after the previous header, in pages since the format.
    pub position: u64,
    /// The batch's sequence number.
    pub seq: u64,
    /// The checksum of the previous header.
    pub prev: u32,
}

/// A batch that is not applied yet.
pub struct Batch {
    /// When its writes were handed to the drive.
    pub submitted_at: Time,
    pub ops: Vec<Op>,
    /// The pages of the operations' data, in order.
    pub payload: Vec<Pages>,
    pub writes_in_flight: usize,
    /// The boundary after this batch.
    pub end: JournalPoint,
}

/// Blocks that an applied batch has changed.
pub struct Change {
    pub seq: u64,
    pub replica: ReplicaIndex,
    pub generation: Generation,
    pub range: BlockRange,
    /// The blocks of each extent in the range that have changed.
    pub mask: u16,
}

/// The in-memory state of the journal ring. Positions never wrap.
pub struct Journal {
    capacity: u64,
    /// The tail in the flushed superblock. The ring before it may be overwritten.
    tail: u64,
    /// All batches before this point have taken effect in memory.
    applied: JournalPoint,
    /// All batches up to this sequence number are durable.
    flushed: u64,
    in_flight: VecDeque<Batch>,
    /// The changes of the unflushed batches, for [`Store::is_flushed`](crate::Store::is_flushed).
    pub unflushed: VecDeque<Change>,
}

impl Journal {
    /// Creates a journal that a mount has replayed from position `tail` up to `end`.
    pub fn new(layout: &Layout, tail: u64, end: JournalPoint) -> Journal {
        Journal {
            capacity: layout.journal_pages,
            tail,
            applied: end,
            flushed: 0,
            in_flight: VecDeque::new(),
            unflushed: VecDeque::new(),
        }
    }

    /// Returns the size of the ring in pages.
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns the boundary before the next batch.
    pub fn head(&self) -> JournalPoint {
        self.in_flight.back().map_or(self.applied, |batch| batch.end)
    }

    pub fn next_seq(&self) -> u64 {
        self.head().seq
    }

    /// Returns the newest batch that has taken effect in memory.
    pub fn applied(&self) -> u64 {
        self.applied.seq - 1
    }

    /// Returns the boundary after that batch.
    pub fn applied_end(&self) -> JournalPoint {
        self.applied
    }

    /// Returns the newest durable batch.
    pub fn flushed(&self) -> u64 {
        self.flushed
    }

    /// Returns true if another batch may be in flight.
    pub fn can_write(&self) -> bool {
        self.in_flight.len() < MAX_BATCHES_IN_FLIGHT
    }

    /// Returns the number of pages between tail and head.
    pub fn used(&self) -> u64 {
        self.head().position - self.tail
    }

    /// Returns true if the longest header fits, even if the end of the ring must be skipped.
    pub fn has_room(&self) -> bool {
        self.used() + 2 * HEADER_PAGES_MAX as u64 <= self.capacity
    }

    /// Adds a batch whose writes have just been submitted.
    pub fn push(&mut self, batch: Batch) {
        assert!(self.can_write(), "recovery would take a batch that is still in flight to be complete");
        assert_eq!(batch.end.seq, self.next_seq() + 1, "recovery would stop at a gap in the batch numbers");
        assert!(batch.writes_in_flight > 0, "the batch would be acknowledged before it is written");

        self.in_flight.push_back(batch);
    }

    pub fn in_flight(&self) -> impl Iterator<Item = &Batch> {
        self.in_flight.iter()
    }

    /// Returns the batch with this number, which must be in flight.
    pub fn get_mut(&mut self, seq: u64) -> &mut Batch {
        &mut self.in_flight[usize::try_from(seq - self.applied.seq).expect("the batch is in flight")]
    }

    /// Marks the first batch in flight as applied and returns it with its number, if its writes have
    /// completed.
    pub fn apply_next(&mut self) -> Option<(u64, Batch)> {
        let batch = self.in_flight.pop_front_if(|batch| batch.writes_in_flight == 0)?;
        self.applied = batch.end;
        Some((self.applied(), batch))
    }

    /// Frees the ring before `tail`, after both superblocks with that tail have been flushed.
    pub fn advance_tail(&mut self, tail: u64) {
        assert!(tail >= self.tail, "the ring before the old tail may have been overwritten");
        assert!(tail <= self.applied.position, "no checkpoint includes a batch that is not applied");

        self.tail = tail;
    }

    /// Records that all batches up to `upto` are durable.
    pub fn flush_to(&mut self, upto: u64) {
        assert!(upto >= self.flushed, "flushed batches would count as unflushed again");
        assert!(upto <= self.applied(), "recovery would trust a batch that was still being written");

        self.flushed = upto;
        while self.unflushed.pop_front_if(|change| change.seq <= upto).is_some() {}
    }
}
