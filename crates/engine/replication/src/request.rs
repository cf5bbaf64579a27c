//! Guest requests and their results.
//!
//! An export, such as an NBD connection, turns each command of its guest into a [`GuestRequest`]. A
//! [`Session`](crate::Session) serves it for a volume, and a [`SnapshotReader`](crate::SnapshotReader) for a
//! snapshot.
//!
//! A *block* has 4 KiB, and an *extent* 64 KiB. The *block status* says whether a block holds data, was
//! zeroed, was never written (is *absent*) or is corrupt (*bad*). A *generation* is the number that
//! identifies a snapshot within its volume.

use proto::message::Run;
use proto::{DriveId, Generation, Payload, Ticket};

/// The data of a guest's write.
#[derive(Clone, Debug)]
pub struct GuestData {
    /// All 4 KiB blocks that the write touches. Bytes before the write's offset in the first block, and after
    /// its end in the last block, are ignored. This way an unaligned write does not need to be shifted in
    /// memory.
    pub payload: Payload,
}

/// The operation that a guest requests.
///
/// Offsets and lengths are in bytes. The export guarantees that they are multiples of 512. A range that is
/// empty or exceeds the volume fails with [`GuestError::Invalid`].
#[derive(Clone, Debug)]
pub enum GuestOp {
    /// Reads data. The reply is [`GuestReply::Read`].
    Read {
        /// The first byte.
        offset: u64,
        /// The number of bytes.
        len: u32,
    },
    /// Writes data.
    Write {
        /// The first byte.
        offset: u64,
        /// The number of bytes.
        len: u32,
        /// The bytes to write.
        data: GuestData,
        /// Force unit access: complete only once the write is flushed.
        fua: bool,
    },
    /// Makes all writes durable that completed before this request arrived.
    Flush,
    /// Frees the blocks that lie entirely within the range, which then read as zeroes.
    ///
    /// Partial blocks at the edges stay unchanged. So do blocks that a full drive cannot discard.
    Discard {
        /// The first byte.
        offset: u64,
        /// The number of bytes.
        len: u64,
        /// Complete only once the discard is flushed.
        fua: bool,
    },
    /// Makes exactly this range read as zeroes.
    WriteZeroes {
        /// The first byte.
        offset: u64,
        /// The number of bytes.
        len: u64,
        /// Complete only once the zeroes are flushed.
        fua: bool,
        /// Write the zeroes as data, which allocates the space for later writes.
        no_hole: bool,
    },
    /// Marks whole blocks as lost: reads of them fail until they are overwritten or discarded
    /// (`docs/internals/consistency.md#marking-blocks-as-lost`). The marks take as much space as data.
    ///
    /// The cluster must have the level [`V0_4`](proto::compat::FeatureLevel::V0_4), which the node checks.
    MarkLost {
        /// The first byte, a multiple of 4 KiB.
        offset: u64,
        /// The number of bytes, a multiple of 4 KiB.
        len: u64,
        /// Complete only once the marks are flushed.
        fua: bool,
    },
    /// Queries the block status. The reply is [`GuestReply::Map`].
    Map {
        /// The first byte.
        offset: u64,
        /// The number of bytes.
        len: u64,
    },
    /// Queries which blocks were written or discarded after a generation.
    ///
    /// The reply is a [`GuestReply::Map`] in which unchanged blocks are absent. It may report more blocks
    /// than have changed, but never fewer.
    Changes {
        /// The first byte.
        offset: u64,
        /// The number of bytes.
        len: u64,
        /// A retained generation of the volume's own branch.
        since: Generation,
    },
    /// Has all in-sync replicas read the range from their media, and compares them. The reply is
    /// [`GuestReply::Verified`].
    Verify {
        /// The first byte.
        offset: u64,
        /// The number of bytes.
        len: u64,
        /// Drop the replicas that differ from the newest one, so that they are resynced.
        repair: bool,
    },
}

impl GuestOp {
    /// Whether the operation can change the result of a later read.
    pub fn writes(&self) -> bool {
        matches!(
            self,
            GuestOp::Write { .. }
                | GuestOp::Discard { .. }
                | GuestOp::WriteZeroes { .. }
                | GuestOp::MarkLost { .. }
        )
    }
}

/// A guest's request. It is completed exactly once.
#[derive(Clone, Debug)]
pub struct GuestRequest {
    /// Identifies the request in its completion. It must be unique among the requests in progress.
    pub ticket: Ticket,
    /// The requested operation.
    pub op: GuestOp,
}

/// A consecutive part of the result of a read.
#[derive(Clone, Debug)]
pub enum ReadPiece {
    /// Bytes that are all zero.
    Zero {
        /// The number of bytes.
        bytes: u32,
    },
    /// A slice of a buffer.
    Data {
        /// The blocks that contain the slice.
        payload: Payload,
        /// The byte offset of the slice within `payload`.
        skip: u32,
        /// The number of bytes.
        len: u32,
    },
}

/// A faulty extent of one replica, found by [`GuestOp::Verify`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Finding {
    /// The byte offset in the volume of the extent, or of its first bad block.
    pub offset: u64,
    /// The drive that holds the replica.
    pub drive: DriveId,
    /// Whether the extent has bad blocks. Otherwise it is intact, but differs from the newest replica.
    pub corrupt: bool,
}

/// The result of a successful request.
#[derive(Clone, Debug)]
pub enum GuestReply {
    /// The write, discard or flush has completed.
    Done,
    /// A discard left some blocks unchanged. Hiding the data of a snapshot or a parent takes space, and a
    /// drive had none. A discard is only a hint, so the guest sees success.
    PartlyDiscarded,
    /// The data, in order.
    Read(Vec<ReadPiece>),
    /// The status of consecutive runs of blocks, beginning with the block that contains the request's offset.
    Map(Vec<Run>),
    /// The result of a comparison of the replicas.
    Verified {
        /// The faults by offset. Empty if all replicas are intact and match.
        findings: Vec<Finding>,
        /// The number of bytes that the result covers, from the request's offset on. It exceeds the request's
        /// length if no replica stores anything in the extents that follow.
        bytes: u64,
    },
}

/// Why a request has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum GuestError {
    /// No replica has a good copy of a block, too few replicas are in sync and the volume is configured not
    /// to wait, or the requested generation has been deleted.
    #[error("I/O error")]
    Io,
    /// A drive is full.
    #[error("no space left in the cluster")]
    NoSpace,
    /// The range is empty or exceeds the volume, the payload does not match it, or a snapshot cannot serve
    /// the operation.
    #[error("request out of range")]
    Invalid,
    /// The request would write to a snapshot.
    #[error("the export is read-only")]
    ReadOnly,
    /// The cluster's feature level is too low for the operation.
    #[error("the cluster's feature level is too low for this request")]
    Unsupported,
    /// The session was fenced or closed before the request completed.
    #[error("the volume's session was closed or fenced")]
    SessionClosed,
    /// The request was cancelled by [`Event::Cancel`](crate::Event::Cancel).
    #[error("the request was cancelled because its client disconnected")]
    Cancelled,
}
