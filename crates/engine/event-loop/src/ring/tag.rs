//! Identifies the owner of each operation on a shard's ring.
//!
//! A shard is one event loop thread, and its ring is an io_uring instance. Each operation is queued with a [`Tag`],
//! which returns with its completion. The event loop then passes the completion to the drive, link or client that the
//! tag names.

use crate::counters::Kind;
use crate::net::SocketOp;
use crate::ring::Fd;
use node::LinkId;
use proto::Time;
use store::IoId;

/// Identifies the owner of a ring operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tag {
    /// An operation of the state machine on a drive.
    Drive {
        /// The handle of the drive.
        handle: u32,
        /// The id of the operation.
        io: IoId,
        /// The kind of the operation.
        kind: Kind,
        /// The length of a read or write, and otherwise 0.
        bytes: u64,
        /// When the operation was queued.
        since: Time,
    },
    /// An operation on a link to another node.
    Link(LinkId, SocketOp),
    /// An operation on an NBD connection.
    Guest(ConnId, SocketOp),
    /// A wait for the notification of a virtqueue.
    Kick {
        /// The number of the vhost-user-blk device.
        device: u64,
        /// The index of the queue.
        queue: u8,
        /// The eventfd, which the queue may have replaced since.
        kick: Fd,
    },
    /// A wait for a request of a ublk device.
    Ublk {
        /// The id of the device's mapping.
        mapping: u64,
        /// The kernel's tag of the request.
        tag: u16,
    },
    /// An accept on the listener with this index.
    Accept(usize),
    /// A wakeup of the mailbox.
    Mail,
}

/// Identifies an NBD connection. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);
