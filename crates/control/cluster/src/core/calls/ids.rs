//! Identifies requests, their callers, and the commands that are on their way through Raft.
//!
//! The I/O layer gives each request a [`Token`], and has authenticated its [`Caller`]. A command that the leader
//! proposes gets a [`Proposal`] number. If no request has caused the command, it also has a [`ProposalKey`]. None of
//! these is stored, and none is the *request ID* with which a client marks its retries.

use proto::{NodeId, ScheduleId};
use schema::roles::Principal;
use std::fmt;

/// Identifies a request that awaits a response. The I/O layer chooses a value below 2^63, and nested calls use the rest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

/// Identifies a command on its way through Raft. Unique within one process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Proposal(pub u64);

/// The user or the token that authentication has established. It is the same through every host.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Identity {
    /// The user with this name, by a certificate or a login.
    User(String),
    /// The API token with this name. It does not have the grants of its user.
    Token(String),
    /// A daemon, a client of a local socket, or an anonymous client.
    Other,
}

impl Identity {
    /// Returns the name of the user, if the caller is one.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        match self {
            Identity::User(name) => Some(name),
            Identity::Token(_) | Identity::Other => None,
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Identity::User(name) => write!(f, "user/{name}"),
            Identity::Token(name) => write!(f, "token/{name}"),
            Identity::Other => f.write_str("the caller"),
        }
    }
}

/// The sender of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Caller {
    /// Who it is.
    pub identity: Identity,
    /// Its rights.
    pub principal: Principal,
    /// Whether it uses a dashboard session whose login is too old for sensitive changes.
    pub is_stale: bool,
    /// Its name, its address and its request, as the logs show them. The time and the result are not set yet.
    pub entry: schema::audit::Entry,
}

/// The subject of an internal proposal, used to avoid proposing the same thing twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum ProposalKey {
    /// A change of the node's state.
    Node(NodeId),
    /// A change of the drive's state.
    Drive(proto::DriveId),
    /// A change of the drive's errors or scrubs.
    DriveHistory(proto::DriveId),
    /// A change of the session or the chunks of a branch, which holds a volume's data.
    Branch(proto::BranchId),
    /// The abort of a snapshot that has timed out.
    Seal(proto::BranchId),
    /// The drives' acknowledgements of retention lists.
    ListsAcked,
    /// A change of the lost blocks.
    Damage(proto::BranchId),
    /// The mark of a snapshot whose file systems were frozen.
    Quiesced(proto::BranchId),
    /// The snapshot that this clone or rollback request needs first.
    ForkPoint(Token),
    /// The removal of a hidden snapshot that no clone uses.
    UnusedForkPoint(proto::BranchId, proto::Generation),
    /// The start or abort of a consolidation.
    Consolidate(proto::BranchId),
    /// The next step of a job of any type.
    Job(proto::JobId),
    /// The purge of an expired volume from the trash.
    Purge(proto::VolumeId),
    /// The next part of an erased branch.
    Sweep,
    /// The next step of the backlog.
    Backlog,
    /// The early end of rewind points, or of a volume in the trash, whose space is needed.
    Evict,
    /// The measured space of a volume's snapshots.
    Surplus(proto::VolumeId),
    /// The move of an expired volume to the trash.
    Expire(proto::VolumeId),
    /// A run of a schedule on this volume and the rest of its group, or on the whole cluster.
    Schedule(proto::VolumeId, ScheduleId),
    /// The rewind points of this volume and the rest of its group.
    HistoryRecord(proto::VolumeId),
    /// The extension of the rewind points of idle volumes.
    HistoryExtension,
    /// The expiry of rewind points.
    HistoryExpiry,
    /// The removal of configurations of guests that nothing needs.
    GuestRecords,
    /// A change of the server of a share, or the result of its mount.
    Share(proto::VolumeId),
    /// Giving up a client of a failed node.
    Clients(NodeId),
    /// A step of the housekeeping of backups.
    Backups,
    /// The start of an automatic balance job.
    Balance,
    /// The periodic commit of the uptime.
    Tick,
    /// A raise of the feature level.
    Level,
}
