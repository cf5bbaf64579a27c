//! Reads a descriptor chain, and treats its buffers as two streams of bytes.
//!
//! A virtio request is a chain of *descriptors*, each of which names a buffer in guest memory. The buffers that the
//! device reads come first, followed by those that it writes. A queue calls [`walk`] for each request, with the index
//! of the first descriptor, the *head*. The guest is not trusted, so every index, length and address is checked.
//!
//! A driver may split a request over descriptors in any way, so descriptor boundaries have no meaning. The chain is
//! walked here because `virtio-queue` ends a malformed chain silently, and cannot start at a given head, which the
//! resubmission after a crash needs.

use crate::virtio::Memory;
use crate::virtio::fault::Fault;
use virtio_queue::desc::split::Descriptor;

const DESCRIPTOR_BYTES: u32 = 16;

/// A range of guest memory. Its end does not overflow, but it may be outside the shared regions.
#[derive(Clone, Copy, Debug)]
struct Buffer {
    address: u64,
    len: usize,
}

/// A sequence of buffers that is consumed from the front.
#[derive(Default, Debug)]
pub(crate) struct Buffers {
    all: Vec<Buffer>,
    /// The index of the first buffer that is not used up.
    next: usize,
    /// The number of bytes that are left.
    len: usize,
}

impl Buffers {
    pub fn len(&self) -> usize {
        self.len
    }

    fn clear(&mut self) {
        self.all.clear();
        self.next = 0;
        self.len = 0;
    }

    /// Consumes up to `max` bytes of the first buffer.
    fn take(&mut self, max: usize) -> Result<Buffer, Fault> {
        let first = self.all.get_mut(self.next).ok_or(Fault::Address)?;
        let taken = Buffer { address: first.address, len: first.len.min(max) };
        first.address += taken.len as u64;
        first.len -= taken.len;
        if first.len == 0 {
            self.next += 1;
        }
        self.len -= taken.len;
        Ok(taken)
    }

    /// Removes the last byte and returns its address.
    pub fn pop_byte(&mut self) -> Option<u64> {
        let last = self.all.last_mut()?;
        last.len -= 1;
        self.len -= 1;
        Some(last.address + last.len as u64)
    }

    /// Fills `bytes` from the front.
    pub fn read(&mut self, memory: &Memory, mut bytes: &mut [u8]) -> Result<(), Fault> {
        while !bytes.is_empty() {
            let buffer = self.take(bytes.len())?;
            let (part, rest) = bytes.split_at_mut(buffer.len);
            memory.read(buffer.address, part)?;
            bytes = rest;
        }
        Ok(())
    }

    /// Writes `bytes` to the front.
    pub fn write(&mut self, memory: &Memory, mut bytes: &[u8]) -> Result<(), Fault> {
        while !bytes.is_empty() {
            let buffer = self.take(bytes.len())?;
            let (part, rest) = bytes.split_at(buffer.len);
            memory.write(buffer.address, part)?;
            bytes = rest;
        }
        Ok(())
    }
}

/// A descriptor table in guest memory.
#[derive(Clone, Copy)]
pub(crate) struct Table {
    pub address: u64,
    pub entries: u32,
}

/// Replaces the contents of `readable` and `writable` with the buffers of the chain at `head`. Empty buffers are
/// omitted. Returns the number of descriptors that were read.
pub(crate) fn walk(
    memory: &Memory,
    mut table: Table,
    head: u16,
    readable: &mut Buffers,
    writable: &mut Buffers,
) -> Result<usize, Fault> {
    readable.clear();
    writable.clear();
    let mut index = head;
    let mut is_indirect = false;
    // The descriptor that points to an indirect table does not count as a buffer.
    for count in 1..=usize::from(QUEUE_SIZE_MAX) + 1 {
        if u32::from(index) >= table.entries {
            return Err(Fault::DescriptorIndex);
        }
        let at = table.address.checked_add(u64::from(index) * u64::from(DESCRIPTOR_BYTES));
        let descriptor: Descriptor = memory.read_object(at.ok_or(Fault::Address)?)?;
        let address = descriptor.addr().0;
        let len = descriptor.len();
        // `Buffers` relies on the end of a buffer not to overflow.
        address.checked_add(len.into()).ok_or(Fault::Address)?;

        if descriptor.refers_to_indirect_table() {
            if is_indirect || descriptor.has_next() || len == 0 || !len.is_multiple_of(DESCRIPTOR_BYTES) {
                return Err(Fault::IndirectTable);
            }
            table = Table { address, entries: len / DESCRIPTOR_BYTES };
            index = 0;
            is_indirect = true;
            continue;
        }

        if len > 0 {
            let buffers = match descriptor.is_write_only() {
                true => &mut *writable,
                false if writable.len == 0 => &mut *readable,
                false => return Err(Fault::BufferOrder),
            };
            buffers.all.push(Buffer { address, len: len as usize });
            buffers.len += len as usize;
        }
        if !descriptor.has_next() {
            return Ok(count);
        }
        index = descriptor.next();
    }
    Err(Fault::ChainLength)
}

/// The largest number of descriptors in a queue, and of buffers in a request. It is also QEMU's limit.
pub const QUEUE_SIZE_MAX: u16 = 1024;
