//! The description of what `blockctl volume accept-stale` would give up. Sizes are in bytes.

use proto::{ChunkIndex, DriveId};
use serde::{Deserialize, Serialize};

/// The stale replicas that would replace a volume's lost ones, and the consequences.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StalePlan {
    /// Identifies the choice of replicas. The command is refused if the choice has changed since it was shown.
    pub fingerprint: u64,
    /// The chunks without an in-sync replica.
    pub ranges: Vec<StaleRange>,
    /// The snapshots that may lack data afterwards, including those of clones, as `volume@snapshot`.
    pub snapshots: Vec<String>,
    /// The volumes whose contents may change, including clones. Their guests are fenced.
    pub volumes: Vec<String>,
    /// Other volumes from which this one inherits data, and which need the command too.
    pub parents: Vec<String>,
}

/// Consecutive chunks of one branch that are affected in the same way.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StaleRange {
    /// The volume's name, qualified if a rollback has replaced the branch.
    pub branch: String,
    /// The first chunk of the range.
    pub first: ChunkIndex,
    /// The number of chunks.
    pub chunks: u32,
    /// The size of one chunk.
    pub chunk_bytes: u64,
    /// The drive whose replicas are accepted.
    pub drive: DriveId,
    /// The name of that drive's node.
    pub node: String,
    /// Since when the replicas have missed writes, in Unix milliseconds. `None` if a metadata restore lost the time.
    pub stale_since_ms: Option<u64>,
    /// The name of the oldest snapshot of the branch that the replicas may lack.
    pub first_incomplete_snapshot: Option<String>,
    /// The clone was flattened after the replicas became stale, so data from its parent may read as zeroes.
    pub missed_flatten: bool,
    /// The nodes whose replicas are given up: the in-sync ones, and more recent stale ones that are down.
    pub lost_nodes: Vec<String>,
}
