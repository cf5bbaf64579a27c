//! The messages that metad pushes to a node.

#[cfg(doc)]
use super::MetaRequest;
use super::{Attached, JobAssignment, NodeSummary, StoredReplica, access, damage, read_back, rebuild};
use crate::compat::FeatureLevel;
use crate::ids::{BranchId, ChunkIndex, DriveId, Epoch, Generation, JobId, LogIndex, MountId, RequestId};
use crate::space::MeasureRequest;
use crate::time::Span;
use crate::units::Geometry;
use crate::views::{BranchViews, CommitIndex, RetentionList};
use serde::{Deserialize, Serialize};

/// A notification that metad pushes to a node.
///
/// Notifications can be late, so a session never bases a safety decision on one alone. It first confirms the
/// state with a request under its own epoch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WatchUpdate {
    /// The complete list of nodes. It is the first update, and it is sent again after every change.
    Nodes(Vec<NodeSummary>),
    /// The complete list of branches for which this node should run maintenance sessions.
    Assigned(Vec<BranchId>),
    /// A maintenance session that was started by the command that created a branch, to create its replica
    /// records. This is the only update that grants an epoch, so a node uses it at most once
    /// (`docs/design/snapshots.md#the-first-session`).
    SessionCreated(Box<Attached>),
    /// The configurations of some chunks have changed, and the session should request them.
    ChunksChanged {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The chunks that changed.
        chunks: Vec<ChunkIndex>,
    },
    /// The branch has another session, has no session, or was deleted. A session on this node with an older
    /// epoch must end.
    Fenced {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The current epoch, or the next one if there is no session.
        epoch: Epoch,
    },
    /// Orders the node to erase replicas from one of its drives.
    Delete {
        /// The drive that the message concerns.
        drive: DriveId,
        /// The replicas to erase.
        replicas: Vec<StoredReplica>,
        /// The log index at which metad decided this.
        index: LogIndex,
    },
    /// A seal was requested, confirmed or aborted, or a snapshot was deleted. The session confirms the state
    /// with [`MetaRequest::Views`] before it acts (`docs/design/snapshots.md#confirming-a-seal`).
    Views {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The new state of the generations.
        views: BranchViews,
    },
    /// Delivers retention lists for a drive. metad repeats each until [`MetaRequest::RetentionStored`] confirms it.
    Retention {
        /// The drive that the message concerns.
        drive: DriveId,
        /// The lists, one per branch.
        lists: Vec<RetentionList>,
    },
    /// The complete list of drives that Raft marks as down.
    Down(Vec<DriveId>),
    /// The job of the branch's session has changed.
    Job {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The commit index of this state.
        index: CommitIndex,
        /// The job to run, or `None` if the job has ended.
        job: Option<JobAssignment>,
    },
    /// The volume's size has changed.
    Resized {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The commit index of this state.
        index: CommitIndex,
        /// The volume's size and chunk size.
        geometry: Geometry,
        /// If the volume has new chunks without replica records, the number of the placement for which the
        /// session must create them.
        placement: Option<u32>,
    },
    /// Orders the session to read and compare all replicas, for `blockctl volume verify`. Repeating it only
    /// requests a [`MetaRequest::Verification`].
    Verify {
        /// The branch that the message concerns.
        branch: BranchId,
        /// Identifies the operator's request.
        request: RequestId,
        /// Whether to resync the replicas that differ.
        repair: bool,
    },
    /// Orders the node to count the space that replicas use, for `blockctl volume show --space`.
    Measure(MeasureRequest),
    /// Sets the pace of the scrub.
    Scrub {
        /// The duration of one pass over a drive. Zero disables scrubbing.
        period: Span,
    },
    /// Orders the node to close the volume's client connections, so that the clients reconnect and learn the
    /// new size.
    Reconnect {
        /// The branch that the message concerns.
        branch: BranchId,
    },
    /// Sets the threshold at which a drive counts as full.
    FullThreshold {
        /// The usage at which the node's drives stop allocating space for guests.
        percent: u8,
    },
    /// A restored metad orders the node to report the inventory of some drives.
    ReportInventory {
        /// The drives to report.
        drives: Vec<DriveId>,
        /// From now on the drives must ignore decisions that earlier metads made in lower epochs. Applying
        /// one would make the reported inventory wrong.
        min_epoch: Epoch,
    },
    /// The cluster's feature level. From now on the node may use that level's formats.
    FeatureLevel(FeatureLevel),
    /// The nodes and users whose connections the node accepts. It replaces the previous list.
    Access(access::AccessList),
    /// The limits on the volumes' I/O.
    Limits(crate::qos::LimitsUpdate),
    /// When resyncs may copy data. It is sent while any chunk is unhealthy.
    RebuildSchedule(rebuild::RebuildSchedule),
    /// The cluster's settings for the stores.
    StoreSettings {
        /// The bytes of memory for the block map and the checksum cache of each drive, which its slices share.
        map_bytes: u64,
        /// How long data must go without a write before it is packed.
        settle_time: crate::Span,
    },
    /// Asks about blocks that were unreadable on every replica. metad repeats it until a heartbeat has the answer.
    Damage {
        /// The drive that must answer.
        drive: DriveId,
        /// The blocks.
        query: damage::DamageQuery,
    },
    /// Asks sessions whether their volumes still equal their newest rewind points. Each answers with a
    /// [`MetaRequest::IdleReport`].
    IdleQuery {
        /// The start of the minute that has just begun, in Unix milliseconds.
        minute_ms: u64,
        /// The branch and the newest point of each volume.
        points: Vec<(BranchId, Generation)>,
    },
    /// Starts or ends a fast scrub pass. metad repeats it until a heartbeat names the same job.
    ScrubJob {
        /// The drive that the message concerns.
        drive: DriveId,
        /// The job that needs a pass, or `None` to return to the usual pace.
        job: Option<JobId>,
    },
    /// An administrator has cleared the errors of this whole drive, so its failures no longer limit its retries.
    DriveCleared(DriveId),
    /// Sets the host's history memory, and the shares of its drives.
    HistoryLimit {
        /// The bytes for all drives together, or `None` for the default, which follows the host's memory.
        bytes: Option<u64>,
        /// The capacity of each drive in bytes, to which its part is proportional. Its slices divide that by demand. Slices
        /// that are not mounted are included, so that a part does not change during a restart.
        capacities: Vec<(DriveId, u64)>,
    },
    /// Orders a drive to read back replicas. metad repeats each order until [`MetaRequest::ReadBack`] has its result.
    ReadBack {
        /// The drive that stores the replicas.
        drive: DriveId,
        /// One order for each replica.
        orders: Vec<read_back::ReadBackOrder>,
    },
    /// Orders a drive to examine replicas. metad repeats each order until [`MetaRequest::Examined`] has its result.
    Examine {
        /// The drive that stores the replicas.
        drive: DriveId,
        /// One order for each replica.
        orders: Vec<super::examination::ExaminationOrder>,
    },
    /// A rescue is being planned or carried out. metad repeats this every second until it has ended.
    ///
    /// Meanwhile the node mounts the drives that have lost flushed metadata, but pauses before it writes to them.
    Rescue {
        /// Identifies the rescue. Each drive is tried once for it.
        id: u64,
        /// The paused mounts that an administrator has accepted, and that must go on.
        accepted: Vec<MountId>,
    },
    /// Orders a drive to describe replicas. metad repeats the order until [`MetaRequest::Appraised`] has the results.
    Appraise {
        /// The drive that stores the replicas. Its mount may be paused.
        drive: DriveId,
        /// The replicas.
        order: super::rescue::AppraisalOrder,
    },
}
