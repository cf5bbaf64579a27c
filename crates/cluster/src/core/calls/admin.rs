//! The requests of administrators, after metad has parsed them and has added the random values.

use crate::core::branches::rows::{Class, ClassChange};
use crate::core::placement::pools::PoolRequest;
use crate::features::access::AccessOp;
use crate::features::backups::Call;
use crate::features::backups::calls::Request;
use crate::features::backups::records::Commit;
use crate::features::keys::KeyOp;
use crate::features::projects::{CatalogRequest, Config, Owner};
use crate::features::publications::Action;
use crate::features::snapshots::rows::Quota;
use proto::compat::Build;
use proto::{BranchId, ClusterId, DriveId, JobId, NodeId, ProcessNumber, RequestId};
use schedule::Retention;
use schema::v1::WaitFor;
use std::collections::{BTreeMap, BTreeSet};

/// Permission for a resize to make the volume smaller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShrinkOptions {
    /// Discard data beyond the new size, instead of failing if there is any.
    pub discard: bool,
}

/// A request from an administrator.
///
/// Sizes are in bytes and times in Unix milliseconds. A node given as a string is its name or its ID, such as
/// `n3`. A `force` field holds the reason, which is recorded in the event log.
///
/// Reads are linearizable: the I/O layer passes one on only after confirming that this metad is the leader
/// and has applied all committed entries.
#[derive(Clone, PartialEq, Debug)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum AdminRequest {
    // The cluster.
    /// Initializes the cluster. The I/O layer generates `cluster` randomly.
    ClusterInit { cluster: ClusterId, name: String },
    /// Changes who has access to the cluster.
    Access(AccessOp),
    /// Appends an entry that belongs to no change to the audit log.
    Audit(Box<schema::audit::Entry>),
    /// Returns the cluster's health and totals.
    ClusterStatus,
    /// Returns all settings.
    SettingsGet,
    /// Changes one setting.
    SettingSet { key: String, value: String },
    /// Returns the newest `limit` events whose number is greater than `after`, oldest first.
    Events { after: u64, limit: usize },
    /// Returns the programs of all daemons, and raises the feature level if they allow it. The I/O layer has just
    /// asked every metad for its program, and gives `None` for one that did not respond.
    Versions { metads: BTreeMap<u64, Option<Build>> },

    // Nodes and drives.
    /// Adds a node.
    NodeAdd {
        name: String,
        zone: String,
        address: String,
        /// The node's key ID. 0 accepts the first host that enrolls under the name.
        identity: u128,
    },
    /// Registers a blockd process of an existing node.
    NodeRegister { node: NodeId, zone: String, address: String, identity: u128, process: ProcessNumber },
    /// Records the program of a blockd process that registers.
    NodeBuild { node: NodeId, build: Build },
    /// Lists all nodes.
    NodeList,
    /// Returns one node.
    NodeShow { node: String },
    /// Starts or stops moving all replicas off a node.
    NodeDrain { node: String, drain: bool },
    /// Removes a node that is down and empty.
    NodeRemove { node: String },
    /// Lets a host with a new state directory register as a node that is down.
    NodeReadmit { node: String },
    /// Renames a node, and the metad on its host.
    NodeRename { node: String, to: String },
    /// Starts or ends the maintenance of a node, during which its replicas are not rebuilt.
    NodeMaintenance { node: String, on: bool },
    /// Reports how stopping the node would affect volumes. Changes nothing.
    NodeOkToStop { node: String },
    /// Adds a drive to a node.
    DriveAdd { node: NodeId, drive: DriveId, capacity: u64, path: String },
    /// Lists all drives.
    DriveList,
    /// Returns one drive.
    DriveShow { drive: DriveId },
    /// Starts or stops moving all replicas off a drive.
    DriveRetire { drive: DriveId, retire: bool },
    /// Removes an empty drive.
    DriveRemove { drive: DriveId },
    /// Gives a drive to node `to`, which has found these mount histories on its slices. With `check_only`, nothing changes.
    DriveMove { drive: DriveId, to: NodeId, mounts: BTreeMap<DriveId, Vec<proto::MountId>>, check_only: bool },

    // Volumes.
    /// Creates a volume.
    VolumeCreate {
        name: String,
        size: u64,
        /// Base-2 logarithm of the chunk size. `None` selects the default.
        chunk_shift: Option<u8>,
        class: Class,
        /// Place the first replica of each chunk on this node if possible.
        prefer: Option<NodeId>,
        config: Config,
    },
    /// Lists all volumes that are not in the trash.
    VolumeList,
    /// Returns the details of one volume.
    VolumeShow { name: String },
    /// Checks whether a volume is in the given state. The client polls.
    VolumeWait { name: String, state: WaitFor },
    /// Changes the size of a volume.
    VolumeResize {
        name: String,
        size: u64,
        /// Allows a smaller size. Shrinking runs as a job.
        shrink: Option<ShrinkOptions>,
    },
    /// Adds `by` to the size of a volume.
    VolumeGrow { name: String, by: u64 },
    /// Makes the volume's NBD clients reconnect so that they see a new size. Responds with `ConditionMet(false)`
    /// while the session does not know that size yet.
    VolumeReconnect { name: String },
    /// Permits node `to` to open the volume while it is attached elsewhere, or revokes the permit if `to` is
    /// `None`. Responds with `ConditionMet(false)` if the volume is not attached elsewhere.
    VolumeMigrate {
        name: String,
        to: Option<String>,
        /// Take the volume over without the cooperation of the current holder.
        force: Option<String>,
    },
    /// Renames a volume.
    VolumeRename { name: String, to: String },
    /// Changes settings of a volume, which may be attached.
    VolumeSet { name: String, change: ClassChange },
    /// Deletes a volume, by default into the trash.
    VolumeDelete {
        name: String,
        force: Option<String>,
        with_snapshots: bool,
        /// Erase the volume immediately.
        skip_trash: bool,
        /// Allow clones to exist. The volume stays in the trash until they are gone.
        allow_clones: bool,
    },
    /// Lists drives with replicas that belong to no volume.
    OrphanList,
    /// Lists branches that drives reported after a restore and that the metadata lacks.
    FoundList,
    /// Turns a found branch into a volume. Without a name, the name recorded on the drives is used.
    Adopt { branch: BranchId, name: Option<String> },
    /// Erases a found branch.
    Discard { branch: BranchId },
    /// Stops waiting for a drive's inventory after a restore.
    DriveLost { drive: DriveId },
    /// Re-adds a node that joined after the restored backup was taken.
    NodeRejoin {
        node: NodeId,
        name: String,
        zone: String,
        address: String,
        identity: u128,
        process: ProcessNumber,
    },
    /// Lists the volumes in the trash.
    TrashList,
    /// Restores a volume from the trash. `name` is its ID, or the name of the most recently deleted match.
    VolumeRestore {
        name: String,
        /// The new name. `None` keeps the old one.
        to: Option<String>,
    },
    /// Erases a volume from the trash before its retention has expired.
    VolumePurge { name: String },
    /// Lets a volume be served without the writes that were unflushed at a power failure. For use when the
    /// replicas that may have those writes will not return.
    VolumeAcceptLoss { name: String, reason: String },
    /// Describes what `VolumeAcceptStale` would give up. Changes nothing.
    VolumeStalePlan { name: String },
    /// Makes the most recent stale replica in-sync for each chunk whose in-sync replicas are all lost.
    VolumeAcceptStale {
        name: String,
        /// The fingerprint of the plan that the administrator has confirmed.
        fingerprint: u64,
        reason: String,
    },
    /// Starts comparing all replicas of a volume, or returns the progress of the verification `request`. With
    /// `repair`, the replicas that differ are resynced.
    VolumeVerify { name: String, request: RequestId, repair: bool },
    /// Starts measuring a volume's space usage, or returns the progress of the measurement `request`.
    VolumeSpace { name: String, request: RequestId },
    /// Reserves space for the `bytes` that a job has yet to write to a volume. 0 ends the reservation.
    VolumeReserve { name: String, bytes: u64 },

    /// Publishes, claims or retires a volume for a container orchestrator.
    Provision { name: String, action: Action },
    /// Records that an orchestrator's host is running.
    HostReport { host: String },
    /// Unpublishes a volume from a host, unless that host may be running.
    HostFence { name: String, host: String },

    /// Lists or changes pools, or moves a volume.
    Pools(crate::core::placement::pools::PoolRequest),

    /// Reads or changes projects, classes, or the properties and labels of a volume.
    Catalog(CatalogRequest),

    /// Returns one project.
    ProjectShow { name: String },
    /// Changes the stored data keys.
    Keys(KeyOp),

    /// Changes the records and holds of clients.
    Records(Commit),
    /// Reads or changes backups, standbys, tiers or the settings of the read cache.
    Backups(Box<Request>),

    // Clones.
    /// Clones a snapshot of `source`, or its current contents if `snapshot` is `None`. In place of a snapshot, it
    /// can name a minute of the rewind history, such as `2026-11-22T14:32Z`.
    VolumeClone {
        source: String,
        snapshot: Option<String>,
        name: String,
        /// Defaults to the size of the source.
        size: Option<u64>,
        /// Defaults to the replication settings of the source.
        class: Option<Class>,
        prefer: Option<NodeId>,
        /// Random ID for the hidden snapshot that cloning the current contents needs.
        id: u128,
        config: Config,
    },
    /// Reverts a volume to one of its snapshots.
    VolumeRollback {
        name: SnapshotName,
        /// Random ID for a safety snapshot that is taken first. `None` takes no snapshot.
        safety: Option<u128>,
    },

    /// Reverts volumes to a minute of their rewind history, after taking a safety snapshot of each.
    VolumeRewind {
        names: Vec<String>,
        minute_ms: u64,
        /// Random number from which the safety snapshots get their name and IDs.
        id: u128,
    },
    /// Checks that the volumes have states of one instant in this minute. Changes nothing.
    RewindCheck { names: Vec<String>, minute_ms: u64 },
    /// Starts a job that makes a clone independent of its parent.
    VolumeFlatten { name: String },

    // Jobs.
    /// Lists running and recent jobs, oldest first.
    JobList,
    /// Returns one job.
    JobShow { job: JobId },
    /// Cancels a running job.
    JobCancel { job: JobId },
    /// Starts a job that balances replicas across the drives.
    Balance,

    // Policies.
    /// Creates a snapshot policy.
    PolicyCreate { name: String, schedules: Vec<String>, jitter_ms: u64, retention: Retention },
    /// Lists all policies, or only the named one.
    PolicyList { name: Option<String> },
    /// Deletes a policy that is not attached.
    PolicyDelete { name: String },
    /// Attaches a policy to a volume.
    PolicyAttach { name: String, volume: String },
    /// Detaches a policy from a volume.
    PolicyDetach { name: String, volume: String },
    /// Sets or removes the snapshot quota of a volume.
    VolumeQuota { name: String, quota: Option<Quota> },

    // Snapshots.
    /// Takes snapshots, atomically if there are several. The response is sent once all are sealed.
    SnapshotCreate { items: Vec<SnapshotSpec>, labels: BTreeMap<String, String>, protect_until_ms: u64 },
    /// Reports on a freeze of file systems, and waits for the next order.
    AwaitFreeze(schema::v1::AwaitFreezeRequest),
    /// Lists the snapshots of one volume, or of all volumes.
    SnapshotList { volume: Option<String>, include_cold: bool },
    /// Returns one snapshot.
    SnapshotShow { name: SnapshotName },
    /// Deletes a snapshot.
    SnapshotDelete { name: SnapshotName },
    /// Renames a snapshot.
    SnapshotRename { name: SnapshotName, to: String },
    /// Protects a snapshot from deletion until the given time. Shortening a protection needs `force`.
    SnapshotProtect { name: SnapshotName, until_ms: u64, force: Option<String> },
    /// Sets and removes labels of a snapshot.
    SnapshotLabel { name: SnapshotName, set: BTreeMap<String, String>, remove: BTreeSet<String> },
}

/// The full name of a snapshot, written `volume@snapshot`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SnapshotName {
    /// The part before the `@`.
    pub volume: String,
    /// The part after the `@`.
    pub snapshot: String,
}

/// One snapshot to create.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotSpec {
    /// The volume to snapshot and the name of the new snapshot.
    pub name: SnapshotName,
    /// Random, globally unique ID for the snapshot.
    pub id: u128,
}

/// Something that a request names.
pub(crate) enum Object<'a> {
    /// An existing volume.
    Volume(&'a str),
    /// The name that a volume is going to have.
    NewName(&'a str),
    /// A volume in the trash, by name or ID.
    Trashed(&'a str),
    Job(JobId),
    Project(&'a str),
}

/// Returns the objects that a request names, or `None` if it concerns the whole cluster.
pub(crate) fn objects(request: &AdminRequest) -> Option<Vec<Object<'_>>> {
    use Object::{NewName, Trashed, Volume};
    Some(match request {
        // `Scope::redact` filters the responses.
        AdminRequest::ClusterStatus
        | AdminRequest::SettingsGet
        | AdminRequest::NodeList
        | AdminRequest::NodeShow { .. }
        | AdminRequest::DriveList
        | AdminRequest::Pools(PoolRequest::List)
        | AdminRequest::Catalog(CatalogRequest::List { .. })
        | AdminRequest::VolumeList
        | AdminRequest::TrashList
        | AdminRequest::HostReport { .. }
        | AdminRequest::JobList
        | AdminRequest::PolicyList { .. }
        | AdminRequest::SnapshotList { volume: None, .. } => Vec::new(),
        AdminRequest::VolumeShow { name }
        | AdminRequest::VolumeWait { name, .. }
        | AdminRequest::VolumeResize { name, .. }
        | AdminRequest::VolumeGrow { name, .. }
        | AdminRequest::VolumeReconnect { name }
        | AdminRequest::VolumeMigrate { name, .. }
        | AdminRequest::VolumeSet { name, .. }
        | AdminRequest::VolumeDelete { name, .. }
        | AdminRequest::VolumeAcceptLoss { name, .. }
        | AdminRequest::VolumeStalePlan { name }
        | AdminRequest::VolumeAcceptStale { name, .. }
        | AdminRequest::VolumeVerify { name, .. }
        | AdminRequest::VolumeSpace { name, .. }
        | AdminRequest::VolumeReserve { name, .. }
        | AdminRequest::VolumeFlatten { name }
        | AdminRequest::VolumeQuota { name, .. }
        | AdminRequest::HostFence { name, .. }
        | AdminRequest::Provision { name, .. }
        | AdminRequest::Pools(PoolRequest::Move { name, .. })
        | AdminRequest::Catalog(
            CatalogRequest::Configure { name, .. } | CatalogRequest::Properties { name },
        )
        | AdminRequest::PolicyAttach { volume: name, .. }
        | AdminRequest::PolicyDetach { volume: name, .. }
        | AdminRequest::SnapshotList { volume: Some(name), .. } => vec![Volume(name)],
        AdminRequest::VolumeRollback { name, .. }
        | AdminRequest::SnapshotShow { name }
        | AdminRequest::SnapshotDelete { name }
        | AdminRequest::SnapshotRename { name, .. }
        | AdminRequest::SnapshotProtect { name, .. }
        | AdminRequest::SnapshotLabel { name, .. } => vec![Volume(&name.volume)],
        AdminRequest::SnapshotCreate { items, .. } => {
            items.iter().map(|item| Volume(&item.name.volume)).collect()
        }
        AdminRequest::VolumeRewind { names, .. } | AdminRequest::RewindCheck { names, .. } => {
            names.iter().map(|name| Volume(name)).collect()
        }
        AdminRequest::AwaitFreeze(request) => vec![Volume(&request.name)],
        AdminRequest::VolumeCreate { name, .. } => vec![NewName(name)],
        AdminRequest::VolumeRename { name, to } => vec![Volume(name), NewName(to)],
        AdminRequest::VolumeClone { source, name, .. } => vec![Volume(source), NewName(name)],
        AdminRequest::VolumeRestore { name, to: Some(to) } => vec![Trashed(name), NewName(to)],
        AdminRequest::VolumeRestore { name, to: None } | AdminRequest::VolumePurge { name } => {
            vec![Trashed(name)]
        }
        AdminRequest::JobShow { job } | AdminRequest::JobCancel { job } => vec![Object::Job(*job)],
        AdminRequest::ProjectShow { name }
        | AdminRequest::Catalog(CatalogRequest::Define { owner: Owner::Project, name, .. }) => {
            vec![Object::Project(name)]
        }
        AdminRequest::Backups(request) => match &request.call {
            // The handler filters the response.
            Call::ListBackups(_) | Call::ShowCoverage(_) => Vec::new(),
            Call::StartBackup(request) => request.volumes.iter().map(|name| Volume(name)).collect(),
            Call::StartRestore(request) => vec![NewName(&request.name)],
            Call::RecallVolume(request) => vec![Volume(&request.name)],
            Call::CancelJob(request) => vec![Object::Job(JobId(request.id))],
            _ => return None,
        },
        _ => return None,
    })
}
