//! The steps that differ for a share: a volume that a storage host serves over NFS, to any number of hosts.
//!
//! A share is published only to its server. The hosts of Kubernetes are *attached* to it instead.

use super::cluster::{Cluster, retry_on};
use crate::{Result, condition, names, v1};
use grpc::v1::{self as meta, ShareState};
use tonic::{Code, Status};

/// Fails if no host could serve a new share. Creating its volume first would leak it, because Kubernetes does not
/// delete the volume of a claim that was refused.
pub async fn check_servers(cluster: &Cluster, name: &str) -> Result<()> {
    let servers = cluster.shares().await?.servers;
    if servers.iter().any(|server| server.problem.is_empty()) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "volume {name} needs a share, but no host can serve shares; install the package blockd-share on the \
         storage hosts and check `blockctl share list`, or use ReadWriteOnce"
    )))
}

/// Makes a share of a new volume. Returns ABORTED until it has its file system.
pub async fn complete(cluster: &Cluster, volume: &meta::Volume) -> Result<()> {
    let name = &volume.name;
    let share = match &volume.share {
        Some(share) => share.clone(),
        None => {
            // The request of a driver that was killed can still take effect. After a status other than these two,
            // Kubernetes would forget the volume.
            let result = retry_on(Code::AlreadyExists, cluster.create_share(name).await);
            result.map_err(|error| match error.code() {
                Code::Aborted => error,
                _ => Status::unavailable(error.message()),
            })?;
            cluster.share(name).await?
        }
    };
    // The server of a new share stops once it has formatted the volume, and also if it has failed to.
    if matches!(share.state(), ShareState::Creating | ShareState::Stopping) {
        let reason = if share.problem.is_empty() { "it is being formatted" } else { &share.problem };
        return Err(Status::aborted(format!("share {name} is not ready yet: {reason}")));
    }
    check_enabled(&share)
}

/// Fails if the share gets no server until an administrator acts.
fn check_enabled(share: &meta::Share) -> Result<()> {
    let is_disabled = share.stopped || share.state() == ShareState::Failed;
    match condition::of_share(share) {
        Some(problem) if is_disabled => Err(Status::unavailable(problem)),
        _ => Ok(()),
    }
}

/// Admits a host. It does not wait for a server, because the node plugin does.
pub async fn publish(
    cluster: &Cluster,
    share: &meta::Share,
    host: &str,
    read_only: bool,
) -> Result<v1::ControllerPublishVolumeResponse> {
    check_enabled(share)?;
    cluster.attach_share(&share.name, host, read_only).await?;
    let mode = if read_only { names::SHARE_READ_ONLY } else { names::SHARE_WRITABLE };
    Ok(v1::ControllerPublishVolumeResponse {
        publish_context: [(names::SHARE_KEY.into(), mode.into())].into(),
    })
}

/// Disconnects the host with this node id, or all hosts if the id is empty.
pub async fn unpublish(cluster: &Cluster, share: &meta::Share, node_id: &str) -> Result<()> {
    match names::host(node_id).or(node_id.is_empty().then_some("")) {
        Some(host) => cluster.detach_share(&share.name, host).await,
        None => Ok(()),
    }
}

/// Fails unless the share can be deleted now. Returns ABORTED while its server unmounts it.
pub fn check_unused(share: &meta::Share) -> Result<()> {
    let name = &share.name;
    if let Some(host) = share.attached.first() {
        return Err(Status::failed_precondition(format!("share {name} is still published to {host}")));
    }
    if share.state() == ShareState::Stopping {
        return Err(Status::aborted(format!("share {name} is still stopping")));
    }
    Ok(())
}
