//! The text that an administrator sees for each refusal: the message, the cause and the remedy.
//!
//! The message is a sentence that names the object. The cause and the remedy follow a `cause:` or `remedy:`
//! label, so they start in lowercase. A remedy is a complete `blockctl` command where possible.

use crate::api::counted;
use crate::api::refusal::{AdminRefusal, ObjectKind};
use crate::state::settings::choices;
use proto::text::{format_date, format_size};

impl AdminRefusal {
    /// Returns the first line of the error: the problem, and the object that it concerns.
    #[expect(clippy::too_many_lines, reason = "one match arm per refusal")]
    pub fn message(&self) -> String {
        match self {
            AdminRefusal::NoCluster => "The cluster is not initialized".into(),
            AdminRefusal::ClusterExists { name } => format!("Cluster {name} already exists"),
            AdminRefusal::BadToken => "Invalid join token".into(),
            AdminRefusal::Access(refusal) => refusal.text().0,
            AdminRefusal::Provisioning(refusal) => refusal.text().0,
            AdminRefusal::Catalog(refusal) => refusal.text().0,
            AdminRefusal::Pools(refusal) => refusal.message(),
            AdminRefusal::Keys(refusal) => refusal.text()[0].clone(),
            AdminRefusal::Record(refusal) => refusal.text()[0].clone(),
            AdminRefusal::Leader(failure) => failure.message.clone(),
            AdminRefusal::UnknownSetting { key, .. } => format!("Unknown setting \"{key}\""),
            AdminRefusal::BadSetting { key, value, .. } | AdminRefusal::BadSwitch { key, value } => {
                format!("Invalid value \"{value}\" for {key}")
            }
            AdminRefusal::WarnAboveFull { warn, full } => {
                format!("warn_percent ({warn}) would be above full_percent ({full})")
            }
            AdminRefusal::ProtectionInPast { until_ms, .. } => {
                format!("The protection would end in the past, at {}", format_date(*until_ms))
            }
            AdminRefusal::BadName { name, .. } => format!("Invalid name \"{name}\""),
            AdminRefusal::NotFound { noun, name } => format!("No such {}: {name}", noun.as_str()),
            AdminRefusal::Exists { noun, name } => format!("A {} named {name} already exists", noun.as_str()),
            AdminRefusal::OutcomeUnknown => "The outcome of the request is unknown".into(),
            AdminRefusal::HoldsReplicas { noun, name, replicas } => {
                format!("Cannot remove {} {name}: it holds {}", noun.as_str(), counted(replicas, "replica"))
            }
            AdminRefusal::NotDrained { noun, name } => {
                format!("Cannot remove {} {name}: it is in use", noun.as_str())
            }
            AdminRefusal::HoldsSessions { name, sessions } => {
                format!("Cannot remove node {name}: it holds {}", counted(sessions, "session"))
            }
            AdminRefusal::ReadmitWhileUp { name, .. } => format!("Cannot readmit node {name}: it is up"),
            AdminRefusal::NodeUp { name } => format!("Cannot remove node {name}: it is up"),
            AdminRefusal::DriveOnOtherNode { drive, name, .. } => {
                format!("Drive {drive} belongs to node {name}")
            }
            AdminRefusal::DriveRemoved { drive } => format!("Drive {drive} was removed from the cluster"),
            AdminRefusal::RolledBackDrive { drive } => {
                format!("Drive {drive} was restored from an image or copied")
            }
            AdminRefusal::NodeIdentityMismatch { name, known, address, .. } => {
                format!("The process at {address} is not node {name}, which is registered at {known}")
            }
            AdminRefusal::ClusterMismatch { node, reported: Some(reported), cluster } => {
                format!(
                    "The node with ID {} belongs to cluster {:032x}, not to {:032x}",
                    node.0, reported.0, cluster.0
                )
            }
            AdminRefusal::ClusterMismatch { node, reported: None, cluster } => {
                format!("The node with ID {} has no cluster ID; this cluster is {:032x}", node.0, cluster.0)
            }
            AdminRefusal::SealBusy { name } => format!("Another snapshot of volume {name} is in progress"),
            AdminRefusal::SealAborted { names } => {
                format!("The snapshot of {} was aborted", names.join(", "))
            }
            AdminRefusal::GroupNotReady { names } => {
                format!("Volumes of the snapshot group are not ready: {}", names.join(", "))
            }
            AdminRefusal::NotSealed { name } => format!("Snapshot {name} is still being created"),
            AdminRefusal::SnapshotChanged { name } => format!("Snapshot {name} was renamed concurrently"),
            AdminRefusal::Protected { name, until_ms }
            | AdminRefusal::ProtectionShortened { name, until_ms } => {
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
            AdminRefusal::TooManySnapshots { name, max } => {
                format!("Volume {name} has reached the limit of {max} snapshots")
            }
            AdminRefusal::BadGroup { max } => {
                format!("A snapshot group needs 1 to {max} distinct volumes")
            }
            AdminRefusal::BadLabel { key } => format!("Invalid label \"{key}\""),
            AdminRefusal::CloneSmaller { name, size, to } => {
                format!("A clone of {name} ({size} bytes) cannot have the smaller size of {to} bytes")
            }
            AdminRefusal::NothingInDoubt { name } => format!("Volume {name} has no data loss to accept"),
            AdminRefusal::NoMigration { name } => format!("Volume {name} has no pending migration"),
            AdminRefusal::NothingLost { name, .. } => {
                format!("Volume {name} has not lost its in-sync replicas")
            }
            AdminRefusal::ReplicaMayBeReachable { name, node, .. } => {
                format!("An in-sync replica of volume {name} may still be reachable on node {node}")
            }
            AdminRefusal::NoStaleReplica { name, chunk, .. } => {
                format!("Chunk {} of volume {name} has no stale replica to accept", chunk.0)
            }
            AdminRefusal::NotAClone { name } => format!("Volume {name} has no parent"),
            AdminRefusal::JobFinished { name, state } => format!("Job {name} has already ended ({state})"),
            AdminRefusal::PolicyConflict { policy, name, needs, max } => {
                format!(
                    "Volume {name} has a quota of {}, but needs {needs} with policy {policy}",
                    counted(max, "snapshot")
                )
            }
            AdminRefusal::QuotaFull { name, max, .. } => {
                format!("Volume {name} has reached its quota of {}", counted(max, "snapshot"))
            }
            AdminRefusal::PolicyInUse { name, .. } => format!("Policy {name} is attached to volumes"),
            AdminRefusal::PolicyNotAttached { policy, name } => {
                format!("Policy {policy} is not attached to volume {name}")
            }
            AdminRefusal::BadPolicy { name, .. } => format!("Cannot create policy {name}"),
            AdminRefusal::RestoreNameTaken { name, .. } => {
                format!("Cannot restore the volume: the name {name} is in use")
            }
            AdminRefusal::AmbiguousTrashed { word, .. } => {
                format!("\"{word}\" matches two volumes in the trash")
            }
            AdminRefusal::IncompatibleBuild { program, build, level } => {
                let age = if build.levels.max < *level { "old" } else { "new" };
                format!("{program} {} is too {age} for this cluster", build.version)
            }
            AdminRefusal::LevelTooLow { needed, .. } => format!("The request needs feature level {needed}"),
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
            AdminRefusal::ParentNotAdopted { name, branch } => {
                format!("Parent volume {name} ({branch}) has not been adopted")
            }
            AdminRefusal::ShrinkClone { name, parent } => {
                format!("Cannot shrink volume {name}: it depends on {parent}")
            }
            AdminRefusal::JobInProgress { name, job, kind } => {
                format!("Volume {name} is busy with job {job} ({kind})")
            }
            AdminRefusal::Changed { name } => format!("Volume {name} was modified concurrently"),
            AdminRefusal::TooFewDomains { need, have, .. } => {
                format!("The volume needs {} with a usable drive; available: {have}", counted(need, "node"))
            }
            AdminRefusal::TooFewUp { need, have } => {
                format!("New replicas need {need} running nodes with a usable drive; available: {have}")
            }
            AdminRefusal::ClonesNeedCopies { name, copies, .. } => {
                format!("Volume {name} has clones that need more than copies={copies}")
            }
            AdminRefusal::PlacementOutdated => "A drive chosen for the volume is no longer usable".into(),
            AdminRefusal::BadCopies { copies, .. } => format!("Invalid number of copies: {copies}"),
            AdminRefusal::BadMinInSync { min_in_sync, .. } => format!("Invalid min_in_sync: {min_in_sync}"),
        }
    }

    /// Returns the second line of the error: the reason for the refusal.
    #[expect(clippy::too_many_lines, reason = "one match arm per refusal")]
    pub fn cause(&self) -> String {
        match self {
            AdminRefusal::NoCluster => {
                "a cluster must exist before nodes, drives or volumes are added".into()
            }
            AdminRefusal::ClusterExists { .. } => "a cluster can be initialized only once".into(),
            AdminRefusal::BadToken => "the token has expired or has already been used".into(),
            AdminRefusal::Access(refusal) => refusal.text().1.into(),
            AdminRefusal::Provisioning(refusal) => refusal.text().1.into(),
            AdminRefusal::Catalog(refusal) => refusal.text().1,
            AdminRefusal::Pools(refusal) => refusal.advice().0,
            AdminRefusal::Keys(refusal) => refusal.text()[1].clone(),
            AdminRefusal::Record(refusal) => refusal.text()[1].clone(),
            AdminRefusal::Leader(failure) => failure.cause.clone(),
            AdminRefusal::UnknownSetting { known, .. } => format!("valid settings are {}", known.join(", ")),
            AdminRefusal::BadSetting { low, high, .. } => {
                format!("the value must be between {low} and {high}")
            }
            AdminRefusal::BadSwitch { key, .. } => format!("the value must be {}", choices(key).0),
            AdminRefusal::WarnAboveFull { .. } => "writes would fail before the cluster warns".into(),
            AdminRefusal::ProtectionInPast { now_ms, .. } => {
                format!("the cluster's clock shows {}", format_date(*now_ms))
            }
            AdminRefusal::BadName { fault, .. } => fault.to_string(),
            AdminRefusal::NotFound { .. } => "the name is misspelled, or the object was removed".into(),
            AdminRefusal::Exists { .. } => "names must be unique".into(),
            AdminRefusal::OutcomeUnknown => {
                "the metad leader changed while the request was in progress".into()
            }
            AdminRefusal::HoldsReplicas { .. } => {
                "removing it would reduce redundancy; a volume's last in-sync replicas can only be given up with \
                 blockctl volume accept-stale"
                    .into()
            }
            AdminRefusal::NotDrained { .. } => "it must be drained first".into(),
            AdminRefusal::HoldsSessions { .. } => "volumes are attached on the node".into(),
            AdminRefusal::ReadmitWhileUp { address, .. } => {
                format!("the host at {address} is running as this node")
            }
            AdminRefusal::NodeUp { .. } => "a running node would keep serving after its removal".into(),
            AdminRefusal::DriveOnOtherNode { .. } => "drives cannot move between nodes".into(),
            AdminRefusal::DriveRemoved { .. } => "its replicas were moved to other drives".into(),
            AdminRefusal::RolledBackDrive { .. } => {
                "its mount history lacks the last mount that metad recorded, so its replicas cannot \
                 be trusted"
                    .into()
            }
            AdminRefusal::NodeIdentityMismatch { up: true, .. } => {
                "the registered node is up, and this process is older or has a different state \
                 directory"
                    .into()
            }
            AdminRefusal::NodeIdentityMismatch { .. } => {
                "this process is older than the registered one or has a different state directory".into()
            }
            AdminRefusal::ClusterMismatch { .. } => "a node ID is valid in only one cluster".into(),
            AdminRefusal::SealBusy { .. } => "a volume takes one snapshot at a time".into(),
            AdminRefusal::SealAborted { .. } => {
                "writes were not drained and flushed in time (5 s, or 1 s for a group), or the \
                 volume was deleted"
                    .into()
            }
            AdminRefusal::GroupNotReady { .. } => "their sessions are not serving or are unreachable".into(),
            AdminRefusal::NotSealed { .. } => "the volume's session is draining and flushing writes".into(),
            AdminRefusal::SnapshotChanged { .. } => "another request changed it first".into(),
            AdminRefusal::Protected { .. } => "a protected snapshot and its volume cannot be deleted".into(),
            AdminRefusal::ProtectionShortened { .. } => {
                "protection can be extended, but not shortened".into()
            }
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
            AdminRefusal::NoMigration { .. } => {
                "none was permitted, the permission has expired, or the target has already opened the volume"
                    .into()
            }
            AdminRefusal::NothingLost { parent: None, .. } => {
                "every chunk has an in-sync replica on a drive that is not marked down".into()
            }
            AdminRefusal::NothingLost { parent: Some(parent), .. } => {
                format!("the lost replicas belong to volume {parent}, from which it inherits data")
            }
            AdminRefusal::ReplicaMayBeReachable { drive, .. } => format!(
                "drive {drive} is marked down, but its node reports it, other nodes reach that node, or the metad \
                 leader has only just started listening"
            ),
            AdminRefusal::NoStaleReplica { stale_on: Some(node), .. } => {
                format!("its stale replica on node {node} is down too")
            }
            AdminRefusal::NoStaleReplica { .. } => "none of its remaining replicas has ever been complete".into(),
            AdminRefusal::NotAClone { .. } => "it is not a clone, or it has been flattened".into(),
            AdminRefusal::JobFinished { .. } => "only a running job can be cancelled".into(),
            AdminRefusal::PolicyConflict { .. } => {
                "the quota counts both manual snapshots and those that policies retain".into()
            }
            AdminRefusal::QuotaFull { manual, reserved: 0, .. } => {
                format!("it has {}", counted(manual, "manual snapshot"))
            }
            AdminRefusal::QuotaFull { manual, reserved, .. } => {
                format!("it has {}, and its policies reserve {reserved}", counted(manual, "manual snapshot"))
            }
            AdminRefusal::PolicyInUse { volumes, .. } => {
                format!("the policy is still attached to {}", volumes.join(", "))
            }
            AdminRefusal::PolicyNotAttached { .. } => "it was never attached, or has been detached".into(),
            AdminRefusal::BadPolicy { reason, .. } => reason.clone(),
            AdminRefusal::RestoreNameTaken { .. } => "another volume took the name after the deletion".into(),
            AdminRefusal::AmbiguousTrashed { word, other } => {
                format!("{word} is the name of one volume and the ID of volume {other}")
            }
            AdminRefusal::IncompatibleBuild { build, level, .. } => {
                format!("it supports feature levels {}, and the cluster is at level {level}", build.levels)
            }
            AdminRefusal::LevelTooLow { level, .. } => format!("the cluster is at level {level}"),
            AdminRefusal::BadSize { .. } => {
                "the size must be a multiple of 512 bytes between 4 KiB and 16 TiB".into()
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
            AdminRefusal::Frozen { reason, .. } => format!("metadata was restored: {reason}"),
            AdminRefusal::ParentNotAdopted { .. } => {
                "metadata was restored, and contains neither the clone nor its parent".into()
            }
            AdminRefusal::ShrinkClone { .. } => {
                "a clone inherits its parent's data, including data beyond the new size".into()
            }
            AdminRefusal::JobInProgress { .. } => "the operation conflicts with the running job".into(),
            AdminRefusal::Changed { .. } => "another request changed it first".into(),
            AdminRefusal::TooFewDomains { nodes, full, .. } => {
                format!(
                    "the cluster has {}; a node does not count if it is draining or has no usable \
                     drive; drives that are full or accept no more replicas: {full}",
                    counted(nodes, "node")
                )
            }
            AdminRefusal::TooFewUp { .. } => {
                "the volume could not be written with fewer in-sync replicas".into()
            }
            AdminRefusal::ClonesNeedCopies { clones, .. } => {
                format!("these volumes have more copies and read from it: {}", abbreviate(clones))
            }
            AdminRefusal::PlacementOutdated => {
                "the drive failed or was removed before the placement was committed".into()
            }
            AdminRefusal::BadCopies { max, .. } => format!("the number must be between 1 and {max}"),
            AdminRefusal::BadMinInSync { copies, .. } => {
                format!("it must be between 1 and the number of copies ({copies})")
            }
        }
    }

    /// Returns the third line of the error: a command or action that resolves it.
    #[expect(clippy::too_many_lines, reason = "one match arm per refusal")]
    pub fn remedy(&self) -> String {
        match self {
            AdminRefusal::NoCluster => "blockctl cluster init".into(),
            AdminRefusal::ClusterExists { .. } => "blockctl cluster status".into(),
            AdminRefusal::BadToken => {
                "create another on a host of the cluster: blockctl cluster token".into()
            }
            AdminRefusal::Access(refusal) => refusal.text().2,
            AdminRefusal::Provisioning(refusal) => refusal.text().2,
            AdminRefusal::Catalog(refusal) => refusal.text().2,
            AdminRefusal::Pools(refusal) => refusal.advice().1,
            AdminRefusal::Keys(refusal) => refusal.text()[2].clone(),
            AdminRefusal::Record(refusal) => refusal.text()[2].clone(),
            AdminRefusal::Leader(failure) => failure.fix.clone(),
            AdminRefusal::UnknownSetting { .. } => "blockctl cluster config get".into(),
            AdminRefusal::BadSetting { key, low, .. } => {
                // Remove spaces, so that the value is a single shell word.
                format!("blockctl cluster config set {key}={}", low.replace(' ', ""))
            }
            AdminRefusal::BadSwitch { key, .. } => format!("blockctl cluster config set {key}={}", choices(key).1),
            AdminRefusal::WarnAboveFull { full, .. } => {
                format!("raise full_percent first, or: blockctl cluster config set warn_percent={full}")
            }
            AdminRefusal::ProtectionInPast { .. } => "give a later date, or a duration such as 30d".into(),
            AdminRefusal::BadName { .. } => "choose another name, such as vol-1".into(),
            AdminRefusal::NotFound { noun: ObjectKind::Trashed, .. } => "blockctl volume list --trash".into(),
            AdminRefusal::NotFound { noun: ObjectKind::Found, .. } => "blockctl cluster orphans".into(),
            AdminRefusal::NotFound { noun, .. } => format!("blockctl {} list", noun.as_str()),
            AdminRefusal::Exists { noun, name } => format!("blockctl {} show {name}", noun.as_str()),
            AdminRefusal::OutcomeUnknown => {
                "check whether the request took effect, and retry it if not".into()
            }
            AdminRefusal::HoldsReplicas { noun: ObjectKind::Node, name, .. }
            | AdminRefusal::NotDrained { noun: ObjectKind::Node, name } => {
                format!("blockctl node drain {name}")
            }
            AdminRefusal::HoldsReplicas { noun, name, .. } | AdminRefusal::NotDrained { noun, name } => {
                format!("blockctl {} drain {name}", noun.as_str())
            }
            AdminRefusal::HoldsSessions { .. } => "move or stop the guests".into(),
            AdminRefusal::ReadmitWhileUp { .. } => {
                "stop blockd on that host, or give the new host another name".into()
            }
            AdminRefusal::NodeUp { .. } => {
                "stop blockd on the node, or lock it out with blockctl node revoke, and remove it once it is down".into()
            }
            AdminRefusal::DriveOnOtherNode { .. } => {
                "return the drive to that node, or reformat it with --force".into()
            }
            AdminRefusal::DriveRemoved { .. } => "reformat it: blockctl drive add --force=REASON".into(),
            AdminRefusal::RolledBackDrive { drive } => {
                format!("blockctl drive add PATH, drive drain {drive}, then drive remove {drive}")
            }
            AdminRefusal::NodeIdentityMismatch { up: true, .. } => {
                "to join as a new node, start blockd with another name, no node_id and an empty state_dir"
                    .into()
            }
            AdminRefusal::NodeIdentityMismatch { name, .. } => format!(
                "if this host replaces node {name}, run blockctl node readmit {name} and start blockd with an \
                 empty state_dir. Otherwise give it another name and no node_id. If its state_dir was \
                 restored from a backup, see docs/guides/nodes-and-drives.md"
            ),
            AdminRefusal::ClusterMismatch { cluster, .. } => {
                format!(
                    "to use the node in this cluster, set cluster = \"{:032x}\" in its blockd.toml",
                    cluster.0
                )
            }
            AdminRefusal::SealBusy { .. } => "retry the command".into(),
            AdminRefusal::SealAborted { names } | AdminRefusal::GroupNotReady { names } => {
                let volume = names.first().map_or("", |n| n.split('@').next().unwrap_or(n));
                format!("check blockctl volume show {volume}, then retry")
            }
            AdminRefusal::NotSealed { name } | AdminRefusal::SnapshotChanged { name } => {
                format!("blockctl snapshot list {}", name.split('@').next().unwrap_or(name))
            }
            AdminRefusal::Protected { name, .. } | AdminRefusal::ProtectionShortened { name, .. } => {
                format!("wait, or: blockctl snapshot protect {name} --until none --force=REASON")
            }
            AdminRefusal::HasSnapshots { name, .. } => {
                format!("delete them, or: blockctl volume delete {name} --with-snapshots")
            }
            AdminRefusal::TrashedHasClones { clones, .. } | AdminRefusal::HasClones { clones, .. }
                if clones.iter().any(|clone| clone.contains("not adopted")) =>
            {
                "a volume that is not adopted may be the only copy of newer data: look at it first with blockctl \
                 cluster orphans, and adopt it with blockctl cluster adopt BRANCH --as NAME"
                    .into()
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
            AdminRefusal::QuotaFull { name, max, .. } => {
                let more = max + 1;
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
            AdminRefusal::RestoreNameTaken { name, volume } => {
                format!("blockctl volume restore {volume} --as {name}-restored")
            }
            AdminRefusal::AmbiguousTrashed { word, .. } => {
                format!("use @{word} to select by ID; see blockctl volume list --trash")
            }
            AdminRefusal::CloneSmaller { size, .. } => format!("omit --size, or use --size {size}"),
            AdminRefusal::NothingInDoubt { name } => {
                format!(
                    "blockctl volume show {name}; if all in-sync replicas are lost, see volume accept-stale"
                )
            }
            AdminRefusal::NothingLost { name, parent: None } => format!("blockctl volume show {name}"),
            AdminRefusal::NothingLost { parent: Some(parent), .. } => {
                format!("blockctl volume accept-stale {parent} --dry-run")
            }
            AdminRefusal::ReplicaMayBeReachable { node, .. } => {
                format!(
                    "wait for the drive to come up; if it is lost for good, power off node {node} and retry"
                )
            }
            AdminRefusal::NoStaleReplica { stale_on: Some(node), .. } => format!("start node {node}"),
            AdminRefusal::NoStaleReplica { .. } => {
                "copy the remaining data with blockctl volume salvage, then delete the volume".into()
            }
            AdminRefusal::NoMigration { name } | AdminRefusal::NotAClone { name } => {
                format!("blockctl volume show {name}")
            }
            AdminRefusal::JobFinished { .. } => "blockctl job list".into(),
            AdminRefusal::IncompatibleBuild { .. } => {
                "install the release that the other hosts run; blockctl cluster versions shows it".into()
            }
            AdminRefusal::LevelTooLow { .. } => "finish the upgrade; see blockctl cluster versions".into(),
            AdminRefusal::BadSize { nearest, .. } => format!("the nearest valid size is {nearest} bytes"),
            AdminRefusal::BadChunkSize { .. } => {
                "omit the option; the default of 256 MiB suits most volumes".into()
            }
            AdminRefusal::Attached { name, node_name, .. } => {
                format!("detach it on node {node_name}, or: blockctl volume delete {name} --force=REASON")
            }
            AdminRefusal::InUse { node_name, .. } => {
                format!("stop the guest on node {node_name}; if that node has just failed, try again in 10 s")
            }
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
            AdminRefusal::ParentNotAdopted { branch, .. } => format!("blockctl cluster adopt {branch}"),
            AdminRefusal::ShrinkClone { name, .. } => format!("blockctl volume flatten {name} --wait"),
            AdminRefusal::JobInProgress { job, .. } => {
                format!("blockctl job wait {job}, or: blockctl job cancel {job}")
            }
            AdminRefusal::Changed { name } => format!("blockctl volume show {name}"),
            AdminRefusal::TooFewDomains { have, .. } => match have {
                0 => "add nodes and drives: blockctl drive add".into(),
                n => format!("add nodes, or ask for fewer copies: at most {n}"),
            },
            AdminRefusal::TooFewUp { .. } => "start the nodes that are down; see blockctl node list".into(),
            AdminRefusal::ClonesNeedCopies { copies, .. } => {
                format!("blockctl volume flatten CLONE, or: blockctl volume set CLONE copies={copies}")
            }
            AdminRefusal::PlacementOutdated => "retry the command".into(),
            AdminRefusal::BadCopies { .. } => "choose a valid number of copies, such as 3".into(),
            AdminRefusal::BadMinInSync { .. } => {
                "choose a valid minimum, or omit it to get the default".into()
            }
        }
    }
}

/// Joins the first few names, and counts the rest.
pub fn abbreviate(names: &[String]) -> String {
    const NAMES_SHOWN_MAX: usize = 10;
    let more = if names.len() > NAMES_SHOWN_MAX {
        format!(" and {} more", names.len() - NAMES_SHOWN_MAX)
    } else {
        String::new()
    };
    format!("{}{more}", names[..names.len().min(NAMES_SHOWN_MAX)].join(", "))
}
