//! The Controller and GroupController services.
//!
//! A handler returns ABORTED if it has lost a race or must wait for the cluster. All handlers are idempotent, so
//! [`Controller::run`] then starts it again from its beginning.

mod cluster;
mod page;
mod parameters;
mod publications;
mod snapshots;
mod volumes;

use crate::calls::{Calls, Lock};
use crate::{Result, credential, names, v1};
use cluster::Cluster;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tonic::{Code, Request, Response, Status};

/// How long a handler is restarted before the caller gets its error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(25);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(1);

pub struct Controller {
    calls: Arc<Calls>,
    credential: PathBuf,
    connection: Mutex<Option<(credential::Version, Cluster)>>,
}

impl Controller {
    pub fn new(calls: Arc<Calls>, credential: PathBuf) -> Controller {
        Controller { calls, credential, connection: Mutex::default() }
    }

    /// Returns a client that uses the current credential.
    pub fn cluster(&self) -> Result<Cluster> {
        let version = credential::Version::read(&self.credential);
        let mut connection = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, cluster)) = connection.as_ref().filter(|(known, _)| *known == version) {
            return Ok(cluster.clone());
        }
        let control =
            credential::load(&self.credential).map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(connection.insert((version, Cluster::new(control))).1.clone())
    }

    async fn run<R, T, F>(
        &self,
        method: &'static str,
        lock: Lock,
        request: Request<R>,
        handler: fn(Cluster, R) -> F,
    ) -> Result<Response<T>>
    where
        R: Clone + Send + 'static,
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (cluster, request) = (self.cluster(), request.into_inner());
        let work = async move {
            let (cluster, start, mut interval) = (cluster?, Instant::now(), RETRY_INTERVAL_MIN);
            loop {
                match handler(cluster.clone(), request.clone()).await {
                    Err(error) if error.code() == Code::Aborted && start.elapsed() < RETRY_TIMEOUT => {
                        tracing::debug!(method, cause = error.message(), "retrying");
                    }
                    result => return result,
                }
                tokio::time::sleep(interval).await;
                interval = RETRY_INTERVAL_MAX.min(interval * 2);
            }
        };
        self.calls.run(method, lock, work).await
    }
}

#[tonic::async_trait]
impl v1::controller_server::Controller for Controller {
    async fn create_volume(
        &self,
        request: Request<v1::CreateVolumeRequest>,
    ) -> Result<Response<v1::CreateVolumeResponse>> {
        let v1::CreateVolumeRequest { name, parameters, .. } = request.get_ref();
        let lock = Lock::Volume(names::volume(parameters.get(names::PROJECT_KEY), name));
        self.run("CreateVolume", lock, request, volumes::create).await
    }

    async fn delete_volume(
        &self,
        request: Request<v1::DeleteVolumeRequest>,
    ) -> Result<Response<v1::DeleteVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("DeleteVolume", lock, request, volumes::delete).await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<v1::ControllerExpandVolumeRequest>,
    ) -> Result<Response<v1::ControllerExpandVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("ControllerExpandVolume", lock, request, volumes::expand).await
    }

    async fn controller_modify_volume(
        &self,
        request: Request<v1::ControllerModifyVolumeRequest>,
    ) -> Result<Response<v1::ControllerModifyVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("ControllerModifyVolume", lock, request, volumes::modify).await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<v1::ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<v1::ValidateVolumeCapabilitiesResponse>> {
        self.run("ValidateVolumeCapabilities", Lock::None, request, volumes::validate).await
    }

    async fn get_capacity(
        &self,
        request: Request<v1::GetCapacityRequest>,
    ) -> Result<Response<v1::GetCapacityResponse>> {
        self.run("GetCapacity", Lock::None, request, volumes::capacity).await
    }

    async fn controller_publish_volume(
        &self,
        request: Request<v1::ControllerPublishVolumeRequest>,
    ) -> Result<Response<v1::ControllerPublishVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("ControllerPublishVolume", lock, request, publications::publish).await
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<v1::ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<v1::ControllerUnpublishVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("ControllerUnpublishVolume", lock, request, publications::unpublish).await
    }

    async fn create_snapshot(
        &self,
        request: Request<v1::CreateSnapshotRequest>,
    ) -> Result<Response<v1::CreateSnapshotResponse>> {
        let lock = Lock::Snapshot(names::object(&request.get_ref().name));
        self.run("CreateSnapshot", lock, request, snapshots::create).await
    }

    async fn delete_snapshot(
        &self,
        request: Request<v1::DeleteSnapshotRequest>,
    ) -> Result<Response<v1::DeleteSnapshotResponse>> {
        let lock = Lock::Snapshot(request.get_ref().snapshot_id.clone());
        self.run("DeleteSnapshot", lock, request, snapshots::delete).await
    }

    async fn list_volumes(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Result<Response<v1::ListVolumesResponse>> {
        // For a list, ABORTED means that the token is invalid, and a retry would not help.
        let cluster = self.cluster()?;
        self.calls.run("ListVolumes", Lock::None, volumes::list(cluster, request.into_inner())).await
    }

    async fn list_snapshots(
        &self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Result<Response<v1::ListSnapshotsResponse>> {
        let cluster = self.cluster()?;
        self.calls.run("ListSnapshots", Lock::None, snapshots::list(cluster, request.into_inner())).await
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<v1::ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<v1::ControllerGetCapabilitiesResponse>> {
        use v1::controller_service_capability::{Rpc, Type, rpc};
        let kinds = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::PublishUnpublishVolume,
            rpc::Type::ListVolumes,
            rpc::Type::GetCapacity,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
            rpc::Type::CloneVolume,
            rpc::Type::PublishReadonly,
            rpc::Type::ExpandVolume,
            rpc::Type::ListVolumesPublishedNodes,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::ModifyVolume,
        ];
        let capabilities = kinds.map(|kind| v1::ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })),
        });
        Ok(Response::new(v1::ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }
}

#[tonic::async_trait]
impl v1::group_controller_server::GroupController for Controller {
    async fn create_volume_group_snapshot(
        &self,
        request: Request<v1::CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<v1::CreateVolumeGroupSnapshotResponse>> {
        let lock = Lock::Snapshot(names::group(&request.get_ref().name));
        self.run("CreateVolumeGroupSnapshot", lock, request, snapshots::create_group).await
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<v1::DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<v1::DeleteVolumeGroupSnapshotResponse>> {
        let lock = Lock::Snapshot(request.get_ref().group_snapshot_id.clone());
        self.run("DeleteVolumeGroupSnapshot", lock, request, snapshots::delete_group).await
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<v1::GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<v1::GetVolumeGroupSnapshotResponse>> {
        self.run("GetVolumeGroupSnapshot", Lock::None, request, snapshots::get_group).await
    }

    async fn group_controller_get_capabilities(
        &self,
        _: Request<v1::GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<v1::GroupControllerGetCapabilitiesResponse>> {
        use v1::group_controller_service_capability::{Rpc, Type, rpc};
        let rpc = Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() };
        let capabilities = vec![v1::GroupControllerServiceCapability { r#type: Some(Type::Rpc(rpc)) }];
        Ok(Response::new(v1::GroupControllerGetCapabilitiesResponse { capabilities }))
    }
}
