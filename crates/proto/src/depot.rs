//! Passes free buffers between the pools of different threads.
//!
//! A buffer that one shard fills and another drops would drain the first one's pool, which then has to allocate for
//! each request. Threads therefore keep a shared *depot* stocked from their surplus, and refill an empty pool from it.
//! They take its lock once for a batch of buffers, and not at all while their own pools suffice.

#![expect(clippy::disallowed_types, reason = "a depot holds only free memory, and no state")]

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

/// The most buffers that move at once.
pub(crate) const BATCH: usize = 32;
/// The batches in a full depot. They cover the burst of a guest with a deep queue.
const BATCHES: usize = 8;

thread_local! {
    static IS_MEMBER: Cell<bool> = const { Cell::new(false) };
}

/// Makes the pools of the current thread exchange free buffers with those of the other threads that have called this.
pub fn join() {
    IS_MEMBER.set(true);
}

/// The shared free buffers of one kind.
pub(crate) struct Depot<B> {
    buffers: Mutex<Vec<B>>,
    /// A copy of their number, which can be read without the lock.
    len: AtomicUsize,
    /// The number of batches that threads have taken.
    refills: AtomicUsize,
}

impl<B> Depot<B> {
    pub const fn new() -> Depot<B> {
        Depot { buffers: Mutex::new(Vec::new()), len: AtomicUsize::new(0), refills: AtomicUsize::new(0) }
    }

    /// Moves up to `batch` buffers to `own` if that is empty. Returns their number.
    pub fn refill(&self, own: &mut Vec<B>, batch: usize) -> usize {
        if !own.is_empty() || !IS_MEMBER.get() || self.len.load(Relaxed) == 0 {
            return 0;
        }
        self.change(|buffers| own.extend(buffers.drain(buffers.len().saturating_sub(batch)..)));
        self.refills.fetch_add(1, Relaxed);
        own.len()
    }

    /// Takes `batch` buffers from `own` if that has twice as many, and the depot is not full. Returns their number.
    pub fn restock(&self, own: &mut Vec<B>, batch: usize) -> usize {
        if own.len() < 2 * batch || !IS_MEMBER.get() || self.len.load(Relaxed) >= BATCHES * batch {
            return 0;
        }
        self.change(|buffers| buffers.extend(own.drain(own.len() - batch..)));
        batch
    }

    /// Frees the buffers if no thread has taken any since the previous call with the same `seen_refills`.
    pub fn clear_if_unused(&self, seen_refills: &mut usize) {
        let refills = self.refills.load(Relaxed);
        if std::mem::replace(seen_refills, refills) == refills {
            self.change(Vec::clear);
        }
    }

    #[cold]
    fn change(&self, action: impl FnOnce(&mut Vec<B>)) {
        let mut buffers = self.buffers.lock().unwrap_or_else(PoisonError::into_inner);
        action(&mut buffers);
        self.len.store(buffers.len(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_that_flow_one_way_are_reused() {
        join();
        let depot = Depot::new();
        let [mut producer, mut consumer] = [Vec::new(), Vec::new()];
        let mut allocated = 0;
        for _ in 0..10_000 {
            depot.refill(&mut producer, BATCH);
            allocated += usize::from(producer.is_empty());
            consumer.push(producer.pop().unwrap_or(0_u8));
            depot.restock(&mut consumer, BATCH);
        }
        assert_eq!(allocated, 2 * BATCH);
    }

    #[test]
    fn a_depot_keeps_its_buffers_only_while_threads_take_them() {
        join();
        let depot = Depot::new();
        let mut surplus = vec![0_u8; 3 * BATCH];
        while depot.restock(&mut surplus, BATCH) > 0 {}
        depot.refill(&mut Vec::new(), BATCH);
        let mut seen_refills = 0;
        for kept in [BATCH, 0] {
            depot.clear_if_unused(&mut seen_refills);
            assert_eq!(depot.len.load(Relaxed), kept);
        }
    }
}
