//! The messages with which metad learns whether a chunk can do without a replica that has left it.
//!
//! A *read-back* reads every block of an in-sync replica, in all views, and repairs the bad ones from the chunk's other
//! replicas, which are called *donors*. These messages have the level [`V0_4`](crate::compat::FeatureLevel::V0_4). See
//! `docs/internals/consistency.md#erasing-replicas`.

use super::StoredReplica;
use crate::{Incarnation, LogIndex, ReplicaLocation};
use serde::{Deserialize, Serialize};

/// Orders the read-back of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadBackOrder {
    /// The replica to read.
    pub replica: StoredReplica,
    /// The log index at which metad decided this. A repetition of the order has the same index.
    pub index: LogIndex,
    /// The chunk's other replicas, in the order in which they are asked for a bad block. They include the stale
    /// replicas, and those that have left the configuration but have not been erased.
    pub donors: Vec<ReplicaLocation>,
}

/// The result of a [`ReadBackOrder`]. It is sent only after the drive has flushed the state that it describes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadBackResult {
    /// The replica that was read.
    pub replica: StoredReplica,
    /// The index of the order.
    pub index: LogIndex,
    /// Whether every block was intact or has been repaired.
    pub is_intact: bool,
    /// The donors that have none of the blocks which are still bad. A donor that did not respond is not listed, and
    /// neither is one that has such a block but cannot read it.
    pub unneeded: Vec<Incarnation>,
    /// The space that the replica takes, in bytes.
    pub bytes: u64,
}
