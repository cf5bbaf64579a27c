//! The Node service. The work is blocking, and `host.rs` has it.

mod file_system;
mod health;
mod host;
mod mounts;
mod program;
mod share;

pub use host::Host;

use crate::calls::{Calls, Lock, service};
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

service! {
    impl node_server::Node for Node;

    calls {
        node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse:
            Host::stage, |request| Lock::Volume(request.volume_id.clone());
        node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse:
            Host::unstage, |request| Lock::Volume(request.volume_id.clone());
        node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse:
            Host::publish, |request| Lock::Volume(request.volume_id.clone());
        node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse:
            |_, request| host::unpublish(request), |request| Lock::Volume(request.volume_id.clone());
        node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse:
            Host::expand, |request| Lock::Volume(request.volume_id.clone());
        node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse:
            Host::statistics, |_| Lock::None;
        node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse:
            |host, _| host.info(), |_| Lock::None;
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
            rpc::Type::VolumeCondition,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let capabilities = kinds
            .map(|kind| v1::NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })) });
        Ok(Response::new(v1::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }
}
