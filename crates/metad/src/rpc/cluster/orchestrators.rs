//! The calls for container orchestrators.

use super::non_empty;
use crate::driver::shutting_down;
use crate::rpc::RpcResult;
use crate::rpc::execute::ClusterRpc;
use api::v1::{self, Done};
use cluster::AdminRequest;
use cluster::features::publications::Action;
use tonic::Response;

pub async fn publish_volume(rpc: &ClusterRpc, args: v1::PublishVolumeRequest) -> RpcResult<Done> {
    let v1::PublishVolumeRequest { name, host, read_only, migratable, request_id } = args;
    let action = match migratable && !read_only {
        true => Action::PublishMigratable { host },
        false => Action::Publish { host, read_only },
    };
    rpc.perform(&request_id, AdminRequest::Provision { name, action }).await
}

pub async fn unpublish_volume(rpc: &ClusterRpc, args: v1::UnpublishVolumeRequest) -> RpcResult<Done> {
    let v1::UnpublishVolumeRequest { name, host, request_id, revision } = args;
    let action = Action::Unpublish { host: non_empty(host) }.at(revision.map(proto::LogIndex));
    rpc.perform(&request_id, AdminRequest::Provision { name, action }).await
}

pub async fn report_host(rpc: &ClusterRpc, args: v1::ReportHostRequest) -> RpcResult<Done> {
    rpc.perform(&[], AdminRequest::HostReport { host: args.host }).await
}

pub async fn fence_host(rpc: &ClusterRpc, args: v1::FenceHostRequest) -> RpcResult<Done> {
    let v1::FenceHostRequest { name, host, request_id } = args;
    rpc.perform(&request_id, AdminRequest::HostFence { name, host }).await
}

pub async fn claim_volume(rpc: &ClusterRpc, args: v1::ClaimVolumeRequest) -> RpcResult<Done> {
    let v1::ClaimVolumeRequest { name, host, mapping, ticket, resume, release, request_id, revision } = args;
    let action = if release {
        Action::Unclaim { mapping }
    } else {
        Action::Claim { host, mapping, ticket, resume }.at(revision.map(proto::LogIndex))
    };
    rpc.perform(&request_id, AdminRequest::Provision { name, action }).await
}

pub async fn retire_volume(rpc: &ClusterRpc, args: v1::RetireVolumeRequest) -> RpcResult<Done> {
    let v1::RetireVolumeRequest { name, request_id } = args;
    rpc.perform(&request_id, AdminRequest::Provision { name, action: Action::Retire }).await
}

pub async fn release_snapshot(rpc: &ClusterRpc, args: v1::ReleaseSnapshotRequest) -> RpcResult<Done> {
    let v1::ReleaseSnapshotRequest { volume, snapshot, request_id } = args;
    let action = Action::ReleaseSnapshot { name: snapshot };
    rpc.perform(&request_id, AdminRequest::Provision { name: volume, action }).await
}

pub async fn describe_storage(rpc: &ClusterRpc, _: v1::DescribeStorageRequest) -> RpcResult<v1::Storage> {
    let nodes = rpc.ask(AdminRequest::NodeList).await?;
    let full_percent = rpc.driver.read(|state| state.settings().full_percent).await.map_err(shutting_down)?;
    Ok(Response::new(rpc.nbd_addresses.describe(nodes, full_percent)))
}
