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
use crate::space::table::Px;
use crate::write::op::Op;
use proto::limits::{BLOCK, REPLAY_MAX};
use std::collections::VecDeque;

/// Maximum pages of index and ring that a mount reads.
pub const REPLAY_PAGES: u64 = REPLAY_MAX / BLOCK as u64;
/// Maximum journal writes in flight. A higher limit would produce smaller batches.
pub const IN_FLIGHT: usize = 2;

/// A batch in the ring.
pub struct Batch {
    /// The position of the header, in pages since the format.
    pub position: u64,
    /// Length in pages, including the header.
    pub pages: u64,
    /// Length of the header in pages.
    pub header: u64,
    /// The checksum of the header.
    pub crc: u32,
    /// The number of overlay blocks whose newest copy is in this batch.
    pub live: u32,
    /// The oldest batch with a block that this batch supersedes. It must stay until this batch is flushed.
    pub hold: u64,
    /// The physical extents that the batch's blocks belong in.
    pub homes: Vec<Px>,
    /// The batch's operations, until it is applied.
    pub ops: Vec<Op>,
    /// The write stamp of the batch, once its write has completed.
    pub stamp: Option<u64>,
    /// The number of large-write entries.
    pub larges: u32,
    /// Block reads in flight from this batch. The tail must not pass it while there are any.
    pub readers: u32,
}
impl Batch {
    /// Creates a batch without operations or live blocks.
    #[must_use]
    pub fn new(position: u64, pages: u64, header: u64, crc: u32) -> Batch {
        Batch {
            position,
            pages,
            header,
            crc,
            live: 0,
            hold: u64::MAX,
            homes: Vec::new(),
            ops: Vec::new(),
            stamp: None,
            larges: 0,
            readers: 0,
        }
    }
}

/// The in-memory state of the journal ring. Positions count pages since the format and never wrap.
pub struct Journal {
    layout: Layout,
    /// The tail in the flushed superblock. The ring before it may be overwritten.
    pub tail: u64,
    /// The position after the newest batch.
    pub head: u64,
    /// The sequence number of the next batch.
    pub next_seq: u64,
    /// The checksum of the newest header.
    pub crc: u32,
    /// The batches from `first_seq` on.
    batches: VecDeque<Batch>,
    first_seq: u64,
    /// All batches up to this sequence number have taken effect in memory.
    pub applied: u64,
    /// All batches up to this sequence number are durable.
    pub flushed: u64,
    /// Batch writes in flight.
    pub in_flight: usize,
    /// All batches up to this sequence number are in the flushed index, so a mount need not read them from
    /// the ring.
    indexed: u64,
    /// Total pages of the batches that are not indexed.
    unindexed: u64,
    /// The number of large-write entries in unflushed batches.
    pub unflushed_larges: u32,
}

impl Journal {
    /// Creates an empty journal whose first batch will be `first_seq` at position `tail`. `crc` is the
    /// checksum of the preceding header.
    #[must_use]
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
            unflushed_larges: 0,
        }
    }
    /// Returns the size of the ring in pages.
    #[must_use]
    pub fn window(&self) -> u64 {
        self.layout.journal_pages
    }
    /// Returns the maximum for `unindexed` that keeps a mount within [`REPLAY_PAGES`].
    fn limit(&self) -> u64 {
        let l = &self.layout;
        // A mount reads one index chunk beyond the last valid one, and its last read of the ring may
        // overshoot.
        let too_far = u64::from(l.chunk_pages) + crate::recovery::chain::CHUNK + u64::from(l.batch_pages);
        REPLAY_PAGES - l.index_pages - too_far
    }
    /// Returns true if the unindexed batches are close to their limit. Relief takes up to two flushes: one
    /// for the batches and one for their index chunk.
    #[must_use]
    pub fn lags(&self) -> bool {
        self.unindexed * 8 > self.limit() * 7
    }
    /// Asserts that the amount a mount would read is counted correctly and is within its limit.
    pub fn check_replay(&self) {
        let listed = |i: usize| self.first_seq + i as u64 <= self.indexed;
        let sum: u64 =
            self.batches.iter().enumerate().filter(|(i, _)| !listed(*i)).map(|(_, b)| b.pages).sum();
        assert_eq!(self.unindexed, sum, "pages that recovery would read in the ring");
        assert!(self.unindexed <= self.limit(), "recovery reads no more than it may");
        assert!(self.indexed <= self.flushed, "what is not flushed is not in the index");
    }
    /// Returns true if more than three quarters of the ring are in use.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.used() * 4 > self.window() * 3
    }
    /// Returns true if a checkpoint should free room now.
    #[must_use]
    pub fn is_pressed(&self) -> bool {
        // Both thresholds are high enough that the index's normal lag of two flushes does not count as
        // pressure, and low enough that the longest batches cannot fill a short ring first.
        self.is_nearly_full() || self.lags()
    }
    /// Returns the number of pages between tail and head.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.head - self.tail
    }
    /// Returns the position for a new batch of `pages` pages. Returns `None` if the ring is full or a mount
    /// would have to read too much.
    #[must_use]
    pub fn room(&self, pages: u64) -> Option<u64> {
        let start = self.layout.batch_start(self.head);
        let fits = start + pages <= self.tail + self.window();
        (fits && self.unindexed + pages <= self.limit()).then_some(start)
    }
    /// Appends a batch and returns its sequence number.
    pub fn push(&mut self, batch: Batch) -> u64 {
        let seq = self.next_seq;
        self.head = batch.position + batch.pages;
        self.crc = batch.crc;
        self.unflushed_larges += batch.larges;
        self.next_seq += 1;
        self.unindexed += batch.pages;
        self.batches.push_back(batch);
        seq
    }
    /// Records that the flushed index lists all batches up to `upto`.
    pub fn index_to(&mut self, upto: u64) {
        while self.indexed < upto {
            self.indexed += 1;
            self.unindexed -= self.get(self.indexed).map_or(0, |b| b.pages);
        }
    }
    #[must_use]
    pub fn get(&self, seq: u64) -> Option<&Batch> {
        seq.checked_sub(self.first_seq).and_then(|i| self.batches.get(usize::try_from(i).ok()?))
    }
    pub fn get_mut(&mut self, seq: u64) -> &mut Batch {
        let at = usize::try_from(seq - self.first_seq).expect("a batch of the ring");
        &mut self.batches[at]
    }
    /// Returns the sequence number of the oldest batch in the ring.
    #[must_use]
    pub fn first_seq(&self) -> u64 {
        self.first_seq
    }
    /// Records that a block of batch `seq` entered the overlay, replacing a block of batch `old` if given.
    pub fn block_in(&mut self, seq: u64, old: Option<u64>) {
        self.get_mut(seq).live += 1;
        if let Some(old) = old {
            self.block_superseded(old, seq);
        }
    }
    /// Records that batch `by` superseded a block of batch `old`.
    pub fn block_superseded(&mut self, old: u64, by: u64) {
        self.get_mut(old).live -= 1;
        let b = self.get_mut(by);
        b.hold = b.hold.min(old);
    }
    /// Records that a block of batch `seq` is durable in the data zone and has left the overlay.
    pub fn block_out(&mut self, seq: u64) {
        self.get_mut(seq).live -= 1;
    }
    /// Returns the oldest batch that the tail must not pass. `pinned_by_pages` is the oldest batch whose
    /// effect is missing from the flushed metadata pages.
    #[must_use]
    pub fn keep_from(&self, pages: u64) -> u64 {
        let unflushed = self.flushed + 1;
        let held = (unflushed..self.next_seq).filter_map(|s| self.get(s)).map(|b| b.hold).min();
        let limit = unflushed.min(pages).min(held.unwrap_or(u64::MAX));
        let needed = |b: &Batch| b.live > 0 || b.readers > 0;
        (self.first_seq..limit).find(|s| self.get(*s).is_some_and(needed)).unwrap_or(limit)
    }
    /// Returns the position and preceding checksum for a tail at batch `seq`. `prev` is the checksum that
    /// precedes the current tail.
    #[must_use]
    pub fn tail_at(&self, seq: u64, prev: u32) -> (u64, u32) {
        let crc = if seq == self.first_seq { prev } else { self.get(seq - 1).map_or(self.crc, |b| b.crc) };
        (self.get(seq).map_or(self.head, |b| b.position), crc)
    }
    /// Forgets the batches before `seq`, after a superblock with the new tail has been flushed.
    pub fn pass(&mut self, seq: u64, tail: u64) {
        while self.first_seq < seq {
            let b = self.batches.pop_front().expect("the tail lies within the ring");
            if self.first_seq > self.indexed {
                self.unindexed -= b.pages;
                self.indexed = self.first_seq;
            }
            assert_eq!(b.live, 0, "batch {} is passed while blocks are not home", self.first_seq);
            assert_eq!(b.readers, 0, "batch {} is passed while it is read", self.first_seq);
            self.first_seq += 1;
        }
        assert!(self.tail <= tail && tail <= self.head, "the tail moves forward within the ring");
        self.tail = tail;
    }
    /// Records that all batches up to `upto` are durable.
    pub fn flush_to(&mut self, upto: u64) {
        while self.flushed < upto {
            self.flushed += 1;
            self.unflushed_larges -= self.get(self.flushed).map_or(0, |b| b.larges);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_index_does_not_list_is_bounded_whatever_room_the_ring_has() {
        // The largest ring has the largest index, which leaves the smallest budget for unindexed batches.
        let layout = Layout::plan(1 << 40, None).unwrap();
        assert_eq!(layout.journal_pages * BLOCK as u64, proto::limits::JOURNAL_MAX);
        let mut j = Journal::new(layout, 0, 1, 0);
        while let Some(position) = j.room(128) {
            j.push(Batch::new(position, 128, 1, 0));
        }
        let listed = j.next_seq / 2;
        assert!(j.used() <= j.limit() && j.is_pressed() && j.lags());
        assert!(j.used() > j.limit() - 256 && j.limit() > 40_000);
        (j.applied, j.flushed) = (j.next_seq - 1, j.next_seq - 1);
        j.index_to(listed);
        j.check_replay();
        assert!(j.room(128).is_some() && !j.is_pressed(), "the ring is longer than that");
        j.pass(listed / 2, j.get(listed / 2).unwrap().position);
        j.check_replay();
        j.pass(listed + 9, j.get(listed + 9).unwrap().position);
        j.check_replay();
    }
}
