//! The guest's side of a queue, for tests. Unlike a real driver, it writes any descriptors that it is given.
//!
//! # Panics
//!
//! All methods panic if an address is outside the memory.

use crate::virtio::{Layout, Memory};
use std::sync::atomic::{Ordering, fence};

/// The descriptor continues at its `next` field.
pub const NEXT: u16 = 1;
/// The device writes the buffer.
pub const WRITE: u16 = 2;
/// The buffer is a table of descriptors.
pub const INDIRECT: u16 = 4;

/// The address, length, flags and `next` field of a descriptor.
pub type Descriptor = (u64, u32, u16, u16);

/// A queue of 16 descriptors in the second page of a guest's memory.
#[derive(Clone)]
pub struct Driver(pub Memory);

impl Driver {
    /// Where the queue is.
    pub const LAYOUT: Layout = Layout { size: 16, descriptors: 0x1000, available: 0x1400, used: 0x1800 };

    /// Writes guest memory.
    pub fn write(&self, address: u64, bytes: &[u8]) {
        self.0.write(address, bytes).expect("the address is valid");
    }

    /// Reads guest memory.
    #[must_use]
    pub fn read<const N: usize>(&self, address: u64) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.read(address, &mut bytes).expect("the address is valid");
        bytes
    }

    /// Writes the 16-byte header of a request of the type `kind`.
    pub fn write_header(&self, address: u64, kind: u32, sector: u64) {
        self.write(address, &[u64::from(kind).to_le_bytes(), sector.to_le_bytes()].concat());
    }

    /// Writes consecutive descriptors.
    pub fn write_descriptors(&self, address: u64, descriptors: &[Descriptor]) {
        for (at, (buffer, len, flags, next)) in (address..).step_by(16).zip(descriptors) {
            let fields =
                [&buffer.to_le_bytes()[..], &len.to_le_bytes(), &flags.to_le_bytes(), &next.to_le_bytes()];
            self.write(at, &fields.concat());
        }
    }

    /// Writes descriptors to the queue's table from the index `head`, and makes that head available.
    pub fn submit(&self, head: u16, descriptors: &[Descriptor]) {
        let Layout { size, descriptors: table, available, .. } = Driver::LAYOUT;
        self.write_descriptors(table + 16 * u64::from(head), descriptors);
        let index = u16::from_le_bytes(self.read(available + 2));
        self.write(available + 4 + 2 * u64::from(index % size), &head.to_le_bytes());
        fence(Ordering::SeqCst);
        self.write(available + 2, &index.wrapping_add(1).to_le_bytes());
    }

    /// Returns the head and the written length of each completed request, for as long as the used ring has not wrapped.
    #[must_use]
    pub fn used(&self) -> Vec<(u32, u32)> {
        let Layout { size, used, .. } = Driver::LAYOUT;
        let count = u16::from_le_bytes(self.read(used + 2));
        fence(Ordering::SeqCst);
        let field =
            |index: u16, offset: u64| u32::from_le_bytes(self.read(used + offset + 8 * u64::from(index)));
        (0..count.min(size)).map(|index| (field(index, 4), field(index, 8))).collect()
    }
}
