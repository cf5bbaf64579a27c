//! The type parameters with which metad instantiates openraft, and aliases for the resulting types.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Id of a member of the Raft group.
pub type MetadId = u64;
/// Identifies a log entry by leader and index.
pub type LogId = openraft::LogId<MetadId>;
/// A member's vote in a term.
pub type Vote = openraft::Vote<MetadId>;
/// An entry of the Raft log.
pub type Entry = openraft::Entry<Types>;
/// The voters and learners of the group, with their addresses.
pub type Membership = openraft::Membership<MetadId, openraft::BasicNode>;
/// A membership and the id of the log entry that established it.
pub type StoredMembership = openraft::StoredMembership<MetadId, openraft::BasicNode>;
/// The log position and the membership of a snapshot.
pub type SnapshotMeta = openraft::SnapshotMeta<MetadId, openraft::BasicNode>;
/// A storage failure, which stops Raft.
pub type StorageError = openraft::StorageError<MetadId>;
/// An I/O failure within a [`StorageError`].
pub type StorageIOError = openraft::StorageIOError<MetadId>;
/// A handle to the running Raft instance.
pub type Raft = openraft::Raft<Types>;
/// A snapshot of Raft's role, log positions and replication progress.
pub type Metrics = openraft::RaftMetrics<MetadId, openraft::BasicNode>;

/// An encoded `cluster::Command`, which is opaque to Raft.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedCommand(pub Vec<u8>);
impl fmt::Debug for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EncodedCommand({} bytes)", self.0.len())
    }
}

/// The result of applying a log entry. openraft demands serde, but never stores or sends this value.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// `None` for an entry without a command.
    #[serde(skip)]
    pub response: Option<cluster::Response>,
}

openraft::declare_raft_types!(
    /// openraft's type configuration for metad.
    pub Types:
        D = EncodedCommand,
        R = Reply,
        NodeId = MetadId,
        Node = openraft::BasicNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = super::snapshot::SnapshotFile,
        AsyncRuntime = openraft::TokioRuntime,
);
