//! A drive's inventory: the branches and replicas that its records describe.
//!
//! A metad that was restored from a backup or initialized again knows less than the drives do, so it collects
//! their inventories. See `docs/internals/consistency.md#metadata-loss`.

use crate::configuration::Configuration;
use crate::generations::Generations;
use crate::ids::{BranchId, ChunkIndex, Epoch, Generation, Incarnation, NodeId};
use crate::units::Geometry;
use crate::views::{CommitIndex, Relink, VolumeLabel};
use serde::{Deserialize, Serialize};

/// The maximum number of replicas in one message. It keeps a message well below one megabyte.
pub const REPLICAS_MAX: usize = 4096;

/// One drive's records of a branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BranchInventory {
    /// The branch's ID.
    pub branch: BranchId,
    /// The newest label of the volume that the drive has received.
    pub label: VolumeLabel,
    /// The volume's size and chunk size, as last stored on this drive.
    pub geometry: Geometry,
    /// The branch and generation that this branch was cloned from, even if it has since been flattened.
    pub parent: Option<(BranchId, Generation)>,
    /// The link that has replaced the one to `parent`, if the drive has learned of one.
    pub relink: Option<Relink>,
    /// The newest epoch stored on this drive.
    pub epoch: Epoch,
    /// The node whose session fenced this drive with that epoch, or 0 if no session did.
    pub holder: NodeId,
    /// The newest epoch whose session served I/O, judging by the writes and watermarks on this drive.
    pub served_epoch: Epoch,
    /// The newest generation that was written on this drive or reported to it.
    pub generation: Generation,
    /// The newest retention list that the drive applied.
    pub retention: StoredRetention,
    /// The branch's replicas on this drive, ordered by chunk.
    pub replicas: Vec<ReplicaInventory>,
}

/// The part of a retention list that a drive stores.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredRetention {
    /// The list's commit index, or 0 if the drive never received a list.
    pub index: CommitIndex,
    /// All generations below this one are sealed.
    pub first_unsealed: Generation,
    /// The head generation at that index. Lower generations that are not retained have been released.
    pub head: Generation,
    /// The retained generations.
    pub retained: Generations,
    /// Whether a volume pointed at the branch.
    pub has_volume: bool,
}

/// One drive's record of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaInventory {
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The incarnation of the replica.
    pub incarnation: Incarnation,
    /// The last chunk configuration that the drive received.
    pub configuration: Configuration,
}
