//! The virtio-blk device model: it turns the requests in a guest's virtqueues into operations on a volume.
//!
//! The module accesses guest memory but makes no other I/O, so that it can be fuzzed. The vhost-user protocol and the
//! notifications are in `export::vhost_user`. The formats are those of the
//! [virtio 1.2 specification](https://docs.oasis-open.org/virtio/virtio/v1.2/virtio-v1.2.html), sections 2.7 (split
//! virtqueues) and 5.2 (block devices). Start reading at [`Queue`].
//!
//! # Hostile guests
//!
//! The guest can change its memory at any time. Each descriptor, header and byte of data is therefore read once, into
//! private memory, and is validated there. An earlier look at a waiting request decides only when it starts. Every
//! access is checked against the regions that the hypervisor has shared.
//! A bad request fails with an error status. If it has no usable status byte, the result is a [`Fault`], which stops
//! that queue only. If the shared memory itself fails, all queues of that device stop.
#![forbid(unsafe_code)]

mod chain;
mod disk;
pub mod driver;
mod fault;
mod inflight;
mod memory;
mod queue;
mod request;
mod waiting;

pub use crate::virtio::chain::QUEUE_SIZE_MAX;
pub use crate::virtio::memory::Layout;
pub use disk::QUEUES_MAX;
pub use disk::{Disk, SERIAL_MAX};
pub use fault::Fault;
pub use inflight::Inflight;
pub use memory::{Memory, Region};
pub use queue::{Next, Queue};
pub use request::{Request, read_slices, write_data};

#[cfg(test)]
mod tests;
