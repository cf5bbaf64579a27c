//! The commands that are replicated through the Raft log.
//!
//! A command is encoded as the feature level that it needs, followed by postcard. A metad that cannot decode a command
//! must stop, because skipping it would make its state diverge. Applying a command is deterministic: the
//! proposer supplies the time and all random values.
//!
//! A released [`Op`] variant never changes its encoding or its effect. New variants go at the end of the enum, and
//! get their level in [`Op::level`]. See `docs/internals/compatibility.md`.

use crate::core::branches::rows::{Class, ClassChange, PolicyId};
use crate::core::membership::settings::Setting;
use crate::core::placement::pools::PoolOp;
use crate::features::access::AccessOp;
use crate::features::backups::records::Commit;
use crate::features::keys::KeyOp;
use crate::features::projects::CatalogOp;
use crate::features::publications::Action;
use crate::features::snapshots::rows::Quota;
use proto::compat::{Build, FeatureLevel, SUPPORTED};
use proto::control::damage::BadRun;
use proto::control::{ChunkChange, Corruption, SessionKind, StoredReplica, VolumeRef};
use proto::inventory::BranchInventory;
use proto::{
    BranchId, ChunkIndex, ClusterId, CommitIndex, ConfigNumber, DriveId, Epoch, Generation, Geometry, JobId,
    MountId, NodeId, ProcessNumber, RequestId, VolumeId,
};
use schedule::{Retention, Schedule};
use schema::event::{DownCause, Fill};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// One entry of the Raft log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// The proposer's wall clock in Unix milliseconds. It is used for dates, never for durations or
    /// consistency.
    pub at_ms: u64,
    /// The cluster's uptime in milliseconds, as the proposer counts it. Timers run on this clock.
    pub uptime_ms: u64,
    /// The client's request ID. If it is set, the response is cached and returned again for duplicates.
    pub request: Option<RequestId>,
    /// Who requested the operation, for the event log. `None` if the cluster acts by itself.
    pub caller: Option<String>,
    /// The operation to apply.
    pub op: Op,
}

/// The placement of new chunks: each chunk refers to a group of drives.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The groups of drives. Within a group, the preferred node's drive comes first.
    pub groups: Vec<Vec<DriveId>>,
    /// For each new chunk, an index into `groups`.
    #[serde(with = "run_length")]
    pub chunks: Vec<u16>,
}

/// Encodes each run of equal numbers as the number and the run's length.
mod run_length {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(numbers: &[u16], serializer: S) -> Result<S::Ok, S::Error> {
        let runs = numbers.chunk_by(|a, b| a == b).flat_map(|run| run.chunks(u8::MAX.into()));
        let pair = |run: &[u16]| (run[0], u8::try_from(run.len()).expect("longer runs were split"));
        Vec::from_iter(runs.map(pair)).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u16>, D::Error> {
        let runs = Vec::<(u16, u8)>::deserialize(deserializer)?;
        Ok(runs.into_iter().flat_map(|(number, length)| std::iter::repeat_n(number, length.into())).collect())
    }
}

/// New drives for a chunk whose replica records could not all be created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Replacement {
    /// The chunk to relocate.
    pub chunk: ChunkIndex,
    /// The complete new set of drives, including those that did not fail.
    pub drives: Vec<DriveId>,
}

/// A request to add one replica to a chunk. The replica starts out stale.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlaceItem {
    /// The chunk that gets the replica.
    pub chunk: ChunkIndex,
    /// The configuration number that the planner saw. The item is ignored if it has changed.
    pub from: ConfigNumber,
    /// The drive for the new replica.
    pub drive: DriveId,
    /// The member being replaced. It becomes `Leaving` if it is in-sync.
    pub replaces: Option<DriveId>,
}

/// A request to remove a surplus replica from a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PruneItem {
    /// The chunk that loses the replica.
    pub chunk: ChunkIndex,
    /// The configuration number that the planner saw. The item is ignored if it has changed.
    pub from: ConfigNumber,
    /// The drive of the replica to remove.
    pub drive: DriveId,
}

/// One snapshot to create.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotItem {
    /// The volume to snapshot.
    pub volume: VolumeId,
    /// The volume's branch as the proposer saw it. The command is refused if it has changed.
    pub branch: BranchId,
    /// The snapshot's name, without the `volume@` prefix.
    pub name: String,
    /// The snapshot's globally unique ID.
    pub id: u128,
}

/// A rewind point whose volume has not changed since.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IdlePoint {
    /// The point.
    pub view: (BranchId, Generation),
    /// The epoch of the session that has confirmed this in the current minute, or `None` if the volume is detached.
    pub confirmed_in: Option<Epoch>,
}

/// One volume to rewind.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RewindItem {
    /// The volume.
    pub volume: VolumeId,
    /// The snapshot of its current contents. The command is refused if the volume may have changed since.
    pub safety: (BranchId, Generation),
    /// The rewind point to return to.
    pub point: (BranchId, Generation),
    /// The placement of the new branch.
    pub plan: Plan,
}

/// An operation on the replicated state.
///
/// A command may be applied late or twice. Most operations therefore carry the state that their proposer saw
/// (an epoch, a branch, a name, a change counter) and have no effect if it has changed. Sizes are in bytes. A
/// `force` field holds the administrator's reason, which is recorded in the event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Op {
    // The cluster.
    /// Initializes the cluster.
    ClusterInit { cluster: ClusterId, name: String },
    /// Changes one cluster setting.
    SettingSet { setting: Setting },
    /// Only records the command's clocks, so that the uptime of an idle cluster survives a restart.
    Tick,

    // Nodes. `seen` is the node's or drive's `changes` counter as the proposer saw it.
    /// Adds a node, or updates the address and zone of the node with the same name and identity.
    NodeAdd {
        name: String,
        zone: String,
        /// Data network address, as `host:port`.
        address: String,
        /// The node's key ID, or 0 if an administrator adds the node in advance.
        identity: u128,
    },
    /// Starts or stops moving all replicas off a node.
    NodeDrain { node: NodeId, drain: bool },
    /// Removes a node that is down and has no replicas or sessions.
    NodeRemove { node: NodeId },
    /// Records that a blockd process has shut down cleanly.
    NodeStopped { node: NodeId, process: ProcessNumber },
    /// Marks a node down.
    NodeDown { node: NodeId, expected_changes: u64, cause: DownCause },
    /// Marks a node up, or records that blockd has restarted on it.
    NodeUp { node: NodeId, expected_changes: u64, process: ProcessNumber },

    // Drives.
    /// Adds a drive to a node.
    DriveAdd { node: NodeId, drive: DriveId, capacity: u64, path: String },
    /// Confirms a mount of a drive, or detects that the drive was rolled back.
    DriveMounted {
        node: NodeId,
        drive: DriveId,
        /// The drive's mount history, newest last.
        mounts: Vec<MountId>,
        capacity: u64,
        path: String,
        /// Replicas on the drive that the leader found in no configuration. They are checked again on apply.
        orphans: Vec<StoredReplica>,
        /// The number of replicas on the drive that this cluster never placed.
        unknown: u32,
    },
    /// Marks a drive down.
    DriveDown { drive: DriveId, expected_changes: u64 },
    /// Marks a drive up.
    DriveUp { drive: DriveId, expected_changes: u64 },
    /// Starts or stops moving all replicas off a drive.
    DriveRetire { drive: DriveId, retire: bool },
    /// Removes an empty drive.
    DriveRemove { drive: DriveId },

    // Volumes.
    /// Creates a volume, and opens the maintenance session that creates its replica records.
    VolumeCreate { name: String, geometry: Geometry, class: Class, plan: Plan },
    /// Deletes a volume immediately, bypassing the trash.
    VolumeDelete {
        volume: VolumeId,
        /// Delete the volume even if a guest is attached.
        force: Option<String>,
        /// Also delete its snapshots. Protected snapshots still prevent the deletion.
        with_snapshots: bool,
    },
    /// Renames a volume.
    VolumeRename { volume: VolumeId, from: String, to: String },
    /// Grows a volume. `plan` places the added chunks.
    VolumeResize { volume: VolumeId, from: u64, to: u64, plan: Plan },
    /// Changes settings of all branches of a volume.
    VolumeSet { volume: VolumeId, change: ClassChange },

    // Sessions.
    /// Opens a session with a new epoch, which fences the previous session.
    Attach {
        volume: VolumeRef,
        node: NodeId,
        process: ProcessNumber,
        kind: SessionKind,
        force: bool,
        /// According to the heartbeats, no node reaches the current holder over the data network.
        holder_unreachable: bool,
        /// For a guest that resumes after losing its session, the last epoch that it held.
        after: Option<Epoch>,
    },
    /// Closes a session. `clean` means that all writes were drained and flushed.
    Detach { branch: BranchId, epoch: Epoch, clean: bool },
    /// Ends a session that its live node does not report: it was never started, or has disappeared.
    Release { branch: BranchId, epoch: Epoch },
    /// Applies a session's changes to the states of chunk members.
    Propose { branch: BranchId, epoch: Epoch, changes: Vec<ChunkChange> },
    /// Reports that a session has created the records of `chunks` on all drives except `failed`.
    Created {
        branch: BranchId,
        epoch: Epoch,
        placement: u32,
        chunks: std::ops::Range<u32>,
        failed: Vec<DriveId>,
        replacements: Vec<Replacement>,
    },

    // Planner commands.
    /// Assigns a node to run the branch's maintenance session, or clears the assignment.
    Assign {
        branch: BranchId,
        /// The epoch that the planner saw.
        epoch: Epoch,
        node: Option<NodeId>,
    },
    /// Adds replicas to chunks.
    Place { branch: BranchId, epoch: Epoch, items: Vec<PlaceItem> },
    /// Removes surplus replicas from chunks.
    Prune { branch: BranchId, epoch: Epoch, items: Vec<PruneItem> },
    /// Raises a branch's automatic number of copies to what the nodes can hold.
    CopiesRaise { branch: BranchId },
    /// Queues more replicas of an erased branch for deletion, and removes more rows of its snapshots.
    /// `step` is the number of earlier sweeps of the branch, so that a duplicate has no effect.
    Sweep { branch: BranchId, step: u32 },
    /// Reports that a drive has erased these garbage replicas.
    ReplicasDeleted { drive: DriveId, replicas: Vec<StoredReplica> },

    /// Registers a blockd process of an existing node, and updates the node's address.
    NodeRegister {
        node: NodeId,
        /// Empty to leave the zone unchanged.
        zone: String,
        address: String,
        /// Random ID from the state directory. A different ID means a different machine.
        identity: u128,
        /// 0 if the state directory is new, and takes its first process number from the response.
        process: ProcessNumber,
    },

    // Snapshots. A command identifies a snapshot by (branch, generation), which is never reused,
    // and by the name that the proposer saw.
    /// Starts sealing snapshots. Several items form a group, which is sealed atomically.
    SnapshotCreate { items: Vec<SnapshotItem>, labels: BTreeMap<String, String>, protect_until_ms: u64 },
    /// Reports that the session has drained and flushed the generation.
    Sealed { branch: BranchId, epoch: Epoch, generation: Generation },
    /// Aborts a seal that timed out, together with the rest of its group.
    SealAbort { branch: BranchId, generation: Generation },
    /// Deletes a snapshot that is not protected and has no clones.
    SnapshotDelete { branch: BranchId, generation: Generation, name: String },
    /// Renames a snapshot.
    SnapshotRename { branch: BranchId, generation: Generation, from: String, to: String },
    /// Sets the time until which a snapshot cannot be deleted.
    SnapshotProtect {
        branch: BranchId,
        generation: Generation,
        name: String,
        /// Unix milliseconds. 0 removes the protection.
        until_ms: u64,
        /// Allows shortening a protection that is in force.
        force: Option<String>,
    },
    /// Sets and removes labels of a snapshot.
    SnapshotLabel {
        branch: BranchId,
        generation: Generation,
        name: String,
        set: BTreeMap<String, String>,
        remove: BTreeSet<String>,
    },
    /// Reports that each of these drives has durably stored the branch's retention list with the given index.
    RetentionListsAcked { lists: Vec<(DriveId, BranchId, CommitIndex)> },

    // Clones.
    /// Takes the snapshot that a clone or rollback needs first. Without a name, the snapshot is hidden.
    ForkPoint {
        volume: VolumeId,
        branch: BranchId,
        /// The head generation that the proposer saw. It prevents a delayed duplicate from taking a second
        /// snapshot.
        generation: Generation,
        id: u128,
        name: Option<String>,
    },
    /// Removes a hidden snapshot that no clone was created from.
    ForkPointDrop { branch: BranchId, generation: Generation },
    /// Creates a volume that reads its unwritten blocks from the snapshot `(branch, generation)`.
    CloneCreate {
        branch: BranchId,
        generation: Generation,
        name: String,
        size: u64,
        class: Class,
        plan: Plan,
    },
    /// Points the volume at a new branch that is a clone of its snapshot `(branch, generation)`. The old
    /// branch remains as long as it holds snapshots.
    Rollback {
        volume: VolumeId,
        /// The volume's branch as the proposer saw it.
        current_branch: BranchId,
        branch: BranchId,
        generation: Generation,
        plan: Plan,
        /// The safety snapshot of the current branch. The rollback is refused if a session was opened after
        /// that snapshot, because the snapshot could then lack writes.
        safety: Option<Generation>,
    },

    // Jobs.
    /// Starts a job that makes a clone independent of its parent.
    Flatten {
        volume: VolumeId,
        /// The volume's branch as the proposer saw it.
        branch: BranchId,
    },
    /// Starts the consolidation that is due for the branch, and aborts one whose target is no longer retained.
    Consolidate { branch: BranchId },
    /// Cancels a running job.
    JobCancel { job: JobId },
    /// Completes a flatten or consolidation: the session has verified that no retained view needs the parent.
    DetachParent { branch: BranchId, epoch: Epoch, job: JobId },

    // The trash.
    /// Moves a volume to the trash.
    VolumeTrash {
        volume: VolumeId,
        /// Delete the volume even if a guest is attached.
        force: Option<String>,
        with_snapshots: bool,
        /// Allow clones to exist. The volume stays in the trash until they are gone.
        allow_clones: bool,
    },
    /// Restores a volume from the trash under the given name.
    VolumeRestore { volume: VolumeId, name: String },
    /// Erases a volume from the trash. `early` allows that before its retention has expired.
    VolumePurge { volume: VolumeId, early: bool },

    // Policies.
    /// Creates a snapshot policy.
    PolicyCreate {
        name: String,
        schedules: Vec<Schedule>,
        jitter_ms: u64,
        retention: Retention,
        /// The number of snapshots per volume retained in the steady state, computed by the proposer.
        max_snapshots: u64,
    },
    /// Deletes a policy that is attached to no live volume.
    PolicyDelete { policy: PolicyId },
    /// Attaches a policy to a volume.
    PolicyAttach { policy: PolicyId, volume: VolumeId },
    /// Detaches a policy from a volume. Its snapshots remain.
    PolicyDetach { policy: PolicyId, volume: VolumeId },
    /// Sets or removes the snapshot quota of a volume.
    QuotaSet { volume: VolumeId, quota: Option<Quota> },
    /// Takes a policy's snapshots for a slot, at one instant. Refused unless the slot is later than each volume's last.
    PolicyRun { policy: PolicyId, items: Vec<SnapshotItem>, slot_ms: u64 },

    // Shrinking.
    /// Starts a job that shrinks a volume.
    VolumeShrink {
        volume: VolumeId,
        /// The volume's branch as the proposer saw it.
        branch: BranchId,
        from: u64,
        to: u64,
        discard: bool,
    },
    /// Completes a shrink job. If `written` is set, the session found data beyond the new size, up to that
    /// offset, and the job fails.
    Shrunk { branch: BranchId, epoch: Epoch, job: JobId, written: Option<u64> },

    /// Reports that the session opens although unflushed writes may have been lost.
    UnflushedLost { branch: BranchId, epoch: Epoch },

    /// Records that a drive's usage level has changed.
    DriveFill { drive: DriveId, expected_changes: u64, fill: Option<Fill>, percent: u8 },
    /// Starts a job that balances replicas across the drives.
    Balance,
    /// Completes a drain or balance job: the planner has nothing left to move.
    MoveFinished { job: JobId },
    /// Records bad blocks in the event log.
    CorruptionReported { branch: BranchId, report: Corruption },
    // Recovery after a metadata restore.
    /// Delivers part `part` of `parts` of a drive's inventory. Ignored if `from` predates the current
    /// lineage.
    Inventory {
        node: NodeId,
        drive: DriveId,
        from: Epoch,
        mounts: Vec<MountId>,
        part: u32,
        parts: u32,
        branches: Vec<BranchInventory>,
    },
    /// Turns a found branch into a volume. Without a name, the name recorded on the drives is used.
    Adopt { branch: BranchId, name: Option<String> },
    /// Erases the found replicas of a branch.
    Discard { branch: BranchId },
    /// Declares that a drive will never report its inventory, so recovery stops waiting for it.
    DriveLost { drive: DriveId },
    /// Re-adds a node that joined after the backup was taken, under its original ID.
    NodeRejoin {
        node: NodeId,
        name: String,
        zone: String,
        address: String,
        identity: u128,
        process: ProcessNumber,
    },

    /// Allows the next sessions of these branches of a volume to open even if unflushed writes were lost in a
    /// power failure.
    LossAccept { volume: VolumeId, reason: String, branches: Vec<BranchId> },
    /// Makes the most recent stale replica in-sync for each chunk of the volume whose in-sync replicas are all
    /// down. `fingerprint` is that of the plan which the administrator confirmed.
    StaleAccept { volume: VolumeId, fingerprint: u64, reason: String },
    /// Withdraws an accepted loss once a session is serving, so that it does not apply to later sessions.
    LossAcceptanceExpired { branch: BranchId, epoch: Epoch },
    /// Reports that everything up to this generation is drained and flushed, after its seal was aborted.
    AbortedSealFlushed { branch: BranchId, epoch: Epoch, generation: Generation },
    /// Records the drives whose replicas differed in the latest verification of a branch.
    Verified { branch: BranchId, differing: Vec<DriveId> },

    // Live migration.
    /// Permits node `to` to open a volume that is attached elsewhere, or revokes the permit if `to` is
    /// `None`. With `force`, the node takes the volume over.
    Migrate { volume: VolumeId, to: Option<NodeId>, force: Option<String> },
    /// Detaches a session cleanly and reserves the volume for node `to`.
    HandOver { branch: BranchId, epoch: Epoch, to: NodeId },
    /// Releases a node that is down from its state directory, so that a reinstalled host can register as it.
    NodeReadmit { node: NodeId },
    /// Changes who has access to the cluster.
    Access(AccessOp),
    /// Starts or ends the maintenance of a node.
    NodeMaintenance { node: NodeId, on: bool },

    // Upgrades.
    /// Records the program that a node runs. Refused if it does not support the cluster's feature level.
    NodeBuild { node: NodeId, build: Build },
    /// Raises the feature level, unless the level is held or a node's recorded program does not support it.
    LevelRaise { to: FeatureLevel },

    /// Publishes, claims or retires a volume for a container orchestrator.
    Provision { volume: VolumeId, action: Action },
    /// Changes a project, a class, or the properties and labels of a volume.
    Catalog(CatalogOp),

    /// Changes pools, or the placement of a volume.
    Pools(PoolOp),

    /// Appends an entry to the audit log.
    AuditAppend(Box<schema::audit::Entry>),
    /// Applies `op`, and appends `entry` with the command's time and result to the audit log. If `is_routine` is set, it
    /// does so only if `op` has logged an event.
    Audited { entry: Box<schema::audit::Entry>, is_routine: bool, op: Box<Op> },

    /// Changes the stored data keys.
    Keys(KeyOp),

    /// Changes the records and holds of clients.
    Records(Commit),
    /// Records what the clients of a node have open.
    Clients { node: NodeId, report: proto::control::clients::ClientReport },
    /// Renames a node, and the metad on its host.
    NodeRename { node: NodeId, from: String, to: String },
    /// Gives a drive that is down, with its replicas, to node `to`. `mounts` has the mount history of each slice.
    DriveMove { drive: DriveId, to: NodeId, mounts: BTreeMap<DriveId, Vec<MountId>> },

    /// Erases a volume from the trash because a guest's write needs space on `drive`. It has no effect unless the
    /// volume's latest deletion is the one at the log index `trashed`.
    TrashEvict { volume: VolumeId, trashed: proto::LogIndex, drive: DriveId },
    /// Raises the capacity of a drive or slice, in bytes, to the one that its node reports.
    DriveGrown { drive: DriveId, capacity: u64 },

    // Rewind.
    /// Records the state of these branches, at one instant, as that of the minute. It has no effect unless each branch
    /// still has the given head generation.
    HistoryRecord { heads: Vec<(BranchId, Generation)>, minute_ms: u64 },
    /// Lets the points of the previous minute stand for this one too. Each group is extended as a whole or not at all.
    HistoryExtend { groups: Vec<Vec<IdlePoint>>, minute_ms: u64 },
    /// Drops rewind points. If that is early, `for_drive` is the drive that needs their space.
    HistoryDrop { points: Vec<(BranchId, Generation)>, for_drive: Option<DriveId> },
    /// Rolls back all of these volumes, or none.
    Rewind { items: Vec<RewindItem> },

    /// Replaces the list of the blocks of a branch that no in-sync replica can read.
    Damage { branch: BranchId, runs: Vec<BadRun> },
}

impl Op {
    /// Returns the feature level that introduced this operation. The leader does not propose it at a lower level.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Op::Catalog(op) => op.level(),
            Op::Audited { op, .. } => op.level(),
            _ => FeatureLevel::FIRST,
        }
    }
}

/// A log entry cannot be decoded. The metad must stop, because it cannot follow the log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The command has this feature level, which is too high or too low.
    #[error(
        "command has feature level {0}, but this metad supports levels {SUPPORTED}; install the release that the \
         other metads run"
    )]
    Level(FeatureLevel),
    /// The body is not a valid command.
    #[error("malformed or unknown command: {0}")]
    Malformed(#[from] postcard::Error),
    /// This many bytes follow the command.
    #[error("{0} unexpected bytes after the end of the command")]
    Trailing(usize),
}

impl Command {
    /// Encodes the command for the Raft log.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(&(self.op.level(), self)).expect("writing to a vector does not fail")
    }

    /// Decodes a Raft log entry.
    ///
    /// # Errors
    ///
    /// Fails if the entry is malformed or has an unknown feature level. The caller must then stop.
    pub fn decode(bytes: &[u8]) -> Result<Command, DecodeError> {
        let (level, body) = postcard::take_from_bytes(bytes)?;
        if !(FeatureLevel::FIRST..=SUPPORTED.max).contains(&level) {
            return Err(DecodeError::Level(level));
        }
        let (command, rest) = postcard::take_from_bytes(body)?;
        if rest.is_empty() { Ok(command) } else { Err(DecodeError::Trailing(rest.len())) }
    }
}
