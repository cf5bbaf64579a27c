//! The errors that administrative requests can return.
//!
//! Each refusal has a stable [`ErrorCode`], and three lines of text: a message, a
//! cause and a remedy. The texts are in `refusal_text.rs`, and `docs/reference/errors.md` lists the codes.

use crate::api::validate::NameError;
use proto::compat::{Build, FeatureLevel};
use proto::error::{ErrorCode, Failure};
use proto::{BranchId, ChunkIndex, ClusterId, DriveId, Epoch, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

/// The kind of object that a refusal is about.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum ObjectKind {
    /// A volume that is not in the trash.
    Volume,
    /// A machine that runs blockd.
    Node,
    /// A drive of a node.
    Drive,
    /// A snapshot of a volume.
    Snapshot,
    /// A background job.
    Job,
    /// A volume in the trash.
    Trashed,
    /// A snapshot policy.
    Policy,
    /// A branch that was found on drives after a metadata restore.
    Found,
}
impl ObjectKind {
    /// Returns the term used in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            ObjectKind::Volume => "volume",
            ObjectKind::Node => "node",
            ObjectKind::Drive => "drive",
            ObjectKind::Snapshot => "snapshot",
            ObjectKind::Job => "job",
            ObjectKind::Trashed => "deleted volume",
            ObjectKind::Policy => "policy",
            ObjectKind::Found => "found volume",
        }
    }
}

/// The reason why an administrative request was refused.
///
/// `name` is the name of the object concerned, and sizes are in bytes. Refusals are stored in the response
/// cache by position, so new variants go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum AdminRefusal {
    // The cluster.
    /// The cluster has not been initialized.
    NoCluster,
    /// The cluster is already initialized.
    ClusterExists { name: String },
    /// The join token is unknown, has expired or was used by another daemon.
    BadToken,
    /// No setting has this key. `known` lists the valid keys.
    UnknownSetting { key: String, known: Vec<String> },
    /// The value is malformed, or outside `low..=high`.
    BadSetting { key: String, value: String, low: String, high: String },
    /// The value is none of the words that the setting accepts, such as `on` and `off`.
    BadSwitch { key: String, value: String },
    /// The change would put `warn_percent` above `full_percent`.
    WarnAboveFull { warn: u64, full: u64 },
    // Invalid arguments.
    /// The name violates the naming rules.
    BadName { name: String, fault: NameError },
    /// The volume size is invalid. `nearest` is the closest valid size.
    BadSize { size: u64, nearest: u64 },
    /// The chunk size is not a power of two in `low..=high`.
    BadChunkSize { low: u64, high: u64 },
    /// The number of copies is out of range.
    BadCopies { copies: u32, max: u8 },
    /// `min_in_sync` is not between 1 and `copies`.
    BadMinInSync { min_in_sync: u32, copies: u8 },
    // Objects.
    /// The object does not exist.
    NotFound { noun: ObjectKind, name: String },
    /// The name is already in use.
    Exists { noun: ObjectKind, name: String },
    // Nodes and drives.
    /// The node or drive cannot be removed because it stores replicas.
    HoldsReplicas { noun: ObjectKind, name: String, replicas: u64 },
    /// The drive must be drained before it is removed.
    NotDrained { noun: ObjectKind, name: String },
    /// The node cannot be removed because it holds sessions.
    HoldsSessions { name: String, sessions: u64 },
    /// The node cannot be removed because it is up.
    NodeUp { name: String },
    /// The drive is already registered on another node.
    DriveOnOtherNode { drive: DriveId, node: NodeId, name: String },
    /// The drive was removed, and must be reformatted before it is added again.
    DriveRemoved { drive: DriveId },
    /// The drive was restored from an image or copied.
    RolledBackDrive { drive: DriveId },
    // Volumes.
    /// The volume cannot be deleted without force because a guest is attached.
    Attached { name: String, node: NodeId, node_name: String, epoch: Epoch },
    /// The volume is being created or grown, or has no session for the request yet.
    NotReady { name: String },
    /// The requested size is smaller than the current one, and shrinking was not allowed.
    Shrink { name: String, size: u64, to: u64 },
    /// The volume changed between the preparation of the command and its commit.
    Changed { name: String },
    /// Too few nodes have a drive that accepts new replicas. `need` and `have` count such nodes, `nodes`
    /// counts all nodes, and `full` counts drives that are up but accept no replicas.
    TooFewDomains { need: u8, have: u32, nodes: u32, full: u32 },
    /// Enough nodes could hold the copies, but only `have` of them are up and a write needs `need`.
    TooFewUp { need: u8, have: u32 },
    /// These clones read from the volume and have more than `copies` copies.
    ClonesNeedCopies { name: String, copies: u8, clones: Vec<String> },
    /// A planned drive became unusable before the command was applied. The request can be retried.
    PlacementOutdated,
    /// The leader changed, and the request may or may not have been executed.
    OutcomeUnknown,
    /// The node cannot be readmitted, because a host at `address` is running as it.
    ReadmitWhileUp { name: String, address: String },
    /// The node is registered with a different state directory, or with a newer process.
    NodeIdentityMismatch {
        name: String,
        node: NodeId,
        /// The registered address.
        known: String,
        /// The address of the refused process.
        address: String,
        /// Whether the registered node is up.
        up: bool,
    },
    /// The node is configured for another cluster, or for none.
    ClusterMismatch {
        node: NodeId,
        /// The cluster ID that the node sent, if any.
        reported: Option<ClusterId>,
        cluster: ClusterId,
    },
    // Snapshots. A snapshot's name has the form `volume@snapshot`.
    /// Another seal of the volume is in progress.
    SealBusy { name: String },
    /// The seal of these volumes was aborted.
    SealAborted { names: Vec<String> },
    /// The sessions of these volumes of a snapshot group are unreachable or not serving yet.
    GroupNotReady { names: Vec<String> },
    /// The snapshot is still being sealed.
    NotSealed { name: String },
    /// The snapshot was renamed between the preparation of the command and its commit.
    SnapshotChanged { name: String },
    /// The snapshot is protected from deletion until the given time (Unix ms).
    Protected { name: String, until_ms: u64 },
    /// Shortening the snapshot's protection requires force.
    ProtectionShortened { name: String, until_ms: u64 },
    /// The requested protection ends before the present time (both Unix ms).
    ProtectionInPast { until_ms: u64, now_ms: u64 },
    /// The volume cannot be deleted because it has `count` snapshots.
    HasSnapshots {
        name: String,
        count: u64,
        /// The names of the oldest few.
        snapshots: Vec<String>,
    },
    /// The snapshot or volume cannot be deleted because clones depend on it.
    HasClones { name: String, clones: Vec<String> },
    /// The volume has reached the system's limit on snapshots.
    TooManySnapshots { name: String, max: u64 },
    /// The snapshot group is empty, too large, or lists a volume twice.
    BadGroup { max: u64 },
    /// A label is invalid, or there are too many.
    BadLabel { key: String },
    /// The requested size `to` of a clone is less than the `size` of its source.
    CloneSmaller { name: String, size: u64, to: u64 },
    /// No chunk of the volume is blocked by replicas in doubt, so there is no loss to accept.
    NothingInDoubt { name: String },
    /// The volume has no migration permit to withdraw.
    NoMigration { name: String },
    /// Every chunk has an in-sync replica on a drive that is up. `parent` names a volume from which this one
    /// inherits data, and for which that is not so.
    NothingLost { name: String, parent: Option<String> },
    /// A drive with an in-sync replica is marked down, but may be running.
    ReplicaMayBeReachable { name: String, drive: DriveId, node: String },
    /// A lost chunk has no stale replica to accept. `stale_on` names a node that has one on a drive that is down.
    NoStaleReplica { name: String, chunk: ChunkIndex, stale_on: Option<String> },
    /// The volume cannot be flattened because it has no parent link.
    NotAClone { name: String },
    /// The job cannot be cancelled because it has ended.
    JobFinished { name: String, state: String },
    /// The volume's quota is lower than the number of snapshots that it `needs` with its policies.
    PolicyConflict { policy: String, name: String, needs: u64, max: u32 },
    /// A manual snapshot would exceed the volume's quota.
    QuotaFull {
        name: String,
        max: u32,
        manual: u64,
        /// The part of the quota that is reserved for policies.
        reserved: u64,
    },
    /// The policy cannot be deleted because it is attached to these volumes.
    PolicyInUse { name: String, volumes: Vec<String> },
    /// The policy is not attached to the volume.
    PolicyNotAttached { policy: String, name: String },
    /// The policy definition is invalid.
    BadPolicy { name: String, reason: String },
    /// The volume cannot be restored because another volume has the name.
    RestoreNameTaken { name: String, volume: VolumeId },
    /// `word` is the name of one volume in the trash, and the ID of the volume named `other`.
    AmbiguousTrashed { word: String, other: String },
    /// A daemon is too old or too new for the cluster's feature level.
    IncompatibleBuild { program: String, build: Build, level: FeatureLevel },
    /// The request needs a higher feature level than the cluster has.
    LevelTooLow { needed: FeatureLevel, level: FeatureLevel },
    /// A guest is attached. Unlike `Attached`, this cannot be overridden with force.
    InUse { name: String, node: NodeId, node_name: String, epoch: Epoch },
    /// A clone cannot shrink, because it inherits its parent's data beyond the new size too.
    ShrinkClone { name: String, parent: String },
    /// The operation conflicts with a running job on the volume.
    JobInProgress { name: String, job: String, kind: String },
    /// The volume is frozen after a metadata restore, or the found branch cannot be adopted yet.
    Frozen { name: String, reason: String },
    /// The found branch depends on this other found branch, which must be adopted first.
    ParentNotAdopted { name: String, branch: BranchId },
    /// Like `HasClones`, for a volume in the trash.
    TrashedHasClones { name: String, clones: Vec<String> },
    /// A change of access was refused.
    Access(crate::access::AccessRefusal),
    /// A request for a container orchestrator was refused.
    Provisioning(crate::provisioning::ProvisioningRefusal),
    /// A request broke a rule or a quota of a project or class.
    Catalog(crate::catalog::CatalogRefusal),
    /// A change of a pool or a placement was refused.
    Pools(crate::pools::PoolRefusal),
    /// A request broke a rule of encryption.
    Keys(crate::keys::KeyRefusal),
    /// A commit of records was refused, or a volume is held.
    Record(crate::records::RecordRefusal),
    /// The leader has refused a request without proposing a command. This variant is never stored.
    #[serde(skip)]
    Leader(Box<Failure>),
}

impl From<Failure> for AdminRefusal {
    fn from(failure: Failure) -> AdminRefusal {
        AdminRefusal::Leader(Box::new(failure))
    }
}

impl AdminRefusal {
    /// Returns the stable error code, which is displayed like `E1203`.
    #[expect(clippy::too_many_lines, reason = "one arm per refusal")]
    pub fn code(&self) -> ErrorCode {
        match self {
            AdminRefusal::NoCluster => ErrorCode::NO_CLUSTER,
            AdminRefusal::ClusterExists { .. } => ErrorCode::CLUSTER_EXISTS,
            AdminRefusal::BadToken => ErrorCode::INVALID_JOIN_TOKEN,
            AdminRefusal::Access(refusal) => refusal.code(),
            AdminRefusal::Provisioning(refusal) => refusal.code(),
            AdminRefusal::Catalog(refusal) => refusal.code(),
            AdminRefusal::Pools(refusal) => refusal.code(),
            AdminRefusal::Keys(refusal) => refusal.code(),
            AdminRefusal::Record(refusal) => refusal.code(),
            AdminRefusal::Leader(failure) => failure.code,
            AdminRefusal::UnknownSetting { .. } => ErrorCode::UNKNOWN_SETTING,
            AdminRefusal::BadSetting { .. } | AdminRefusal::BadSwitch { .. } => ErrorCode::INVALID_SETTING,
            AdminRefusal::WarnAboveFull { .. } => ErrorCode::WARN_ABOVE_FULL,
            AdminRefusal::BadName { .. } => ErrorCode::INVALID_NAME,
            AdminRefusal::NotFound { .. } => ErrorCode::NOT_FOUND,
            AdminRefusal::Exists { .. } => ErrorCode::NAME_IN_USE,
            AdminRefusal::OutcomeUnknown => ErrorCode::LEADER_CHANGED,
            AdminRefusal::HoldsReplicas { .. } => ErrorCode::HOLDS_REPLICAS,
            AdminRefusal::NotDrained { .. } => ErrorCode::DRIVE_NOT_DRAINED,
            AdminRefusal::HoldsSessions { .. } => ErrorCode::NODE_HAS_ATTACHMENTS,
            AdminRefusal::NodeUp { .. } => ErrorCode::NODE_RUNNING,
            AdminRefusal::DriveOnOtherNode { .. } => ErrorCode::DRIVE_ON_OTHER_NODE,
            AdminRefusal::RolledBackDrive { .. } => ErrorCode::DRIVE_ROLLED_BACK,
            AdminRefusal::NodeIdentityMismatch { .. } => ErrorCode::NODE_ID_IN_USE,
            AdminRefusal::ClusterMismatch { .. } => ErrorCode::WRONG_CLUSTER,
            AdminRefusal::IncompatibleBuild { .. } => ErrorCode::INCOMPATIBLE_RELEASE,
            AdminRefusal::LevelTooLow { .. } => ErrorCode::FEATURE_LEVEL_TOO_LOW,
            AdminRefusal::DriveRemoved { .. } => ErrorCode::DRIVE_REMOVED,
            AdminRefusal::ReadmitWhileUp { .. } => ErrorCode::READMIT_WHILE_UP,
            AdminRefusal::SealBusy { .. } => ErrorCode::SNAPSHOT_BUSY,
            AdminRefusal::SealAborted { .. } => ErrorCode::SNAPSHOT_ABORTED,
            AdminRefusal::GroupNotReady { .. } => ErrorCode::GROUP_NOT_READY,
            AdminRefusal::NotSealed { .. } => ErrorCode::SNAPSHOT_NOT_READY,
            AdminRefusal::SnapshotChanged { .. } => ErrorCode::SNAPSHOT_CHANGED,
            AdminRefusal::Protected { .. } | AdminRefusal::ProtectionShortened { .. } => {
                ErrorCode::SNAPSHOT_PROTECTED
            }
            AdminRefusal::ProtectionInPast { .. } => ErrorCode::PROTECTION_IN_PAST,
            AdminRefusal::HasSnapshots { .. } => ErrorCode::HAS_SNAPSHOTS,
            AdminRefusal::HasClones { .. } | AdminRefusal::TrashedHasClones { .. } => ErrorCode::HAS_CLONES,
            AdminRefusal::TooManySnapshots { .. } => ErrorCode::TOO_MANY_SNAPSHOTS,
            AdminRefusal::BadGroup { .. } => ErrorCode::INVALID_GROUP,
            AdminRefusal::BadLabel { .. } => ErrorCode::INVALID_LABEL,
            AdminRefusal::CloneSmaller { .. } => ErrorCode::CLONE_TOO_SMALL,
            AdminRefusal::NoMigration { .. } => ErrorCode::NO_MIGRATION,
            AdminRefusal::NotAClone { .. } => ErrorCode::NOT_A_CLONE,
            AdminRefusal::NothingInDoubt { .. } => ErrorCode::NO_LOSS_TO_ACCEPT,
            AdminRefusal::NothingLost { .. } => ErrorCode::NO_REPLICA_LOST,
            AdminRefusal::ReplicaMayBeReachable { .. } => ErrorCode::REPLICA_MAY_BE_REACHABLE,
            AdminRefusal::NoStaleReplica { .. } => ErrorCode::NO_STALE_REPLICA,
            AdminRefusal::JobFinished { .. } => ErrorCode::JOB_ENDED,
            AdminRefusal::RestoreNameTaken { .. } => ErrorCode::TRASHED_NAME_IN_USE,
            AdminRefusal::AmbiguousTrashed { .. } => ErrorCode::AMBIGUOUS_IN_TRASH,
            AdminRefusal::JobInProgress { .. } => ErrorCode::JOB_RUNNING,
            AdminRefusal::ShrinkClone { .. } => ErrorCode::CANNOT_SHRINK_CLONE,
            AdminRefusal::PolicyConflict { .. } => ErrorCode::POLICY_EXCEEDS_QUOTA,
            AdminRefusal::QuotaFull { .. } => ErrorCode::SNAPSHOT_QUOTA,
            AdminRefusal::PolicyInUse { .. } => ErrorCode::POLICY_ATTACHED,
            AdminRefusal::PolicyNotAttached { .. } => ErrorCode::POLICY_NOT_ATTACHED,
            AdminRefusal::BadPolicy { .. } => ErrorCode::INVALID_POLICY,
            AdminRefusal::BadSize { .. } => ErrorCode::INVALID_SIZE,
            AdminRefusal::BadChunkSize { .. } => ErrorCode::INVALID_CHUNK_SIZE,
            AdminRefusal::Attached { .. } | AdminRefusal::InUse { .. } => ErrorCode::VOLUME_ATTACHED,
            AdminRefusal::NotReady { .. } => ErrorCode::VOLUME_NOT_READY,
            AdminRefusal::Shrink { .. } => ErrorCode::WOULD_SHRINK,
            AdminRefusal::Changed { .. } => ErrorCode::VOLUME_CHANGED,
            AdminRefusal::TooFewDomains { .. } | AdminRefusal::TooFewUp { .. } => ErrorCode::TOO_FEW_NODES,
            AdminRefusal::ClonesNeedCopies { .. } => ErrorCode::CLONES_NEED_COPIES,
            AdminRefusal::PlacementOutdated => ErrorCode::PLACEMENT_OUTDATED,
            AdminRefusal::BadCopies { .. } => ErrorCode::INVALID_COPIES,
            AdminRefusal::BadMinInSync { .. } => ErrorCode::INVALID_MIN_IN_SYNC,
            AdminRefusal::Frozen { .. } => ErrorCode::VOLUME_FROZEN,
            AdminRefusal::ParentNotAdopted { .. } => ErrorCode::PARENT_NOT_ADOPTED,
        }
    }

    /// Returns the refusal as an administrator sees it.
    pub fn failure(&self) -> Failure {
        if let AdminRefusal::Leader(failure) = self {
            return Failure::clone(failure);
        }
        Failure::new(self.code(), self.message()).cause(self.cause()).fix(self.remedy())
    }
}
