//! The journal: a ring on the drive that receives every change before the change is acknowledged.
//!
//! [`Journal`] tracks the batches between tail and head, and the reasons why each must stay in the ring. The
//! [`overlay`] maps blocks to their newest copy in the ring, and the [`index`] shortens recovery.
//!
//! # Invariants
//!
//! - Batches are applied and flushed in sequence order: `flushed <= applied < next_seq`.
//! - The tail passes a batch only when each of its blocks has been written back, or superseded by a *flushed*
//!   entry, and no read of the batch is in flight.
//! - A mount never has to read more than [`REPLAY_PAGES`] pages.

pub mod index;
pub mod overlay;

use crate::format::layout::Layout;
use crate::ids::PhysicalExtent;
use crate::write::op::Op;
use proto::limits::{BLOCK, REPLAY_MAX};
use std::collections::VecDeque;

/// Maximum pages of index and ring that a mount reads.
pub const REPLAY_PAGES: u64 = REPLAY_MAX / BLOCK as u64;
/// Maximum journal writes in flight. A higher limit would produce smaller batches.
const MAX_BATCHES_IN_FLIGHT: usize = 2;

/// A batch in the ring.
#[derive(Default)]
pub struct Batch {
    /// The position of the header, in pages since the format.
    pub position: u64,
    /// Length in pages, including the header.
    pub pages: u64,
    /// Length of the header in pages.
    pub header_pages: u64,
    /// The checksum of the header.
    pub crc: u32,
    /// The number of overlay blocks whose newest copy is in this batch.
    pub live: u32,
    /// The oldest batch with a block that this batch supersedes. It must stay until this batch is flushed.
    pub oldest_superseded: u64,
    /// The destinations of the batch's data blocks, each as a physical extent and an index within it.
    pub blocks: Vec<(PhysicalExtent, u8)>,
    /// The batch's operations, until it is applied.
    pub ops: Vec<Op>,
    /// True once the write of the batch has completed.
    pub written: bool,
    /// The number of large-write entries.
    pub large_writes: u32,
    /// Block reads in flight from this batch. The tail must not pass it while there are any.
    pub readers: u32,
}
impl Batch {
    /// Creates a batch without operations or live blocks.
    pub fn new(position: u64, pages: u64, header_pages: u64, crc: u32) -> Batch {
        Batch { position, pages, header_pages, crc, oldest_superseded: u64::MAX, ..Batch::default() }
    }
}

/// The in-memory state of the journal ring. Positions count pages since the format and never wrap.
pub struct Journal {
    layout: Layout,
    /// The tail in the flushed superblock. The ring before it may be overwritten.
    tail: u64,
    /// The position after the newest batch.
    head: u64,
    /// The sequence number of the next batch.
    next_seq: u64,
    /// The checksum of the newest header.
    crc: u32,
    /// The batches from `first_seq` on.
    batches: VecDeque<Batch>,
    first_seq: u64,
    /// All batches up to this sequence number have taken effect in memory.
    applied: u64,
    /// All batches up to this sequence number are durable.
    flushed: u64,
    /// Batch writes in flight.
    in_flight: usize,
    /// All batches up to this sequence number are in the flushed index, so a mount need not read them from
    /// the ring.
    indexed: u64,
    /// Total pages of the batches that are not indexed.
    unindexed: u64,
    /// The number of large-write entries in unflushed batches.
    unflushed_large_writes: u32,
}

impl Journal {
    /// Creates an empty journal whose first batch will be `first_seq` at position `tail`. `crc` is the
    /// checksum of the preceding header.
    pub fn new(layout: Layout, tail: u64, first_seq: u64, crc: u32) -> Journal {
        Journal {
            layout,
            tail,
            head: tail,
            next_seq: first_seq,
            crc,
            batches: VecDeque::new(),
            first_seq,
            applied: first_seq - 1,
            flushed: first_seq - 1,
            in_flight: 0,
            indexed: first_seq - 1,
            unindexed: 0,
            unflushed_large_writes: 0,
        }
    }
    /// Returns the size of the ring in pages.
    pub fn capacity(&self) -> u64 {
        self.layout.journal_pages
    }
    /// Returns the sequence number of the next batch.
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }
    /// Returns the newest batch that has taken effect in memory.
    pub fn applied(&self) -> u64 {
        self.applied
    }
    /// Returns the newest durable batch.
    pub fn flushed(&self) -> u64 {
        self.flushed
    }
    /// Returns the checksum of the newest header.
    pub fn crc(&self) -> u32 {
        self.crc
    }
    /// Returns the number of large-write entries in unflushed batches.
    pub fn unflushed_large_writes(&self) -> u32 {
        self.unflushed_large_writes
    }
    /// Returns true if another batch write may be in flight.
    pub fn can_write(&self) -> bool {
        self.in_flight < MAX_BATCHES_IN_FLIGHT
    }
    /// Returns the maximum for `unindexed` that keeps a mount within [`REPLAY_PAGES`].
    fn unindexed_limit(&self) -> u64 {
        let layout = &self.layout;
        // A mount reads one index chunk beyond the last valid one, and its last read of the ring may
        // overshoot.
        let overshoot = u64::from(layout.chunk_pages)
            + crate::recovery::chain::MAX_RING_READ_PAGES
            + u64::from(layout.batch_pages);
        REPLAY_PAGES - layout.index_pages - overshoot
    }
    /// Returns true if the unindexed batches are close to their limit. Relief takes up to two flushes: one
    /// for the batches and one for their index chunk.
    pub fn index_lags(&self) -> bool {
        self.unindexed * 8 > self.unindexed_limit() * 7
    }
    /// Asserts that the positions are in order, and that the amount a mount would read is counted correctly
    /// and is within its limit.
    pub fn check(&self) {
        assert!(self.tail <= self.head && self.used() <= self.capacity(), "the ring has overflowed");
        assert!(
            self.flushed <= self.applied && self.applied < self.next_seq,
            "expected flushed <= applied < next"
        );
        let listed = |i: usize| self.first_seq + i as u64 <= self.indexed;
        let sum: u64 =
            self.batches.iter().enumerate().filter(|(i, _)| !listed(*i)).map(|(_, batch)| batch.pages).sum();
        assert_eq!(self.unindexed, sum, "the unindexed pages are miscounted");
        assert!(self.unindexed <= self.unindexed_limit(), "a mount would read too much");
        assert!(self.indexed <= self.flushed, "the index lists an unflushed batch");
    }
    /// Returns true if more than three quarters of the ring are in use.
    pub fn is_nearly_full(&self) -> bool {
        self.used() * 4 > self.capacity() * 3
    }
    /// Returns true if a checkpoint should free room now.
    pub fn is_under_pressure(&self) -> bool {
        // Both thresholds are high enough that the index's normal lag of two flushes does not count as
        // pressure, and low enough that the longest batches cannot fill a short ring first.
        self.is_nearly_full() || self.index_lags()
    }
    /// Returns the number of pages between tail and head.
    pub fn used(&self) -> u64 {
        self.head - self.tail
    }
    /// Returns the position for a new batch of `pages` pages. Returns `None` if the ring is full or a mount
    /// would have to read too much.
    pub fn next_position(&self, pages: u64) -> Option<u64> {
        let start = self.layout.batch_start(self.head);
        let fits = start + pages <= self.tail + self.capacity();
        (fits && self.unindexed + pages <= self.unindexed_limit()).then_some(start)
    }
    /// Appends a batch, which is in flight until [`Journal::on_written`], and returns its sequence number.
    pub fn push(&mut self, batch: Batch) -> u64 {
        let seq = self.next_seq;
        self.head = batch.position + batch.pages;
        self.crc = batch.crc;
        self.unflushed_large_writes += batch.large_writes;
        self.next_seq += 1;
        self.in_flight += 1;
        self.unindexed += batch.pages;
        self.batches.push_back(batch);
        seq
    }
    /// Records the completion of a batch's write.
    pub fn on_written(&mut self, seq: u64) {
        self.in_flight -= 1;
        self.get_mut(seq).written = true;
    }

    /// Marks the first unapplied batch as applied and returns it, if its write has completed.
    pub fn apply_next(&mut self) -> Option<(u64, &mut Batch)> {
        self.get(self.applied + 1).filter(|batch| batch.written)?;
        self.applied += 1;
        Some((self.applied, self.get_mut(self.applied)))
    }

    /// Records that the flushed index lists all batches up to `upto`.
    pub fn index_to(&mut self, upto: u64) {
        while self.indexed < upto {
            self.indexed += 1;
            self.unindexed -= self.get(self.indexed).map_or(0, |batch| batch.pages);
        }
    }
    pub fn get(&self, seq: u64) -> Option<&Batch> {
        seq.checked_sub(self.first_seq).and_then(|i| self.batches.get(usize::try_from(i).ok()?))
    }
    pub fn get_mut(&mut self, seq: u64) -> &mut Batch {
        let at = usize::try_from(seq - self.first_seq).expect("the batch is in the ring");
        &mut self.batches[at]
    }
    /// Returns the sequence number of the oldest batch in the ring.
    pub fn first_seq(&self) -> u64 {
        self.first_seq
    }
    /// Records that a block of batch `seq` entered the overlay, replacing a block of batch `old` if given.
    pub fn block_added(&mut self, seq: u64, old: Option<u64>) {
        self.get_mut(seq).live += 1;
        if let Some(old) = old {
            self.block_superseded(old, seq);
        }
    }
    /// Records that batch `by` superseded a block of batch `old`.
    pub fn block_superseded(&mut self, old: u64, by: u64) {
        self.get_mut(old).live -= 1;
        let batch = self.get_mut(by);
        batch.oldest_superseded = batch.oldest_superseded.min(old);
    }
    /// Records that a block of batch `seq` is durable in the data zone and has left the overlay.
    pub fn block_committed(&mut self, seq: u64) {
        self.get_mut(seq).live -= 1;
    }
    /// Returns the oldest batch that the tail must not pass. `pinned_by_pages` is the oldest batch whose
    /// effect is missing from the flushed metadata pages.
    pub fn oldest_needed(&self, pinned_by_pages: u64) -> u64 {
        let unflushed = self.flushed + 1;
        let superseded =
            (unflushed..self.next_seq).filter_map(|s| self.get(s)).map(|batch| batch.oldest_superseded).min();
        let limit = unflushed.min(pinned_by_pages).min(superseded.unwrap_or(u64::MAX));
        let needed = |batch: &Batch| batch.live > 0 || batch.readers > 0;
        (self.first_seq..limit).find(|s| self.get(*s).is_some_and(needed)).unwrap_or(limit)
    }
    /// Returns the position and preceding checksum for a tail at batch `seq`. `prev` is the checksum that
    /// precedes the current tail.
    pub fn tail_at(&self, seq: u64, prev: u32) -> (u64, u32) {
        let crc =
            if seq == self.first_seq { prev } else { self.get(seq - 1).map_or(self.crc, |batch| batch.crc) };
        (self.get(seq).map_or(self.head, |batch| batch.position), crc)
    }
    /// Forgets the batches before `seq`, after a superblock with the new tail has been flushed.
    pub fn advance_tail(&mut self, seq: u64, tail: u64) {
        while self.first_seq < seq {
            let batch = self.batches.pop_front().expect("the tail lies within the ring");
            if self.first_seq > self.indexed {
                self.unindexed -= batch.pages;
                self.indexed = self.first_seq;
            }
            assert_eq!(batch.live, 0, "the tail passed batch {} before its writeback", self.first_seq);
            assert_eq!(batch.readers, 0, "the tail passed batch {} during a read", self.first_seq);
            self.first_seq += 1;
        }
        assert!(self.tail <= tail && tail <= self.head, "the new tail is outside the ring");
        self.tail = tail;
    }
    /// Records that all batches up to `upto` are durable.
    pub fn flush_to(&mut self, upto: u64) {
        while self.flushed < upto {
            self.flushed += 1;
            self.unflushed_large_writes -= self.get(self.flushed).map_or(0, |batch| batch.large_writes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unindexed_batches_are_limited_even_if_the_ring_has_room() {
        // The largest ring has the largest index, which leaves the smallest budget for unindexed batches.
        let layout = Layout::plan(1 << 40, None).unwrap();
        assert_eq!(layout.journal_pages * BLOCK as u64, proto::limits::JOURNAL_MAX);
        let mut journal = Journal::new(layout, 0, 1, 0);
        while let Some(position) = journal.next_position(128) {
            journal.push(Batch::new(position, 128, 1, 0));
        }
        let listed = journal.next_seq / 2;
        assert!(
            journal.used() <= journal.unindexed_limit()
                && journal.is_under_pressure()
                && journal.index_lags()
        );
        assert!(journal.used() > journal.unindexed_limit() - 256 && journal.unindexed_limit() > 40_000);
        (journal.applied, journal.flushed) = (journal.next_seq - 1, journal.next_seq - 1);
        journal.index_to(listed);
        journal.check();
        assert!(
            journal.next_position(128).is_some() && !journal.is_under_pressure(),
            "indexing makes room without moving the tail"
        );
        journal.advance_tail(listed / 2, journal.get(listed / 2).unwrap().position);
        journal.check();
        journal.advance_tail(listed + 9, journal.get(listed + 9).unwrap().position);
        journal.check();
    }
}
