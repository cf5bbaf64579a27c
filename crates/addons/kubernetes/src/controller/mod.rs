//! The Controller, GroupController and SnapshotMetadata services.
//!
//! A handler returns ABORTED if it has lost a race or must wait for the cluster. All handlers are idempotent, so
//! [`Controller::run`] then starts it again from its beginning.

mod cluster;
mod cold;
mod labels;
mod metadata;
mod page;
mod parameters;
mod publications;
mod shares;
mod snapshots;
mod volumes;

use crate::calls::{Calls, Lock, service};
use crate::failover::Kubernetes;
use crate::{Result, credential, names, v1};
use backon::{ExponentialBuilder, Retryable};
use cluster::Cluster;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tonic::{Code, Request, Response, Status};

/// How long a handler is restarted before the caller gets its error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(25))
    .with_max_delay(Duration::from_secs(1))
    .without_max_times();

pub struct Controller {
    calls: Arc<Calls>,
    credential: PathBuf,
    connection: Mutex<Option<(credential::Version, Cluster)>>,
    /// `None` outside Kubernetes.
    kubernetes: Option<Arc<Kubernetes>>,
}

impl Controller {
    pub fn new(calls: Arc<Calls>, credential: PathBuf, kubernetes: Option<Kubernetes>) -> Controller {
        Controller { calls, credential, connection: Mutex::default(), kubernetes: kubernetes.map(Arc::new) }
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
        Ok(connection.insert((version, Cluster(Arc::new(control)))).1.clone())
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
        let cluster = self.cluster();
        let request = request.into_inner();
        let work = async move {
            let cluster = cluster?;
            let start = Instant::now();
            (move || handler(cluster.clone(), request.clone()))
                .retry(BACKOFF)
                .when(|error| error.code() == Code::Aborted && start.elapsed() < RETRY_TIMEOUT)
                .notify(|error, _| tracing::debug!(method, cause = error.message(), "retrying"))
                .await
        };
        self.calls.run(method, lock, work).await
    }
}

service! {
    impl controller_server::Controller for Controller;

    calls {
        delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse:
            volumes::delete, |request| Lock::Volume(request.volume_id.clone());
        controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse:
            volumes::expand, |request| Lock::Volume(request.volume_id.clone());
        controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse:
            volumes::modify, |request| Lock::Volume(request.volume_id.clone());
        validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse:
            volumes::validate, |_| Lock::None;
        get_capacity(GetCapacityRequest) -> GetCapacityResponse:
            volumes::capacity, |_| Lock::None;
        controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse:
            publications::publish, |request| Lock::Volume(request.volume_id.clone());
        controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse:
            publications::unpublish, |request| Lock::Volume(request.volume_id.clone());
        create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse:
            snapshots::create, |request| Lock::Snapshot(names::object(&request.name));
        delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse:
            snapshots::delete, |request| Lock::Snapshot(request.snapshot_id.clone());
    }

    async fn create_volume(
        &self,
        request: Request<v1::CreateVolumeRequest>,
    ) -> Result<Response<v1::CreateVolumeResponse>> {
        let request = request.into_inner();
        let lock = Lock::Volume(names::volume(request.parameters.get(names::PROJECT_KEY), &request.name));
        self.run("CreateVolume", lock, Request::new((request, self.kubernetes.clone())), volumes::create).await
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
            rpc::Type::VolumeCondition,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::ModifyVolume,
        ];
        let capabilities = kinds.map(|kind| v1::ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })),
        });
        Ok(Response::new(v1::ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }
}

service! {
    impl group_controller_server::GroupController for Controller;

    calls {
        create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest) -> CreateVolumeGroupSnapshotResponse:
            snapshots::create_group, |request| Lock::Snapshot(names::group(&request.name));
        delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest) -> DeleteVolumeGroupSnapshotResponse:
            snapshots::delete_group, |request| Lock::Snapshot(request.group_snapshot_id.clone());
        get_volume_group_snapshot(GetVolumeGroupSnapshotRequest) -> GetVolumeGroupSnapshotResponse:
            snapshots::get_group, |_| Lock::None;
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
