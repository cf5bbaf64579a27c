//! The Identity service and the health check.

use crate::controller::Controller;
use crate::node::Host;
use crate::v1::plugin_capability::{self, Service, VolumeExpansion, service, volume_expansion};
use crate::{Result, names, v1};
use std::sync::Arc;
use tonic::{Request, Response};

/// The part of the driver that this process runs.
#[derive(Clone)]
pub enum Role {
    Controller(Arc<Controller>),
    Node(Arc<Host>),
}

impl Role {
    /// Checks what this process needs on its own host. The cluster is left out, because Kubernetes restarts a container
    /// that fails the check, and that would not bring the cluster back.
    pub async fn check(&self) -> Result<()> {
        match self {
            Role::Controller(controller) => controller.cluster().map(drop),
            Role::Node(host) => host.clone().blocking(|host| host.storage_node().map(drop)).await,
        }
    }
}

#[tonic::async_trait]
impl v1::identity_server::Identity for Role {
    async fn get_plugin_info(
        &self,
        _: Request<v1::GetPluginInfoRequest>,
    ) -> Result<Response<v1::GetPluginInfoResponse>> {
        let vendor_version = env!("CARGO_PKG_VERSION").into();
        Ok(Response::new(v1::GetPluginInfoResponse { name: names::DRIVER.into(), vendor_version }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<v1::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<v1::GetPluginCapabilitiesResponse>> {
        // The specification requires the same response from both roles.
        let service = |kind: service::Type| plugin_capability::Type::Service(Service { r#type: kind.into() });
        let online = VolumeExpansion { r#type: volume_expansion::Type::Online.into() };
        let kinds = [
            service(service::Type::ControllerService),
            service(service::Type::GroupControllerService),
            service(service::Type::SnapshotMetadataService),
            service(service::Type::VolumeAccessibilityConstraints),
            plugin_capability::Type::VolumeExpansion(online),
        ];
        let capabilities = kinds.map(|kind| v1::PluginCapability { r#type: Some(kind) }).into();
        Ok(Response::new(v1::GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>> {
        // The sidecars wait for a driver that is not ready, but exit if this call fails.
        let check =
            self.check().await.inspect_err(|error| tracing::warn!(cause = error.message(), "not ready"));
        Ok(Response::new(v1::ProbeResponse { ready: Some(v1::BoolValue { value: check.is_ok() }) }))
    }
}
