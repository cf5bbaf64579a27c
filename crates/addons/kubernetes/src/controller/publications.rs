//! Publishes volumes to hosts.
//!
//! Only one node can attach a volume, but any number can read a snapshot. The hosts of a read-only publication
//! therefore map a snapshot, which equals the volume because no host can write meanwhile. The snapshot is named after
//! the publication's round, so that a later publication cannot take a leftover snapshot for its own.

use super::cluster::{Cluster, found};
use super::{cold, labels, shares};
use crate::access::Access;
use crate::{Result, names, required, v1};
use grpc::v1 as meta;
use tonic::{Code, Status};

pub async fn publish(
    cluster: Cluster,
    request: v1::ControllerPublishVolumeRequest,
) -> Result<v1::ControllerPublishVolumeResponse> {
    let name = required("volume_id", &request.volume_id)?;
    let node_id = required("node_id", &request.node_id)?;
    let access = Access::parse(request.volume_capability.as_ref())?;
    let read_only = access.read_only || request.readonly;
    let host = names::host(node_id).ok_or_else(|| {
        Status::not_found(format!("{node_id} is not the id of a node that runs blockd-csi"))
    })?;
    let volume = cold::local_volume(&cluster, name).await?;
    access.check(name, volume.share.is_some())?;
    if let Some(share) = &volume.share {
        return shares::publish(&cluster, share, host, read_only).await;
    }
    if access.migratable {
        labels::check_migratable(&volume)?;
    }
    if let Some(current) = volume.publication
        && current.read_only != read_only
        && current.hosts.iter().any(|known| known == host)
    {
        let purpose = if current.read_only { "reading" } else { "writing" };
        return Err(Status::already_exists(format!(
            "volume {name} is already published to {host} for {purpose}"
        )));
    }
    cluster.publish(name, host, read_only, access.migratable).await?;
    let volume = cluster.volume(name).await?;
    release_idle_snapshots(&cluster, &volume).await?;
    let mut response = v1::ControllerPublishVolumeResponse::default();
    if read_only {
        let snapshot = readers_snapshot(&volume)
            .ok_or_else(|| Status::aborted(format!("volume {name} was unpublished during the call")))?;
        ensure_snapshot(&cluster, name, &snapshot).await?;
        response.publish_context.insert(names::SNAPSHOT_KEY.into(), snapshot);
    } else if volume.untouched {
        response.publish_context.insert(names::UNTOUCHED_KEY.into(), "true".into());
    }
    Ok(response)
}

pub async fn unpublish(
    cluster: Cluster,
    request: v1::ControllerUnpublishVolumeRequest,
) -> Result<v1::ControllerUnpublishVolumeResponse> {
    let name = required("volume_id", &request.volume_id)?;
    let Some(mut volume) = found(cluster.volume(name).await)? else { return Ok(Default::default()) };
    if let Some(share) = &volume.share {
        return shares::unpublish(&cluster, share, &request.node_id).await.map(|()| Default::default());
    }
    let publication = volume.publication.clone().unwrap_or_default();
    for host in &publication.hosts {
        if request.node_id.is_empty() || names::host(&request.node_id) == Some(host) {
            // A host that has just unmapped the volume is closing its session, which saves the next session a
            // recovery. A host that is still attached after the wait has been given up, and is fenced.
            if !publication.read_only {
                cluster.wait(name, meta::WaitFor::Detached).await?;
            }
            cluster.unpublish(name, host, publication.revision).await?;
        }
    }
    if publication.read_only {
        volume = cluster.volume(name).await?;
    }
    release_idle_snapshots(&cluster, &volume).await?;
    Ok(v1::ControllerUnpublishVolumeResponse {})
}

/// Like [`release_unused_snapshots`], but leaves a refused deletion to a later call. A host that Kubernetes has given
/// up may still have its snapshot open, which must not keep the volume from other hosts.
async fn release_idle_snapshots(cluster: &Cluster, volume: &meta::Volume) -> Result<()> {
    match release_unused_snapshots(cluster, volume).await {
        Err(error) if error.code() == Code::FailedPrecondition => Ok(()),
        result => result,
    }
}

/// Deletes the snapshots of earlier read-only publications.
pub async fn release_unused_snapshots(cluster: &Cluster, volume: &meta::Volume) -> Result<()> {
    let current = readers_snapshot(volume);
    // A snapshot that is newer than `volume` may belong to a later publication.
    let candidates = Vec::from_iter(volume.snapshots.iter().filter(|name| Some(*name) != current.as_ref()));
    if candidates.is_empty() {
        return Ok(());
    }
    for snapshot in cluster.snapshots(&volume.name).await? {
        let name = meta::SnapshotName::of(&snapshot).snapshot;
        if snapshot.purpose() == meta::SnapshotPurpose::Readers && candidates.contains(&&name) {
            cluster.release_snapshot(&volume.name, &name).await?;
        }
    }
    Ok(())
}

fn readers_snapshot(volume: &meta::Volume) -> Option<String> {
    let publication = volume.publication.as_ref()?;
    publication.read_only.then(|| names::readers(publication.round))
}

async fn ensure_snapshot(cluster: &Cluster, volume: &str, name: &str) -> Result<()> {
    let purpose = meta::SnapshotPurpose::Readers;
    let snapshots = cluster.snapshots(volume).await?;
    match snapshots.iter().find(|snapshot| snapshot.name.as_ref().is_some_and(|full| full.snapshot == name)) {
        // Another snapshot with this name may have older contents.
        Some(snapshot) if snapshot.purpose() != purpose => Err(Status::failed_precondition(format!(
            "snapshot {volume}@{name} was not taken for this publication; rename it"
        ))),
        Some(snapshot) if snapshot.sealed => Ok(()),
        Some(_) => Err(Status::aborted(format!("snapshot {volume}@{name} is still being created"))),
        None => cluster.create_snapshots(&[volume.into()], name, purpose, Default::default()).await.map(drop),
    }
}
