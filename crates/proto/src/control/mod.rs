//! The control-plane messages between a node and metad.
//!
//! A node sends [`MetaRequest`]s and receives [`MetaResponse`]s, and metad pushes [`WatchUpdate`]s to it. All
//! of them travel as postcard inside gRPC (`docs/internals/protocol.md`). The commands of `blockctl` are
//! separate and are defined in the `cluster` crate.
//!
//! Postcard encodes by position, so these types may only grow at their ends, as [`compat`](crate::compat) describes.

pub mod access;
pub mod clients;
pub mod damage;
pub mod drive_health;
pub mod examination;
pub mod health;
pub mod inventory;
pub mod read_back;
pub mod rebuild;
pub mod rescue;
pub mod space;
pub mod verify;
mod watch;

pub use watch::WatchUpdate;

use crate::configuration::{Configuration, Member};
use crate::control::health::{FileSystemSpace, Stall};
use crate::ids::{
    BranchId, ChunkIndex, ConfigNumber, DriveId, Epoch, Generation, Incarnation, JobId, MountId, NodeId,
    ProcessNumber, RequestId, VolumeId,
};
use crate::inventory::BranchInventory;
use crate::keys::{BranchKeys, DataKey, DataKeyId};
use crate::space::MeasureResult;
use crate::time::Span;
use crate::units::Geometry;
use crate::verify::VerifyStatus;
use crate::views::{BranchViews, CommitIndex, Level};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The purpose of a session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub enum SessionKind {
    /// The session serves the I/O of a guest.
    #[default]
    Guest,
    /// metad assigned the session to a node to create, resync or seal a volume that has no guest attached.
    Maintenance,
}

/// Identifies the volume to attach.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum VolumeRef {
    /// The volume with this name.
    Name(String),
    /// This branch, regardless of the name that points at it.
    Branch(BranchId),
}

/// The reason why a session proposes a configuration change. It appears in events and determines which
/// evidence the change needs (`docs/internals/consistency.md#membership`).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum ChangeCause {
    /// The connection to the member was lost and did not come back in time.
    Disconnected,
    /// The member is connected but did not respond in time.
    Timeout,
    /// The member reported an I/O error, a stopped drive or a refusal.
    Reported,
    /// The member's drive may have lost writes that it acknowledged but did not flush.
    InDoubt,
    /// The member lacks flushed writes that another member has.
    LostFlushed,
    /// The member responds, but much more slowly than the others.
    TooSlow,
    /// The resync attempt with this number has finished, and the member becomes in-sync.
    Promoted(u64),
    /// A leaving member is no longer needed.
    Removed,
    /// The session proposes the old members again, to settle a change whose outcome it does not know.
    Withdrawn,
    /// The member has stayed down after all others lost power, and those agree on the flushed data.
    Absent,
    /// The member's contents differ from those that the chunk keeps, although its drive may be correct. Feature level 15.
    Differs,
}

/// A proposed configuration for one chunk. metad refuses it if the chunk's configuration has changed in the
/// meantime, or if no member would remain in-sync.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkChange {
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The number of the configuration on which the proposal is based.
    pub from: ConfigNumber,
    /// The complete new list of members.
    pub members: Vec<Member>,
    /// The reason for the change.
    pub cause: ChangeCause,
    /// The change is valid only if Raft marks these drives as down. A session uses this when fewer than a
    /// majority of the members confirm that it is healthy itself.
    pub only_if_down: Vec<DriveId>,
}

/// The state of one drive in a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DriveStatus {
    /// The drive's ID.
    pub drive: DriveId,
    /// Whether the drive has stopped after an I/O error.
    pub failed: bool,
    /// Whether metad has confirmed the drive, so that it accepts I/O.
    pub serving: bool,
    /// The space available for data, in bytes.
    pub capacity: u64,
    /// The space used by data, in bytes. Space that is only promised to sessions does not count.
    pub used: u64,
    /// The bytes that the data would take in addition to `used` if nothing were compressed.
    pub saved: u64,
    /// The most bytes that its replicas need in addition on another drive, because their compression is off.
    pub expanding: u64,
    /// The bytes that were added to the device and that the drive does not use yet. The I/O
    /// layer fills this in, because only it sees the device's current size.
    pub grown_by: u64,
    /// The number of additional replicas that the drive can store records for.
    pub free_replica_slots: u32,
    /// The device or file path, for display.
    pub path: String,
    /// Branches whose replicas on this drive may lack writes that were acknowledged but not flushed.
    pub in_doubt: Vec<BranchId>,
    /// Branches whose replicas on this drive have not been compared with their peers since an unclean mount,
    /// in ascending order.
    pub uncompared: Vec<BranchId>,
    /// The bad blocks that are currently on the drive, per branch.
    pub bad_blocks: Vec<BadBlockCount>,
    /// The positions of those blocks, and the answers to [`WatchUpdate::Damage`].
    pub damage: BTreeMap<BranchId, damage::DamageReport>,
    /// The progress of the current scrub pass, in percent.
    pub scrub_percent: u8,
    /// The drive's errors and completed scrubs.
    pub health: drive_health::DriveHealth,
    /// Up to [`LARGEST_REPLICAS_MAX`] of the replicas that use the most space, largest first, from which metad
    /// chooses when it balances. A drive with very many replicas examines another part of them each time.
    pub largest: Vec<ReplicaSize>,
    /// The memory that the drive's sparse layers take.
    pub history: HistoryMemory,
}

/// The use of one drive's history memory. All values are zero while the drive is not mounted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistoryMemory {
    /// The memory in use, in bytes.
    pub bytes: u64,
    /// The limit in bytes. Padding starts at seven eighths of it.
    pub limit: u64,
    /// The sparse layers that got a whole extent for lack of this memory, since the mount.
    pub padded_layers: u64,
    /// Up to eight branches that use the most, each with its bytes, largest first.
    pub shares: Vec<(BranchId, u64)>,
    /// Whether garbage collection is about to free layers.
    pub is_freeing: bool,
}

/// The maximum length of [`DriveStatus::largest`].
pub const LARGEST_REPLICAS_MAX: usize = 32;

/// The space that one replica uses on its drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaSize {
    /// The replica's branch.
    pub branch: BranchId,
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The space in bytes, including that of snapshots.
    pub bytes: u64,
}

/// One replica's contribution to the space of its branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaSpace {
    /// The replica's branch.
    pub branch: BranchId,
    /// The space in bytes, including that of snapshots.
    pub bytes: u64,
    /// The bytes that it would take in addition without compression.
    pub saved: u64,
}

/// The current number of bad blocks of one branch on one drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BadBlockCount {
    /// The affected branch.
    pub branch: BranchId,
    /// The number of bad blocks. Those that a resync has copied as bad do not count, because the drive is not at fault.
    pub blocks: u32,
    /// Whether metad should assign a session to repair the blocks, because none has been active since the
    /// drive last reported them.
    pub needs_session: bool,
}

/// A report of corruption, for the event log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Corruption {
    /// Bad blocks on one drive since the previous report.
    Drive {
        /// The drive that had the bad blocks.
        drive: DriveId,
        /// The number of bad blocks found.
        found: u64,
        /// The number of blocks repaired from other replicas.
        repaired: u64,
    },
    /// Blocks of which no replica has an intact copy.
    Unrecoverable {
        /// The number of such blocks.
        blocks: u64,
        /// The offset of the first one in the volume, in bytes.
        first_offset: u64,
    },
}

/// The state of one session in a heartbeat. It is used for status output and to repeat missed notifications,
/// and no safety decision depends on it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The session's branch.
    pub branch: BranchId,
    /// The session's epoch.
    pub epoch: Epoch,
    /// The session's purpose.
    pub kind: SessionKind,
    /// The session's phase.
    pub state: SessionState,
    /// Bytes that resyncs still have to compare or copy.
    pub resync_left: u64,
    /// Bytes that this session's resync attempts have copied.
    pub resync_moved: u64,
    /// The recent resync rate, in bytes per second.
    pub resync_rate: u64,
    /// The number of chunks with a replica that is not in-sync.
    pub degraded_chunks: u32,
    /// The generation that the session is writing. If it shows that the session has missed a seal, metad
    /// notifies the session again.
    pub generation: Generation,
    /// If I/O is blocked, the code of the reason (`docs/reference/errors.md`).
    pub waiting: Option<String>,
    /// The job that the session is running.
    pub job: Option<JobStatus>,
    /// The volume size that the guest sees, in bytes.
    pub size: u64,
    /// The revision of the session's [`SessionSettings`].
    pub settings_revision: u32,
}

/// A job that metad assigns to a session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct JobAssignment {
    /// The job's ID.
    pub job: JobId,
    /// The operation to perform.
    pub work: JobWork,
}

/// The operation that a job performs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum JobWork {
    /// Copies the parent's data into a clone, so that the clone no longer depends on the parent.
    Flatten,
    /// Copies the data of ancestors that nothing else uses into the branch, so that they can be freed. The
    /// session requests the space first, with [`MetaRequest::ReserveSpace`].
    Consolidate {
        /// The ancestor that becomes the parent, or `None` if no ancestor remains.
        onto: Option<Level>,
    },
    /// Makes the end of a volume read as zeroes before it is removed. Only a maintenance session runs this
    /// job, and no guest can attach meanwhile.
    Shrink {
        /// The current size in bytes.
        from: u64,
        /// The new size in bytes.
        to: u64,
        /// Whether data beyond the new size may be discarded. If not, the job fails when it finds any.
        discard: bool,
    },
}

/// The progress of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JobStatus {
    /// The job's ID.
    pub job: JobId,
    /// Bytes processed so far.
    pub done: u64,
    /// Bytes to process in total.
    pub total: u64,
    /// The reason why the job is blocked, if it is.
    pub blocker: Option<JobBlocker>,
}

/// The reason why a job makes no progress. The session retries automatically.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JobBlocker {
    /// A drive has no free space.
    NoSpace,
    /// No replica has an intact copy of a block that the job must read.
    BadBlock {
        /// The block's offset in the volume, in bytes.
        offset: u64,
    },
    /// No replica of the parent's view is reachable.
    ParentUnavailable,
    /// A flatten cannot finish because a snapshot, and possibly older ones, still reads from the parent.
    Snapshot {
        /// The snapshot's generation.
        generation: Generation,
    },
    /// The node has not received the keys of the encrypted volume.
    KeyUnavailable,
}

/// The phase of a session.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum SessionState {
    /// The session is fencing and reconciling the replicas.
    Opening,
    /// The session accepts I/O.
    Serving,
    /// The session is draining and detaching. A heartbeat also reports this for a session that is about to, because
    /// its last client has disconnected.
    Closing,
}

/// A replica that exists on a drive, as exchanged for garbage collection and recovery.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct StoredReplica {
    /// The replica's branch.
    pub branch: BranchId,
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The incarnation of the replica.
    pub incarnation: Incarnation,
}

/// A request from a node to metad.
///
/// A request that changes state carries a [`RequestId`], or names the epoch and numbers that it depends on.
/// Delayed and duplicated requests are therefore harmless.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MetaRequest {
    /// Reports that the node is alive. The leader keeps heartbeats in memory and does not write them to the
    /// Raft log.
    Heartbeat {
        /// The sending node.
        node: NodeId,
        /// The sender's process number.
        process: ProcessNumber,
        /// The state of the node's drives.
        drives: Vec<DriveStatus>,
        /// The peers that the node can reach over the data network.
        reachable: Vec<NodeId>,
        /// The state of the node's sessions.
        sessions: Vec<SessionStatus>,
        /// The volumes whose guests on this node are waiting for I/O.
        stalls: Vec<Stall>,
        /// The file system of the node's state directory. The I/O layer fills this in.
        state_dir: Option<FileSystemSpace>,
        /// The percentage of their speed that the node's guests would lose if resyncs never paused. It is `None`
        /// without active guests, or without a recent [`WatchUpdate::RebuildSchedule`]. It can exceed 100, because
        /// the effects of copying outlast it.
        rebuild_cost: Option<u16>,
        /// The median time that each measured drive takes to make a small write durable.
        flush_latencies: Vec<(DriveId, Span)>,
    },
    /// Reports that blockd has shut down cleanly and is about to exit. The response is [`MetaResponse::Ok`].
    Stopped {
        /// The sending node.
        node: NodeId,
        /// The sender's process number.
        process: ProcessNumber,
    },
    /// Starts a new session. The response is [`MetaResponse::Attached`], or [`MetaResponse::RemoteSession`] during a
    /// live migration.
    ///
    /// metad caches refusals by request ID too. Retry with a new ID after a refusal, and with the same ID
    /// after a timeout.
    Attach {
        /// Identifies the request, so that a retry takes effect only once.
        request: RequestId,
        /// The volume to attach.
        volume: VolumeRef,
        /// The sending node.
        node: NodeId,
        /// The sender's process number.
        process: ProcessNumber,
        /// The purpose of the session.
        kind: SessionKind,
        /// Whether to displace a live guest session on another node. The target of a migration sets it to write.
        force: bool,
        /// If a connected guest continues, the epoch that it last used on this node. metad refuses the
        /// request if a guest on another node has attached since.
        resume_epoch: Option<Epoch>,
        /// The data keys that the attachment holds, if any. A guest that lacks one gets [`MetaRefusal::KeysNeeded`].
        keys: Option<Vec<DataKeyId>>,
        /// The sending shard, if the node has several. If the branch is not its own, it gets [`MetaRefusal::OtherShard`].
        shard: Option<crate::ShardId>,
    },
    /// Ends a session. The response is [`MetaResponse::Ok`].
    Detach {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// Whether the session drained and flushed its writes and returned its leases.
        clean: bool,
    },
    /// Detaches cleanly in favour of another node, whose guest continues to use the disk. During a live
    /// migration both nodes have the volume open. The response is [`MetaResponse::Ok`].
    HandOver {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The handover target.
        to: NodeId,
    },
    /// Proposes configuration changes. The response is [`MetaResponse::Configurations`], whether or not they
    /// were accepted.
    Propose {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The proposals, one per chunk.
        changes: Vec<ChunkChange>,
        /// The baselines of those drops that leave only replicas which may have lost flushed writes. Feature level 15.
        baselines: Option<Vec<examination::ChunkBaseline>>,
    },
    /// Requests current chunk configurations. The response is [`MetaResponse::Configurations`].
    Chunks {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The chunks to look up.
        chunks: Vec<ChunkIndex>,
    },
    /// Reports that the replica records of some new chunks are flushed. The response is
    /// [`MetaResponse::Created`].
    Created {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The number of the placement that was carried out.
        placement: u32,
        /// The chunks that the report covers: at most [`CREATION_WINDOW`](crate::limits::CREATION_WINDOW).
        chunks: std::ops::Range<u32>,
        /// The drives on which the records could not be created.
        failed: Vec<DriveId>,
    },
    /// Reports that a drive was mounted. The drive may serve I/O once metad responds with
    /// [`MetaResponse::DriveConfirmed`].
    DriveMounted {
        /// The sending node.
        node: NodeId,
        /// The drive that the message concerns.
        drive: DriveId,
        /// The drive's recent mounts, newest last.
        mounts: Vec<MountId>,
        /// The space available for data, in bytes.
        capacity: u64,
        /// The replicas on the drive.
        replicas: Vec<StoredReplica>,
        /// The device or file path, for display.
        path: String,
    },
    /// Confirms a [`WatchUpdate::Delete`].
    Deleted {
        /// The drive that the message concerns.
        drive: DriveId,
        /// The replicas that were erased.
        replicas: Vec<StoredReplica>,
    },
    /// Requests the committed state of the branch's generations. The response is [`MetaResponse::Views`].
    Views {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
    },
    /// Confirms a seal. The session now writes the next generation or, for a group snapshot, keeps writes
    /// paused. The response is [`MetaResponse::Views`].
    Sealed {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The generation that is drained and flushed on every required drive.
        generation: Generation,
    },
    /// Confirms that a drive has flushed a retention list. The response is [`MetaResponse::Ok`].
    RetentionStored {
        /// The drive that the message concerns.
        drive: DriveId,
        /// The branch that the message concerns.
        branch: BranchId,
        /// The list's commit index.
        index: CommitIndex,
    },
    /// Requests space for a flatten or a consolidation. The response is [`MetaResponse::Ok`], or
    /// [`MetaRefusal::NoSpace`].
    ReserveSpace {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The job's ID.
        job: JobId,
        /// The bytes that the job will allocate on each drive.
        bytes: Vec<(DriveId, u64)>,
    },
    /// Reports a finished flatten or consolidation: on every in-sync replica, the head and all retained views
    /// have flushed everything that they read from the ancestors concerned. metad changes the parent link
    /// unless the job was cancelled. The response is [`MetaResponse::Views`].
    Flattened {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The job's ID.
        job: JobId,
    },
    /// Reports the end of a shrink job. The response is [`MetaResponse::Job`].
    Shrunk {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The job's ID.
        job: JobId,
        /// `None` if everything beyond the new size reads as zeroes and is flushed on every in-sync replica.
        /// Otherwise nothing was changed, and this is the offset of the last written byte beyond the new
        /// size.
        last_written: Option<u64>,
    },
    /// Reports that the session opens although all members of some chunk are in doubt, so unflushed writes
    /// may be lost. A guest from an older epoch that was presumed dead must not resume as if those writes
    /// existed. The response is [`MetaResponse::Ok`].
    WritesLost {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
    },
    /// Looks up a snapshot for a reader. The response is [`MetaResponse::Snapshot`].
    Snapshot {
        /// The name of the volume.
        volume: String,
        /// The name of the snapshot.
        snapshot: String,
        /// The snapshot to return if the names denote none, as after a rename. It is set only for a snapshot whose
        /// [`SnapshotInfo::id`] is known, which shows that every metad understands it.
        view: Option<(BranchId, Generation)>,
    },
    /// Lists volumes, for NBD export lists and sizes. The response is [`MetaResponse::Volumes`].
    Volumes {
        /// If set, only the volume with this name is listed.
        name: Option<String>,
    },
    /// Reports the result of a [`WatchUpdate::Measure`]. The node sends it once, and metad repeats the
    /// request if it is lost. The response is [`MetaResponse::Ok`].
    Measured {
        /// The sending node.
        node: NodeId,
        /// The counted space.
        measured: MeasureResult,
    },
    /// Reports the state of a verification, after each [`WatchUpdate::Verify`] and when it ends. The response
    /// is [`MetaResponse::Ok`].
    Verification {
        /// The sending node.
        node: NodeId,
        /// Identifies the operator's request.
        request: RequestId,
        /// The progress or result.
        status: VerifyStatus,
    },
    /// Reports corruption. The response is [`MetaResponse::Ok`].
    Corruption {
        /// Identifies the request, so that a retry takes effect only once.
        request: RequestId,
        /// The branch that the message concerns.
        branch: BranchId,
        /// The blocks that were found or repaired.
        corruption: Corruption,
    },
    /// Sends one part of a drive's inventory after a [`WatchUpdate::ReportInventory`]. The node sends it once, and metad
    /// repeats the request if it is lost. The response is [`MetaResponse::Ok`].
    Inventory {
        /// The sending node.
        node: NodeId,
        /// The drive that the message concerns.
        drive: DriveId,
        /// The epoch from metad's request. The drive now ignores decisions that earlier metads made in lower
        /// epochs.
        min_epoch: Epoch,
        /// The drive's recent mounts, newest last.
        mounts: Vec<MountId>,
        /// The number of the inventory, which rises within a mount. Only parts with the same number fit together.
        scan: u32,
        /// The number of this part.
        part: u32,
        /// The total number of parts.
        parts: u32,
        /// The branches and replicas in this part.
        branches: Vec<BranchInventory>,
    },
    /// Requests data keys. The response is [`MetaResponse::Keys`] or [`MetaRefusal::KeyUnavailable`]. metad's I/O
    /// layer responds by itself, so that no unwrapped key enters the replicated state.
    Unlock {
        /// The keys to unwrap.
        keys: Vec<DataKeyId>,
    },
    /// Reports what the node's clients have open. The response is [`MetaResponse::Ok`].
    Clients {
        /// The sender.
        node: NodeId,
        /// The report, which replaces the node's previous one.
        report: clients::ClientReport,
    },
    /// Reports that a client's write is about to fail for lack of space. The response is [`MetaResponse::Ok`] if the
    /// write should wait because space may become free, and otherwise [`MetaRefusal::NoSpace`]. The session repeats the
    /// request while the write waits.
    NeedSpace {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The full drives. The write needs space on all of them.
        drives: Vec<DriveId>,
    },
    /// Answers a [`WatchUpdate::IdleQuery`]. The session sends it once. The response is [`MetaResponse::Ok`].
    IdleReport {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// The minute from the query.
        minute_ms: u64,
        /// The rewind point from the query.
        point: Generation,
        /// Whether the session knows that no write has been sent in a later generation.
        is_unchanged: bool,
    },
    /// Asks whether a recovering session may go on without the replicas that are absent after a power failure. The
    /// response is [`MetaResponse::Ok`], or [`MetaRefusal::NotReady`] while the session must wait.
    AbsentReplicas {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
        /// Whether the session has found that the remaining replicas differ in flushed data.
        survivors_differ: bool,
        /// Any other finding that keeps the session from going on. Feature level 15.
        obstacle: Option<examination::Obstacle>,
    },
    /// Reports the results of a [`WatchUpdate::ReadBack`]. The node sends it once, and metad repeats the orders if it is
    /// lost. The response is [`MetaResponse::Ok`].
    ReadBack {
        /// The drive that has read the replicas.
        drive: DriveId,
        /// One result for each finished order.
        results: Vec<read_back::ReadBackResult>,
    },
    /// Reports the results of a [`WatchUpdate::Examine`]. The node sends it once, and metad repeats the orders if it is
    /// lost. The response is [`MetaResponse::Ok`].
    Examined {
        /// The drive that stores the replicas.
        drive: DriveId,
        /// One result for each finished order.
        results: Vec<examination::ExaminationResult>,
    },
    /// Reports that the replicas of a chunk differ after a crash, and that nothing shows which of them is complete. The
    /// response is [`MetaResponse::Ok`]. Feature level 15.
    ComparisonUndecided {
        /// The branch that the message concerns.
        branch: BranchId,
        /// The epoch of the sender's session.
        epoch: Epoch,
    },
    /// Answers a [`WatchUpdate::Rescue`] for one shard, if that has a drive to report. The response is
    /// [`MetaResponse::Ok`].
    DamagedDrives {
        /// The sender.
        node: NodeId,
        /// The drives that have lost flushed metadata, each with its paused mount.
        paused: Vec<(DriveId, MountId)>,
        /// Whether a mount is in progress that may pause too.
        is_mounting: bool,
    },
    /// Reports the results of a [`WatchUpdate::Appraise`]. The node sends it once, and metad repeats the order if it is
    /// lost. The response is [`MetaResponse::Ok`].
    Appraised {
        /// The drive that stores the replicas.
        drive: DriveId,
        /// One result for each replica that could be described.
        results: Vec<rescue::Appraisal>,
    },
}

impl MetaRequest {
    /// Returns how long the I/O layer waits for a response before it reports [`MetaResponse::Unavailable`].
    /// Requests with large responses get more time.
    pub fn timeout(&self) -> Span {
        match self {
            MetaRequest::Attach { .. } | MetaRequest::Created { .. } | MetaRequest::DriveMounted { .. } => {
                Span::secs(3)
            }
            // This outlasts metad's own timeout for the key service, so that the node learns the reason for a failure.
            MetaRequest::Unlock { .. } => Span::secs(4),
            // A host that shuts down may take the metad leader with it, so this outlasts an election.
            MetaRequest::Stopped { .. } => Span::secs(2),
            _ => Span::secs(1),
        }
    }
}

/// The settings of a volume that its session applies. They can change while the session runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SessionSettings {
    /// Increases with every change. A session ignores settings that are not newer than its own.
    pub revision: u32,
    /// The target number of replicas per chunk.
    pub copies: u8,
    /// The minimum number of in-sync replicas that a write needs.
    pub min_in_sync: u8,
    /// Whether writes wait, rather than fail, while fewer than `min_in_sync` replicas are in-sync.
    pub wait_when_degraded: bool,
    /// Whether every write is flushed before it is acknowledged.
    pub write_through: bool,
    /// The [compression](crate::VolumeLabel::compression) with which new replicas start.
    pub compression: bool,
}

/// Everything that a new session needs to start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attached {
    /// The volume's ID.
    pub volume: VolumeId,
    /// The volume's name.
    pub name: String,
    /// Whether the volume is live, in the trash or being restored. The drives record it before the first write.
    pub condition: crate::VolumeCondition,
    /// The branch that the session writes.
    pub branch: BranchId,
    /// The epoch assigned to the session.
    pub epoch: Epoch,
    /// The session's purpose.
    pub kind: SessionKind,
    /// The volume's size and chunk size.
    pub geometry: Geometry,
    /// The state of the branch's generations.
    pub views: BranchViews,
    /// The branch and generation that this branch was cloned from, even after a flatten. Replica records name
    /// it permanently, because such a branch must never drop zeroed blocks.
    pub origin: Option<(BranchId, Generation)>,
    /// The job that is running as of `views.index`.
    pub job: Option<JobAssignment>,
    /// The volume's settings as of the attach's log entry.
    pub settings: SessionSettings,
    /// The configuration of each chunk as of the attach's log entry, in order. Number 0 means that the
    /// chunk is placed but its records are not created yet.
    pub pages: Vec<crate::pages::ChunkPage>,
    /// The number of the placement whose replica records this session must create, if the volume is new or
    /// has grown.
    pub placement: Option<u32>,
    /// Whether the previous session detached cleanly. The new session then fences the replicas but has
    /// nothing to reconcile.
    pub clean: bool,
    /// Whether an operator has accepted the loss of unflushed writes.
    pub loss_accepted: bool,
    /// Whether a stale replica may have wrong contents in views that it holds. Resyncs then compare all views.
    pub has_outdated: bool,
    /// The drives that Raft marks as down.
    pub down: Vec<DriveId>,
    /// The keys of the branch and of its parents, or `None` if none of them is encrypted.
    pub keys: Option<BranchKeys>,
    /// Whether the source of a live migration may still take the volume back. The node must then attach again, with
    /// `force`, before its guest writes.
    pub is_provisional: bool,
    /// The drives whose replica of a chunk must not be refilled yet, because it awaits its
    /// [examination](crate::holdings). It is `None` below feature level 15, and never from that level on.
    pub unexamined: Option<Vec<(ChunkIndex, DriveId)>>,
}

impl Attached {
    /// Decodes the configurations of all chunks at once, by chunk index.
    pub fn configurations(&self) -> Vec<Configuration> {
        self.pages.iter().flat_map(|page| page.iter()).collect()
    }
}

/// Everything that a snapshot reader needs to start. It looks up replica locations with
/// [`MetaRequest::Chunks`] under [`READER_EPOCH`](crate::limits::READER_EPOCH).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// The volume that the snapshot belongs to.
    pub volume: VolumeId,
    /// The snapshot's size and chunk size.
    pub geometry: Geometry,
    /// The snapshot's own view, followed by the views from which absent blocks are read.
    pub levels: Vec<Level>,
    /// The keys of the branch and of its parents, or `None` if none of them is encrypted.
    pub keys: Option<BranchKeys>,
    /// The snapshot's ID. It changes when `recovery accept-stale` changes the contents.
    pub id: u128,
}

/// One volume in the response to [`MetaRequest::Volumes`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeSummary {
    /// The volume's ID.
    pub volume: VolumeId,
    /// The branch that the volume points at.
    pub branch: BranchId,
    /// The volume's name.
    pub name: String,
    /// The volume's size and chunk size.
    pub geometry: Geometry,
    /// False while the volume is being created or deleted.
    pub ready: bool,
}

/// The reason why metad refused a node's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MetaRefusal {
    /// The volume or branch does not exist.
    NoSuchVolume,
    /// The volume exists, but the snapshot does not exist or is not sealed yet.
    NoSuchSnapshot,
    /// The volume is being created or deleted.
    NotReady,
    /// The drives have too little free capacity for optional work.
    NoSpace,
    /// A guest session on another node has the volume attached.
    AttachedElsewhere {
        /// The node that runs that session.
        node: NodeId,
        /// That node's name.
        name: String,
        /// That session's epoch.
        epoch: Epoch,
        /// Whether metad is receiving heartbeats from that node.
        live: bool,
        /// The age in milliseconds of that node's latest heartbeat, if it showed the session to have clients.
        in_use_ms_ago: Option<u64>,
    },
    /// A newer session exists, so the sender is fenced.
    OldEpoch {
        /// The current epoch.
        epoch: Epoch,
    },
    /// A guest on another node attached after the epoch that the sender wants to resume. The disk may have
    /// changed under the sender's guest.
    Superseded {
        /// The epoch of the other guest's session.
        epoch: Epoch,
        /// The node of the other guest, or 0 if the cause is a shrink or a loss of unflushed writes.
        node: NodeId,
    },
    /// The drive's mount history lacks the last mount that the cluster recorded. The drive was restored from an
    /// image or copied, so its replicas cannot be trusted.
    RolledBack,
    /// The node is not registered.
    UnknownNode,
    /// The drive is not registered.
    UnknownDrive,
    /// The epochs or IDs of the current lineage are used up.
    Exhausted,
    /// No guest can attach while the volume is being shrunk.
    Shrinking {
        /// The shrink job.
        job: JobId,
    },
    /// metad was restored from a backup, and drives that may have newer state of the volume have not reported
    /// their inventory yet.
    Frozen,
    /// The operator removed the drive from the cluster, and its node must release it.
    Removed {
        /// The removed drive.
        drive: DriveId,
    },
    /// The volume is encrypted, and the node must first get its keys with [`MetaRequest::Unlock`].
    KeysNeeded {
        /// The keys of the volume's branch and of its parents.
        keys: BranchKeys,
    },
    /// metad cannot unwrap a data key.
    KeyUnavailable {
        /// The cause, for the operator.
        reason: String,
    },
    /// The volume is reserved for the holder of a ticket, for example because it is a standby.
    Held {
        /// Completes the sentence "The volume is ...".
        reason: String,
    },
    /// The volume must be attached by another shard of the node.
    OtherShard {
        /// The volume's branch, which determines that shard.
        branch: BranchId,
    },
}

/// The session on another node to which a remote attachment forwards its reads during a live migration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoteSession {
    /// The session's volume.
    pub volume: VolumeId,
    /// The session's branch.
    pub branch: BranchId,
    /// The volume's name.
    pub name: String,
    /// The volume's size and chunk size.
    pub geometry: Geometry,
    /// The node that runs the session.
    pub node: NodeId,
    /// The session's epoch.
    pub epoch: Epoch,
    /// The keys of the branch and of its parents, or `None` if none of them is encrypted.
    pub keys: Option<BranchKeys>,
}

/// metad's response to a [`MetaRequest`]. If no response arrives, the outcome is unknown and the node
/// retries.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MetaResponse {
    /// The request succeeded and returns no data.
    Ok,
    /// The session was started.
    Attached(Box<Attached>),
    /// Another node has the session, but `blockctl volume migrate` allows this node's guest to open the
    /// volume too.
    RemoteSession(Box<RemoteSession>),
    /// The current configurations of the requested chunks.
    Configurations {
        /// The branch's current epoch. If it differs from the requester's, the requester is fenced.
        epoch: Epoch,
        /// The configuration of each requested chunk.
        chunks: Vec<(ChunkIndex, Configuration)>,
        /// The drives that Raft marks as down.
        down: Vec<DriveId>,
        /// As in [`Attached`]. It reaches a session that was already waiting for the operator's decision.
        loss_accepted: bool,
        /// The settings in force. They accompany the configurations, so that a session never applies an
        /// outdated `min_in_sync` to a newer configuration.
        settings: SessionSettings,
        /// As in [`Attached`], for the requested chunks. Every change of a chunk's entries raises the number of its
        /// configuration.
        unexamined: Option<Vec<(ChunkIndex, DriveId)>>,
    },
    /// The response to [`MetaRequest::Created`].
    Created {
        /// The current configurations of the reported chunks.
        configurations: Vec<(ChunkIndex, Configuration)>,
        /// The number of the placement, if any chunk remains to be created. It rises when chunks are relocated.
        placement: Option<u32>,
    },
    /// The drive's mount history is valid, and the drive may serve I/O.
    DriveConfirmed {
        /// The confirmed drive.
        drive: DriveId,
    },
    /// The committed state of a branch's generations.
    Views {
        /// The branch's current epoch. If it differs from the requester's, the requester is fenced.
        epoch: Epoch,
        /// The state of the generations.
        views: BranchViews,
    },
    /// The response to [`MetaRequest::Snapshot`].
    Snapshot(Box<SnapshotInfo>),
    /// The response to [`MetaRequest::Volumes`].
    Volumes(Vec<VolumeSummary>),
    /// metad refused the request.
    Refused(MetaRefusal),
    /// This metad is not the leader, or there is no leader. The node retries later, and the I/O layer tries
    /// another metad.
    Unavailable,
    /// The committed state of a branch's job and size.
    Job {
        /// The branch's current epoch. If it differs from the requester's, the requester is fenced.
        epoch: Epoch,
        /// The commit index of this state.
        index: CommitIndex,
        /// The running job, if any.
        job: Option<JobAssignment>,
        /// The volume's size and chunk size.
        geometry: Geometry,
        /// The number of the placement whose records the session must create, if any.
        placement: Option<u32>,
    },
    /// The response to [`MetaRequest::Unlock`].
    Keys(Vec<(DataKeyId, DataKey)>),
}

/// The information that a node needs about each peer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeSummary {
    /// The peer's ID.
    pub node: NodeId,
    /// The peer's name.
    pub name: String,
    /// The peer's data-plane address, as `host:port`.
    pub address: String,
    /// Whether metad considers the peer alive.
    pub up: bool,
}
