//! The ways in which a guest can violate the virtio specification.
//!
//! A queue returns a [`Fault`] if it cannot even fail a request with an error status. The vhost-user-blk device then
//! stops taking requests from that queue, and `blockctl volume attach --list` shows the reason.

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
    /// Unlike the other faults, this one stops all queues, and lasts until the hypervisor connects again.
    #[error("the shared memory has shrunk, or the host cannot supply one of its pages")]
    MemoryLost,
}
