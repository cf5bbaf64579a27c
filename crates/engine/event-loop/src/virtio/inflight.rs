//! Records the requests in flight in memory that the hypervisor keeps, so that they survive a crash of the device.
//!
//! A queue identifies a request by its *head*, the index of its first descriptor. It calls [`Tracker::begin`] when it
//! takes a request, and *publishes* a finished one in the guest's used ring. After a restart, [`Tracker::recover`]
//! returns the rest.
//!
//! Requests complete out of order, so the used ring alone does not show which of them are unfinished. The layout is that
//! of "Inflight I/O tracking" in QEMU's vhost-user specification, with batches of one request. A later version of
//! blockd takes over the region during an upgrade, so the layout must not change.

use crate::shared_memory::{Guard, Mapping};
use std::fs::File;
use std::io;
use std::sync::atomic::Ordering;
use vm_memory::{AtomicAccess, Bytes, VolatileMemory};

// Byte offsets in the header of a queue's part. All but the first field are 16 bits wide.
const VERSION: usize = 8;
const DESCRIPTOR_COUNT: usize = 10;
const LAST_COMPLETED: usize = 12;
const USED_INDEX: usize = 14;
const HEADER_BYTES: usize = 16;
// Byte offsets in the entry of a descriptor: an 8-bit flag, and a 64-bit sequence number.
const IN_FLIGHT: usize = 0;
const SEQUENCE: usize = 8;
const ENTRY_BYTES: usize = 16;
const QUEUE_ALIGNMENT: usize = 64;

/// The shared region of one device.
#[derive(Clone)]
pub struct Inflight {
    mapping: Mapping,
    queues: u16,
    queue_size: u16,
}

fn queue_bytes(queue_size: u16) -> usize {
    (HEADER_BYTES + usize::from(queue_size) * ENTRY_BYTES).next_multiple_of(QUEUE_ALIGNMENT)
}

impl Inflight {
    /// Returns the size in bytes of the region for `queues` queues of `queue_size` descriptors. A new region is zeroed.
    #[must_use]
    pub fn bytes(queues: u16, queue_size: u16) -> u64 {
        u64::from(queues) * queue_bytes(queue_size) as u64
    }

    /// Maps the region at byte `offset` of `file`.
    ///
    /// # Errors
    /// Fails if the file is too small, or cannot be mapped.
    pub fn map(file: File, offset: u64, queues: u16, queue_size: u16) -> io::Result<Inflight> {
        let mapping = Mapping::new(file, offset, Inflight::bytes(queues, queue_size))?;
        Ok(Inflight { mapping, queues, queue_size })
    }

    /// Returns the part for the queue `index`, unless that queue or its `size` is beyond the region.
    pub(crate) fn tracker(&self, guard: &Guard, index: u16, size: u16) -> Option<Tracker> {
        if index >= self.queues || size > self.queue_size {
            return None;
        }
        let start = usize::from(index) * queue_bytes(self.queue_size);
        Some(Tracker { mapping: self.mapping.clone(), guard: guard.clone(), start, size, sequence: 0 })
    }
}

/// The part of the region for one queue. Each head that is passed to it must be less than the queue's size.
pub(crate) struct Tracker {
    mapping: Mapping,
    /// After a fault, stores are skipped and loads return 0. The queue stops at its next access to guest memory.
    guard: Guard,
    start: usize,
    size: u16,
    sequence: u64,
}

fn entry(head: u16) -> usize {
    HEADER_BYTES + usize::from(head) * ENTRY_BYTES
}

impl Tracker {
    fn store<T: AtomicAccess>(&self, offset: usize, value: T) {
        self.guard.access(std::slice::from_ref(&self.mapping), || {
            let stored =
                self.mapping.region.as_volatile_slice().store(value, self.start + offset, Ordering::Release);
            stored.expect("the region covers the queue");
        });
    }

    fn load<T: AtomicAccess + Default>(&self, offset: usize) -> T {
        let load =
            || self.mapping.region.as_volatile_slice().load::<T>(self.start + offset, Ordering::Acquire);
        let loaded = self.guard.access(std::slice::from_ref(&self.mapping), load);
        loaded.map_or_else(T::default, |value| value.expect("the region covers the queue"))
    }

    /// Returns the heads that an earlier process left unfinished, oldest first. `used_index` is that of the ring.
    pub fn recover(&mut self, used_index: u16) -> Vec<u16> {
        let last: u16 = self.load(LAST_COMPLETED);
        // The process died after it had published a request and before it had cleared the flag.
        if self.load::<u16>(USED_INDEX) != used_index && last < self.size {
            self.store(entry(last) + IN_FLIGHT, 0_u8);
        }
        self.store(USED_INDEX, used_index);
        self.store(DESCRIPTOR_COUNT, self.size);
        self.store(VERSION, 1_u16);

        // The sequence numbers restore the order in which the requests were taken.
        let heads = (0..self.size).filter(|head| self.load::<u8>(entry(*head) + IN_FLIGHT) != 0);
        let mut unfinished =
            Vec::from_iter(heads.map(|head| (self.load::<u64>(entry(head) + SEQUENCE), head)));
        unfinished.sort_unstable();
        self.sequence = unfinished.last().map_or(0, |(sequence, _)| *sequence);
        unfinished.into_iter().map(|(_, head)| head).collect()
    }

    /// Marks a request as in flight. The flag is stored last, so that a marked request always has its sequence number.
    pub fn begin(&mut self, head: u16) {
        self.sequence = self.sequence.wrapping_add(1);
        self.store(entry(head) + SEQUENCE, self.sequence);
        self.store(entry(head) + IN_FLIGHT, 1_u8);
    }

    /// Must be called before `head` is published in the used ring.
    pub fn publishing(&self, head: u16) {
        self.store(LAST_COMPLETED, head);
    }

    /// Must be called afterwards, with the new used index.
    pub fn published(&self, head: u16, used_index: u16) {
        self.store(entry(head) + IN_FLIGHT, 0_u8);
        self.store(USED_INDEX, used_index);
    }
}
