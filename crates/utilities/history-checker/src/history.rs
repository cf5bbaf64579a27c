//! The checker's input: operations and their results, in the order in which they happened. A real run logs
//! each [`Entry`] as one line of JSON.

use crate::register::{Value, ZERO};
use serde::{Deserialize, Serialize};

/// Identifies a guest operation. It is unique within a history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct OpId(pub u64);

/// Identifies a volume within a history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct VolumeNumber(pub u32);

/// Identifies a snapshot of one volume, or of a group of volumes, within a history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct SnapshotNumber(pub u64);

/// A range of registers. The history's author decides whether they are blocks or sectors.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Span {
    /// The index of the first register.
    pub first: u64,
    /// The number of registers.
    pub count: u64,
}
impl Span {
    /// Returns the indexes of the registers.
    pub fn registers(self) -> std::ops::Range<u64> {
        self.first..self.first + self.count
    }
}

/// A guest operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OpKind {
    /// Reads registers.
    Read {
        /// The registers to read.
        span: Span,
    },
    /// Writes the same value to several registers.
    Write {
        /// The registers to write.
        span: Span,
        /// The value, which no other operation may write to these registers.
        value: Value,
        /// Whether the write must be durable when it is acknowledged.
        fua: bool,
    },
    /// Discards or zeroes registers. Unlike other values, [`ZERO`] may be written many times.
    Zero {
        /// The registers to zero.
        span: Span,
        /// Whether the write must be durable when it is acknowledged.
        fua: bool,
    },
    /// Makes all acknowledged writes durable.
    Flush,
}
impl OpKind {
    /// Returns the registers that the operation changes and their new value, or `None` if it changes nothing.
    #[must_use]
    pub fn writes(&self) -> Option<(Span, Value)> {
        match self {
            OpKind::Write { span, value, .. } => Some((*span, *value)),
            OpKind::Zero { span, .. } => Some((*span, ZERO)),
            OpKind::Read { .. } | OpKind::Flush => None,
        }
    }
    /// Returns whether the operation is a write with force unit access.
    #[must_use]
    pub fn fua(&self) -> bool {
        matches!(self, OpKind::Write { fua: true, .. } | OpKind::Zero { fua: true, .. })
    }
}

/// The result of an operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// A write, zeroing or flush succeeded.
    Done,
    /// A read returned these values, one per register of its span.
    Read(Vec<Value>),
    /// A block status revealed the values of some registers of its span, as `(register, value)` pairs.
    Partial(Vec<(u64, Value)>),
    /// The register with this index contained a mix of several writes, or data that was never written.
    Torn(u64),
    /// The operation returned an I/O error, which is allowed only under [`Entry::ErrorsPermitted`]. A failed
    /// write may or may not have taken effect.
    Failed,
    /// The connection or session ended, so the operation may or may not have taken effect.
    Unknown,
}

/// One event in a history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Entry {
    /// A client starts an operation.
    Invoke {
        /// The operation's ID.
        op: OpId,
        /// The volume that the entry concerns.
        volume: VolumeNumber,
        /// Numbers the volume's attachments in increasing order. A guest that attaches again, on another node
        /// or after a crash, is a new client.
        client: u32,
        /// The operation.
        kind: OpKind,
    },
    /// An operation completes.
    Complete {
        /// The operation's ID.
        op: OpId,
        /// The operation's result.
        outcome: Outcome,
    },
    /// A client has attached the volume. The unfinished writes of older clients have taken effect by now or
    /// never will.
    Attached {
        /// The volume that the entry concerns.
        volume: VolumeNumber,
        /// The new client.
        client: u32,
    },
    /// All in-sync replicas of some registers have lost power. Unflushed writes to them may be missing when
    /// the volume is next attached.
    LossPermitted {
        /// The volume that the entry concerns.
        volume: VolumeNumber,
        /// The affected registers.
        span: Span,
    },
    /// A snapshot is requested. It must contain all writes that were acknowledged earlier.
    SnapshotRequested {
        /// The snapshot's number.
        snapshot: SnapshotNumber,
    },
    /// A snapshot has been created. It must not contain writes that are invoked later.
    SnapshotCreated {
        /// The snapshot's number.
        snapshot: SnapshotNumber,
        /// The snapshot's content as `(register, value)` pairs per volume. Registers that are not listed are
        /// not checked.
        volumes: Vec<(VolumeNumber, Vec<(u64, Value)>)>,
    },
    /// Gives the initial content of a clone or a rolled-back volume. It must precede the volume's first
    /// operation.
    InitialValues {
        /// The volume that the entry concerns.
        volume: VolumeNumber,
        /// `(register, value)` pairs from the source view. `None` means that the value is not known yet, and
        /// a later entry may supply it.
        values: Vec<(u64, Option<Value>)>,
    },
    /// Starts or ends a period with more faults than the system promises to tolerate.
    ErrorsPermitted {
        /// The volume that the entry concerns.
        volume: VolumeNumber,
        /// Whether I/O errors are allowed from now on.
        permitted: bool,
    },
    /// A client continues without an error, so none of the losses that were permitted may have happened.
    LossRuledOut {
        /// The volume that the entry concerns.
        volume: VolumeNumber,
    },
}

/// A complete history, for checking offline.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History(pub Vec<Entry>);
