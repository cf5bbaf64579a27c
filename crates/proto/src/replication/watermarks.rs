//! Write versions and the watermarks that track their progress.
//!
//! All writes of a branch are ordered by [`Version`]. A session maintains `durable <= committed <=
//! submitted`, where `submitted` is the last version that it has sent. See
//! `docs/internals/consistency.md#writes`.

use crate::ids::Epoch;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The position of a write in the history of its branch. The session assigns it when it sends the write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Version {
    /// The epoch of the session that sent the write.
    pub epoch: Epoch,
    /// The sequence number within the epoch, starting at 1 and shared by all chunks. 0 precedes the epoch's
    /// first write.
    pub seq: u64,
}
impl Version {
    /// The version that precedes every write.
    pub const ZERO: Version = Version { epoch: Epoch(0), seq: 0 };
    /// Returns the version with this epoch and sequence number.
    pub const fn new(epoch: Epoch, seq: u64) -> Version {
        Version { epoch, seq }
    }
    /// Returns the next version in the same epoch.
    #[must_use]
    pub const fn next(self) -> Version {
        Version { epoch: self.epoch, seq: self.seq + 1 }
    }
    /// Returns the previous version in the same epoch.
    ///
    /// # Panics
    ///
    /// Panics if the sequence number is 0.
    #[must_use]
    pub const fn previous(self) -> Version {
        Version { epoch: self.epoch, seq: self.seq - 1 }
    }
}
impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch.0, self.seq)
    }
}
impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch.0, self.seq)
    }
}

/// The watermarks that a session sends to its replicas. A replica stores them with its next journal batch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Watermarks {
    /// All in-sync replicas have acknowledged every write up to this version.
    pub committed: Version,
    /// All in-sync replicas have flushed every write up to this version.
    pub durable: Version,
}
impl Watermarks {
    /// Raises each watermark to the given value if that is higher. Watermarks never decrease.
    pub fn raise(&mut self, other: Watermarks) {
        self.committed = self.committed.max(other.committed);
        self.durable = self.durable.max(other.durable);
    }
}
