//! Identifies the client that owns an export or has sent a request.
//!
//! An *export* is one client's use of a volume or snapshot. The hub stores these values when a front end (NBD,
//! vhost-user-blk or kernel devices) opens an export or submits a request, and uses them to route the result back.

use crate::ring::tag::ConnId;
use nbd::RequestId;
use proto::BranchId;

/// The kinds of export.
#[derive(Clone, Copy, Debug)]
pub(super) enum Protocol {
    Nbd,
    VhostUser,
    Mapping,
}

/// The client of an export: its front end, and its number there.
pub(super) type Owner = (Protocol, u64);

/// Where the result of a request must go.
pub(super) enum Requester {
    Nbd(Request),
    VhostUser {
        device: u64,
        queue: u8,
        request: crate::virtio::Request,
    },
    /// The request with the kernel's `tag` on the ublk device that has the id `mapping`.
    Ublk {
        mapping: u64,
        tag: u16,
    },
}

/// An NBD request that the state machine has not completed yet.
pub(super) struct Request {
    pub(super) connection: ConnId,
    pub(super) id: RequestId,
    /// The budget entry that the request counts against, if it is an extent lookup.
    pub(super) lookup: Option<LookupKey>,
    /// The length in bytes if the request is a read, and otherwise 0.
    pub(super) read_bytes: usize,
    pub(super) remote: bool,
}

/// The unit of lookup accounting: a branch (the line of history that a volume's name points to), and whether
/// the export is read-only. A branch's writable export thus has one budget, and its snapshots share another.
pub(super) type LookupKey = (BranchId, bool);
