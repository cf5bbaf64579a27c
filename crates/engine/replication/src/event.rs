//! The inputs and outputs of a [`Session`](crate::Session).
//!
//! A session replicates the writes of one volume, and does no I/O itself. The `node` crate turns guest
//! requests, messages and timers into [`Event`]s, and carries out the [`Effect`]s.
//!
//! A *branch* is the replicated object behind a volume's name. The *epoch* is the number of its session, and
//! a replica that knows a higher one *fences* the session by refusing its requests. A *generation* holds the
//! writes between two snapshots. A replica is *in-sync* if it has every acknowledged write, and *stale*
//! otherwise. It is *in doubt* if its drive may have lost writes that were not flushed.

use crate::recovery::flushed::FlushProof;
use crate::request::{GuestError, GuestReply, GuestRequest};
use proto::control::{JobAssignment, MetaRequest, MetaResponse};
use proto::message::{DriveHello, Reply, ReplyFrame, RequestFrame};
use proto::{
    BranchId, BranchViews, ChunkIndex, CommitIndex, ConnectionNumber, DriveId, Epoch, Generation, Geometry,
    NodeId, ProcessNumber, Span, Ticket, Time,
};
use std::collections::BTreeSet;

/// Access to the read leases that the local node holds from other nodes
/// (`docs/internals/consistency.md#reads-and-leases`).
pub trait Leases {
    /// The time until which `node` will not let a newer session write `branch` on `drive`, or `Time::ZERO` if
    /// no lease is held.
    ///
    /// The result already includes the holder's safety margin: it is 2.7 s after the lease was requested. For
    /// a drive of the local shard it is `Time::NEVER`, as long as that shard serves the branch under this
    /// session's epoch.
    fn until(&self, node: NodeId, drive: DriveId, branch: BranchId) -> Time;
}

/// An input to a session.
#[derive(Clone, Debug)]
pub enum Event {
    /// A request from a guest. It is completed exactly once, by [`Effect::Complete`].
    Guest(GuestRequest),
    /// Cancels the requests of a client that has disconnected.
    ///
    /// Parts that have not started never will. Each request completes as soon as its started parts have, and
    /// fails with [`GuestError::Cancelled`] if anything was left out.
    Cancel {
        /// The requests to cancel.
        tickets: BTreeSet<Ticket>,
    },
    /// A connection to a node has been established. The local node is announced this way too, once at the
    /// start.
    ///
    /// Messages on earlier connections may or may not have arrived, so unacknowledged writes are sent again.
    Connected {
        /// The node at the other end.
        node: NodeId,
        /// Higher than the number of every earlier connection to that node.
        connection: ConnectionNumber,
        /// The node's current process. A change means that the node has restarted.
        process: ProcessNumber,
        /// The drives that the node has open.
        drives: Vec<DriveHello>,
    },
    /// The connection to a node has ended.
    Disconnected {
        /// The node at the other end.
        node: NodeId,
    },
    /// A node's process appears to be dead: it has refused a connection, or has not answered a ping. A
    /// session with work to do then suspects the node's replicas without waiting for its own timeouts.
    NodeGone {
        /// The node.
        node: NodeId,
    },
    /// Revokes [`Event::NodeGone`], because input has arrived on the same connection. A new connection
    /// revokes it too.
    NodeBack {
        /// The node.
        node: NodeId,
    },
    /// A request has just reached a node after a long time in the link's queue and in the network. That time
    /// does not count towards the timeouts of the node's drives.
    LinkDelayed {
        /// The node at the other end.
        node: NodeId,
        /// The time from the session's [`Effect::Send`] to the node's receipt.
        delay: Span,
    },
    /// The links to all of [`Session::next_write_targets`](crate::Session::next_write_targets) have room, so
    /// that write may be sent.
    SendWrite,
    /// A message from a node, received on the newest connection to it.
    Reply {
        /// The sender.
        node: NodeId,
        /// The message.
        frame: ReplyFrame,
    },
    /// The response to an [`Effect::Meta`].
    Meta {
        /// The token of the request.
        token: u64,
        /// `MetaResponse::Unavailable` leaves open whether the request took effect.
        response: MetaResponse,
    },
    /// metad announces that chunk configurations have changed. The session then looks them up.
    ChunksChanged {
        /// The affected chunks.
        chunks: Vec<ChunkIndex>,
    },
    /// metad announces which drives it considers down.
    DrivesDown {
        /// The complete list, which replaces the previous one.
        drives: Vec<DriveId>,
    },
    /// metad announces that the branch's generations have changed. The session then requests them under its
    /// own epoch.
    ViewsChanged {
        /// The new state. Only its log index is used.
        views: BranchViews,
    },
    /// metad asks whether the volume still equals a rewind point.
    IdleQuery {
        /// Repeated in the answer.
        minute_ms: u64,
        /// The point's generation, which is sealed.
        point: Generation,
    },
    /// metad announces the volume's size.
    Resized {
        /// The metad log index as of which this holds. Outdated announcements are ignored.
        index: CommitIndex,
        /// The new size.
        geometry: Geometry,
        /// The number of the placement whose chunks the session must create, if the volume grows by any.
        placement: Option<u32>,
    },
    /// metad assigns a job, or cancels the current one.
    Job {
        /// The metad log index as of which this holds. Outdated announcements are ignored.
        index: CommitIndex,
        /// The job to run, if any.
        job: Option<JobAssignment>,
    },
    /// A node has revoked its lease, because another session has contacted it.
    Revoked {
        /// The revoking node.
        node: NodeId,
        /// The other session's epoch. If it is higher, this session ends.
        epoch: Epoch,
    },
    /// A lease that was not held is now held, so waiting reads may complete.
    LeaseGained {
        /// The granting node.
        node: NodeId,
    },
    /// Drains, flushes and detaches the session. It ends with [`Effect::Closed`].
    Close,
    /// The time returned by [`Session::next_wake`](crate::Session::next_wake) has come.
    Wake,
}

impl Event {
    /// Returns whether this is a guest's request or the data of a read, of which many usually arrive
    /// together.
    pub fn is_guest_io(&self) -> bool {
        matches!(
            self,
            Event::Guest(_) | Event::Reply { frame: ReplyFrame { reply: Reply::ReadDone { .. }, .. }, .. }
        )
    }
}

/// Why a session has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloseReason {
    /// All writes were flushed, and metad has confirmed the detach.
    Clean,
    /// A newer session exists. The node attaches again, unless another guest has taken the volume.
    Fenced,
    /// A close could not be completed in time, or all reachable replicas of a chunk are in doubt.
    ///
    /// The next session reconciles the replicas, and determines whether any acknowledged write is lost.
    Aborted,
    /// Recovery found that writes acknowledged to a guest that is still running may be lost. That guest must
    /// get errors.
    PossibleDataLoss,
}

/// An output of a session, for the caller to carry out.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Sends a request to a node, which may be the local one. The frame is dropped if there is no connection.
    Send {
        /// The receiver.
        node: NodeId,
        /// The request.
        frame: Box<RequestFrame>,
    },
    /// Completes a guest request.
    Complete {
        /// The ticket of the request.
        ticket: Ticket,
        /// The outcome to return to the guest.
        result: Result<GuestReply, GuestError>,
    },
    /// Sends a request to metad. The response is delivered as [`Event::Meta`].
    Meta {
        /// Identifies the response.
        token: u64,
        /// The request.
        request: Box<MetaRequest>,
    },
    /// Recovery has finished, and the session serves guest requests.
    Opened {
        /// The size to show to the guest.
        geometry: Geometry,
    },
    /// The volume's size has changed.
    Resized {
        /// The size to show to the guest from now on.
        geometry: Geometry,
    },
    /// The session has ended, and all its tickets are completed. The node returns the branch's leases and
    /// drops the session.
    Closed {
        /// Determines whether the node attaches again.
        reason: CloseReason,
        /// Present if no acknowledged write is unflushed. See [`Session::inherit`](crate::Session::inherit).
        proof: Option<Box<FlushProof>>,
    },
    /// An occurrence to log.
    Notice(Notice),
}

/// An occurrence that operators may want to know about. It requires no action from the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The session proposes to mark replicas as stale.
    Dropping {
        /// The drive that holds them.
        drive: DriveId,
        /// The number of replicas.
        chunks: u32,
        /// The symptom that the drive showed.
        cause: proto::control::ChangeCause,
    },
    /// I/O has begun to wait.
    Waiting {
        /// The condition that blocks it.
        reason: WaitReason,
    },
    /// A wait that was reported with [`Notice::Waiting`] has ended.
    WaitEnded {
        /// The condition that no longer holds.
        reason: WaitReason,
    },
    /// A comparison found that a replica differs from a newer one. It is dropped and resynced.
    Outdated {
        /// The chunk whose replicas differ.
        chunk: ChunkIndex,
        /// The drive that has lost flushed writes.
        drive: DriveId,
    },
    /// The replicas of a chunk differ after a crash, and nothing shows which of them is complete.
    ComparisonUndecided {
        /// The chunk, which is no longer read or written.
        chunk: ChunkIndex,
    },
    /// A resync attempt has begun.
    ResyncStarted {
        /// The chunk being resynced.
        chunk: ChunkIndex,
        /// The drive that receives the copy.
        target: DriveId,
    },
    /// Stale replicas are about to join the in-sync set, because their chunks are empty. They get no further
    /// notice.
    PromotingEmpty {
        /// The drive that holds the replicas.
        target: DriveId,
        /// The number of replicas.
        chunks: u32,
    },
    /// A resynced replica has joined the in-sync set.
    Promoted {
        /// The chunk that was resynced.
        chunk: ChunkIndex,
        /// The drive that holds the replica.
        target: DriveId,
        /// The bytes that the final attempt copied.
        bytes_moved: u64,
    },
    /// A corrupt block was replaced with a good copy.
    Repaired {
        /// The chunk that contains the block.
        chunk: ChunkIndex,
        /// The index of the block within the chunk.
        block: u32,
        /// The drive on which the block was corrupt.
        drive: DriveId,
    },
    /// A read found no good copy of a block on any in-sync replica.
    BadOnAllReplicas {
        /// The chunk that contains the block.
        chunk: ChunkIndex,
        /// The index, within the chunk, of the first of a run of such blocks.
        block: u32,
    },
    /// Recovery cannot read a replica, because its responses are malformed or do not match their checksums.
    InvalidResponses {
        /// The chunk that is being reconciled.
        chunk: ChunkIndex,
        /// The drive that holds the replica.
        drive: DriveId,
    },
    /// Recovery has rewritten extents on which the replicas may have differed.
    Reconciled {
        /// The number of extents.
        extents: u64,
    },
    /// All in-sync replicas of a chunk were in doubt, but have lost nothing, so the guests continue.
    GuestsSpared,
    /// Guest writes were paused for a snapshot, and have resumed.
    WritesPaused {
        /// The generation that was being sealed.
        generation: Generation,
        /// The length of the pause.
        span: Span,
    },
}

/// Why I/O is waiting. `docs/guides/troubleshooting.md` explains how to resolve each.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum WaitReason {
    /// Recovery is waiting for in-sync replicas to respond to the fence.
    Fencing,
    /// A chunk has fewer than `min_in_sync` in-sync replicas.
    MinInSync,
    /// metad has not decided a proposed membership change.
    Undecided,
    /// A replica has failed, but the session cannot rule out that it is cut off itself, so it may not drop
    /// the replica.
    Evidence,
    /// A read is waiting for the lease of a replica's node.
    Lease,
    /// All reachable replicas of a chunk are in doubt.
    Doubt,
    /// Writes are paused until the other volumes of a group snapshot are drained, or the snapshot is aborted.
    Sealing,
    /// A clone needs blocks from a parent, and no replica of that parent is available.
    Parent,
    /// Some replicas have applied a write, and too many of the others are on full drives.
    Space,
    /// The replicas of a chunk differ after a crash, and nothing shows which of them is complete.
    Differing,
}

impl WaitReason {
    /// The stable code that status output shows for this reason.
    pub const fn code(self) -> &'static str {
        match self {
            WaitReason::Fencing => "fencing",
            WaitReason::MinInSync => "min-in-sync",
            WaitReason::Undecided => "undecided",
            WaitReason::Evidence => "evidence",
            WaitReason::Lease => "lease",
            WaitReason::Doubt => "doubt",
            WaitReason::Sealing => "sealing",
            WaitReason::Parent => "parent",
            WaitReason::Space => "space",
            WaitReason::Differing => "copies-differ",
        }
    }
}
