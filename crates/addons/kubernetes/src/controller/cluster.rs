//! The requests to metad, with their errors translated to the status codes of CSI.

use super::parameters::Properties;
use crate::{Result, names};
use client::control::{Control, ControlError, Rpc, request_id};
use errors::ErrorCode;
use grpc::v1 as meta;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Code, Status};

/// The longest time for which metad holds a `WaitVolume` request.
const WAIT_MS: u32 = 1000;

/// Translates an error of metad.
fn status(error: ControlError) -> Status {
    let ControlError::Refused(detail) = error else { return Status::unavailable(error.to_string()) };
    let code = match detail.error_code() {
        ErrorCode::NOT_FOUND => Code::NotFound,
        ErrorCode::NAME_IN_USE => Code::AlreadyExists,
        ErrorCode::INVALID_NAME
        | ErrorCode::INVALID_COPIES
        | ErrorCode::INVALID_MIN_IN_SYNC
        | ErrorCode::INVALID_GROUP
        | ErrorCode::INVALID_LABEL
        | ErrorCode::UNKNOWN_PROPERTY
        | ErrorCode::INVALID_PROPERTY
        | ErrorCode::FIXED_PROPERTY => Code::InvalidArgument,
        ErrorCode::INVALID_SIZE | ErrorCode::CLONE_TOO_SMALL | ErrorCode::VOLUME_TOO_LARGE => {
            Code::OutOfRange
        }
        ErrorCode::TOO_FEW_NODES
        | ErrorCode::TOO_MANY_SNAPSHOTS
        | ErrorCode::SNAPSHOT_QUOTA
        | ErrorCode::PROJECT_QUOTA
        | ErrorCode::OVERCOMMITTED
        | ErrorCode::SNAPSHOT_LIMIT => Code::ResourceExhausted,
        // These pass within seconds.
        ErrorCode::VOLUME_NOT_READY
        | ErrorCode::VOLUME_CHANGED
        | ErrorCode::RECORD_CHANGED
        | ErrorCode::PLACEMENT_OUTDATED
        | ErrorCode::SNAPSHOT_BUSY
        | ErrorCode::SNAPSHOT_ABORTED
        | ErrorCode::GROUP_NOT_READY
        | ErrorCode::SNAPSHOT_NOT_READY
        | ErrorCode::SNAPSHOT_CHANGED => Code::Aborted,
        ErrorCode::NO_CLUSTER | ErrorCode::VOLUME_FROZEN => Code::Unavailable,
        ErrorCode::CERTIFICATE_REQUIRED | ErrorCode::CERTIFICATE_REVOKED => Code::Unauthenticated,
        ErrorCode::FORBIDDEN => Code::PermissionDenied,
        _ => Code::FailedPrecondition,
    };
    let parts = [&detail.message, &detail.cause, &detail.fix].map(String::as_str);
    let text: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    Status::new(code, format!("E{}: {}", detail.code, text.join("; ")))
}

/// Makes the handler start again if `result` has this code, which shows that what the handler has read is outdated.
pub fn retry_on<T>(code: Code, result: Result<T>) -> Result<T> {
    result.map_err(|error| if error.code() == code { Status::aborted(error.message()) } else { error })
}

/// Turns NOT_FOUND into `None`.
pub fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[derive(Clone)]
pub struct Cluster(pub Arc<Control>);

impl Cluster {
    pub async fn nodes(&self) -> Result<Vec<meta::StorageNode>> {
        Ok(self.0.call(meta::DescribeStorageRequest {}, Rpc::describe_storage).await.map_err(status)?.nodes)
    }

    /// Returns the bytes that can be written to new volumes of one kind.
    pub async fn available(&self, request: meta::ShowCapacityRequest) -> Result<u64> {
        Ok(self.0.call(request, Rpc::show_capacity).await.map_err(status)?.available)
    }

    /// Lists the volumes, including retired ones.
    pub async fn volumes(&self) -> Result<Vec<meta::VolumeSummary>> {
        Ok(self.0.call(meta::ListVolumesRequest {}, Rpc::list_volumes).await.map_err(status)?.volumes)
    }

    /// Returns a volume, even a retired one.
    pub async fn any_volume(&self, name: &str) -> Result<Option<meta::Volume>> {
        if !names::is_volume(name) {
            return Ok(None);
        }
        let request = meta::ShowVolumeRequest { name: name.into(), ..Default::default() };
        let detail = found(self.0.call(request, Rpc::show_volume).await.map_err(status))?;
        Ok(detail.and_then(|detail| detail.volume))
    }

    /// Returns a volume that is not retired, or NOT_FOUND.
    pub async fn volume(&self, name: &str) -> Result<meta::Volume> {
        self.any_volume(name).await?.filter(|volume| volume.retired_name.is_empty()).ok_or_else(|| {
            Status::not_found(format!("volume {name} does not exist, or is not granted to the driver's user"))
        })
    }

    /// Waits briefly for a state of `WaitVolume`, and returns whether the volume has reached it.
    pub async fn wait(&self, name: &str, state: meta::WaitFor) -> Result<bool> {
        let request = meta::WaitVolumeRequest { name: name.into(), state: state.into(), timeout_ms: WAIT_MS };
        Ok(self.0.call(request, Rpc::wait_volume).await.map_err(status)?.reached)
    }

    /// Returns a volume once it has been created or grown, and ABORTED until then.
    pub async fn ready_volume(&self, name: &str) -> Result<meta::Volume> {
        if !self.wait(name, meta::WaitFor::Ready).await? {
            let message =
                format!("volume {name} is not ready yet; `blockctl volume show {name}` gives the reason");
            return Err(Status::aborted(message));
        }
        self.volume(name).await
    }

    pub async fn create(&self, request: meta::CreateVolumeRequest) -> Result<()> {
        self.0.call(request, Rpc::create_volume).await.map(drop).map_err(status)
    }

    pub async fn create_clone(&self, request: meta::CloneVolumeRequest) -> Result<()> {
        self.0.call(request, Rpc::clone_volume).await.map(drop).map_err(status)
    }

    pub async fn grow(&self, name: &str, size: u64) -> Result<()> {
        let request = meta::ResizeVolumeRequest {
            name: name.into(),
            size,
            request_id: request_id(),
            ..Default::default()
        };
        self.0.call(request, Rpc::resize_volume).await.map(drop).map_err(status)
    }

    pub async fn configure(&self, name: &str, properties: Properties) -> Result<()> {
        let config = Some(meta::VolumeConfig { properties, ..Default::default() });
        let request = meta::SetVolumeRequest {
            name: name.into(),
            config,
            request_id: request_id(),
            ..Default::default()
        };
        self.0.call(request, Rpc::set_volume).await.map(drop).map_err(status)
    }

    /// Starts to recall a volume from the cold tier, unless that has begun or ended.
    pub async fn start_recall(&self, name: &str) -> Result<()> {
        let request =
            meta::RecallVolumeRequest { name: name.into(), request_id: request_id(), ..Default::default() };
        match self.0.call(request, Rpc::recall_volume).await {
            Err(error) if error.is(ErrorCode::NOT_COLD) => Ok(()),
            result => retry_on(Code::NotFound, result.map(drop).map_err(status)),
        }
    }

    pub async fn retire(&self, name: &str) -> Result<()> {
        let request = meta::RetireVolumeRequest { name: name.into(), request_id: request_id() };
        self.0.call(request, Rpc::retire_volume).await.map(drop).map_err(status)
    }

    pub async fn publish(&self, name: &str, host: &str, read_only: bool, migratable: bool) -> Result<()> {
        let request = meta::PublishVolumeRequest {
            name: name.into(),
            host: host.into(),
            read_only,
            migratable,
            request_id: request_id(),
        };
        self.0.call(request, Rpc::publish_volume).await.map(drop).map_err(status)
    }

    pub async fn unpublish(&self, name: &str, host: &str, revision: u64) -> Result<()> {
        let request = meta::UnpublishVolumeRequest {
            name: name.into(),
            host: host.into(),
            revision: Some(revision),
            request_id: request_id(),
        };
        self.0.call(request, Rpc::unpublish_volume).await.map(drop).map_err(status)
    }

    pub async fn shares(&self) -> Result<meta::Shares> {
        self.0.call(meta::ListSharesRequest {}, Rpc::list_shares).await.map_err(status)
    }

    pub async fn share(&self, name: &str) -> Result<meta::Share> {
        self.0.call(meta::ShowShareRequest { name: name.into() }, Rpc::show_share).await.map_err(status)
    }

    pub async fn create_share(&self, name: &str) -> Result<()> {
        let request =
            meta::CreateShareRequest { name: name.into(), request_id: request_id(), ..Default::default() };
        self.0.call(request, Rpc::create_share).await.map(drop).map_err(status)
    }

    /// Returns ALREADY_EXISTS if the host has the share in the other mode.
    pub async fn attach_share(&self, name: &str, host: &str, read_only: bool) -> Result<()> {
        let request = meta::AttachShareRequest {
            name: name.into(),
            host: host.into(),
            read_only,
            request_id: request_id(),
        };
        match self.0.call(request, Rpc::attach_share).await {
            Err(ControlError::Refused(detail)) if detail.error_code() == ErrorCode::PUBLISHED => {
                Err(Status::already_exists(detail.message.clone()))
            }
            result => result.map(drop).map_err(status),
        }
    }

    /// Detaches a share from a host, or from all hosts if `host` is empty.
    pub async fn detach_share(&self, name: &str, host: &str) -> Result<()> {
        let request =
            meta::DetachShareRequest { name: name.into(), host: host.into(), request_id: request_id() };
        self.0.call(request, Rpc::detach_share).await.map(drop).map_err(status)
    }

    /// Lists the snapshots of a volume, or of all volumes if `volume` is empty.
    pub async fn snapshots(&self, volume: &str) -> Result<Vec<meta::Snapshot>> {
        let request = meta::ListSnapshotsRequest { volume: volume.into(), include_cold: true };
        Ok(self.0.call(request, Rpc::list_snapshots).await.map_err(status)?.snapshots)
    }

    /// Creates the snapshot `name` of all `volumes` at the same instant.
    pub async fn create_snapshots(
        &self,
        volumes: &[String],
        name: &str,
        purpose: meta::SnapshotPurpose,
        labels: BTreeMap<String, String>,
    ) -> Result<Vec<meta::Snapshot>> {
        let full_name =
            |volume: &String| meta::SnapshotName { volume: volume.clone(), snapshot: name.into() };
        let names = volumes.iter().map(full_name).collect();
        let request = meta::CreateSnapshotsRequest {
            names,
            labels,
            purpose: purpose.into(),
            request_id: request_id(),
            ..Default::default()
        };
        let result = self.0.call(request, Rpc::create_snapshots).await.map_err(status);
        // The request of a driver that was killed can still take effect.
        Ok(retry_on(Code::AlreadyExists, result)?.snapshots)
    }

    pub async fn release_snapshot(&self, volume: &str, snapshot: &str) -> Result<()> {
        let volume = volume.into();
        let snapshot = snapshot.into();
        let request = meta::ReleaseSnapshotRequest { volume, snapshot, request_id: request_id() };
        let result = self.0.call(request, Rpc::release_snapshot).await.map(drop).map_err(status);
        // The snapshot may still exist, because retiring its volume changes its full name.
        retry_on(Code::NotFound, result)
    }
}
