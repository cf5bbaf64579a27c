//! Snapshots and group snapshots.
//!
//! In CSI, the name of a snapshot is unique among all volumes, and its id does not name its volume. Every call therefore
//! starts from the list of all snapshots.

use super::cluster::{Cluster, found};
use super::parameters::KUBERNETES_PREFIX;
use super::{cold, page};
use crate::{Result, missing, names, required, signed, v1};
use grpc::v1 as meta;
use grpc::v1::SnapshotPurpose;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use tonic::Status;

pub struct Snapshot {
    pub id: String,
    /// The current name of the volume.
    pub volume: String,
    /// The id by which Kubernetes knows or knew the volume. It differs from `volume` if the volume is retired.
    volume_id: String,
    pub name: String,
    pub size: u64,
    pub clones: Vec<meta::Relative>,
    /// Whether it belongs to a group snapshot, whose id is then `name`.
    is_in_group: bool,
    sealed: bool,
    cold: bool,
    created_ms: u64,
}

impl From<meta::Snapshot> for Snapshot {
    fn from(snapshot: meta::Snapshot) -> Snapshot {
        let is_in_group = snapshot.purpose() == SnapshotPurpose::Group;
        let meta::Snapshot { id, name, size, clones, sealed, cold, created_ms, retired_name, .. } = snapshot;
        let meta::SnapshotName { volume, snapshot: name } = name.unwrap_or_default();
        let volume_id = if retired_name.is_empty() { volume.clone() } else { retired_name };
        Snapshot {
            id: hex::encode(id),
            volume_id,
            volume,
            name,
            size,
            clones,
            is_in_group,
            sealed,
            cold,
            created_ms,
        }
    }
}

impl Snapshot {
    /// Ends the handler with a [`cold::recall`] if the snapshot is cold.
    pub async fn ensure_local(&self, cluster: &Cluster) -> Result<()> {
        if self.cold { Err(cold::recall(cluster, &self.volume).await) } else { Ok(()) }
    }

    fn describe(&self) -> v1::Snapshot {
        let nanos = i32::try_from(self.created_ms % 1000 * 1_000_000).expect("less than a second");
        v1::Snapshot {
            size_bytes: signed(self.size),
            snapshot_id: self.id.clone(),
            source_volume_id: self.volume_id.clone(),
            creation_time: Some(v1::Timestamp { seconds: signed(self.created_ms / 1000), nanos }),
            ready_to_use: self.sealed,
            group_snapshot_id: if self.is_in_group { self.name.clone() } else { String::new() },
        }
    }
}

/// Returns the snapshots that `filter` selects, except for those of plans and of read-only publications.
async fn select(cluster: &Cluster, filter: impl Fn(&Snapshot) -> bool) -> Result<Vec<Snapshot>> {
    let mut all = cluster.snapshots("").await?;
    all.retain(|snapshot| {
        !matches!(snapshot.purpose(), SnapshotPurpose::Scheduled | SnapshotPurpose::Readers)
    });
    let mut selected: Vec<Snapshot> = all.into_iter().map(Snapshot::from).collect();
    selected.retain(filter);
    Ok(selected)
}

/// Returns the snapshot with this id, or NOT_FOUND.
pub async fn find(cluster: &Cluster, id: &str) -> Result<Snapshot> {
    let snapshot = select(cluster, |snapshot| snapshot.id == id).await?.pop();
    if snapshot.is_none() {
        cold::check_all_listed(cluster).await?;
    }
    snapshot.ok_or_else(|| Status::not_found(format!("snapshot {id} does not exist")))
}

/// Creates the snapshot `name` of all `volumes`, unless it exists.
async fn ensure(
    cluster: &Cluster,
    name: &str,
    volumes: &[String],
    purpose: SnapshotPurpose,
    labels: BTreeMap<String, String>,
) -> Result<Vec<Snapshot>> {
    let existing = select(cluster, |snapshot| snapshot.name == name).await?;
    if existing.is_empty() {
        for volume in volumes {
            cold::local_volume(cluster, volume).await?;
        }
        let created = cluster.create_snapshots(volumes, name, purpose, labels).await?;
        return Ok(created.into_iter().map(Snapshot::from).collect());
    }
    let sources: BTreeSet<&String> = existing.iter().map(|snapshot| &snapshot.volume_id).collect();
    if sources != volumes.iter().collect() {
        return Err(Status::already_exists(format!(
            "snapshot {name} already exists, but of the volumes {sources:?}"
        )));
    }
    // A snapshot that is not sealed can still be aborted, so its id must not be returned.
    if existing.iter().any(|snapshot| !snapshot.sealed) {
        return Err(Status::aborted(format!("snapshot {name} is still being created")));
    }
    Ok(existing)
}

/// Turns the object names that the sidecar adds to the parameters into labels, which show an administrator what a
/// snapshot belongs to. Snapshot classes have no parameters of their own.
fn labels(parameters: &HashMap<String, String>) -> Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    for (key, value) in parameters {
        let key = match key.strip_prefix(KUBERNETES_PREFIX) {
            Some("volumesnapshot/name" | "volumegroupsnapshot/name") => "kubernetes.name",
            Some("volumesnapshot/namespace" | "volumegroupsnapshot/namespace") => "kubernetes.namespace",
            Some(_) => continue,
            None => {
                return Err(Status::invalid_argument(format!(
                    "the parameter {key} is unknown; a snapshot class accepts only {KUBERNETES_PREFIX}*"
                )));
            }
        };
        labels.insert(key.into(), value.clone());
    }
    Ok(labels)
}

pub async fn create(
    cluster: Cluster,
    request: v1::CreateSnapshotRequest,
) -> Result<v1::CreateSnapshotResponse> {
    let name = names::object(required("name", &request.name)?);
    let volumes = [required("source_volume_id", &request.source_volume_id)?.to_owned()];
    let snapshots =
        ensure(&cluster, &name, &volumes, SnapshotPurpose::Manual, labels(&request.parameters)?).await?;
    Ok(v1::CreateSnapshotResponse { snapshot: snapshots.first().map(Snapshot::describe) })
}

pub async fn delete(
    cluster: Cluster,
    request: v1::DeleteSnapshotRequest,
) -> Result<v1::DeleteSnapshotResponse> {
    let id = required("snapshot_id", &request.snapshot_id)?;
    if let Some(snapshot) = found(find(&cluster, id).await)? {
        let Snapshot { volume, name, .. } = &snapshot;
        if snapshot.is_in_group {
            let message =
                format!("snapshot {id} belongs to the group snapshot {name}; delete the group instead");
            return Err(Status::invalid_argument(message));
        }
        snapshot.ensure_local(&cluster).await?;
        cluster.release_snapshot(volume, name).await?;
    }
    Ok(v1::DeleteSnapshotResponse {})
}

pub async fn list(cluster: Cluster, request: v1::ListSnapshotsRequest) -> Result<v1::ListSnapshotsResponse> {
    let matches = |filter: &str, value: &str| filter.is_empty() || filter == value;
    let snapshots =
        select(&cluster, |snapshot| snapshot.sealed && matches(&request.snapshot_id, &snapshot.id)).await?;
    let entries = snapshots
        .iter()
        .filter(|snapshot| matches(&request.source_volume_id, &snapshot.volume_id))
        .map(|snapshot| {
            (snapshot.id.clone(), v1::list_snapshots_response::Entry { snapshot: Some(snapshot.describe()) })
        });
    let (entries, next_token) =
        page::select(entries.collect(), &request.starting_token, request.max_entries)?;
    Ok(v1::ListSnapshotsResponse { entries, next_token })
}

fn describe_group(id: &str, members: &[Snapshot]) -> v1::VolumeGroupSnapshot {
    let mut snapshots: Vec<v1::Snapshot> = members.iter().map(Snapshot::describe).collect();
    snapshots.sort_by(|a, b| a.source_volume_id.cmp(&b.source_volume_id));
    v1::VolumeGroupSnapshot {
        group_snapshot_id: id.into(),
        creation_time: snapshots.first().and_then(|snapshot| snapshot.creation_time),
        ready_to_use: snapshots.iter().all(|snapshot| snapshot.ready_to_use),
        snapshots,
    }
}

/// Returns the members of a group. Fails if the caller has listed the members, and one is missing from that list.
async fn members(cluster: &Cluster, group: &str, expected: &[String]) -> Result<Vec<Snapshot>> {
    required("group_snapshot_id", group)?;
    let members = select(cluster, |snapshot| snapshot.name == group && snapshot.is_in_group).await?;
    if members.len() < expected.len().max(1) {
        cold::check_all_listed(cluster).await?;
    }
    match members.iter().find(|member| !expected.is_empty() && !expected.contains(&member.id)) {
        Some(Snapshot { id, .. }) => Err(Status::invalid_argument(format!(
            "group snapshot {group} contains snapshot {id}, which the request does not list"
        ))),
        None => Ok(members),
    }
}

pub async fn create_group(
    cluster: Cluster,
    request: v1::CreateVolumeGroupSnapshotRequest,
) -> Result<v1::CreateVolumeGroupSnapshotResponse> {
    let id = names::group(required("name", &request.name)?);
    if request.source_volume_ids.is_empty() {
        return Err(missing("source_volume_ids"));
    }
    let members = ensure(
        &cluster,
        &id,
        &request.source_volume_ids,
        SnapshotPurpose::Group,
        labels(&request.parameters)?,
    )
    .await?;
    Ok(v1::CreateVolumeGroupSnapshotResponse { group_snapshot: Some(describe_group(&id, &members)) })
}

pub async fn get_group(
    cluster: Cluster,
    request: v1::GetVolumeGroupSnapshotRequest,
) -> Result<v1::GetVolumeGroupSnapshotResponse> {
    let id = &request.group_snapshot_id;
    let members = members(&cluster, id, &request.snapshot_ids).await?;
    if members.is_empty() {
        return Err(Status::not_found(format!("group snapshot {id} does not exist")));
    }
    if let Some(absent) =
        request.snapshot_ids.iter().find(|id| members.iter().all(|member| member.id != **id))
    {
        return Err(Status::invalid_argument(format!(
            "group snapshot {id} does not contain snapshot {absent}"
        )));
    }
    Ok(v1::GetVolumeGroupSnapshotResponse { group_snapshot: Some(describe_group(id, &members)) })
}

pub async fn delete_group(
    cluster: Cluster,
    request: v1::DeleteVolumeGroupSnapshotRequest,
) -> Result<v1::DeleteVolumeGroupSnapshotResponse> {
    // An interrupted call may have deleted some members already.
    for member in members(&cluster, &request.group_snapshot_id, &request.snapshot_ids).await? {
        member.ensure_local(&cluster).await?;
        cluster.release_snapshot(&member.volume, &member.name).await?;
    }
    Ok(v1::DeleteVolumeGroupSnapshotResponse {})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_purpose_makes_a_snapshot_the_member_of_a_group() {
        let id = names::group("g");
        for (purpose, group) in [(SnapshotPurpose::Group, id.as_str()), (SnapshotPurpose::Manual, "")] {
            let name = Some(meta::SnapshotName::new("v", &id));
            let snapshot = meta::Snapshot { name, purpose: purpose.into(), ..Default::default() };
            assert_eq!(Snapshot::from(snapshot).describe().group_snapshot_id, group);
        }
    }
}
