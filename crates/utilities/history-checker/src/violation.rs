//! The violations that the checker reports.

use crate::history::{OpId, VolumeNumber};
use crate::register::Value;

/// The guarantee that a history violates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Rule {
    /// No sequential order of the operations explains the values that reads returned.
    Linearizable,
    /// After a power loss, a read returned a value that is older than a flushed write, or that contradicts an
    /// earlier read of what survived.
    Flush,
    /// A snapshot does not match the volume at any single point between its request and its completion.
    Snapshot,
    /// A read returned data that was never written there, or a block that mixes two writes.
    Torn,
    /// An operation failed although the faults were within the promised tolerance.
    Error,
    /// The history itself is malformed, for example by a completion without an invocation.
    Log,
}

/// The first point at which a history violates a guarantee.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The violated guarantee.
    pub rule: Rule,
    /// The affected volume.
    pub volume: VolumeNumber,
    /// The index of the affected block or sector.
    pub register: u64,
    /// The operation, or the number of the snapshot, that revealed the violation.
    pub op: OpId,
    /// The value that the operation read or wrote.
    pub value: Value,
    /// A human-readable explanation.
    pub detail: &'static str,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:?}: volume {} register {} operation {} value {}: {}",
            self.rule, self.volume.0, self.register, self.op.0, self.value, self.detail
        )
    }
}
