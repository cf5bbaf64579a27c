//! The Node service. The work is blocking, and `host.rs` has it.

mod file_system;
mod host;
mod mounts;
mod program;

pub use host::Host;

use crate::calls::{Calls, Lock};
use crate::{Result, v1};
use std::sync::Arc;
use tonic::{Request, Response};

pub struct Node {
    pub calls: Arc<Calls>,
    pub host: Arc<Host>,
}

impl Node {
    async fn run<R: Send + 'static, T: Send + 'static>(
        &self,
        method: &'static str,
        lock: Lock,
        request: Request<R>,
        handler: fn(&Host, &R) -> Result<T>,
    ) -> Result<Response<T>> {
        let request = request.into_inner();
        self.calls.run(method, lock, self.host.clone().blocking(move |host| handler(host, &request))).await
    }
}

#[tonic::async_trait]
impl v1::node_server::Node for Node {
    async fn node_stage_volume(
        &self,
        request: Request<v1::NodeStageVolumeRequest>,
    ) -> Result<Response<v1::NodeStageVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("NodeStageVolume", lock, request, Host::stage).await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<v1::NodeUnstageVolumeRequest>,
    ) -> Result<Response<v1::NodeUnstageVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("NodeUnstageVolume", lock, request, Host::unstage).await
    }

    async fn node_publish_volume(
        &self,
        request: Request<v1::NodePublishVolumeRequest>,
    ) -> Result<Response<v1::NodePublishVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("NodePublishVolume", lock, request, Host::publish).await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<v1::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<v1::NodeUnpublishVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("NodeUnpublishVolume", lock, request, |_, request| host::unpublish(request)).await
    }

    async fn node_expand_volume(
        &self,
        request: Request<v1::NodeExpandVolumeRequest>,
    ) -> Result<Response<v1::NodeExpandVolumeResponse>> {
        let lock = Lock::Volume(request.get_ref().volume_id.clone());
        self.run("NodeExpandVolume", lock, request, Host::expand).await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<v1::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<v1::NodeGetVolumeStatsResponse>> {
        self.run("NodeGetVolumeStats", Lock::None, request, Host::statistics).await
    }

    async fn node_get_info(
        &self,
        request: Request<v1::NodeGetInfoRequest>,
    ) -> Result<Response<v1::NodeGetInfoResponse>> {
        self.run("NodeGetInfo", Lock::None, request, |host, _| host.info()).await
    }

    async fn node_get_capabilities(
        &self,
        _: Request<v1::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<v1::NodeGetCapabilitiesResponse>> {
        use v1::node_service_capability::{Rpc, Type, rpc};
        // Without VOLUME_MOUNT_GROUP, the kubelet applies a pod's fsGroup itself.
        let kinds = [
            rpc::Type::StageUnstageVolume,
            rpc::Type::GetVolumeStats,
            rpc::Type::ExpandVolume,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let capabilities = kinds
            .map(|kind| v1::NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })) });
        Ok(Response::new(v1::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }
}
