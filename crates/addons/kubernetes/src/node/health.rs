//! Finds the problems of a volume that is in use on this host.

use super::file_system::ext4_status_dir;
use super::mounts::Mount;
use crate::{condition, credential};
use client::control::Rpc;
use grpc::v1::VolumeState;
use kernel_devices::host::{Device, State};
use std::path::Path;
use std::time::Duration;
use tokio::runtime::Handle;

/// The kubelet's statistics must not wait long for metad.
const METAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks metad. Its silence is no problem of the volume, whose I/O continues without it.
pub fn of_cluster(volume: &str, credential_dir: &Path) -> Option<String> {
    let control = credential::load(credential_dir).ok()?.with_timeout(METAD_TIMEOUT);
    let request = grpc::v1::ShowVolumeRequest { name: volume.into(), ..Default::default() };
    let shown = Handle::current().block_on(control.call(request, Rpc::show_volume)).ok()?.volume?;
    let may_lack_replicas = matches!(shown.state(), VolumeState::Degraded | VolumeState::Damaged);
    let do_writes_wait = may_lack_replicas && shown.lowest_in_sync < shown.min_in_force;
    let state = if do_writes_wait { VolumeState::Unavailable } else { shown.state() };
    shown.share.as_ref().and_then(condition::of_share).or_else(|| condition::of_cluster(volume, state))
}

pub fn of_device(volume: &str, device: &Device) -> Option<String> {
    let problem = match device.state {
        State::Connected => return None,
        State::Fenced => "is fenced, and its I/O fails; delete the pod to get a new device",
        State::Failed => "has failed; delete the pod to get a new device",
        _ => "is unavailable, and its I/O waits until this host reaches a storage host",
    };
    Some(format!("the device of volume {volume} {problem}"))
}

pub fn of_file_system(volume: &str, device: &Device, mount: &Mount) -> Option<String> {
    // ext4 counts its errors until the next check. XFS shuts down instead, and then fails even `stat`.
    let count = std::fs::read_to_string(ext4_status_dir(&device.path).join("errors_count")).ok();
    let recorded =
        count.filter(|count| count.trim() != "0").map(|count| format!("{} recorded", count.trim()));
    let detail = recorded.or_else(|| mount.path.metadata().err().map(|error| error.to_string()))?;
    Some(format!(
        "volume {volume} has file system errors ({detail}); read the host's kernel log, and stop all its pods so \
         that it is mounted again"
    ))
}

pub fn of_silent_share(volume: &str) -> String {
    format!(
        "share {volume} does not respond, and its I/O waits; check `blockctl share show {volume}`, and this host's \
         mapping pod"
    )
}

pub fn of_failed_share(volume: &str, error: &anyhow::Error) -> String {
    format!("the mount of share {volume} has failed ({error:#}); delete the pod to get a new mount")
}
