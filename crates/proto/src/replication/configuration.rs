//! Chunk configurations: the replicas of a chunk and their states, as committed in metad's Raft log.
//!
//! See `docs/internals/consistency.md#membership` for the rules that govern changes.

use crate::ids::{ConfigNumber, DriveId, Incarnation, NodeId};
use crate::limits::MEMBERS_MAX;
use arrayvec::ArrayVec;
use serde::{Deserialize, Serialize};

/// The location of one replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ReplicaLocation {
    /// The node that owns the drive.
    pub node: NodeId,
    /// The drive that stores the replica.
    pub drive: DriveId,
    /// Distinguishes this replica from earlier replicas of the same chunk on the same drive.
    pub incarnation: Incarnation,
}

/// The state of a replica in Raft.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum MemberState {
    /// The replica has every acknowledged write, and new writes require its acknowledgement.
    InSync,
    /// The replica may be missing writes and needs a resync. A replica that is added to an existing chunk
    /// starts in this state.
    Stale,
    /// The replica will be removed once enough others are in-sync, because its drive is being drained or the
    /// chunk has too many replicas. It counts as in-sync until then.
    Leaving,
}

/// One replica in a chunk configuration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Member {
    /// Where the replica is stored.
    pub location: ReplicaLocation,
    /// Whether the replica is in-sync.
    pub state: MemberState,
}
impl Member {
    /// Returns whether writes require this replica's acknowledgement. This includes leaving replicas.
    pub fn in_sync(&self) -> bool {
        self.state != MemberState::Stale
    }
}

/// The replicas of one chunk and their states.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Configuration {
    /// Increases with every change.
    pub number: ConfigNumber,
    /// The replicas, in any state.
    pub members: ArrayVec<Member, MEMBERS_MAX>,
}
impl Configuration {
    /// Returns the in-sync members, including leaving ones.
    pub fn in_sync(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|m| m.in_sync())
    }
    /// Returns the number of in-sync members, including leaving ones.
    pub fn in_sync_count(&self) -> usize {
        self.in_sync().count()
    }
    /// Returns the member on `drive`, if there is one.
    pub fn member(&self, drive: DriveId) -> Option<&Member> {
        self.members.iter().find(|m| m.location.drive == drive)
    }
}
