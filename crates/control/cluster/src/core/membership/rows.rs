//! Small methods of the stored rows of nodes and drives, whose types are generated from `state.proto`.
//!
//! A node numbers its blockd *processes* in ascending order. A drive's row lists its confirmed *mounts*, the
//! periods in which a process had it open.

use crate::stored::{Down, Drive, Node};
use schema::rows::DownCause;

impl Node {
    /// Returns whether the node's newest known process has shut down cleanly.
    pub fn is_stopped(&self) -> bool {
        self.stopped.is_some_and(|stopped| stopped >= self.process)
    }
}

impl Down {
    pub(crate) fn since(since_ms: u64, cause: DownCause) -> Down {
        Down { since_ms, cause: cause.into() }
    }
}

impl Drive {
    /// Returns whether a reported capacity shows that the drive has grown. Its first mount only establishes the capacity.
    pub fn has_grown_to(&self, capacity: u64) -> bool {
        !self.mounts.is_empty() && capacity > self.capacity
    }
}
