//! Recalls a volume from the cold tier when a call needs its data, or would change its snapshots.
//!
//! A cold copy never changes. Even deleting one of its snapshots therefore takes a recall, or the snapshot would return.

use super::cluster::Cluster;
use crate::Result;
use grpc::v1 as meta;
use std::time::{Duration, Instant};
use tonic::Status;

/// How long one call waits for a recall. It ends before the sidecar's timeout, so that the reason appears in an event.
const WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn is_cold(hold: &meta::Hold) -> bool {
    hold.kind() == meta::HoldKind::Cold
}

/// Recalls a volume, and returns the status with which the handler must end. That is ABORTED once the volume is back,
/// because what the handler has read is then outdated.
pub async fn recall(cluster: &Cluster, name: &str) -> Status {
    match try_recall(cluster, name).await {
        Ok(true) => Status::aborted(format!("volume {name} has just been recalled from the cold tier")),
        Ok(false) => Status::unavailable(format!(
            "volume {name} is being recalled from the cold tier; `blockctl job list` shows the progress"
        )),
        Err(error) => error,
    }
}

async fn try_recall(cluster: &Cluster, name: &str) -> Result<bool> {
    cluster.start_recall(name).await?;
    let start = Instant::now();
    while cluster.any_volume(name).await?.and_then(|volume| volume.hold).as_ref().is_some_and(is_cold) {
        if start.elapsed() > WAIT {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}

/// Like [`Cluster::volume`], but ends the handler with a [`recall`] if the volume is cold.
pub async fn local_volume(cluster: &Cluster, name: &str) -> Result<meta::Volume> {
    let volume = cluster.volume(name).await?;
    if volume.hold.as_ref().is_some_and(is_cold) { Err(recall(cluster, name).await) } else { Ok(volume) }
}

/// Returns whether the volume may have snapshots in the cold tier.
pub fn may_have_snapshots(volume: &meta::Volume) -> bool {
    volume.hold.as_ref().is_some_and(|hold| is_cold(hold) && hold.cold_snapshots != Some(0))
}

/// Fails if a snapshot that metad does not list may still exist, because the contents of a cold copy are not known.
pub async fn check_all_listed(cluster: &Cluster) -> Result<()> {
    let is_unlisted = |hold: &meta::Hold| is_cold(hold) && hold.cold_snapshots.is_none();
    let volumes = cluster.volumes().await?;
    match volumes.iter().find(|volume| volume.hold.as_ref().is_some_and(is_unlisted)) {
        Some(meta::VolumeSummary { name, .. }) => Err(Status::unavailable(format!(
            "the snapshot may be in the cold tier with volume {name}, whose snapshots are not listed; upgrade all \
             hosts of blockd, or run `blockctl volume move --recall {name}`"
        ))),
        None => Ok(()),
    }
}
