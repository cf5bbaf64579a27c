//! The messages with which metad surveys the replicas for `blockctl recovery rescue`
//! (`docs/internals/consistency.md#rescue`). They have the level [`V0_4`](crate::compat::FeatureLevel::V0_4).

use super::StoredReplica;
use crate::{BranchId, ChunkIndex, Generation, Generations, Incarnation, LogIndex, Version};
use serde::{Deserialize, Serialize};

/// Asks a drive for the [`Standing`] of some replicas of one branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AppraisalOrder {
    /// The branch of the replicas.
    pub branch: BranchId,
    /// Identifies the set of views. Only hashes for the same set can be compared.
    pub index: LogIndex,
    /// The snapshots that the hashes cover.
    pub views: Generations,
    /// Whether they also cover the head.
    pub include_head: bool,
    /// The replicas to describe.
    pub replicas: Vec<(ChunkIndex, Incarnation)>,
}

/// The result for one replica of an [`AppraisalOrder`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Appraisal {
    /// The replica that was described.
    pub replica: StoredReplica,
    /// The index of the order.
    pub index: LogIndex,
    /// `None` if the drive does not have the replica.
    pub standing: Option<Standing>,
}

/// The facts that a drive's own records prove about one of its replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Standing {
    /// The replica has been compared with its peers since the drive's last crash, so it has lost nothing.
    pub is_compared: bool,
    /// False if the drive has no record that the replica's last resync has ended.
    pub is_promoted: bool,
    /// The replica has every write of the snapshots up to this generation.
    pub proven_through: Generation,
    /// No write in the replica is newer.
    pub newest: Version,
    /// The durable watermark of the branch from before the power failure, or zero if that is unknown. If the replica was
    /// in-sync, it has every write up to this version.
    pub durable: Version,
    /// The hash of its contents in the views of the order, or `None` if the drive lacks one of them.
    pub hash: Option<u64>,
}

/// Some blocks of a replica that neither it nor a donor can read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnreadableBlocks {
    /// The oldest generation whose view has the blocks.
    pub from: Generation,
    /// The generation that overwrites them, or `None` if the head has them.
    pub until: Option<Generation>,
    /// The number of blocks.
    pub count: u64,
}

impl UnreadableBlocks {
    /// Returns whether the view of a generation has the blocks.
    pub fn are_in(&self, generation: Generation) -> bool {
        self.from <= generation && self.until.is_none_or(|until| generation < until)
    }
}
