//! The virtio-blk device model: it turns the requests in a guest's virtqueues into operations on a volume.
//!
//! The crate accesses guest memory but makes no other I/O, so that it can be fuzzed. The vhost-user protocol and the
//! notifications are in `blockd::export::vhost_user`. The formats are those of the
//! [virtio 1.2 specification](https://docs.oasis-open.org/virtio/virtio/v1.2/virtio-v1.2.html), sections 2.7 (split
//! virtqueues) and 5.2 (block devices). Start reading at [`Queue`].
//!
//! # Hostile guests
//!
//! The guest can change its memory at any time. Each descriptor, header and byte of data is therefore read once, into
//! private memory, and is validated there. Every access is checked against the regions that the hypervisor has shared.
//! A bad request fails with an error status. If it has no usable status byte, the result is a [`Fault`], which stops
//! that queue only.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod chain;
mod disk;
pub mod driver;
mod inflight;
mod memory;
mod queue;
mod request;

pub use disk::{Disk, SERIAL_MAX};
pub use inflight::Inflight;
pub use memory::{Memory, Region};
pub use queue::{Layout, Next, QUEUE_SIZE_MAX, Queue};
pub use request::{Request, read_slices, write_data};

/// The largest number of queues per device. vhost-user addresses a queue with eight bits.
pub const QUEUES_MAX: u16 = 256;

/// A violation of the virtqueue format. The queue cannot continue until the guest resets the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the variants")]
pub enum Fault {
    #[error("the queue's size or alignment is invalid")]
    Layout,
    #[error("a ring, a descriptor table or a status byte is outside the shared memory")]
    Address,
    #[error("the available index is further ahead than the queue has entries")]
    AvailableIndex,
    #[error("a descriptor index is outside its table")]
    DescriptorIndex,
    #[error("a descriptor chain has a loop, or is too long")]
    ChainLength,
    #[error("an indirect descriptor table is malformed or nested")]
    IndirectTable,
    #[error("a request has a readable buffer after a writable one")]
    BufferOrder,
    #[error("a request has no status byte")]
    NoStatus,
}

#[cfg(test)]
mod tests;
