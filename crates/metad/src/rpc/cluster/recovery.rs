//! The calls for recovery from lost metadata or lost replicas.

use super::non_empty;
use crate::rpc::RpcResult;
use crate::rpc::execute::ClusterRpc;
use api::v1::{self, Done};
use cluster::AdminRequest;
use proto::{BranchId, DriveId};
use tonic::Response;

pub async fn list_orphans(rpc: &ClusterRpc, _: v1::ListOrphansRequest) -> RpcResult<v1::OrphanList> {
    let drives = rpc.ask(AdminRequest::OrphanList).await?;
    Ok(Response::new(v1::OrphanList { drives, found: rpc.ask(AdminRequest::FoundList).await? }))
}

pub async fn adopt_volume(rpc: &ClusterRpc, args: v1::AdoptVolumeRequest) -> RpcResult<v1::VolumeCreated> {
    let op = AdminRequest::Adopt { branch: BranchId(args.branch), name: non_empty(args.name) };
    rpc.create(&args.request_id, op).await
}

pub async fn discard_found(rpc: &ClusterRpc, args: v1::DiscardFoundRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::Discard { branch: BranchId(args.branch) }).await
}

pub async fn lose_drive(rpc: &ClusterRpc, args: v1::LoseDriveRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::DriveLost { drive: DriveId(args.drive) }).await
}

pub async fn accept_loss(rpc: &ClusterRpc, args: v1::AcceptLossRequest) -> RpcResult<Done> {
    let op = AdminRequest::VolumeAcceptLoss { name: args.name, reason: args.reason };
    rpc.perform(&args.request_id, op).await
}

pub async fn plan_accept_stale(
    rpc: &ClusterRpc,
    args: v1::PlanAcceptStaleRequest,
) -> RpcResult<v1::StalePlan> {
    rpc.ask(AdminRequest::VolumeStalePlan { name: args.name }).await.map(Response::new)
}

pub async fn accept_stale(rpc: &ClusterRpc, args: v1::AcceptStaleRequest) -> RpcResult<Done> {
    let v1::AcceptStaleRequest { name, fingerprint, reason, request_id } = args;
    rpc.perform(&request_id, AdminRequest::VolumeAcceptStale { name, fingerprint, reason }).await
}
