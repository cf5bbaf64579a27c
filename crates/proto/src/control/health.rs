//! Observations that nodes report in their heartbeats for the cluster's health checks. No other decision
//! depends on them.

use crate::ids::NodeId;
use crate::time::Span;
use serde::{Deserialize, Serialize};

/// A guest's I/O is stalled once a request has waited this long. A failover or a takeover takes less.
pub const STALL_AFTER: Span = Span::secs(5);

/// A volume whose guest has been waiting for a request for at least [`STALL_AFTER`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stall {
    /// The volume's name, or `volume@snapshot`.
    pub volume: String,
    /// The age of the oldest request.
    pub waited: Span,
    /// The likely cause.
    pub cause: StallCause,
    /// The nodes that `cause` refers to, in ascending order. Empty if the cause concerns no particular node.
    pub peers: Vec<NodeId>,
}

/// The likely cause of a [`Stall`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StallCause {
    /// Connections to the peers are established again and again, but requests time out on them. Handshakes
    /// are small, so this is the symptom of a network path that drops large frames.
    LargeFramesLost,
    /// There is no connection to the peers.
    Unreachable,
    /// The peers are connected, but do not complete requests.
    Unresponsive,
    /// Too few replicas are in-sync. The peers have the stale ones.
    TooFewReplicas,
    /// The drives of the peers have no space for a write.
    NoSpace,
    /// All reachable replicas may have lost writes in a power failure. The peers have the other replicas.
    InDoubt,
    /// No replica of a snapshot, or of a clone's parent, responds.
    SnapshotUnavailable,
    /// metad has not granted a session, or has not decided a membership change or a group snapshot.
    Metad,
    /// None of the other causes was observed.
    Unknown,
}

/// The space of a file system, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileSystemSpace {
    /// The space that is available to unprivileged processes.
    pub free: u64,
    /// The size of the file system.
    pub total: u64,
}
