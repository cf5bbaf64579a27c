//! Builds the requests that many tests send. Sizes are in bytes, and all other options have their defaults.

use crate::Request;
use protection_rules::backups::state::SharedRow;
use proto::{DriveId, JobId, VolumeId};
use schema::{rpc, v1};
use std::collections::BTreeMap;

/// Parses `key=value` pairs that are separated by spaces.
pub fn parse_pairs(pairs: &str) -> BTreeMap<String, String> {
    let pairs = pairs.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

/// Returns the field `config` of a request that sets these properties.
pub fn config_with(pairs: &str) -> Option<v1::VolumeConfig> {
    Some(v1::VolumeConfig { properties: parse_pairs(pairs), ..Default::default() })
}

pub fn snapshot_name(volume: &str, snapshot: &str) -> v1::SnapshotName {
    v1::SnapshotName { volume: volume.into(), snapshot: snapshot.into() }
}

// Volumes.

/// With 0 `copies`, their number follows the number of nodes.
pub fn create_request(name: &str, size: u64, chunk_shift: Option<u8>, copies: u8) -> Request {
    let chunk_bytes = chunk_shift.map_or(0, |shift| 1 << shift);
    let message = v1::CreateVolumeRequest {
        name: name.into(),
        size,
        chunk_bytes,
        copies: copies.into(),
        ..Default::default()
    };
    Request::new(rpc::CreateVolume, message)
}

/// Clones volume `v`, or one of its snapshots.
pub fn clone_request(snapshot: Option<&str>, name: &str) -> Request {
    Request::new(rpc::CloneVolume, clone_message("v", snapshot, name))
}

pub fn clone_message(source: &str, snapshot: Option<&str>, name: &str) -> v1::CloneVolumeRequest {
    let snapshot = snapshot.unwrap_or_default().into();
    v1::CloneVolumeRequest { source: source.into(), snapshot, name: name.into(), ..Default::default() }
}

/// Deletes a volume with its snapshots.
pub fn delete_request(name: &str, skip_trash: bool, allow_clones: bool) -> Request {
    let message = v1::DeleteVolumeRequest {
        name: name.into(),
        with_snapshots: true,
        now: skip_trash,
        despite_clones: allow_clones,
        ..Default::default()
    };
    Request::new(rpc::DeleteVolume, message)
}

/// Takes a volume out of the trash.
pub fn restore_request(name: &str, to: Option<&str>) -> Request {
    let to = to.unwrap_or_default().into();
    Request::new(rpc::RestoreVolume, v1::RestoreVolumeRequest { name: name.into(), to, ..Default::default() })
}

pub fn purge_request(name: &str) -> Request {
    Request::new(rpc::PurgeVolume, v1::PurgeVolumeRequest { name: name.into(), ..Default::default() })
}

pub fn retire_request(name: &str) -> Request {
    Request::new(rpc::RetireVolume, v1::RetireVolumeRequest { name: name.into(), ..Default::default() })
}

pub fn rename_request(name: &str, to: &str) -> Request {
    let message = v1::RenameVolumeRequest { name: name.into(), to: to.into(), ..Default::default() };
    Request::new(rpc::RenameVolume, message)
}

pub fn resize_request(name: &str, size: u64) -> Request {
    Request::new(rpc::ResizeVolume, v1::ResizeVolumeRequest { name: name.into(), size, ..Default::default() })
}

pub fn grow_request(name: &str, by: u64) -> Request {
    let message =
        v1::ResizeVolumeRequest { name: name.into(), size: by, relative: true, ..Default::default() };
    Request::new(rpc::ResizeVolume, message)
}

pub fn shrink_request(name: &str, size: u64, discard: bool) -> Request {
    let message =
        v1::ResizeVolumeRequest { name: name.into(), size, shrink: true, discard, ..Default::default() };
    Request::new(rpc::ResizeVolume, message)
}

pub fn copies_request(name: &str, copies: u8) -> Request {
    let message =
        v1::SetVolumeRequest { name: name.into(), copies: Some(copies.into()), ..Default::default() };
    Request::new(rpc::SetVolume, message)
}

pub fn min_in_sync_request(name: &str, minimum: u32) -> Request {
    let message =
        v1::SetVolumeRequest { name: name.into(), min_in_sync: Some(minimum), ..Default::default() };
    Request::new(rpc::SetVolume, message)
}

pub fn configure_request(name: &str, pairs: &str) -> Request {
    let message =
        v1::SetVolumeRequest { name: name.into(), config: config_with(pairs), ..Default::default() };
    Request::new(rpc::SetVolume, message)
}

pub fn flatten_request(name: &str) -> Request {
    Request::new(rpc::FlattenVolume, v1::FlattenVolumeRequest { name: name.into(), ..Default::default() })
}

/// Permits node `to` to take the volume over by force.
pub fn takeover_request(name: &str, to: &str) -> Request {
    let message = v1::MigrateVolumeRequest {
        name: name.into(),
        to: to.into(),
        force: "test".into(),
        ..Default::default()
    };
    Request::new(rpc::MigrateVolume, message)
}

pub fn accept_loss_request(name: &str) -> Request {
    let message = v1::AcceptLossRequest { name: name.into(), reason: "burnt".into(), ..Default::default() };
    Request::new(rpc::AcceptLoss, message)
}

/// Rolls a volume back without a safety snapshot.
pub fn rollback_request(volume: &str, snapshot: &str) -> Request {
    let name = Some(snapshot_name(volume, snapshot));
    let message = v1::RollbackVolumeRequest { name, no_safety_snapshot: true, ..Default::default() };
    Request::new(rpc::RollbackVolume, message)
}

/// Takes a safety snapshot, and then rolls the volume back.
pub fn safe_rollback_request(volume: &str, snapshot: &str) -> Request {
    let name = Some(snapshot_name(volume, snapshot));
    Request::new(rpc::RollbackVolume, v1::RollbackVolumeRequest { name, ..Default::default() })
}

// Snapshots.

pub fn snapshot_request(volume: &str, snapshot: &str) -> Request {
    Request::new(rpc::CreateSnapshots, snapshot_message(volume, snapshot))
}

pub fn snapshot_message(volume: &str, snapshot: &str) -> v1::CreateSnapshotsRequest {
    v1::CreateSnapshotsRequest { names: vec![snapshot_name(volume, snapshot)], ..Default::default() }
}

pub fn snapshot_request_for(volume: &str, snapshot: &str, purpose: v1::SnapshotPurpose) -> Request {
    let message =
        v1::CreateSnapshotsRequest { purpose: purpose.into(), ..snapshot_message(volume, snapshot) };
    Request::new(rpc::CreateSnapshots, message)
}

/// Takes a snapshot with marks, as a backup daemon does.
pub fn marked_snapshot_request(volume: &str, snapshot: &str, marks: v1::Marks) -> Request {
    let message = v1::CreateSnapshotsRequest { marks: Some(marks), ..snapshot_message(volume, snapshot) };
    Request::new(rpc::CreateSnapshots, message)
}

pub fn delete_snapshot_request(volume: &str, snapshot: &str) -> Request {
    let name = Some(snapshot_name(volume, snapshot));
    Request::new(rpc::DeleteSnapshot, v1::DeleteSnapshotRequest { name, ..Default::default() })
}

pub fn rename_snapshot_request(volume: &str, snapshot: &str, to: &str) -> Request {
    let name = Some(snapshot_name(volume, snapshot));
    Request::new(rpc::RenameSnapshot, v1::RenameSnapshotRequest { name, to: to.into(), ..Default::default() })
}

pub fn quota_request(name: &str, snapshots: u32) -> Request {
    let message = v1::SetQuotaRequest { name: name.into(), snapshots: Some(snapshots), ..Default::default() };
    Request::new(rpc::SetQuota, message)
}

// Backups.

pub fn backup_request(volume: &str) -> Request {
    let message = v1::StartBackupRequest { volumes: vec![volume.into()], ..Default::default() };
    Request::new(rpc::StartBackup, message)
}

pub fn commit_request(commit: v1::BackupCommit) -> Request {
    let message = v1::CommitBackupRowsRequest { commit: Some(commit), ..Default::default() };
    Request::new(rpc::CommitBackupRows, message)
}

/// Writes a row, whatever its version.
pub fn row_request(name: &str, value: &impl SharedRow) -> Request {
    commit_request(v1::BackupCommit { put: vec![value.to_row(name)], ..Default::default() })
}

/// Holds a volume as a cold one, or releases it if there is no `ticket`.
pub fn hold_request(volume: VolumeId, ticket: Option<u64>) -> Request {
    let mut change = v1::HoldChange { volume: volume.0, ..Default::default() };
    if let Some(ticket) = ticket {
        change.set_kind(v1::HoldKind::Cold);
        change.reason = "cold".into();
        change.ticket = ticket;
    }
    commit_request(v1::BackupCommit { holds: vec![change], ..Default::default() })
}

// Hosts, jobs and settings.

pub fn drain_node_request(n: u32, drain: bool) -> Request {
    let node = format!("node-{n}");
    Request::new(rpc::DrainNode, v1::DrainNodeRequest { node, drain, ..Default::default() })
}

pub fn remove_node_request(node: &str) -> Request {
    Request::new(rpc::RemoveNode, v1::RemoveNodeRequest { node: node.into(), ..Default::default() })
}

pub fn drain_drive_request(drive: DriveId, drain: bool) -> Request {
    Request::new(rpc::DrainDrive, v1::DrainDriveRequest { drive: drive.0, drain, ..Default::default() })
}

pub fn media_request(drive: DriveId, media: v1::Media) -> Request {
    let message = v1::SetDriveMediaRequest { drive: drive.0, media: media.into(), ..Default::default() };
    Request::new(rpc::SetDriveMedia, message)
}

/// Creates a pool with one drive.
pub fn pool_request(pool: &str, drive: DriveId) -> Request {
    let message = v1::AssignDrivesRequest {
        pool: pool.into(),
        drives: vec![drive.0],
        create: true,
        ..Default::default()
    };
    Request::new(rpc::AssignDrives, message)
}

pub fn balance_request() -> Request {
    Request::new(rpc::Balance, Default::default())
}

pub fn cancel_request(job: JobId) -> Request {
    Request::new(rpc::CancelJob, v1::CancelJobRequest { id: job.0, ..Default::default() })
}

pub fn setting_request(key: &str, value: &str) -> Request {
    let message = v1::SetConfigRequest { key: key.into(), value: value.into(), ..Default::default() };
    Request::new(rpc::SetConfig, message)
}
