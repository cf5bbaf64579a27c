//! The calls for snapshots, their policies, clones and rewind.

use super::non_empty;
use crate::driver::shutting_down;
use crate::rpc::convert::{self, refused, unexpected};
use crate::rpc::execute::{ClusterRpc, Content};
use crate::rpc::{RpcResult, snapshots};
use api::v1::{self, Done};
use cluster::features::snapshots::rows::Quota;
use cluster::{AdminRequest, AdminResponse};
use tonic::{Response, Status};

pub async fn await_freeze(rpc: &ClusterRpc, args: v1::AwaitFreezeRequest) -> RpcResult<v1::FreezeOrder> {
    // Every device repeats this call, so it must not cost a Raft round trip. A deposed leader can mark no snapshot.
    rpc.leadership.check()?;
    let request = AdminRequest::AwaitFreeze(args);
    let response = rpc.driver.handle_admin_request(crate::rpc::dry_run::current(), None, request).await;
    match response.map_err(shutting_down)? {
        Some(Ok(AdminResponse::Encoded(order))) => {
            let order = <v1::FreezeOrder as prost::Message>::decode(order.as_slice());
            order.map(Response::new).map_err(|error| Status::internal(error.to_string()))
        }
        Some(Ok(AdminResponse::DryRunPassed)) => Err(api::dry_run::passed()),
        Some(Ok(other)) => Err(unexpected(&other)),
        Some(Err(refusal)) => Err(refused(&refusal)),
        None => Err(api::error::not_leader(None)),
    }
}

pub async fn create_snapshots(
    rpc: &ClusterRpc,
    args: v1::CreateSnapshotsRequest,
) -> RpcResult<v1::Snapshots> {
    let id = args.request_id.clone();
    let snapshots = Content::of(rpc.execute(&id, snapshots::create(args)?).await?)?;
    Ok(Response::new(v1::Snapshots { snapshots }))
}

pub async fn list_snapshots(rpc: &ClusterRpc, args: v1::ListSnapshotsRequest) -> RpcResult<v1::Snapshots> {
    let v1::ListSnapshotsRequest { volume, include_cold } = args;
    let list = AdminRequest::SnapshotList { volume: non_empty(volume), include_cold };
    Ok(Response::new(v1::Snapshots { snapshots: rpc.ask(list).await? }))
}

pub async fn show_snapshot(rpc: &ClusterRpc, args: v1::ShowSnapshotRequest) -> RpcResult<v1::Snapshot> {
    rpc.ask_one(AdminRequest::SnapshotShow { name: snapshots::name(args.name)? }).await
}

pub async fn rename_snapshot(rpc: &ClusterRpc, args: v1::RenameSnapshotRequest) -> RpcResult<Done> {
    let name = snapshots::name(args.name)?;
    rpc.perform(&args.request_id, AdminRequest::SnapshotRename { name, to: args.to }).await
}

pub async fn delete_snapshot(rpc: &ClusterRpc, args: v1::DeleteSnapshotRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::SnapshotDelete { name: snapshots::name(args.name)? }).await
}

pub async fn protect_snapshot(rpc: &ClusterRpc, args: v1::ProtectSnapshotRequest) -> RpcResult<Done> {
    let force = non_empty(args.force);
    let name = snapshots::name(args.name)?;
    rpc.perform(&args.request_id, AdminRequest::SnapshotProtect { name, until_ms: args.until_ms, force })
        .await
}

pub async fn label_snapshot(rpc: &ClusterRpc, args: v1::LabelSnapshotRequest) -> RpcResult<Done> {
    let set = convert::stored_labels(args.set, args.marks.as_ref())?;
    let remove = convert::stored_keys(&args.remove, args.unmark.as_ref())?;
    let name = snapshots::name(args.name)?;
    rpc.perform(&args.request_id, AdminRequest::SnapshotLabel { name, set, remove }).await
}

pub async fn clone_volume(rpc: &ClusterRpc, args: v1::CloneVolumeRequest) -> RpcResult<v1::VolumeCreated> {
    let id = args.request_id.clone();
    let op = snapshots::clone(args)?;
    rpc.create(&id, op).await
}

pub async fn rollback_volume(rpc: &ClusterRpc, args: v1::RollbackVolumeRequest) -> RpcResult<Done> {
    let id = snapshots::implicit_snapshot_id(&args.request_id)?;
    let op = AdminRequest::VolumeRollback {
        name: snapshots::name(args.name)?,
        safety: (!args.no_safety_snapshot).then_some(id),
    };
    rpc.perform(&args.request_id, op).await
}

pub async fn rewind_volumes(rpc: &ClusterRpc, args: v1::RewindVolumesRequest) -> RpcResult<Done> {
    let v1::RewindVolumesRequest { names, minute_ms, check_only, request_id } = args;
    if check_only {
        return rpc.perform(&[], AdminRequest::RewindCheck { names, minute_ms }).await;
    }
    let id = snapshots::implicit_snapshot_id(&request_id)?;
    rpc.perform(&request_id, AdminRequest::VolumeRewind { names, minute_ms, id }).await
}

pub async fn create_policy(rpc: &ClusterRpc, args: v1::CreatePolicyRequest) -> RpcResult<Done> {
    let v1::CreatePolicyRequest { name, schedules, jitter_ms, retention, request_id } = args;
    let retention = retention.unwrap_or_default().into();
    rpc.perform(&request_id, AdminRequest::PolicyCreate { name, schedules, jitter_ms, retention }).await
}

pub async fn list_policies(rpc: &ClusterRpc, args: v1::ListPoliciesRequest) -> RpcResult<v1::Policies> {
    let name = non_empty(args.name);
    Ok(Response::new(v1::Policies { policies: rpc.ask(AdminRequest::PolicyList { name }).await? }))
}

pub async fn delete_policy(rpc: &ClusterRpc, args: v1::DeletePolicyRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::PolicyDelete { name: args.name }).await
}

pub async fn attach_policy(rpc: &ClusterRpc, args: v1::AttachPolicyRequest) -> RpcResult<Done> {
    let v1::AttachPolicyRequest { name, volume, detach, request_id } = args;
    let op = match detach {
        true => AdminRequest::PolicyDetach { name, volume },
        false => AdminRequest::PolicyAttach { name, volume },
    };
    rpc.perform(&request_id, op).await
}

pub async fn set_quota(rpc: &ClusterRpc, args: v1::SetQuotaRequest) -> RpcResult<Done> {
    let v1::SetQuotaRequest { name, snapshots, manual_only, request_id } = args;
    let quota = snapshots.map(|max| Quota { max, manual_only });
    rpc.perform(&request_id, AdminRequest::VolumeQuota { name, quota }).await
}
