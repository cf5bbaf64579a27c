//! A lock on block ranges, which orders overlapping operations.
//!
//! Replicas may apply concurrent writes in different orders, so overlapping writes must never be in flight
//! together. Whatever writes or compares the replicas therefore takes an exclusive lock. There is one queue
//! for each extent (64 KiB) in use. An operation queues on all its extents at once, and each queue is in
//! order of arrival, so operations cannot deadlock. Entries in one queue conflict only if they have a block
//! in common.
//!
//! A read waits for the exclusive locks ahead of it, but holds nothing once it runs. Instead, its completion
//! waits for the [holders](RangeLock::holders) at the time its data arrives.
//!
//! A write's lock can pass to its request, which may still be waiting for other pieces or for a flush. The
//! blocks can then be read, but not written. If the session ends before the request completes, the next
//! session repeats the whole request, which would undo any newer write acknowledged in between.

use super::split::{ChunkRange, split_at_multiples};
use crate::index::OpId;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::{BlockRange, ChunkIndex, Map, Ticket};

/// The owner of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Locker {
    Op(OpId),
    /// A request that has taken over the lock of one of its writes.
    Request(Ticket),
}

/// A locker's place in the queue of one extent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    locker: Locker,
    /// A bit for each block of the extent.
    blocks: u16,
    exclusive: bool,
    granted: bool,
}

impl Entry {
    /// Whether later writes of these blocks must wait for this entry.
    fn blocks_writes(&self) -> bool {
        self.exclusive
    }

    /// Whether later reads must wait. Blocks that a request holds are on all replicas, and can be read.
    fn blocks_reads(&self) -> bool {
        self.exclusive && matches!(self.locker, Locker::Op(_))
    }
}

/// Grants every entry that no earlier entry blocks. A granted read leaves the queue.
fn grant(queue: &mut Vec<Entry>, granted: &mut Vec<OpId>) {
    // The blocks that the entries so far keep from being written, and from being read.
    let mut unwritable = 0;
    let mut unreadable = 0;
    queue.retain_mut(|entry| {
        let blocked = if entry.exclusive { unwritable } else { unreadable };
        let free = entry.blocks & blocked == 0;
        if let Locker::Op(op) = entry.locker
            && !entry.granted
            && free
        {
            granted.push(op);
            entry.granted = true;
            if !entry.exclusive {
                return false;
            }
        }

        // An entry that still waits blocks later ones too, or they would overtake it.
        if entry.blocks_writes() {
            unwritable |= entry.blocks;
        }
        if entry.blocks_reads() {
            unreadable |= entry.blocks;
        }
        true
    });
}

/// The queues of all locked extents.
#[derive(Clone, Default, Debug)]
pub(crate) struct RangeLock {
    extents: Map<(ChunkIndex, u32), Vec<Entry>>,
    /// Empty queues, kept to avoid an allocation per write.
    spare: Vec<Vec<Entry>>,
}

/// The extents that a range touches, each with the mask of its blocks.
fn extents(chunk: ChunkIndex, range: BlockRange) -> impl Iterator<Item = ((ChunkIndex, u32), u16)> {
    split_at_multiples(range, BLOCKS_PER_EXTENT).map(move |part| {
        let blocks = u16::MAX >> (BLOCKS_PER_EXTENT - part.count) << (part.first % BLOCKS_PER_EXTENT);
        ((chunk, part.extent()), blocks)
    })
}

impl RangeLock {
    pub fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    pub fn clear(&mut self) {
        self.extents.clear();
    }

    fn queue(&self, extent: (ChunkIndex, u32)) -> &[Entry] {
        self.extents.get(&extent).map_or(&[], Vec::as_slice)
    }

    /// Queues an operation on a range. Returns the number of extents on which it must wait. Later calls
    /// report the operation in `granted` once for each of them.
    pub fn lock(&mut self, op: OpId, chunk: ChunkIndex, range: BlockRange, exclusive: bool) -> u32 {
        // A block status request covers thousands of extents.
        if !exclusive && self.is_empty() {
            return 0;
        }

        let mut waits = 0;
        for (key, blocks) in extents(chunk, range) {
            let conflicts = |entry: &Entry| {
                let is_blocking = if exclusive { entry.blocks_writes() } else { entry.blocks_reads() };
                is_blocking && entry.blocks & blocks != 0
            };
            let granted = !self.queue(key).iter().any(conflicts);
            waits += u32::from(!granted);

            // A read that can start holds nothing.
            if exclusive || !granted {
                let spare = &mut self.spare;
                let queue = self.extents.entry(key).or_insert_with(|| spare.pop().unwrap_or_default());
                queue.push(Entry { locker: Locker::Op(op), blocks, exclusive, granted });
            }
        }
        waits
    }

    /// Releases an exclusive lock. Appends an operation to `granted` for each extent on which it no longer
    /// waits.
    pub fn unlock(&mut self, locker: Locker, chunk: ChunkIndex, range: BlockRange, granted: &mut Vec<OpId>) {
        for (key, _) in extents(chunk, range) {
            let Some(queue) = self.extents.get_mut(&key) else { continue };
            queue.retain(|entry| entry.locker != locker);
            grant(queue, granted);
            if queue.is_empty() {
                let queue = self.extents.remove(&key).expect("the queue was found above");
                self.spare.push(queue);
            }
        }
    }

    /// Passes the lock of a write that has ended to its request.
    pub fn pass_on(&mut self, op: OpId, ticket: Ticket, (chunk, range): ChunkRange, granted: &mut Vec<OpId>) {
        for (key, _) in extents(chunk, range) {
            let Some(queue) = self.extents.get_mut(&key) else { continue };
            for entry in queue.iter_mut().filter(|entry| entry.locker == Locker::Op(op)) {
                entry.locker = Locker::Request(ticket);
            }
            grant(queue, granted);
        }
    }

    /// Appends the operations that hold an exclusive lock on any of these blocks, each once.
    pub fn holders(&self, chunk: ChunkIndex, range: BlockRange, out: &mut Vec<OpId>) {
        if self.is_empty() {
            return;
        }
        for (key, blocks) in extents(chunk, range) {
            for entry in self.queue(key) {
                let holds = entry.exclusive && entry.granted && entry.blocks & blocks != 0;
                if holds
                    && let Locker::Op(op) = entry.locker
                    && !out.contains(&op)
                {
                    out.push(op);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::Key;

    const CHUNK: ChunkIndex = ChunkIndex(0);

    fn op(number: usize) -> OpId {
        OpId::new(number)
    }

    /// Unlocks a range and returns the operations that are granted an extent.
    fn unlock(locks: &mut RangeLock, locker: Locker, range: BlockRange) -> Vec<OpId> {
        let mut granted = vec![];
        locks.unlock(locker, CHUNK, range, &mut granted);
        granted
    }

    #[test]
    fn overlapping_writes_wait_in_order_of_arrival() {
        let mut locks = RangeLock::default();
        let range = BlockRange::new(3, 2);
        assert_eq!(locks.lock(op(1), CHUNK, range, true), 0);
        assert_eq!(locks.lock(op(2), CHUNK, BlockRange::new(4, 1), true), 1);
        assert_eq!(locks.lock(op(3), CHUNK, BlockRange::new(4, 2), true), 1);
        assert_eq!(locks.lock(op(4), CHUNK, BlockRange::new(6, 1), true), 0, "another block of the extent");
        assert_eq!(locks.lock(op(5), ChunkIndex(1), range, true), 0, "another chunk");
        assert_eq!(unlock(&mut locks, Locker::Op(op(1)), range), [op(2)]);
        assert_eq!(unlock(&mut locks, Locker::Op(op(2)), BlockRange::new(4, 1)), [op(3)]);
    }

    #[test]
    fn reads_wait_for_writes_and_block_nothing() {
        let mut locks = RangeLock::default();
        let range = BlockRange::new(0, 1);
        assert_eq!(locks.lock(op(1), CHUNK, range, false), 0);
        assert!(locks.is_empty());
        assert_eq!(locks.lock(op(2), CHUNK, range, true), 0);
        assert_eq!(locks.lock(op(3), CHUNK, range, false), 1);
        assert_eq!(locks.lock(op(4), CHUNK, range, true), 1);
        let granted = unlock(&mut locks, Locker::Op(op(2)), range);
        assert_eq!(granted, [op(3), op(4)], "the read and the next write start together");
        let mut holders = vec![];
        locks.holders(CHUNK, range, &mut holders);
        assert_eq!(holders, [op(4)]);
        assert!(unlock(&mut locks, Locker::Op(op(4)), range).is_empty());
        assert!(locks.is_empty());
    }

    #[test]
    fn blocks_held_by_a_request_can_be_read_but_not_written() {
        let mut locks = RangeLock::default();
        let range = BlockRange::new(3, 2);
        assert_eq!(locks.lock(op(1), CHUNK, range, true), 0);
        assert_eq!(locks.lock(op(2), CHUNK, range, false), 1);
        assert_eq!(locks.lock(op(3), CHUNK, range, true), 1);
        assert_eq!(locks.lock(op(4), CHUNK, range, false), 1);
        let mut granted = vec![];
        locks.pass_on(op(1), Ticket(7), (CHUNK, range), &mut granted);
        assert_eq!(granted, [op(2)], "the second read is behind a waiting write");
        assert_eq!(locks.lock(op(5), CHUNK, BlockRange::new(5, 1), false), 0);
        let mut holders = vec![];
        locks.holders(CHUNK, range, &mut holders);
        assert!(holders.is_empty(), "a read does not wait for a request's lock");
        assert_eq!(unlock(&mut locks, Locker::Request(Ticket(7)), range), [op(3)]);
        assert_eq!(unlock(&mut locks, Locker::Op(op(3)), range), [op(4)]);
        assert!(locks.is_empty());
    }

    #[test]
    fn a_range_of_extents_waits_for_each_of_them() {
        let mut locks = RangeLock::default();
        let low = BlockRange::new(15, 1);
        let high = BlockRange::new(33, 1);
        assert_eq!(locks.lock(op(1), CHUNK, low, true), 0);
        assert_eq!(locks.lock(op(2), CHUNK, high, true), 0);
        let wide = BlockRange::new(8, 40);
        assert_eq!(locks.lock(op(3), CHUNK, wide, true), 2);
        let waits = locks.lock(op(4), CHUNK, BlockRange::new(20, 1), true);
        assert_eq!(waits, 1, "waits for the wide range, which came first");
        assert_eq!(unlock(&mut locks, Locker::Op(op(1)), low), [op(3)]);
        assert_eq!(unlock(&mut locks, Locker::Op(op(2)), high), [op(3)]);
        assert_eq!(unlock(&mut locks, Locker::Op(op(3)), wide), [op(4)]);
    }
}
