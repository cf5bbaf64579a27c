//! The result of applying a command.

use crate::core::tables::KeyChange;
use crate::features::projects::Owner;
use proto::control::MetaResponse;
use proto::{BranchId, ClusterId, Generation, JobId, NodeId, VolumeId};
use schema::refusal::AdminRefusal;
use schema::v1;
use serde::{Deserialize, Serialize};

/// The response to a command, for its proposer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The response to a node's request.
    Node(MetaResponse),
    /// The response to an administrator's request.
    Admin(Result<AdminResponse, AdminRefusal>),
    /// The response to a command of the leader itself: whether it changed anything.
    Internal(bool),
}

/// The result of applying one command.
#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    /// The response for the proposer.
    pub response: Response,
    /// The rows that changed. The I/O layer must commit them atomically with the applied index.
    pub changes: Vec<KeyChange>,
}

/// The response to an administrator's request that succeeded.
///
/// The response cache stores the results of commands, so the variants keep their positions. The messages of the API
/// come only from the leader's reads, and are never stored.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum AdminResponse {
    /// The request has no result to return.
    Done,
    /// The request was a dry run, and its command would have succeeded.
    DryRunPassed,
    /// The new cluster's ID.
    ClusterCreated { cluster: ClusterId },
    /// The cluster's status.
    Cluster(#[serde(skip)] Box<v1::ClusterStatus>),
    /// All settings.
    Settings(#[serde(skip)] Vec<v1::Setting>),
    /// Events, oldest first.
    Events(#[serde(skip)] Vec<v1::Event>),
    /// The ID of the node that was added or registered, and of its cluster.
    NodeAdded { node: NodeId, cluster: ClusterId },
    /// All nodes, or the requested one.
    Nodes(#[serde(skip)] Vec<v1::Node>),
    /// The effect that stopping a node would have.
    StopImpact(#[serde(skip)] Box<v1::StopCheck>),
    /// All drives, or the requested one.
    Drives(#[serde(skip)] Vec<v1::Drive>),
    /// The ID of a volume that was created, cloned, restored or adopted.
    VolumeCreated { volume: VolumeId },
    /// All volumes.
    Volumes(#[serde(skip)] Vec<v1::VolumeSummary>),
    /// The details of one volume.
    Volume(#[serde(skip)] Box<v1::Volume>),
    /// Whether the condition of a `VolumeWait`, `VolumeReconnect` or `VolumeMigrate` request holds.
    ConditionMet(bool),
    /// The consequences of accepting a volume's stale replicas.
    StalePlan(#[serde(skip)] Box<v1::StalePlan>),
    /// The progress or result of a verification.
    Verification(#[serde(skip)] v1::Verification),
    /// The progress or result of a space measurement.
    Space(#[serde(skip)] Box<v1::VolumeSpace>),
    /// The snapshots are committed but may not be sealed yet. The service holds this response back, and
    /// replaces it with `Snapshots` when they are.
    SnapshotsStarted { keys: Vec<(BranchId, Generation)> },
    /// The snapshots that were requested or created.
    Snapshots(#[serde(skip)] Vec<v1::Snapshot>),
    /// The ID of the new job, or of the identical job that was already running.
    JobStarted { job: JobId },
    /// All jobs, or the requested one.
    Jobs(#[serde(skip)] Vec<v1::Job>),
    /// The deleted volume is retained in the trash until this time, in Unix milliseconds.
    Trashed { until_ms: u64 },
    /// The volumes in the trash, most recently deleted first.
    Trash(#[serde(skip)] Vec<v1::TrashedVolume>),
    /// All policies, or the requested one.
    Policies(#[serde(skip)] Vec<v1::Policy>),
    /// Drives with replicas that belong to no volume.
    Orphans(#[serde(skip)] Vec<v1::Orphans>),
    /// Branches that were found on drives after a restore.
    Found(#[serde(skip)] Vec<v1::FoundVolume>),
    /// The daemon that a token has enrolled.
    Enrolled(crate::features::access::Enrolled),
    /// The feature level and the daemons' programs.
    Versions(#[serde(skip)] Box<v1::Versions>),
    /// The projects or the classes.
    Definitions(Owner, #[serde(skip)] Vec<v1::Definition>),
    /// The properties of a volume.
    Properties(#[serde(skip)] Vec<v1::PropertyValue>),
    /// All pools.
    Pools(#[serde(skip)] Vec<v1::Pool>),
    /// The version of the records that a commit has written.
    Committed { version: u64 },
    /// The response to a call about backups or freezes, as an encoded message of the API.
    Encoded(#[serde(skip)] Vec<u8>),
}
