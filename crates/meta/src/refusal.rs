//! The errors that administrative requests can return.
//!
//! Each refusal has a stable numeric code, an exit code for `blockctl`, and three lines of text: a message, a
//! cause and a remedy. The texts are in `refusal_text.rs`, and `docs/reference/errors.md` lists the codes.

use crate::name::NameFault;
use proto::text::{format_date, format_size};
use proto::{BranchId, ClusterId, DriveId, Epoch, NodeId, VolumeId};
use serde::{Deserialize, Serialize};

/// The kind of object that a refusal is about.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Noun {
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
impl Noun {
    /// Returns the term used in messages.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Noun::Volume => "volume",
            Noun::Node => "node",
            Noun::Drive => "drive",
            Noun::Snapshot => "snapshot",
            Noun::Job => "job",
            Noun::Trashed => "deleted volume",
            Noun::Policy => "policy",
            Noun::Found => "found volume",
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
    /// The join token is wrong.
    BadToken,
    /// No setting has this key. `known` lists the valid keys.
    UnknownSetting { key: String, known: Vec<String> },
    /// The value is malformed, or outside `low..=high`.
    BadSetting { key: String, value: String, low: String, high: String },
    // Invalid arguments.
    /// The name violates the naming rules.
    BadName { name: String, fault: NameFault },
    /// The volume size is invalid. `nearest` is the closest valid size.
    BadSize { size: u64, nearest: u64 },
    /// The chunk size is not a power of two in `low..=high`.
    BadChunkSize { low: u64, high: u64 },
    /// The number of copies is out of range.
    BadCopies { copies: u32, most: u8 },
    /// `min_in_sync` is not between 1 and `copies`.
    BadMinInSync { min_in_sync: u32, copies: u8 },
    // Objects.
    /// The object does not exist.
    NotFound { noun: Noun, name: String },
    /// The name is already in use.
    Exists { noun: Noun, name: String },
    // Nodes and drives.
    /// The node or drive cannot be removed because it stores replicas.
    HoldsReplicas { noun: Noun, name: String, replicas: u64 },
    /// The drive must be drained before it is removed.
    NotDrained { noun: Noun, name: String },
    /// The node cannot be removed because it holds sessions.
    HoldsSessions { name: String, sessions: u64 },
    /// The node cannot be removed because it is up.
    NodeUp { name: String },
    /// The drive is already registered on another node.
    OtherNode { drive: DriveId, node: NodeId, name: String },
    /// The drive was removed, and must be reformatted before it is added again.
    DriveRemoved { drive: DriveId },
    /// The drive was rolled back or cloned.
    StrangerDrive { drive: DriveId },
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
    /// A planned drive became unusable before the command was applied. The request can be retried.
    PlacementOutdated,
    /// The leader changed, and the request may or may not have been executed.
    OutcomeUnknown,
    /// The node is registered with a different state directory, or with a newer process.
    OtherProcess {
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
    OtherCluster {
        node: NodeId,
        /// The cluster ID that the node sent, if any.
        said: Option<ClusterId>,
        cluster: ClusterId,
    },
    // Snapshots. A snapshot's name has the form `volume@snapshot`.
    /// Another seal of the volume is in progress.
    SealBusy { name: String },
    /// The seal of these volumes was aborted.
    SealCalledOff { names: Vec<String> },
    /// The sessions of these volumes of a snapshot group are unreachable or not serving yet.
    GroupNotReady { names: Vec<String> },
    /// The snapshot is still being sealed.
    NotSealed { name: String },
    /// The snapshot was renamed between the preparation of the command and its commit.
    SnapshotChanged { name: String },
    /// The snapshot is protected from deletion until the given time (Unix ms).
    Protected { name: String, until_ms: u64 },
    /// Shortening the snapshot's protection requires force.
    ProtectedLonger { name: String, until_ms: u64 },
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
    TooManySnapshots { name: String, most: u64 },
    /// The snapshot group is empty, too large, or lists a volume twice.
    BadGroup { most: u64 },
    /// A label is invalid, or there are too many.
    BadLabel { key: String },
    /// The requested size `to` of a clone is less than the `size` of its source.
    CloneSmaller { name: String, size: u64, to: u64 },
    /// No chunk of the volume is blocked by replicas in doubt, so there is no loss to accept.
    NothingInDoubt { name: String },
    /// The volume cannot be flattened because it has no parent link.
    NotAClone { name: String },
    /// The job cannot be cancelled because it has ended.
    JobOver { name: String, state: String },
    /// The volume's quota is lower than the number of snapshots that it `needs` with its policies.
    PolicyConflict { policy: String, name: String, needs: u64, most: u32 },
    /// A manual snapshot would exceed the volume's quota.
    QuotaFull {
        name: String,
        most: u32,
        by_hand: u64,
        /// The part of the quota that is reserved for policies.
        reserved: u64,
    },
    /// The policy cannot be deleted because it is attached to these volumes.
    PolicyInUse { name: String, volumes: Vec<String> },
    /// The policy is not attached to the volume.
    PolicyNotAttached { policy: String, name: String },
    /// The policy definition is invalid.
    BadPolicy { name: String, why: String },
    /// The volume cannot be restored because another volume has the name.
    RestoreTaken { name: String, volume: VolumeId },
    /// `word` is the name of one volume in the trash, and the ID of the volume named `other`.
    AmbiguousTrashed { word: String, other: String },
    /// blockd and metad use different versions of the control protocol.
    OtherControl { said: u32, known: u32 },
    /// A guest is attached. Unlike `Attached`, this cannot be overridden with force.
    InUse { name: String, node: NodeId, node_name: String, epoch: Epoch },
    /// A clone cannot shrink, because it inherits its parent's data beyond the new size too.
    ShrinkClone { name: String, parent: String },
    /// The operation conflicts with a running job on the volume.
    JobRuns { name: String, job: String, kind: String },
    /// The volume is frozen after a metadata restore, or the found branch cannot be adopted yet.
    Frozen { name: String, waits: String },
    /// The found branch depends on this other found branch, which must be adopted first.
    AdoptFirst { name: String, branch: BranchId },
    /// Like `HasClones`, for a volume in the trash.
    TrashedHasClones { name: String, clones: Vec<String> },
}

/// The exit codes of `blockctl`. See `docs/reference/errors.md`.
pub mod exit {
    /// The operation failed, and may succeed if it is retried.
    pub const FAILURE: u8 = 1;
    /// An argument is invalid.
    pub const USAGE: u8 = 2;
    /// The object does not exist.
    pub const NOT_FOUND: u8 = 3;
    /// The object already exists, or was modified concurrently.
    pub const EXISTS: u8 = 4;
    /// The object's current state does not allow the operation.
    pub const STATE: u8 = 5;
    /// A token is wrong, or the object is protected.
    pub const PERMISSION: u8 = 6;
    /// A capacity limit or quota has been reached.
    pub const FULL: u8 = 7;
    /// The cluster does not meet a precondition, such as having enough nodes.
    pub const PRECONDITION: u8 = 8;
    /// No metad leader could be reached.
    pub const UNREACHABLE: u8 = 20;
    /// The request may or may not have been executed.
    pub const UNKNOWN_OUTCOME: u8 = 21;
}

impl AdminRefusal {
    /// Returns the stable error code, which is displayed like `E1203`.
    #[must_use]
    pub fn code(&self) -> u16 {
        match self {
            AdminRefusal::NoCluster => 1001,
            AdminRefusal::ClusterExists { .. } => 1002,
            AdminRefusal::BadToken => 1003,
            AdminRefusal::UnknownSetting { .. } => 1004,
            AdminRefusal::BadSetting { .. } => 1005,
            AdminRefusal::BadName { .. } => 1006,
            AdminRefusal::NotFound { .. } => 1007,
            AdminRefusal::Exists { .. } => 1008,
            AdminRefusal::OutcomeUnknown => 1009,
            AdminRefusal::HoldsReplicas { .. } => 1101,
            AdminRefusal::NotDrained { .. } => 1102,
            AdminRefusal::HoldsSessions { .. } => 1103,
            AdminRefusal::NodeUp { .. } => 1104,
            AdminRefusal::OtherNode { .. } => 1105,
            AdminRefusal::StrangerDrive { .. } => 1106,
            AdminRefusal::OtherProcess { .. } => 1107,
            AdminRefusal::OtherCluster { .. } => 1108,
            AdminRefusal::OtherControl { .. } => 1109,
            AdminRefusal::DriveRemoved { .. } => 1110,
            AdminRefusal::SealBusy { .. } => 1401,
            AdminRefusal::SealCalledOff { .. } => 1402,
            AdminRefusal::GroupNotReady { .. } => 1403,
            AdminRefusal::NotSealed { .. } => 1404,
            AdminRefusal::SnapshotChanged { .. } => 1405,
            AdminRefusal::Protected { .. } | AdminRefusal::ProtectedLonger { .. } => 1406,
            AdminRefusal::HasSnapshots { .. } => 1407,
            AdminRefusal::HasClones { .. } | AdminRefusal::TrashedHasClones { .. } => 1408,
            AdminRefusal::TooManySnapshots { .. } => 1409,
            AdminRefusal::BadGroup { .. } => 1410,
            AdminRefusal::BadLabel { .. } => 1411,
            AdminRefusal::CloneSmaller { .. } => 1501,
            AdminRefusal::NotAClone { .. } => 1502,
            AdminRefusal::NothingInDoubt { .. } => 1218,
            AdminRefusal::JobOver { .. } => 1503,
            AdminRefusal::RestoreTaken { .. } => 1504,
            AdminRefusal::AmbiguousTrashed { .. } => 1505,
            AdminRefusal::JobRuns { .. } => 1506,
            AdminRefusal::ShrinkClone { .. } => 1507,
            AdminRefusal::PolicyConflict { .. } => 1601,
            AdminRefusal::QuotaFull { .. } => 1602,
            AdminRefusal::PolicyInUse { .. } => 1603,
            AdminRefusal::PolicyNotAttached { .. } => 1604,
            AdminRefusal::BadPolicy { .. } => 1605,
            AdminRefusal::BadSize { .. } => 1201,
            AdminRefusal::BadChunkSize { .. } => 1202,
            AdminRefusal::Attached { .. } | AdminRefusal::InUse { .. } => 1203,
            AdminRefusal::NotReady { .. } => 1204,
            AdminRefusal::Shrink { .. } => 1205,
            AdminRefusal::Changed { .. } => 1206,
            AdminRefusal::TooFewDomains { .. } => 1207,
            AdminRefusal::PlacementOutdated => 1208,
            AdminRefusal::BadCopies { .. } => 1209,
            AdminRefusal::BadMinInSync { .. } => 1210,
            AdminRefusal::Frozen { .. } => 1701,
            AdminRefusal::AdoptFirst { .. } => 1702,
        }
    }

    /// Returns the exit code for `blockctl`, one of the constants in [`exit`].
    #[must_use]
    pub fn exit(&self) -> u8 {
        match self {
            AdminRefusal::UnknownSetting { .. }
            | AdminRefusal::BadSetting { .. }
            | AdminRefusal::BadName { .. }
            | AdminRefusal::BadSize { .. }
            | AdminRefusal::BadChunkSize { .. }
            | AdminRefusal::BadCopies { .. }
            | AdminRefusal::BadMinInSync { .. }
            | AdminRefusal::BadGroup { .. }
            | AdminRefusal::CloneSmaller { .. }
            | AdminRefusal::BadPolicy { .. }
            | AdminRefusal::BadLabel { .. } => exit::USAGE,
            AdminRefusal::NotFound { .. } | AdminRefusal::PolicyNotAttached { .. } => exit::NOT_FOUND,
            AdminRefusal::ClusterExists { .. }
            | AdminRefusal::Exists { .. }
            | AdminRefusal::RestoreTaken { .. }
            | AdminRefusal::AmbiguousTrashed { .. }
            | AdminRefusal::OtherNode { .. }
            | AdminRefusal::DriveRemoved { .. }
            | AdminRefusal::OtherProcess { .. }
            | AdminRefusal::SnapshotChanged { .. }
            | AdminRefusal::Changed { .. } => exit::EXISTS,
            AdminRefusal::HoldsReplicas { .. }
            | AdminRefusal::NotDrained { .. }
            | AdminRefusal::HoldsSessions { .. }
            | AdminRefusal::NodeUp { .. }
            | AdminRefusal::StrangerDrive { .. }
            | AdminRefusal::Attached { .. }
            | AdminRefusal::InUse { .. }
            | AdminRefusal::NotReady { .. }
            | AdminRefusal::SealBusy { .. }
            | AdminRefusal::NotSealed { .. }
            | AdminRefusal::HasSnapshots { .. }
            | AdminRefusal::HasClones { .. }
            | AdminRefusal::TrashedHasClones { .. }
            | AdminRefusal::PolicyConflict { .. }
            | AdminRefusal::PolicyInUse { .. }
            | AdminRefusal::NotAClone { .. }
            | AdminRefusal::NothingInDoubt { .. }
            | AdminRefusal::JobOver { .. }
            | AdminRefusal::ShrinkClone { .. }
            | AdminRefusal::Frozen { .. }
            | AdminRefusal::AdoptFirst { .. }
            | AdminRefusal::JobRuns { .. }
            | AdminRefusal::Shrink { .. } => exit::STATE,
            AdminRefusal::Protected { .. }
            | AdminRefusal::ProtectedLonger { .. }
            | AdminRefusal::BadToken => exit::PERMISSION,
            AdminRefusal::NoCluster
            | AdminRefusal::TooFewDomains { .. }
            | AdminRefusal::OtherCluster { .. }
            | AdminRefusal::OtherControl { .. } => exit::PRECONDITION,
            AdminRefusal::PlacementOutdated
            | AdminRefusal::SealCalledOff { .. }
            | AdminRefusal::GroupNotReady { .. } => exit::FAILURE,
            AdminRefusal::TooManySnapshots { .. } | AdminRefusal::QuotaFull { .. } => exit::FULL,
            AdminRefusal::OutcomeUnknown => exit::UNKNOWN_OUTCOME,
        }
    }

    /// Returns the first line of the error: the problem, and the object that it concerns.
    #[expect(clippy::too_many_lines, reason = "one match arm per refusal")]
    #[must_use]
    pub fn what(&self) -> String {
        match self {
            AdminRefusal::NoCluster => "The cluster is not initialized".into(),
            AdminRefusal::ClusterExists { name } => format!("Cluster {name} already exists"),
            AdminRefusal::BadToken => "Invalid join token".into(),
            AdminRefusal::UnknownSetting { key, .. } => format!("Unknown setting \"{key}\""),
            AdminRefusal::BadSetting { key, value, .. } => format!("Invalid value \"{value}\" for {key}"),
            AdminRefusal::BadName { name, .. } => format!("Invalid name \"{name}\""),
            AdminRefusal::NotFound { noun, name } => format!("No such {}: {name}", noun.word()),
            AdminRefusal::Exists { noun, name } => format!("A {} named {name} already exists", noun.word()),
            AdminRefusal::OutcomeUnknown => "The outcome of the request is unknown".into(),
            AdminRefusal::HoldsReplicas { noun, name, replicas } => {
                format!("Cannot remove {} {name}: it holds {replicas} replicas", noun.word())
            }
            AdminRefusal::NotDrained { noun, name } => {
                format!("Cannot remove {} {name}: it is in use", noun.word())
            }
            AdminRefusal::HoldsSessions { name, sessions } => {
                format!("Cannot remove node {name}: it holds {sessions} sessions")
            }
            AdminRefusal::NodeUp { name } => format!("Cannot remove node {name}: it is up"),
            AdminRefusal::OtherNode { drive, name, .. } => format!("Drive {drive} belongs to node {name}"),
            AdminRefusal::DriveRemoved { drive } => format!("Drive {drive} was removed from the cluster"),
            AdminRefusal::StrangerDrive { drive } => format!("Drive {drive} was rolled back or cloned"),
            AdminRefusal::OtherProcess { name, known, address, .. } => {
                format!("The process at {address} is not node {name}, which is registered at {known}")
            }
            AdminRefusal::OtherCluster { node, said: Some(said), cluster } => {
                format!("Node {node} belongs to cluster {:032x}, not to {:032x}", said.0, cluster.0)
            }
            AdminRefusal::OtherCluster { node, said: None, cluster } => {
                format!("Node {node} has no cluster ID; this cluster is {:032x}", cluster.0)
            }
            AdminRefusal::SealBusy { name } => format!("Another snapshot of volume {name} is in progress"),
            AdminRefusal::SealCalledOff { names } => {
                format!("The snapshot of {} was aborted", names.join(", "))
            }
            AdminRefusal::GroupNotReady { names } => {
                format!("Volumes of the snapshot group are not ready: {}", names.join(", "))
            }
            AdminRefusal::NotSealed { name } => format!("Snapshot {name} is still being created"),
            AdminRefusal::SnapshotChanged { name } => format!("Snapshot {name} was renamed concurrently"),
            AdminRefusal::Protected { name, until_ms } | AdminRefusal::ProtectedLonger { name, until_ms } => {
                format!("Snapshot {name} is protected until {}", format_date(*until_ms))
            }
            AdminRefusal::HasSnapshots { name, count: 1, .. } => format!("Volume {name} has a snapshot"),
            AdminRefusal::HasSnapshots { name, count, .. } => {
                format!("Volume {name} has {count} snapshots")
            }
            AdminRefusal::HasClones { name, .. } => {
                let noun = if name.contains('@') { "Snapshot" } else { "Volume" };
                format!("{noun} {name} has clones")
            }
            AdminRefusal::TrashedHasClones { name, .. } => {
                format!("Volume {name} in the trash has clones")
            }
            AdminRefusal::TooManySnapshots { name, most } => {
                format!("Volume {name} has reached the limit of {most} snapshots")
            }
            AdminRefusal::BadGroup { most } => format!("A snapshot group needs 1 to {most} distinct volumes"),
            AdminRefusal::BadLabel { key } => format!("Invalid label \"{key}\""),
            AdminRefusal::CloneSmaller { name, size, to } => {
                format!("A clone of {name} ({size} bytes) cannot have the smaller size of {to} bytes")
            }
            AdminRefusal::NothingInDoubt { name } => format!("Volume {name} has no data loss to accept"),
            AdminRefusal::NotAClone { name } => format!("Volume {name} has no parent"),
            AdminRefusal::JobOver { name, state } => format!("Job {name} has already ended ({state})"),
            AdminRefusal::PolicyConflict { policy, name, needs, most } => {
                format!(
                    "Volume {name} has a quota of {most} snapshots, but needs {needs} with policy {policy}"
                )
            }
            AdminRefusal::QuotaFull { name, most, .. } => {
                format!("Volume {name} has reached its quota of {most} snapshots")
            }
            AdminRefusal::PolicyInUse { name, .. } => format!("Policy {name} is attached to volumes"),
            AdminRefusal::PolicyNotAttached { policy, name } => {
                format!("Policy {policy} is not attached to volume {name}")
            }
            AdminRefusal::BadPolicy { name, .. } => format!("Cannot create policy {name}"),
            AdminRefusal::RestoreTaken { name, .. } => {
                format!("Cannot restore the volume: the name {name} is in use")
            }
            AdminRefusal::AmbiguousTrashed { word, .. } => {
                format!("\"{word}\" matches two volumes in the trash")
            }
            AdminRefusal::OtherControl { said: 0, known } => {
                format!("This blockd reports no control protocol version; metad uses version {known}")
            }
            AdminRefusal::OtherControl { said, known } => {
                format!("This blockd uses control protocol version {said}; metad uses version {known}")
            }
            AdminRefusal::BadSize { size, .. } => format!("Invalid volume size: {size} bytes"),
            AdminRefusal::BadChunkSize { .. } => "Invalid chunk size".into(),
            AdminRefusal::Attached { name, node_name, epoch, .. }
            | AdminRefusal::InUse { name, node_name, epoch, .. } => {
                format!("Volume {name} is attached on node {node_name} (epoch {})", epoch.0)
            }
            AdminRefusal::NotReady { name } => format!("Volume {name} is not ready"),
            AdminRefusal::Shrink { name, size, to } => {
                format!("Refusing to shrink volume {name} from {size} to {to} bytes")
            }
            AdminRefusal::Frozen { name, .. } => format!("Volume {name} is frozen"),
            AdminRefusal::AdoptFirst { name, branch } => {
                format!("Parent volume {name} ({branch}) has not been adopted")
            }
            AdminRefusal::ShrinkClone { name, parent } => {
                format!("Cannot shrink volume {name}: it depends on {parent}")
            }
            AdminRefusal::JobRuns { name, job, kind } => {
                format!("Volume {name} is busy with job {job} ({kind})")
            }
            AdminRefusal::Changed { name } => format!("Volume {name} was modified concurrently"),
            AdminRefusal::TooFewDomains { need, have, .. } => {
                format!("{need} copies need {need} nodes with a usable drive; available: {have}")
            }
            AdminRefusal::PlacementOutdated => "A drive chosen for the volume is no longer usable".into(),
            AdminRefusal::BadCopies { copies, .. } => format!("Invalid number of copies: {copies}"),
            AdminRefusal::BadMinInSync { min_in_sync, .. } => format!("Invalid min_in_sync: {min_in_sync}"),
        }
    }

    /// Returns the second line of the error: the reason for the refusal.
    #[expect(clippy::too_many_lines, reason = "one match arm per refusal")]
    #[must_use]
    pub fn cause(&self) -> String {
        match self {
            AdminRefusal::NoCluster => {
                "a cluster must exist before nodes, drives or volumes are added".into()
            }
            AdminRefusal::ClusterExists { .. } => "a cluster can be initialized only once".into(),
            AdminRefusal::BadToken => "a node needs the token printed by `cluster init` to join".into(),
            AdminRefusal::UnknownSetting { known, .. } => format!("valid settings are {}", known.join(", ")),
            AdminRefusal::BadSetting { low, high, .. } => {
                format!("the value must be between {low} and {high}")
            }
            AdminRefusal::BadName { fault, .. } => fault.to_string(),
            AdminRefusal::NotFound { .. } => "the name is misspelled, or the object was removed".into(),
            AdminRefusal::Exists { .. } => "names must be unique".into(),
            AdminRefusal::OutcomeUnknown => {
                "the metad leader changed while the request was in progress".into()
            }
            AdminRefusal::HoldsReplicas { .. } => "removing it would reduce redundancy".into(),
            AdminRefusal::NotDrained { .. } => "it must be drained first".into(),
            AdminRefusal::HoldsSessions { .. } => "volumes are attached on the node".into(),
            AdminRefusal::NodeUp { .. } => "a running node would keep serving after its removal".into(),
            AdminRefusal::OtherNode { node, .. } => {
                format!("it was added on node {node}, and drives cannot move between nodes")
            }
            AdminRefusal::DriveRemoved { .. } => "its replicas were moved to other drives".into(),
            AdminRefusal::StrangerDrive { .. } => {
                "its mount history lacks the last mount that metad recorded, so its replicas cannot \
                 be trusted"
                    .into()
            }
            AdminRefusal::OtherProcess { up: true, .. } => {
                "the registered node is up, and this process is older or has a different state \
                 directory"
                    .into()
            }
            AdminRefusal::OtherProcess { .. } => {
                "this process is older than the registered one or has a different state directory".into()
            }
            AdminRefusal::OtherCluster { .. } => "a node ID is valid in only one cluster".into(),
            AdminRefusal::SealBusy { .. } => "a volume takes one snapshot at a time".into(),
            AdminRefusal::SealCalledOff { .. } => {
                "writes were not drained and flushed in time (5 s, or 1 s for a group), or the \
                 volume was deleted"
                    .into()
            }
            AdminRefusal::GroupNotReady { .. } => "their sessions are not serving or are unreachable".into(),
            AdminRefusal::NotSealed { .. } => "the volume's session is draining and flushing writes".into(),
            AdminRefusal::SnapshotChanged { .. } => "another request changed it first".into(),
            AdminRefusal::Protected { .. } => "a protected snapshot and its volume cannot be deleted".into(),
            AdminRefusal::ProtectedLonger { .. } => "protection can be extended, but not shortened".into(),
            AdminRefusal::HasSnapshots { count, snapshots, .. } => {
                let more = if *count > snapshots.len() as u64 { ", ..." } else { "" };
                format!("snapshots: {}{more}", snapshots.join(", "))
            }
            AdminRefusal::HasClones { clones, .. } | AdminRefusal::TrashedHasClones { clones, .. } => {
                format!("these volumes depend on its data: {}", abbreviate(clones))
            }
            AdminRefusal::TooManySnapshots { .. } => {
                "drives track a limited number of snapshots per volume".into()
            }
            AdminRefusal::BadGroup { .. } => {
                "all volumes of a group are snapshotted at the same instant".into()
            }
            AdminRefusal::BadLabel { .. } => {
                "keys follow the rules for names, values have at most 255 printable bytes, and at \
                 most 32 labels are allowed"
                    .into()
            }
            AdminRefusal::CloneSmaller { .. } => "a clone must be at least as large as its source".into(),
            AdminRefusal::NothingInDoubt { .. } => {
                "no chunk is blocked waiting for an offline replica after a power failure".into()
            }
            AdminRefusal::NotAClone { .. } => "it is not a clone, or it has been flattened".into(),
            AdminRefusal::JobOver { .. } => "only a running job can be cancelled".into(),
            AdminRefusal::PolicyConflict { .. } => {
                "the quota counts both manual snapshots and those that policies retain".into()
            }
            AdminRefusal::QuotaFull { by_hand, reserved: 0, .. } => {
                format!("it has {by_hand} manual snapshots")
            }
            AdminRefusal::QuotaFull { by_hand, reserved, .. } => {
                format!("it has {by_hand} manual snapshots, and {reserved} are reserved for its policies")
            }
            AdminRefusal::PolicyInUse { volumes, .. } => volumes.join(", "),
            AdminRefusal::PolicyNotAttached { .. } => "it was never attached, or has been detached".into(),
            AdminRefusal::BadPolicy { why, .. } => why.clone(),
            AdminRefusal::RestoreTaken { .. } => "another volume took the name after the deletion".into(),
            AdminRefusal::AmbiguousTrashed { word, other } => {
                format!("{word} is the name of one volume and the ID of volume {other}")
            }
            AdminRefusal::OtherControl { .. } => "blockd and metad must use the same protocol version".into(),
            AdminRefusal::BadSize { .. } => {
                "the size must be a multiple of 4 KiB between 1 MiB and 16 TiB".into()
            }
            AdminRefusal::BadChunkSize { low, high } => format!(
                "the chunk size must be a power of two between {} and {}",
                format_size(*low),
                format_size(*high)
            ),
            AdminRefusal::Attached { .. } | AdminRefusal::InUse { .. } => {
                "a guest is using the volume".into()
            }
            AdminRefusal::NotReady { .. } => {
                "its replicas are still being created, or it has no session yet".into()
            }
            AdminRefusal::Shrink { .. } => "data beyond the new size would be lost".into(),
            AdminRefusal::Frozen { waits, .. } => format!("metadata was restored: {waits}"),
            AdminRefusal::AdoptFirst { .. } => {
                "metadata was restored, and contains neither the clone nor its parent".into()
            }
            AdminRefusal::ShrinkClone { .. } => {
                "a clone inherits its parent's data, including data beyond the new size".into()
            }
            AdminRefusal::JobRuns { .. } => "the operation conflicts with the running job".into(),
            AdminRefusal::Changed { .. } => "another request changed it first".into(),
            AdminRefusal::TooFewDomains { nodes, full, .. } => {
                format!(
                    "the cluster has {nodes} nodes, and the others are down, draining or have no \
                     usable drive; drives that are full or accept no more replicas: {full}"
                )
            }
            AdminRefusal::PlacementOutdated => {
                "the drive failed or was removed before the placement was committed".into()
            }
            AdminRefusal::BadCopies { most, .. } => format!("the number must be between 1 and {most}"),
            AdminRefusal::BadMinInSync { copies, .. } => {
                format!("it must be between 1 and the number of copies ({copies})")
            }
        }
    }

    /// Returns the third line of the error: a command or action that resolves it.
    #[expect(clippy::too_many_lines, reason = "one match arm per refusal")]
    #[must_use]
    pub fn fix(&self) -> String {
        match self {
            AdminRefusal::NoCluster => "blockctl cluster init".into(),
            AdminRefusal::ClusterExists { .. } => "blockctl cluster status".into(),
            AdminRefusal::BadToken => "get the token with: blockctl cluster token".into(),
            AdminRefusal::UnknownSetting { .. } => "blockctl cluster config get".into(),
            AdminRefusal::BadSetting { key, low, .. } => {
                // Remove spaces, so that the value is a single shell word.
                format!("blockctl cluster config set {key}={}", low.replace(' ', ""))
            }
            AdminRefusal::BadName { .. } => "choose another name, such as vol-1".into(),
            AdminRefusal::NotFound { noun: Noun::Trashed, .. } => "blockctl volume list --trash".into(),
            AdminRefusal::NotFound { noun: Noun::Found, .. } => "blockctl cluster orphans".into(),
            AdminRefusal::NotFound { noun, .. } => format!("blockctl {} list", noun.word()),
            AdminRefusal::Exists { noun, name } => format!("blockctl {} show {name}", noun.word()),
            AdminRefusal::OutcomeUnknown => {
                "check whether the request took effect, and retry it if not".into()
            }
            AdminRefusal::HoldsReplicas { noun: Noun::Node, name, .. }
            | AdminRefusal::NotDrained { noun: Noun::Node, name } => format!("blockctl node drain {name}"),
            AdminRefusal::HoldsReplicas { noun, name, .. } | AdminRefusal::NotDrained { noun, name } => {
                format!("blockctl {} drain {name}", noun.word())
            }
            AdminRefusal::HoldsSessions { .. } => "move or stop the guests".into(),
            AdminRefusal::NodeUp { .. } => "stop blockd on the node, then remove the node".into(),
            AdminRefusal::OtherNode { .. } => {
                "return the drive to that node, or reformat it with --force".into()
            }
            AdminRefusal::DriveRemoved { .. } => "reformat it: blockctl drive add --force=REASON".into(),
            AdminRefusal::StrangerDrive { drive } => {
                format!("blockctl drive drain {drive}, drive remove {drive}, then drive add --force=REASON")
            }
            AdminRefusal::OtherProcess { node, .. } => format!(
                "remove node_id = {} from its blockd.toml and join with a token, or restore its state_dir",
                node.0
            ),
            AdminRefusal::OtherCluster { cluster, .. } => {
                format!(
                    "to use the node in this cluster, set cluster = \"{:032x}\" in its blockd.toml",
                    cluster.0
                )
            }
            AdminRefusal::SealBusy { .. } => "retry the command".into(),
            AdminRefusal::SealCalledOff { names } | AdminRefusal::GroupNotReady { names } => {
                let volume = names.first().map_or("", |n| n.split('@').next().unwrap_or(n));
                format!("check blockctl volume show {volume}, then retry")
            }
            AdminRefusal::NotSealed { name } | AdminRefusal::SnapshotChanged { name } => {
                format!("blockctl snapshot list {}", name.split('@').next().unwrap_or(name))
            }
            AdminRefusal::Protected { name, .. } | AdminRefusal::ProtectedLonger { name, .. } => {
                format!("wait, or: blockctl snapshot protect {name} --until none --force=REASON")
            }
            AdminRefusal::HasSnapshots { name, .. } => {
                format!("delete them, or: blockctl volume delete {name} --with-snapshots")
            }
            AdminRefusal::TrashedHasClones { .. } => {
                "it is purged automatically once its clones are gone: delete them, or run blockctl \
                 volume flatten CLONE (for a clone in the trash: blockctl volume purge CLONE)"
                    .into()
            }
            AdminRefusal::HasClones { name, .. } if !name.contains('@') => {
                format!(
                    "delete the clones, or: blockctl volume flatten CLONE; or keep the volume in the \
                     trash until they are gone: blockctl volume delete {name} --to-trash"
                )
            }
            AdminRefusal::HasClones { .. } => {
                "delete the clones first, or: blockctl volume flatten CLONE".into()
            }
            AdminRefusal::TooManySnapshots { name, .. } => {
                format!("delete some snapshots; see blockctl snapshot list {name}")
            }
            AdminRefusal::BadGroup { .. } => "list each volume once: VOL@NAME VOL2@NAME".into(),
            AdminRefusal::BadLabel { .. } => "for example: --label app=db".into(),
            AdminRefusal::PolicyConflict { name, needs, .. } => {
                format!(
                    "retain fewer snapshots, or: blockctl volume quota {name} --snapshots {needs}, \
                     or set the quota with --manual-only"
                )
            }
            AdminRefusal::QuotaFull { name, most, .. } => {
                let more = most + 1;
                format!(
                    "delete some snapshots (blockctl snapshot list {name}), or: blockctl volume \
                     quota {name} --snapshots {more}"
                )
            }
            AdminRefusal::PolicyInUse { name, volumes } => {
                let volume = volumes.first().map_or("VOL", |v| v.split(' ').next().unwrap_or(v));
                format!("blockctl policy detach {name} {volume}")
            }
            AdminRefusal::PolicyNotAttached { policy, .. } => format!("blockctl policy show {policy}"),
            AdminRefusal::BadPolicy { name, .. } => {
                format!("for example: blockctl policy create {name} --schedule daily --keep-daily 7")
            }
            AdminRefusal::RestoreTaken { name, volume } => {
                format!("blockctl volume restore {volume} --as {name}-restored")
            }
            AdminRefusal::AmbiguousTrashed { word, .. } => {
                format!("use @{word} to select by ID; see blockctl volume list --trash")
            }
            AdminRefusal::CloneSmaller { size, .. } => format!("omit --size, or use --size {size}"),
            AdminRefusal::NothingInDoubt { name } => {
                format!("blockctl volume show {name}")
            }
            AdminRefusal::NotAClone { name } => format!("blockctl volume show {name}"),
            AdminRefusal::JobOver { .. } => "blockctl job list".into(),
            AdminRefusal::OtherControl { said, known } if said > known => "upgrade metad".into(),
            AdminRefusal::OtherControl { .. } => "upgrade blockd on this node".into(),
            AdminRefusal::BadSize { nearest, .. } => format!("the nearest valid size is {nearest} bytes"),
            AdminRefusal::BadChunkSize { .. } => {
                "omit the option; the default of 256 MiB suits most volumes".into()
            }
            AdminRefusal::Attached { name, node_name, .. } => {
                format!("detach it on node {node_name}, or: blockctl volume delete {name} --force=REASON")
            }
            AdminRefusal::InUse { node_name, .. } => format!("detach it on node {node_name}"),
            AdminRefusal::NotReady { name } => format!("blockctl volume wait {name} --state ready"),
            AdminRefusal::Shrink { name, to, .. } => {
                format!(
                    "if no data is beyond the new size: blockctl volume resize {name} --size {to} \
                 --force"
                )
            }
            AdminRefusal::Frozen { .. } => {
                "start the nodes that are down; if a drive is permanently lost: blockctl drive lost DRIVE"
                    .into()
            }
            AdminRefusal::AdoptFirst { branch, .. } => format!("blockctl cluster adopt {branch}"),
            AdminRefusal::ShrinkClone { name, .. } => format!("blockctl volume flatten {name} --wait"),
            AdminRefusal::JobRuns { job, .. } => {
                format!("blockctl job wait {job}, or: blockctl job cancel {job}")
            }
            AdminRefusal::Changed { name } => format!("blockctl volume show {name}"),
            AdminRefusal::TooFewDomains { have, .. } => match have {
                0 => "add nodes and drives: blockctl drive add".into(),
                n => format!("add nodes, or use fewer copies: --copies {n}"),
            },
            AdminRefusal::PlacementOutdated => "retry the command".into(),
            AdminRefusal::BadCopies { .. } => "--copies 3".into(),
            AdminRefusal::BadMinInSync { .. } => "--min-in-sync 2".into(),
        }
    }
}

/// Joins the first few names, and counts the rest.
fn abbreviate(names: &[String]) -> String {
    const NAMES_SHOWN_MAX: usize = 10;
    let more = if names.len() > NAMES_SHOWN_MAX {
        format!(" and {} more", names.len() - NAMES_SHOWN_MAX)
    } else {
        String::new()
    };
    format!("{}{more}", names[..names.len().min(NAMES_SHOWN_MAX)].join(", "))
}
