//! The errors that administrative requests can return.
//!
//! Each refusal has a stable [`ErrorCode`], and three lines of text: a message, a
//! cause and a remedy. The message is a sentence that names the object. The cause and the remedy follow a label,
//! so they start in lowercase. A remedy is a complete `blockctl` command where possible.
//! `docs/reference/errors.md` lists the codes.
//!
//! To refuse a request, build a [`Failure`] where the condition is checked, and convert it with `into()`. Add a variant
//! here only if several places return the refusal, or if code needs its fields. For example, the leader removes other
//! projects' names from [`AdminRefusal::HasClones`], which it cannot do with a finished text.

mod keys;
mod pools;
mod records;

pub use keys::KeyRefusal;
pub use pools::PoolRefusal;
pub use records::RecordRefusal;

use crate::access::AccessRefusal;
use crate::catalog::CatalogRefusal;
use crate::v1::Relative;
use errors::{ErrorCode, Failure};
use proto::compat::FeatureLevel;
use proto::names::NameError;
use proto::text::{abbreviate, count as counted, format_date, format_size};
use proto::{ClusterId, DriveId, Epoch, NodeId};

/// The kind of object that a refusal is about.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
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
    /// A branch that was found on drives after a metadata restore.
    Found,
}
impl ObjectKind {
    /// Returns the term used in messages.
    pub fn as_str(self) -> &'static str {
        match self {
            ObjectKind::Volume => "volume",
            ObjectKind::Node => "host",
            ObjectKind::Drive => "drive",
            ObjectKind::Snapshot => "snapshot",
            ObjectKind::Job => "job",
            ObjectKind::Trashed => "deleted volume",
            ObjectKind::Found => "found volume",
        }
    }
}

errors::refusals! {
    /// The reason why an administrative request was refused.
    ///
    /// `name` is the name of the object concerned, and sizes are in bytes. The response cache stores only the code and
    /// the texts, so a retry gets [`AdminRefusal::Other`]. To recognize a refusal, compare its [`AdminRefusal::code`].
    pub enum AdminRefusal {
        // The cluster.
        /// The cluster has not been initialized.
        NoCluster => NO_CLUSTER {
            message: "The cluster is not initialized",
            cause: "a cluster must exist before hosts, drives or volumes are added",
            fix: "blockctl cluster init",
        }
        /// The join token is unknown, has expired or was used by another daemon.
        BadToken => INVALID_JOIN_TOKEN {
            message: "Invalid join token",
            cause: "the token has expired or has already been used",
            fix: "create another on a host of the cluster: blockctl host add",
        }
        /// No setting has this key. `known` lists the valid keys.
        UnknownSetting { key: String, known: Vec<String> } => UNKNOWN_SETTING {
            message: format!("Unknown setting \"{key}\""),
            cause: format!("valid settings are {}", known.join(", ")),
            fix: "blockctl config get",
        }
        /// The value is malformed, or outside `low..=high`.
        BadSetting { key: String, value: String, low: String, high: String } => INVALID_SETTING {
            message: format!("Invalid value \"{value}\" for {key}"),
            cause: match value.parse::<u64>().is_ok() && high.ends_with(char::is_alphabetic) {
                true => format!("the value needs a unit, and must be between {low} and {high}"),
                false => format!("the value must be between {low} and {high}"),
            },
            // A concrete value would be a guess, and a bound such as `trash=0s` switches a protection off.
            fix: format!("choose a value in that range; `blockctl config get {key}` shows the present one"),
        }
        /// The value is none of the words that the setting accepts, such as `on` and `off`.
        BadSwitch { key: String, value: String } => INVALID_SETTING {
            message: format!("Invalid value \"{value}\" for {key}"),
            cause: format!("the value must be {}", choices(key)),
            fix: format!("choose one of those; `blockctl config get {key}` shows the present one"),
        }
        // Invalid arguments.
        /// The name violates the naming rules.
        BadName { name: String, fault: NameError } => INVALID_NAME {
            message: format!("Invalid name \"{name}\""),
            cause: fault.to_string(),
            fix: "choose another name",
        }
        /// The volume size is invalid. `nearest` is the closest valid size.
        BadSize { size: u64, nearest: u64 } => INVALID_SIZE {
            message: format!("Invalid volume size: {size} bytes"),
            cause: "the size must be a multiple of 512 bytes between 4 KiB and 16 TiB",
            fix: format!("the nearest valid size is {nearest} bytes"),
        }
        /// The chunk size is not a power of two in `low..=high`.
        BadChunkSize { low: u64, high: u64 } => INVALID_CHUNK_SIZE {
            message: "Invalid chunk size",
            cause: format!(
                "the chunk size must be a power of two between {} and {}",
                format_size(*low),
                format_size(*high)
            ),
            fix: "omit the option; the default of 256 MiB suits most volumes",
        }
        /// The number of copies is out of range.
        BadCopies { copies: u32, max: u8 } => INVALID_COPIES {
            message: format!("Invalid number of copies: {copies}"),
            cause: format!("the number must be between 1 and {max}"),
            fix: "choose a valid number of copies, such as 3",
        }
        /// `min_in_sync` is not between 1 and `copies`.
        BadMinInSync { min_in_sync: u32, copies: u8 } => INVALID_MIN_IN_SYNC {
            message: format!("Invalid min_in_sync: {min_in_sync}"),
            cause: format!("it must be between 1 and the number of copies ({copies})"),
            fix: "choose a valid minimum, or omit it to get the default",
        }
        // Objects.
        /// The object does not exist.
        NotFound { noun: ObjectKind, name: String } => NOT_FOUND {
            message: format!("No such {}: {name}", noun.as_str()),
            cause: "the name is misspelled, or the object was removed",
            fix: match noun {
                ObjectKind::Trashed => "blockctl volume list --trash".into(),
                ObjectKind::Found => "blockctl drive list --orphans".into(),
                _ => format!("blockctl {} list", noun.as_str()),
            },
        }
        /// The name is already in use.
        Exists { noun: ObjectKind, name: String } => NAME_IN_USE {
            message: format!("A {} named {name} already exists", noun.as_str()),
            cause: "names must be unique",
            fix: format!("choose another name, or see: blockctl {} show {name}", noun.as_str()),
        }
        // Nodes and drives.
        /// The node or drive cannot be removed because it stores replicas.
        HoldsReplicas { noun: ObjectKind, name: String, replicas: u64 } => HOLDS_REPLICAS {
            message: format!("Cannot remove {} {name}: it holds {}", noun.as_str(), counted(replicas, "copy")),
            cause: "removing it would reduce redundancy",
            fix: format!(
                "add its replacement unless the others can take its copies, and then run: blockctl {} drain {name}. \
                 If it had a volume's last current copies, see docs/guides/lost-copies.md",
                noun.as_str()
            ),
        }
        /// The drive must be drained before it is removed.
        NotDrained { noun: ObjectKind, name: String } => DRIVE_NOT_DRAINED {
            message: format!("Cannot remove {} {name}: it is in use", noun.as_str()),
            cause: "it must be drained first",
            fix: format!("blockctl {} drain {name}", noun.as_str()),
        }
        /// The node cannot be removed because it is up.
        NodeUp { name: String } => NODE_RUNNING {
            message: format!("Cannot remove host {name}: it is up"),
            cause: "a running host would keep serving after its removal",
            fix: "stop blockd on the host, or lock it out with blockctl host revoke HOST, and remove it once it is \
                  down",
        }
        /// The drive is already registered on another node.
        DriveOnOtherNode { drive: DriveId, node: NodeId, name: String } => DRIVE_ON_OTHER_NODE {
            message: format!("Drive {drive} belongs to host {name}"),
            cause: "that host may still be using the drive",
            fix: "stop blockd on that host, wait until the host is down, and add the drive again",
        }
        /// The drive was removed, and must be reformatted before it is added again.
        DriveRemoved { drive: DriveId } => DRIVE_REMOVED {
            message: format!("Drive {drive} was removed from the cluster"),
            cause: "its copies were moved to other drives",
            fix: "reformat it: blockctl drive add PATH --force=REASON",
        }
        // Volumes.
        /// The volume cannot be deleted without force because a guest is attached.
        Attached { name: String, node: NodeId, node_name: String, epoch: Epoch } => VOLUME_ATTACHED {
            message: format!("Volume {name} is attached on host {node_name}"),
            cause: "a guest is using the volume",
            fix: format!(
                "stop the guest, or detach the volume on host {node_name}. To cut the guest off instead: blockctl \
                 volume delete {name} --force=REASON"
            ),
        }
        /// The volume is being created or grown, or has no session for the request yet.
        NotReady { name: String } => VOLUME_NOT_READY {
            message: format!("Volume {name} is not ready"),
            cause: "its copies are still being created, or it has no session yet",
            fix: format!("blockctl volume wait {name} --state ready"),
        }
        /// The requested size is smaller than the current one, and shrinking was not allowed.
        Shrink { name: String, size: u64, to: u64 } => WOULD_SHRINK {
            message: format!("Refusing to shrink volume {name} from {size} to {to} bytes"),
            cause: "data beyond the new size would be lost",
            fix: format!(
                "if no data is beyond the new size: blockctl volume resize {name} --size {to} --shrink"
            ),
        }
        /// The volume changed between the preparation of the command and its commit.
        Changed { name: String } => VOLUME_CHANGED {
            message: format!("Volume {name} was modified concurrently"),
            cause: "another request changed it first",
            fix: format!("blockctl volume show {name}"),
        }
        /// Too few nodes have a drive that accepts new replicas. `need` and `have` count such nodes, `nodes`
        /// counts all nodes, and `full` counts drives that are up but accept no replicas.
        TooFewDomains { need: u8, have: u32, nodes: u32, full: u32 } => TOO_FEW_NODES {
            message: format!("The volume needs {} with a usable drive; available: {have}", counted(need, "host")),
            cause: format!(
                "the cluster has {}; a host does not count if it is draining or has no usable drive; drives \
                 that are full or accept no more copies: {full}",
                counted(nodes, "host")
            ),
            fix: match have {
                0 if *full > 0 => "free space, or add a drive: blockctl drive add DEVICE".into(),
                0 => "start or reconnect the hosts that are down, or add a drive that `blockctl drive list --available` offers: \
                      blockctl drive add DEVICE".into(),
                n => format!("add hosts, or ask for fewer copies: at most {n}"),
            },
        }
        /// These clones read from the volume and have more than `copies` copies.
        ClonesNeedCopies { name: String, copies: u8, clones: Vec<Relative> } => CLONES_NEED_COPIES {
            message: format!("Volume {name} has clones that need more than copies={copies}"),
            cause: format!("these volumes have more copies and read from it: {}", clone_names(clones)),
            fix: format!("blockctl volume flatten CLONE, or: blockctl volume set CLONE copies={copies}"),
        }
        /// A planned drive became unusable before the command was applied. The request can be retried.
        PlacementOutdated => PLACEMENT_OUTDATED {
            message: "A drive chosen for the volume is no longer usable",
            cause: "the drive failed or was removed before the placement was committed",
            fix: "retry the command",
        }
        /// The leader changed, and the request may or may not have been executed.
        OutcomeUnknown => LEADER_CHANGED {
            message: "The outcome of the request is unknown",
            cause: "the cluster leader changed while the request was in progress",
            fix: "check whether the request took effect, and retry it if not",
        }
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
        } => NODE_ID_IN_USE {
            message: format!("The process at {address} is not host {name}, which is registered at {known}"),
            cause: match up {
                true => "the registered host is up, and this process is older or has a different state \
                         directory",
                false => "this process is older than the registered one or has a different state directory",
            },
            fix: match up {
                true => "to join as a new host, start blockd with another name, no node_id and an empty \
                         state_dir".into(),
                false => format!(
                    "if this machine replaces host {name}, run blockctl host readmit {name} and start blockd with \
                     an empty state_dir. Otherwise give it another name and no node_id. If its state_dir was \
                     restored from a backup, see docs/guides/hosts-and-drives.md"
                ),
            },
        }
        /// The node is configured for another cluster, or for none.
        ClusterMismatch {
            node: NodeId,
            /// The cluster ID that the node sent, if any.
            reported: Option<ClusterId>,
            cluster: ClusterId,
        } => WRONG_CLUSTER {
            message: match reported {
                Some(reported) => format!(
                    "The host with ID {} belongs to cluster {:032x}, not to {:032x}",
                    node.0, reported.0, cluster.0
                ),
                None => format!(
                    "The host with ID {} has no cluster ID; this cluster is {:032x}",
                    node.0, cluster.0
                ),
            },
            cause: "a host ID is valid in only one cluster",
            fix: format!(
                "to use the host in this cluster, set cluster = \"{:032x}\" in its blockd.toml",
                cluster.0
            ),
        }
        // Snapshots. A snapshot's name has the form `volume@snapshot`.
        /// Another seal of the volume is in progress.
        SealBusy { name: String } => SNAPSHOT_BUSY {
            message: format!("Another snapshot of volume {name} is in progress"),
            cause: "a volume takes one snapshot at a time",
            fix: "retry the command",
        }
        /// The seal of these volumes was aborted.
        SealAborted { names: Vec<String> } => SNAPSHOT_ABORTED {
            message: format!("The snapshot of {} was aborted", names.join(", ")),
            cause: "writes were not drained and flushed in time (5 s, or 1 s for a group), or the volume was \
                    deleted",
            fix: format!("check blockctl volume show {}, then retry", first_volume(names)),
        }
        /// The snapshot is still being sealed.
        NotSealed { name: String } => SNAPSHOT_NOT_READY {
            message: format!("Snapshot {name} is still being created"),
            cause: "the volume's session is draining and flushing writes",
            fix: format!("blockctl snapshot list {}", name.split('@').next().unwrap_or(name)),
        }
        /// The snapshot is protected from deletion until the given time (Unix ms).
        Protected { name: String, until_ms: u64 } => SNAPSHOT_PROTECTED {
            message: format!("Snapshot {name} is protected until {}", format_date(*until_ms)),
            cause: "a protected snapshot and its volume cannot be deleted",
            fix: format!("wait, or: blockctl snapshot protect {name} --until none --force=REASON"),
        }
        /// The snapshot or volume cannot be deleted because clones depend on it.
        HasClones { name: String, clones: Vec<Relative> } => HAS_CLONES {
            message: format!("{} {name} has clones", if name.contains('@') { "Snapshot" } else { "Volume" }),
            cause: format!("these volumes depend on its data: {}", clone_names(clones)),
            fix: match adoption_advice(clones) {
                Some(advice) => advice.into(),
                None if name.contains('@') => {
                    "delete the clones first, or: blockctl volume flatten CLONE".into()
                }
                None => format!(
                    "delete the clones, or: blockctl volume flatten CLONE; or keep the volume in the trash \
                     until they are gone: blockctl volume delete {name} --to-trash"
                ),
            },
        }
        /// The volume has reached the system's limit on snapshots.
        TooManySnapshots { name: String, max: u64 } => TOO_MANY_SNAPSHOTS {
            message: format!("Volume {name} has reached the limit of {max} snapshots"),
            cause: "drives track a limited number of snapshots per volume",
            fix: format!("delete some snapshots; see blockctl snapshot list {name}"),
        }
        /// The snapshot group is empty, too large, or lists a volume twice.
        BadGroup { max: u64 } => INVALID_GROUP {
            message: format!("A snapshot group needs 1 to {max} distinct volumes"),
            cause: "all volumes of a group are snapshotted at the same instant",
            fix: "list each volume once: VOL@NAME VOL2@NAME",
        }
        /// A label is invalid, or there are too many.
        BadLabel { key: String } => INVALID_LABEL {
            message: format!("Invalid label \"{key}\""),
            cause: "keys follow the rules for names, values have at most 255 printable bytes, and at most 32 \
                    labels are allowed",
            fix: "for example: --label app=db",
        }
        /// Every chunk has an in-sync replica on a drive that is up. `parent` names a volume from which this one
        /// inherits data, and for which that is not so.
        NothingLost { name: String, parent: Option<String> } => NO_REPLICA_LOST {
            message: format!("Volume {name} has not lost its in-sync copies"),
            cause: match parent {
                None => "every chunk has an in-sync copy on a drive that is not marked down".into(),
                Some(parent) => {
                    format!("the lost copies belong to volume {parent}, from which it inherits data")
                }
            },
            fix: match parent {
                None => format!("blockctl volume show {name}"),
                Some(parent) => format!("blockctl recovery accept-stale {parent} --dry-run"),
            },
        }
        /// The volume's quota is lower than the number of snapshots that it `needs` with its plan.
        PolicyConflict { policy: String, name: String, needs: u64, max: u32 } => POLICY_EXCEEDS_QUOTA {
            message: format!(
                "Volume {name} has a quota of {}, but needs {needs} with plan {policy}",
                counted(max, "snapshot")
            ),
            cause: "the quota counts both manual snapshots and those that the plan retains",
            fix: format!(
                "retain fewer snapshots, or: blockctl volume quota {name} --snapshots {needs}, or set the \
                 quota with --manual-only"
            ),
        }
        /// The request needs a higher feature level than the cluster has.
        LevelTooLow { needed: FeatureLevel, level: FeatureLevel } => FEATURE_LEVEL_TOO_LOW {
            message: format!("The request needs feature level {needed}"),
            cause: format!("the cluster is at level {level}"),
            fix: "finish the upgrade; see blockctl host list --versions",
        }
        /// A guest is attached. Unlike `Attached`, this cannot be overridden with force.
        InUse { name: String, node: NodeId, node_name: String, epoch: Epoch } => VOLUME_ATTACHED {
            message: format!("Volume {name} is attached on host {node_name}"),
            cause: "a guest is using the volume",
            fix: format!(
                "stop the guest on host {node_name}; if that host has just failed, try again in 10 s"
            ),
        }
        /// A clone cannot shrink, because it inherits its parent's data beyond the new size too.
        ShrinkClone { name: String, parent: String } => CANNOT_SHRINK_CLONE {
            message: format!("Cannot shrink volume {name}: it depends on {parent}"),
            cause: "a clone inherits its parent's data, including data beyond the new size",
            fix: format!("blockctl volume flatten {name} --wait"),
        }
        /// The operation conflicts with a running job on the volume.
        JobInProgress { name: String, job: String, kind: String } => JOB_RUNNING {
            message: format!("Volume {name} is busy with job {job} ({kind})"),
            cause: "the operation conflicts with the running job",
            fix: format!("blockctl job wait {job}, or: blockctl job cancel {job}"),
        }
        /// The volume is frozen after a metadata restore, or the found branch cannot be adopted yet.
        Frozen { name: String, reason: String } => VOLUME_FROZEN {
            message: format!("Volume {name} is frozen"),
            cause: format!("metadata was restored: {reason}"),
            fix: "start or reconnect the hosts that are down; if a drive is permanently lost: blockctl recovery lose-drive DRIVE",
        }
        /// Like `HasClones`, for a volume in the trash.
        TrashedHasClones { name: String, clones: Vec<Relative> } => HAS_CLONES {
            message: format!("Volume {name} in the trash has clones"),
            cause: format!("these volumes depend on its data: {}", clone_names(clones)),
            fix: adoption_advice(clones).unwrap_or(
                "it is purged automatically once its clones are gone: delete them, or run blockctl volume \
                 flatten CLONE (for a clone in the trash: blockctl volume purge CLONE)",
            ),
        }
    }
    nested {
        /// A change of access was refused.
        Access(refusal: AccessRefusal) => refusal.failure(),
        /// A request broke a rule or a quota of a project or class.
        Catalog(refusal: CatalogRefusal) => refusal.failure(),
        /// A placement has an invalid word.
        Pools(refusal: PoolRefusal) => refusal.failure(),
        /// A request broke a rule of encryption.
        Keys(refusal: KeyRefusal) => refusal.failure(),
        /// A change of versioned rows was refused, or a volume is held or in use.
        Record(refusal: RecordRefusal) => refusal.failure(),
        /// A refusal that has no variant of its own, or that comes from the response cache.
        Other(failure: Box<Failure>) => Failure::clone(failure),
    }
}

impl From<Failure> for AdminRefusal {
    fn from(failure: Failure) -> AdminRefusal {
        AdminRefusal::Other(Box::new(failure))
    }
}

impl AdminRefusal {
    /// Returns the stable error code, which is displayed like `E1203`.
    pub fn code(&self) -> ErrorCode {
        self.failure().code
    }
}

/// Returns the name of the first volume in a list, without a snapshot's name or a remark.
fn first_volume(names: &[String]) -> &str {
    names.first().and_then(|name| name.split(['@', ' ']).next()).unwrap_or("VOL")
}

fn clone_names(clones: &[Relative]) -> String {
    abbreviate(&Vec::from_iter(clones.iter().map(Relative::to_string)))
}

/// Returns the remedy if one of the clones was found after a metadata restore.
fn adoption_advice(clones: &[Relative]) -> Option<&'static str> {
    clones.iter().any(|clone| clone.found_branch.is_some()).then_some(
        "a volume that is not adopted may be the only copy of newer data: look at it first with blockctl \
         drive list --orphans, and adopt it with blockctl recovery adopt BRANCH --as NAME",
    )
}

/// Returns the words that a setting accepts, as a phrase.
fn choices(key: &str) -> &'static str {
    if key == "rebuild_pace" { "gentle, balanced or urgent" } else { "on or off" }
}
