//! The status data that `blockctl` displays.
//!
//! Views are plain data, computed by the leader from the replicated state and the latest heartbeats. Sizes
//! are in bytes. Fields that end in `_ms` are Unix milliseconds unless they are described as durations.

use crate::state::event::Severity;
use crate::state::model::{Class, MigrationPermit, Phase, Quota};
use proto::compat::{Build, FeatureLevel};
use proto::control::health::FileSystemSpace;
use proto::control::{SessionKind, SessionState};
use proto::health_codes;
use proto::text::format_size;
use proto::{BranchId, ClusterId, DriveId, Epoch, Generation, JobId, NodeId, VolumeId};
use schedule::Retention;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The health of the cluster, or the severity of a health check.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Health {
    /// No check has failed.
    Ok,
    /// Redundancy is reduced, or something needs attention soon.
    Warn,
    /// Data is unavailable, or something needs attention now.
    Err,
}
impl Health {
    /// Returns the label shown in `cluster status`.
    pub fn as_str(self) -> &'static str {
        match self {
            Health::Ok => "HEALTH_OK",
            Health::Warn => "HEALTH_WARN",
            Health::Err => "HEALTH_ERR",
        }
    }
}

/// A problem that affects the cluster's health.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The severity of the problem.
    pub health: Health,
    /// A stable identifier, such as `NODE_DOWN`.
    pub code: String,
    /// A description of the problem.
    pub message: String,
    /// When the problem began, if that is known.
    pub since_ms: Option<u64>,
    /// The automatic repair in progress, or the action that the administrator should take.
    pub action: String,
}

impl HealthCheck {
    /// Checks the file system of a state directory. `owner` names the daemon, such as `node pve1` or `metad 2`.
    pub fn of_state_dir(owner: &str, space: FileSystemSpace) -> Option<HealthCheck> {
        let FileSystemSpace { free, total } = space;
        // A large file system is not about to fill up just because its free share is small.
        let is_below = |percent: u64, gib: u64| free < (total / 100 * percent).min(gib << 30);
        let (health, code, state) = if is_below(2, 1) {
            (Health::Err, health_codes::STATE_DIR_FULL, "full")
        } else if is_below(10, 10) {
            (Health::Warn, health_codes::STATE_DIR_NEARLY_FULL, "nearly full")
        } else {
            return None;
        };
        let (free, total) = (format_size(free), format_size(total));
        Some(HealthCheck {
            health,
            code: code.into(),
            message: format!(
                "The file system with the state directory of {owner} is {state}: {free} of {total} free"
            ),
            since_ms: None,
            action: "free space on it, for example by deleting old logs".into(),
        })
    }
}

/// The output of `cluster status`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterView {
    /// The cluster's random ID.
    pub id: ClusterId,
    /// The name given at initialization.
    pub name: String,
    /// The highest severity among `checks`.
    pub health: Health,
    /// All current problems.
    pub checks: Vec<HealthCheck>,
    /// All data would remain readable and writable if any one node failed.
    pub survives_one_node: bool,
    /// The number of nodes.
    pub nodes: u32,
    /// The number of nodes that are up.
    pub nodes_up: u32,
    /// The number of drives.
    pub drives: u32,
    /// The number of drives that are up.
    pub drives_up: u32,
    /// The number of volumes, excluding the trash.
    pub volumes: u32,
    /// The number of branches with reduced redundancy.
    pub volumes_unhealthy: u32,
    /// The raw capacity of all drives.
    pub capacity: u64,
    /// The raw space used on all drives.
    pub used: u64,
    /// The sum of the sizes of all branches, before replication.
    pub provisioned: u64,
    /// The bytes that running resyncs still have to compare or copy.
    pub resync_left: u64,
    /// The combined resync rate in bytes per second.
    pub resync_rate: u64,
    /// The value of the setting `rebuild_pace`.
    pub rebuild_pace: String,
    /// The share of the time in which resyncs copy, in percent. `None` if the feature level is too low for pacing.
    pub rebuild_share_percent: Option<u8>,
}

/// The output of `cluster versions`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionsView {
    /// The cluster's feature level.
    pub level: FeatureLevel,
    /// Whether the setting `hold_level` is on.
    pub hold: bool,
    /// The highest level that all daemons with a known program support.
    pub supported: FeatureLevel,
    /// All metads, and all nodes that have ever registered.
    pub daemons: Vec<DaemonView>,
}

/// The program of one daemon.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DaemonView {
    /// `blockd` or `metad`.
    pub kind: String,
    /// The node's name, or the metad's ID.
    pub name: String,
    /// Whether the daemon is running and reachable.
    pub up: bool,
    /// Its program. For a node that is down, this is the last one that it ran.
    pub build: Option<Build>,
}

/// The status of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeView {
    /// The node's ID.
    pub node: NodeId,
    /// The node's unique name.
    pub name: String,
    /// Its failure domain. Empty if none is set.
    pub zone: String,
    /// Its data network address.
    pub address: String,
    /// Whether the node is marked up.
    pub up: bool,
    /// When the node was marked down.
    pub down_since_ms: Option<u64>,
    /// The node accepts no replicas, and is being emptied.
    pub draining: bool,
    /// Since when the node has been in maintenance.
    pub maintenance_ms: Option<u64>,
    /// How many times in a row the node has gone down.
    pub flap_count: u8,
    /// If the node is alive but kept down by flap damping, the remaining duration.
    pub flap_damping_ms: Option<u64>,
    /// The node's drives.
    pub drives: Vec<DriveId>,
    /// The number of replicas on its drives.
    pub replicas: u64,
    /// The number of sessions that it runs.
    pub sessions: u32,
    /// The raw capacity of its drives.
    pub capacity: u64,
    /// The raw space used on its drives.
    pub used: u64,
}

/// The output of `node ok-to-stop`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StopImpactView {
    /// The node's ID.
    pub node: NodeId,
    /// The node's unique name.
    pub name: String,
    /// Its data network address.
    pub address: String,
    /// Whether the node is marked up.
    pub up: bool,
    /// The effects on volumes. If this is empty, the node can be stopped safely.
    pub impacts: Vec<StopImpact>,
    /// The volumes that would continue on a single copy. They do not prevent the stop.
    pub single_copy: Vec<String>,
    /// The volumes attached on the node. Their I/O pauses while its blockd is stopped.
    pub guests: Vec<String>,
    /// The names and data network addresses of the other nodes in maintenance, which may stop at any moment.
    pub in_maintenance: Vec<(String, String)>,
}

/// One effect that stopping a node would have on a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StopImpact {
    /// The volume's name.
    pub volume: String,
    /// The number of affected chunks.
    pub chunks: u32,
    /// How they would be affected.
    pub kind: ImpactKind,
}

/// The effect on a chunk of stopping a node, most severe first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum ImpactKind {
    /// The node has the only reachable in-sync replica.
    Unavailable,
    /// The other replicas are in doubt after a power failure, and cannot be used without this one.
    InDoubt,
    /// Fewer than `min_in_sync` replicas would remain, so writes would block.
    BelowMin,
    /// Writes are already blocked, and wait for the replica on this node to resync.
    ResyncInterrupted,
    /// A replica on another node is about to restore the full number of copies.
    ResyncPending,
}
impl ImpactKind {
    /// Describes the effect for an administrator.
    pub fn text(self) -> &'static str {
        match self {
            ImpactKind::Unavailable => "no other in-sync replica is reachable: reads and writes would block",
            ImpactKind::InDoubt => {
                "the other replicas may have lost unflushed writes: reads and writes would block"
            }
            ImpactKind::BelowMin => "fewer than min_in_sync replicas would remain: writes would block",
            ImpactKind::ResyncPending => "a replica on another node is still being resynced",
            ImpactKind::ResyncInterrupted => {
                "writes are already blocked until a replica on this node has resynced"
            }
        }
    }
}

/// The status of a drive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DriveView {
    /// The drive's ID.
    pub drive: DriveId,
    /// The node that contains the drive.
    pub node: NodeId,
    /// The name of that node.
    pub node_name: String,
    /// The device or file path on that node.
    pub path: String,
    /// One of `up`, `down`, `draining`, `rolled-back` and `unconfirmed` (no mount has been confirmed yet).
    pub state: String,
    /// When the drive or its node was marked down.
    pub down_since_ms: Option<u64>,
    /// The drive's size.
    pub capacity: u64,
    /// The space used, as last reported.
    pub used: u64,
    /// The bytes that were added to the device after it was formatted, as last reported.
    pub grown_by: u64,
    /// The number of replicas on the drive.
    pub replicas: u64,
    /// The number of branches with a replica on the drive.
    pub volumes: u32,
    /// The number of known bad blocks that have not been repaired.
    pub bad_blocks: u64,
    /// The progress of the current scrub in percent. `None` if the node has not reported.
    pub scrub_percent: Option<u8>,
    /// The drive's pool. `None` if the cluster has only the default pool.
    pub pool: Option<String>,
    /// The media type, if it is known.
    pub media: Option<crate::pools::Media>,
    /// The slices, if the drive has several. The other fields describe them together.
    pub slices: Vec<DriveView>,
}

/// The unhealthy replicas of a volume on one drive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FaultView {
    /// The affected drive. 0 if the fault concerns no particular drive.
    pub drive: DriveId,
    /// The drive's node. 0 if there is none.
    pub node: NodeId,
    /// The name of that node.
    pub node_name: String,
    /// The number of affected chunks.
    pub chunks: u32,
    /// A description of the fault.
    pub reason: String,
    /// When the fault began, if that is known.
    pub since_ms: Option<u64>,
    /// The automatic repair in progress, or the action that the administrator should take.
    pub action: String,
}

/// The status of a volume's session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SessionView {
    /// The node that runs the session.
    pub node: NodeId,
    /// The name of that node.
    pub node_name: String,
    /// Whether the session serves a guest or only does maintenance.
    pub kind: SessionKind,
    /// The session's epoch.
    pub epoch: Epoch,
    /// When the session was opened.
    pub since_ms: u64,
    /// Whether the node is marked up.
    pub node_up: bool,
    /// The state in the last heartbeat. `None` if the session has not been reported.
    pub state: Option<SessionState>,
    /// The reason why the session is blocked, if it is.
    pub waiting: Option<String>,
}

/// The output of `volume show`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeView {
    /// The volume's ID.
    pub volume: VolumeId,
    /// Its current branch.
    pub branch: BranchId,
    /// Its unique name.
    pub name: String,
    /// The size that guests see.
    pub size: u64,
    /// The size of each chunk.
    pub chunk_bytes: u64,
    /// The number of chunks, including those that remain from before a shrink.
    pub chunks: u32,
    /// The replication settings.
    pub class: Class,
    /// The minimum that writes obey, which is below the class's until added replicas are in-sync.
    pub min_in_force: u8,
    /// For a clone, the lowest number of copies of the data that it reads from its parents.
    pub inherited_copies: Option<u8>,
    /// Where the replicas belong.
    pub placement: crate::pools::PlacementView,
    /// Its data key, if it is encrypted.
    pub key: Option<proto::keys::DataKeyId>,
    /// Whether it is encrypted, and still reads blocks from an unencrypted parent.
    pub inherits_plaintext: bool,
    /// The kind of its hold and the reason for it, if it is held.
    pub hold: Option<(String, String)>,
    /// Whether all replica records exist.
    pub phase: Phase,
    /// When the volume was created.
    pub created_ms: u64,
    /// One of `healthy`, `degraded`, `unavailable`, `creating`, `growing` and `frozen`.
    pub state: String,
    /// The number of chunks with fewer usable replicas than desired.
    pub unhealthy_chunks: u32,
    /// The lowest number of usable in-sync replicas of any chunk.
    pub lowest_in_sync: u8,
    /// Since when at least one chunk has been unhealthy.
    pub unhealthy_since_ms: Option<u64>,
    /// The unhealthy replicas, by drive.
    pub faults: Vec<FaultView>,
    /// The current session, if any.
    pub session: Option<SessionView>,
    /// The migration that is permitted and has not begun, if any.
    pub migration: Option<MigrationPermit>,
    /// The bytes that the resync still has to compare or copy.
    pub resync_left: u64,
    /// The bytes copied since the volume last became unhealthy. The value remains after it has recovered.
    pub resync_moved: u64,
    /// The resync rate in bytes per second.
    pub resync_rate: u64,
    /// The drives that store the volume, each with its number of replicas.
    pub drives: Vec<(NodeId, DriveId, u32)>,
    /// The names of the volume's snapshots, oldest first.
    pub snapshots: Vec<String>,
    /// The snapshot or volume that supplies the unwritten blocks of a clone.
    pub parent: Option<String>,
    /// The names of the attached policies.
    pub policies: Vec<String>,
    /// The snapshot quota, if one is set.
    pub quota: Option<Quota>,
    /// The users that may open the volume over TCP, each with whether it may only read.
    pub grants: Vec<(String, bool)>,
    /// The hosts of a container orchestrator that may use the volume.
    pub publication: Option<crate::provisioning::Publication>,
    /// The name under which the volume was deleted, if it remains only for its snapshots.
    pub retired_name: Option<String>,
    /// The number of known bad blocks on all drives.
    pub bad_blocks: u64,
    /// The name of its class.
    pub class_name: Option<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}
impl VolumeView {
    /// Estimates the seconds until full redundancy. Returns `None` if no resync is progressing.
    pub fn resync_seconds(&self) -> Option<u64> {
        (self.resync_left > 0 && self.resync_rate > 0).then(|| self.resync_left.div_ceil(self.resync_rate))
    }
}

/// The status of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotView {
    /// The name of its volume.
    pub volume: String,
    /// Its name within that volume.
    pub name: String,
    /// Its globally unique ID.
    pub id: u128,
    /// The branch that holds its data.
    pub branch: BranchId,
    /// The generation that it retains.
    pub generation: Generation,
    /// The size of the volume when the snapshot was taken.
    pub size: u64,
    /// False while the snapshot is being created.
    pub sealed: bool,
    /// When the snapshot was requested.
    pub created_ms: u64,
    /// A number shared by the snapshots of one atomic group. 0 for a single snapshot.
    pub group: u64,
    /// Key-value pairs set by the administrator.
    pub labels: BTreeMap<String, String>,
    /// The snapshot cannot be deleted before this time. 0 if it is not protected.
    pub protect_until_ms: u64,
    /// The names of the volumes that are cloned from it.
    pub clones: Vec<String>,
    /// The policy that created it. `None` for a manual snapshot.
    pub policy: Option<String>,
    /// The number of drives that have not acknowledged the branch's newest retention list.
    pub unconfirmed: u32,
}

/// The output of `volume space`. Space is counted in whole extents of 64 KiB, even if only one block is
/// written.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpaceView {
    /// The volume's ID.
    pub volume: VolumeId,
    /// The volume's name.
    pub name: String,
    /// The size that guests see.
    pub size: u64,
    /// Every chunk has been counted or recorded as missing. Until then, the figures are partial.
    pub finished: bool,
    /// The measurement has not started, because too many others are running.
    pub waiting: bool,
    /// How often the measurement restarted because snapshots were created or deleted.
    pub restarts: u32,
    /// The number of chunks in all branches of the volume.
    pub chunks: u64,
    /// The number of chunks processed so far.
    pub chunks_done: u64,
    /// Chunks without a reachable in-sync replica. The single-copy figures omit them.
    pub chunks_missing: u64,
    /// The number of replicas counted.
    pub replicas: u64,
    /// Replicas that could not be counted. The raw figures omit them.
    pub replicas_missing: u64,
    /// The usage of the volume's current contents.
    pub head: ViewBytes,
    /// The usage of each snapshot and fork point, oldest first. Empty until the measurement has finished.
    pub views: Vec<ViewSpace>,
    /// The space used by one copy of the volume and its snapshots.
    pub used: u64,
    /// The part of `used` that nothing references and that has not been freed yet.
    pub reclaimable: u64,
    /// Like `used`, summed over all replicas.
    pub used_raw: u64,
    /// Like `reclaimable`, summed over all replicas.
    pub reclaimable_raw: u64,
    /// The parent of a clone. Its space is not included here.
    pub parent: Option<String>,
}

/// The space usage of one view of a volume, for one copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ViewBytes {
    /// The space of all extents that the view references.
    pub referenced: u64,
    /// The space of the extents that only this view references.
    pub exclusive: u64,
}

/// The space usage of a snapshot, or of an unnamed generation that is retained for a clone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ViewSpace {
    /// The snapshot's name, if it has one.
    pub name: Option<String>,
    /// The branch that holds the data.
    pub branch: BranchId,
    /// The retained generation.
    pub generation: Generation,
    /// The space of all extents that the view references.
    pub referenced: u64,
    /// The space of the extents that only this view references.
    pub exclusive: u64,
    /// The space that deleting this snapshot alone would free. 0 if a clone or rollback depends on it.
    pub freed_on_delete: u64,
    /// The names of the volumes that are cloned from it.
    pub clones: Vec<String>,
    /// The volume itself was rolled back to this generation and depends on it.
    pub required_by_volume: bool,
}

/// The status of a background job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JobView {
    /// The job's ID.
    pub job: JobId,
    /// One of `flatten`, `shrink`, `drain` and `balance`.
    pub kind: String,
    /// The object that the job works on, such as `volume web`, `node pve3` or `all drives`.
    pub target: String,
    /// One of `running`, `done`, `cancelled`, `aborted` and `failed`.
    pub state: String,
    /// When the job started.
    pub started_ms: u64,
    /// When the job ended. 0 while it runs.
    pub ended_ms: u64,
    /// The bytes processed so far.
    pub done: u64,
    /// The total bytes to process. 0 while no session works on the job.
    pub total: u64,
    /// The estimated time to completion. `None` without recent progress.
    pub seconds_left: Option<u64>,
    /// For a drain, the number of replicas that still have to move.
    pub replicas_left: u64,
    /// Why the job is not progressing, or why it failed. Empty otherwise.
    pub reason: String,
}

/// The definition and status of a snapshot policy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicyView {
    /// The policy's unique name.
    pub name: String,
    /// The schedules as the administrator wrote them.
    pub schedules: Vec<String>,
    /// The maximum duration by which runs are delayed to spread the load.
    pub jitter_ms: u64,
    /// Which snapshots are retained.
    pub retention: Retention,
    /// The number of snapshots per volume that the policy retains in the steady state.
    pub max_snapshots: u64,
    /// When the policy was created.
    pub created_ms: u64,
    /// The volumes that it is attached to.
    pub volumes: Vec<PolicyVolume>,
}
/// The status of a policy on one volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicyVolume {
    /// The volume's name.
    pub name: String,
    /// The last slot that was run.
    pub last_run_ms: Option<u64>,
    /// When the next run is due. In the past if the run is late, and 0 if there is none.
    pub next_run_ms: u64,
    /// A run is due and has not happened.
    pub late: bool,
    /// Why the run is late. Empty if it is not.
    pub blocked_reason: String,
}

/// The replicas on one drive that belong to no volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OrphanView {
    /// The drive's ID.
    pub drive: DriveId,
    /// The node that contains the drive.
    pub node: NodeId,
    /// The name of that node.
    pub node_name: String,
    /// See [`DriveView::state`].
    pub state: String,
    /// When the drive or its node was marked down.
    pub down_since_ms: Option<u64>,
    /// Replicas that are queued for deletion and not yet confirmed as erased.
    pub to_erase: u64,
    /// Replicas that this metadata never placed. They are not erased automatically.
    pub unknown: u32,
}

/// A branch that exists on drives but not in the metadata, or the leftover replicas of a known branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FoundView {
    /// The ID with which to adopt or discard the branch.
    pub branch: BranchId,
    /// The volume name recorded on the drives.
    pub name: String,
    /// The volume size recorded on the drives.
    pub size: u64,
    /// The branch that it was forked from.
    pub parent: Option<BranchId>,
    /// The number of replicas found.
    pub replicas: u64,
    /// Why the branch cannot be adopted. Empty if it can.
    pub blocked_reason: String,
}

/// A deleted volume that can be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashView {
    /// The volume's ID, which distinguishes deleted volumes with the same name.
    pub volume: VolumeId,
    /// The name at the time of deletion.
    pub name: String,
    /// The size that guests saw.
    pub size: u64,
    /// The number of its snapshots.
    pub snapshots: u32,
    /// When the volume was deleted.
    pub trashed_ms: u64,
    /// When its retention expires.
    pub until_ms: u64,
    /// The volumes that depend on it. It is not purged while any exist.
    pub clones: Vec<String>,
}

/// One line of `volume list`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeListEntry {
    /// The volume's ID.
    pub volume: VolumeId,
    /// Its current branch.
    pub branch: BranchId,
    /// Its unique name.
    pub name: String,
    /// The size that guests see.
    pub size: u64,
    /// The desired number of replicas of each chunk.
    pub copies: u8,
    /// See [`VolumeView::state`].
    pub state: String,
    /// The number of chunks with fewer usable replicas than desired.
    pub unhealthy_chunks: u32,
    /// The node on which a guest is attached.
    pub attached: Option<NodeId>,
    /// The hosts to which the volume is published.
    pub published_to: Vec<String>,
    /// The name under which the volume was deleted, if it remains only for its snapshots.
    pub retired_name: Option<String>,
    /// Whether it is encrypted.
    pub encrypted: bool,
    /// The kind of its hold and the reason for it, if it is held.
    pub hold: Option<(String, String)>,
    /// The name of its pool.
    pub pool: String,
    /// When it was created.
    pub created_ms: u64,
    /// When guests have used it.
    pub activity: crate::records::Activity,
    /// The name of its class.
    pub class: Option<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// A formatted entry of the event log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EventView {
    /// The event's sequence number.
    pub number: u64,
    /// When the event happened.
    pub at_ms: u64,
    /// How much attention the event needs.
    pub severity: Severity,
    /// The name of the event kind, such as `NodeDown`.
    pub kind: String,
    /// The message for the administrator.
    pub message: String,
    /// Who requested the change, or `None` if the cluster acted by itself.
    pub caller: Option<String>,
}

/// A condition for `volume wait --state`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum WaitFor {
    /// All replica records exist and the volume is not frozen, so it can be attached.
    Ready,
    /// Every chunk has all its copies in-sync on drives that are up.
    Healthy,
    /// A guest is attached.
    Attached,
    /// No guest is attached.
    Detached,
    /// No volume has the name.
    Deleted,
}
impl WaitFor {
    /// Parses the lowercase name of a condition.
    pub fn parse(word: &str) -> Option<WaitFor> {
        Some(match word {
            "ready" => WaitFor::Ready,
            "healthy" => WaitFor::Healthy,
            "attached" => WaitFor::Attached,
            "detached" => WaitFor::Detached,
            "deleted" => WaitFor::Deleted,
            _ => return None,
        })
    }
}

/// Sums byte counts with saturation, because values reported by nodes must not cause an overflow.
pub(crate) fn total(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}
