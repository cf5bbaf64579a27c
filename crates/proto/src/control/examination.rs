//! The messages with which metad has a replica examined that was left behind after a power failure.
//!
//! [`holdings`](crate::holdings) explains the examination. These messages have the level
//! [`V0_4`](crate::compat::FeatureLevel::V0_4).

use super::StoredReplica;
use crate::holdings::{Baseline, LostExtents};
use crate::{ChunkIndex, DriveId, Epoch};
use serde::{Deserialize, Serialize};

/// Accompanies the drop of a replica if no replica that stays is known to have all flushed writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkBaseline {
    /// The chunk whose replica is dropped.
    pub chunk: ChunkIndex,
    /// The state of the replicas that stay.
    pub baseline: Baseline,
}

/// A session's reason not to go on without an absent replica, although metad allows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Obstacle {
    /// The survivors on these drives lack a flushed write that a stale replica has.
    Disproved(Vec<DriveId>),
    /// No survivor of some chunk has a record that its resync had ended, so nothing vouches for the copied data.
    Unpromoted,
}

/// Orders the examination of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExaminationOrder {
    /// The replica to examine.
    pub replica: StoredReplica,
    /// The state of the replicas with which its chunk went on.
    pub baseline: Baseline,
    /// Whether the replica was in-sync until then.
    pub was_in_sync: bool,
}

/// The result of an [`ExaminationOrder`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExaminationResult {
    /// The replica that was examined.
    pub replica: StoredReplica,
    /// The epoch of the order's baseline. The replica may have been left behind again since.
    pub epoch: Epoch,
    /// The extents in which the replica has flushed writes that the baseline lacks.
    pub lost: LostExtents,
}
