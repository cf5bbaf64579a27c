//! The messages by which the shards of a process compare their loads and lend each other sessions.
//!
//! They never leave the process, so they have no encoding and need no feature level.

use proto::control::SessionStatus;
use proto::control::health::StallCause;
use proto::{BranchId, DriveId, Epoch, NodeId, Time, VolumeId};
use replication::Session;

/// The messages from one shard to another that one event loop iteration has produced.
#[derive(Clone, Debug)]
pub struct Mail {
    pub(crate) from: u8,
    pub(crate) messages: Vec<Message>,
}

/// Identifies a session. A message for a session that has ended is dropped.
pub(crate) type SessionKey = (BranchId, Epoch);

#[derive(Clone, Debug)]
pub(crate) enum Message {
    /// The sender's load, in percent of one core.
    Load(u8),
    ToBorrower(SessionKey, ToBorrower),
    ToOwner(SessionKey, ToOwner),
}

#[derive(Clone, Debug)]
pub(crate) enum ToBorrower {
    /// Offers the session. The response is `Running` or `Returned`.
    Lend(Box<Session>, VolumeId, LeaseTable),
    /// Asks for the session back. The response is `Running` or `Returned`, unless the session has closed.
    Recall,
    /// The owner has abandoned the session.
    End,
    Event(replication::Event),
    Leases(LeaseTable),
}

#[derive(Clone, Debug)]
pub(crate) enum ToOwner {
    /// The borrower has the session and keeps it for now.
    Running,
    Returned(Box<Session>),
    /// Any effect but `Send`.
    Effect(replication::Effect),
    /// The drive has accepted the session's epoch, so the owner can request a lease.
    EpochAccepted(NodeId, DriveId),
    Report(Box<Report>),
}

/// The state of a lent session that its owner needs for heartbeats and for a recall.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub status: SessionStatus,
    /// The likely cause, should a request be stalled.
    pub stall: (StallCause, Vec<NodeId>),
    pub drives_if_healthy: Option<Vec<(NodeId, DriveId)>>,
}

/// A copy of the leases that the owner holds for one session: each drive with its expiry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LeaseTable(pub Vec<((NodeId, DriveId), Time)>);

impl replication::Leases for LeaseTable {
    fn until(&self, node: NodeId, drive: DriveId, _: BranchId) -> Time {
        self.0.iter().find(|(covered, _)| *covered == (node, drive)).map_or(Time::ZERO, |(_, until)| *until)
    }
}
