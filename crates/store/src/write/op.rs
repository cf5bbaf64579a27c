//! An admitted operation: a journal entry, together with the action to take once it has been applied.

use crate::event::Source;
use crate::format::entry::{FLAG_LARGE, KIND_PULL, PullMasks, SLOT_UNITS};
use crate::format::page::RECORD_SLOT;
use crate::replica::records::Bits;
use crate::space::table::{NONE, Px};
use proto::control::HeldReplica;
use proto::record::{KIND_WRITE, KIND_ZERO, RawRecord};
use proto::{BranchId, Generation, Payload, Version};

/// An operation between admission and application.
pub struct Op {
    /// The head unit of the journal entry.
    pub raw: RawRecord,
    /// The blocks that follow the batch header. Taken when the batch is sealed.
    pub payload: Option<Payload>,
    /// For a slot entry, the slot's new content.
    pub slot: Option<Box<[u8; RECORD_SLOT]>>,
    /// For a slot entry, the zero markers that it sets or clears.
    pub bits: Option<Box<BitChange>>,
    /// The replica affected. A slot entry has [`ReplicaIndex::NONE`] unless it deletes the replica.
    pub replica: u32,
    /// The physical extent written, or [`PhysicalExtent::NONE`].
    pub px: Px,
    /// For a discard, the physical extents in its range at admission. The discard will write to them.
    pub zeroed: Option<Box<[Px]>>,
    /// The extent lock to release once the operation has been applied.
    pub hold: u64,
    /// The admission period that the operation belongs to. Flush requests wait for whole periods.
    pub period: u64,
    /// The connection to respond on.
    pub source: Source,
    pub then: Then,
}

/// The change that a slot entry makes to one window of zero markers.
pub struct BitChange {
    pub replica: u32,
    pub generation: Generation,
    pub window: u32,
    pub bits: Bits,
    /// The version to set the markers with, or `None` to clear them.
    pub version: Option<Version>,
    /// True if the markers replace zeroes that were already stored, in a physical extent or in an older
    /// generation's markers.
    pub moved: bool,
}

/// The action to take when an operation has been applied.
pub enum Then {
    Nothing,
    /// Acknowledge the write.
    Ack {
        /// The number of extents charged to the session's credits.
        extents: u32,
    },
    /// Report the repair and respond with `Done`.
    Repaired {
        token: u64,
    },
    /// Respond with `Done`.
    Done {
        token: u64,
    },
    /// Report that a resync fetch stored `written` blocks.
    Pulled {
        token: u64,
        written: u32,
    },
    /// Notify the garbage collector that one of its drop entries has been applied.
    Swept,
    /// Notify the garbage collector that one of its merges has been applied.
    Joined,
    /// Send a response once the entry is flushed.
    Flushed(Box<Answer>),
}

/// A response that must wait until its journal entry is flushed.
pub enum Answer {
    Done { source: Source, token: u64, branch: BranchId },
    Report { source: Source, token: u64, branch: BranchId, fence: u32 },
    DoubtEnded { source: Source, token: u64, branch: BranchId },
    Deleted { replicas: Vec<HeldReplica> },
    Kept { branch: BranchId, index: proto::ListIndex },
}

impl Op {
    /// Creates an operation without a payload, physical extent, lock or completion action.
    #[must_use]
    pub fn record(raw: RawRecord, slot: [u8; RECORD_SLOT], period: u64) -> Op {
        Op {
            raw,
            payload: None,
            slot: Some(Box::new(slot)),
            bits: None,
            replica: NONE,
            px: NONE,
            zeroed: None,
            hold: 0,
            period,
            source: Source(0),
            then: Then::Nothing,
        }
    }
    /// Returns the number of 128-byte units that the entry occupies in the batch header.
    #[must_use]
    pub fn units(&self) -> usize {
        if self.slot.is_some() { SLOT_UNITS } else { 1 }
    }
    /// Returns the number of payload blocks that the entry adds to its batch.
    #[must_use]
    pub fn blocks(&self) -> usize {
        let blocks = match self.raw.kind {
            KIND_WRITE if !self.is_large() => self.raw.count.get(),
            KIND_PULL => PullMasks::of(&self.raw).data.count_ones(),
            _ => 0,
        };
        blocks as usize
    }
    /// Returns true for a large write, whose data bypasses the journal.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.raw.flags & FLAG_LARGE != 0
    }
    /// Returns true if the operation changes blocks. Only such operations may be cancelled while they are
    /// queued.
    #[must_use]
    pub fn is_data(&self) -> bool {
        matches!(self.raw.kind, KIND_WRITE | KIND_ZERO | KIND_PULL)
    }
}
