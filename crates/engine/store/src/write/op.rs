//! An admitted operation: a journal entry, together with the action to take once it has been applied.
//!
//! An [`Op`] exists from the *admission* of a request or of background work until it is *applied*: its
//! journal batch has been written, and the table shows the change. It holds the locks and the space that the
//! change needs meanwhile.
//!
//! Most operations change a *layer*, the blocks that one generation (the writes between two snapshots) has in
//! one 64 KiB extent. A *slot* entry instead replaces a record, such as a replica or a *window*: a bitmap of
//! *zero markers*, the extents that were discarded entirely. A *large write* covers a whole extent, and its
//! data goes to a new *home* on the drive.

use crate::event::Source;
use crate::format::entry::{self, FLAG_LARGE, KIND_FETCH, SLOT_UNITS};
use crate::format::slot::{RECORD_SLOT, ZeroBits};
use crate::ids::{LayerId, LockId, ReplicaIndex};
use proto::message::{Request, RequestFrame};
use proto::record::{KIND_WRITE, KIND_ZERO, RawRecord};
use proto::{BranchId, Generation, Payload, Time, Version};

/// An operation between admission and application.
pub(crate) struct Op {
    /// The head unit of the journal entry.
    pub raw: RawRecord,
    /// The data to store as loose blocks, or in the home of a large write. Taken when the batch is sealed.
    pub payload: Option<Payload>,
    /// For a slot entry, the slot's new content.
    pub slot: Option<Box<[u8; RECORD_SLOT]>>,
    /// For a slot entry, the zero markers that it sets or clears.
    pub markers: Option<Box<MarkerChange>>,
    /// The replica affected. A slot entry has [`ReplicaIndex::NONE`] unless it deletes the replica.
    pub replica: ReplicaIndex,
    /// The layer written, or [`LayerId::NONE`].
    pub layer: LayerId,
    /// For a discard, the layers in its range at admission. The discard will write to them.
    pub zeroed: Option<Box<[LayerId]>>,
    /// The extent lock to release once the operation has been applied.
    pub lock: Option<LockId>,
    /// The admission period that the operation belongs to. Flush requests wait for whole periods.
    pub period: u64,
    /// The connection to respond on.
    pub source: Source,
    pub completion: Completion,
}

/// The change that a slot entry makes to one window of zero markers.
pub struct MarkerChange {
    pub replica: ReplicaIndex,
    pub generation: Generation,
    pub window: u32,
    pub bits: ZeroBits,
    /// The version to set the markers with, or `None` to clear them.
    pub version: Option<Version>,
    pub origin: MarkerOrigin,
}

/// The source of the zeroes for which new markers stand.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MarkerOrigin {
    /// A discard or a resync, which changes what a view reads. Changes that clear markers have this value
    /// too.
    NewZeroes,
    /// A layer, or an older generation's markers. Only the form of the zeroes changes.
    StoredZeroes,
}

/// The action to take when an operation has been applied.
pub(crate) enum Completion {
    None,
    /// Acknowledge the write.
    Ack {
        /// The number of extents charged to the session's credits.
        extents: u32,
        /// When the write was admitted. The acknowledgement reports the time since then.
        admitted_at: Time,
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
    Fetched {
        token: u64,
        written: u32,
    },
    /// Notify the garbage collector that one of its drop or merge entries has been applied.
    Collected,
    /// Notify the garbage collector that one of its copying merges has been applied.
    Merged,
    /// Send these responses once the entry is flushed.
    AfterFlush(Vec<Deferred>),
}

/// A response that must wait until its journal entry is flushed.
pub(crate) enum Deferred {
    Done(ReplyTo),
    /// The report for the fence with this number. It is built when it is sent.
    Report {
        to: ReplyTo,
        fence: u32,
    },
    /// The findings for these replicas. They are determined when they are sent, so they include all earlier
    /// entries.
    Surveyed {
        to: ReplyTo,
        replicas: Vec<(proto::ChunkIndex, proto::Incarnation)>,
    },
    /// Like `Done`. The branch's mark of possibly lost writes is cleared when the response is sent.
    DoubtEnded(ReplyTo),
    /// A replica's promotion from stale to in-sync. No response is sent, but the entry is flushed at once.
    Promoted,
    RetentionApplied {
        branch: BranchId,
        index: proto::CommitIndex,
    },
}

impl Deferred {
    /// Returns the address of the session's request that waits for this response, if there is one.
    pub fn requester(&self) -> Option<ReplyTo> {
        match self {
            Deferred::Done(to)
            | Deferred::DoubtEnded(to)
            | Deferred::Report { to, .. }
            | Deferred::Surveyed { to, .. } => Some(*to),
            Deferred::Promoted | Deferred::RetentionApplied { .. } => None,
        }
    }
}

impl Op {
    /// Creates an operation without a payload, layer, lock or completion action.
    pub fn new(raw: RawRecord, period: u64) -> Op {
        Op {
            raw,
            payload: None,
            slot: None,
            markers: None,
            replica: ReplicaIndex::NONE,
            layer: LayerId::NONE,
            zeroed: None,
            lock: None,
            period,
            source: Source(0),
            completion: Completion::None,
        }
    }

    pub fn branch(&self) -> BranchId {
        BranchId(self.raw.branch.get())
    }

    pub fn generation(&self) -> Generation {
        Generation(self.raw.generation.get())
    }

    pub fn reply_to(&self, token: u64) -> ReplyTo {
        ReplyTo { source: self.source, token, branch: self.branch() }
    }

    /// Returns the number of 128-byte units that the entry occupies in the batch header.
    pub fn units(&self) -> usize {
        if self.slot.is_some() { SLOT_UNITS } else { 1 }
    }

    /// Returns the number of payload blocks that the entry adds to its batch.
    pub fn blocks(&self) -> usize {
        entry::payload_blocks(&self.raw)
    }

    /// Returns the most pages by which the operation will increase the used space.
    pub fn promised_pages(&self) -> u64 {
        // A plain home already counts with all its 16 pages.
        if self.layer.is_plain() {
            return 0;
        }

        // A placeholder counts as a page too, because the cleaner may give it one.
        self.blocks() as u64 + u64::from(entry::placeholders(&self.raw).count_ones())
    }

    /// Returns true for a large write, whose data goes to a new home.
    pub fn is_large(&self) -> bool {
        self.raw.flags & FLAG_LARGE != 0
    }

    /// Returns true if the operation changes blocks. Only such operations may be cancelled while they are
    /// queued.
    pub fn is_data(&self) -> bool {
        matches!(self.raw.kind, KIND_WRITE | KIND_ZERO | KIND_FETCH)
    }
}

/// The address of a response.
#[derive(Clone, Copy)]
pub(crate) struct ReplyTo {
    pub source: Source,
    pub token: u64,
    pub branch: BranchId,
}

/// Returns the address for the response to a request, and the version that identifies it if it is a write.
pub(crate) fn reply_address(source: Source, frame: &RequestFrame) -> (ReplyTo, Version) {
    let version = match &frame.request {
        Request::Write { record, .. } => record.version,
        _ => Version::ZERO,
    };
    (ReplyTo { source, token: frame.token, branch: frame.scope.branch }, version)
}
