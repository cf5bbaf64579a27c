//! The calls for volumes and the trash.

use super::non_empty;
use crate::driver::shutting_down;
use crate::features::access::revocation::Revoked;
use crate::rpc::RpcResult;
use crate::rpc::catalog::{self, chunk_shift, class, class_change};
use crate::rpc::convert::{self, request_id, unexpected};
use crate::rpc::execute::ClusterRpc;
use api::v1::{self, Done};
use cluster::core::calls::admin::ShrinkOptions;
use cluster::features::access::AccessOp;
use cluster::features::projects::CatalogRequest;
use cluster::{AdminRequest, AdminResponse};
use errors::{ErrorCode, Failure};
use proto::{BranchId, ChunkIndex, NodeId, VolumeId};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

/// Maximum time that one `WaitVolume` call blocks.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of chunks in one `ShowVolume` response.
const CHUNKS_MAX: u32 = 1 << 17;

pub async fn create_volume(rpc: &ClusterRpc, args: v1::CreateVolumeRequest) -> RpcResult<v1::VolumeCreated> {
    let op = AdminRequest::VolumeCreate {
        size: args.size,
        chunk_shift: chunk_shift(args.chunk_bytes)?,
        class: class(&args)?,
        config: catalog::config_of_new(&args)?,
        prefer: (args.near != 0).then_some(NodeId(args.near)),
        name: args.name,
    };
    rpc.create(&args.request_id, op).await
}

pub async fn list_volumes(rpc: &ClusterRpc, _: v1::ListVolumesRequest) -> RpcResult<v1::Volumes> {
    let mut volumes: Vec<v1::VolumeSummary> = rpc.ask(AdminRequest::VolumeList).await?;
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let space = rpc.members.observer.space();
    let measured = rpc.driver.read(move |state| {
        volumes.iter_mut().for_each(|volume| volume.used = space.of_volume(state, VolumeId(volume.id)));
        v1::Volumes { volumes }
    });
    measured.await.map(Response::new).map_err(shutting_down)
}

pub async fn show_volume(rpc: &ClusterRpc, args: v1::ShowVolumeRequest) -> RpcResult<v1::VolumeDetail> {
    let view: v1::Volume = rpc.ask(AdminRequest::VolumeShow { name: args.name }).await?;
    let branch = BranchId(view.branch);
    let volume = VolumeId(view.id);
    let space = rpc.members.observer.space();
    let end = args.first_chunk.saturating_add(args.chunk_limit.min(CHUNKS_MAX)).min(view.chunks);
    let chunks = rpc.driver.read(move |state| {
        let one = |i| state.configuration(branch, i).map(|c| convert::chunk(state, i, &c));
        ((args.first_chunk..end).filter_map(|i| one(ChunkIndex(i))).collect(), space.of_volume(state, volume))
    });
    let (chunks, used) = chunks.await.map_err(shutting_down)?;
    Ok(Response::new(v1::VolumeDetail { volume: Some(view.with_used(used)), chunks }))
}

pub async fn wait_volume(rpc: &ClusterRpc, args: v1::WaitVolumeRequest) -> RpcResult<v1::ConditionResponse> {
    let state = Some(args.state()).filter(|state| *state != v1::WaitFor::Unspecified).ok_or_else(|| {
        let failure = Failure::new(ErrorCode::UNKNOWN_VOLUME_STATE, "unknown volume state")
            .cause("the valid states are ready, healthy, attached, detached and deleted")
            .fix(format!("blockctl volume wait {} --state healthy", args.name));
        api::error::refusal(failure)
    })?;
    let deadline = Instant::now() + Duration::from_millis(args.timeout_ms.into()).min(WAIT_MAX);
    let op = AdminRequest::VolumeWait { name: args.name, state };
    loop {
        let applied = rpc.leadership.applied();
        let reached = rpc.check_condition(&[], op.clone()).await?.into_inner().reached;
        // Only commands change the states that can be awaited, so check again after the next applied
        // entry.
        if reached || timeout_at(deadline, rpc.leadership.applied_after(applied)).await.is_err() {
            return Ok(Response::new(v1::ConditionResponse { reached }));
        }
    }
}

pub async fn resize_volume(rpc: &ClusterRpc, args: v1::ResizeVolumeRequest) -> RpcResult<v1::VolumeResized> {
    let shrink = args.shrink.then_some(ShrinkOptions { discard: args.discard });
    let op = match args.relative {
        true => AdminRequest::VolumeGrow { name: args.name, by: args.size },
        false => AdminRequest::VolumeResize { name: args.name, size: args.size, shrink },
    };
    let job = rpc.start_optional_job(&args.request_id, op).await?;
    Ok(Response::new(v1::VolumeResized { job }))
}

pub async fn rename_volume(rpc: &ClusterRpc, args: v1::RenameVolumeRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::VolumeRename { name: args.name, to: args.to }).await
}

pub async fn set_volume(rpc: &ClusterRpc, args: v1::SetVolumeRequest) -> RpcResult<Done> {
    let change = class_change(&args)?;
    let config = catalog::config(args.config.as_ref())?;
    let name = args.name;
    let op = match config == Default::default() {
        true => AdminRequest::VolumeSet { name, change },
        false => AdminRequest::Catalog(CatalogRequest::Configure { name, change, config }),
    };
    rpc.perform(&args.request_id, op).await
}

pub async fn get_properties(
    rpc: &ClusterRpc,
    args: v1::GetPropertiesRequest,
) -> RpcResult<v1::VolumeProperties> {
    let request = AdminRequest::Catalog(CatalogRequest::Properties { name: args.name });
    Ok(Response::new(v1::VolumeProperties { properties: rpc.ask(request).await? }))
}

pub async fn migrate_volume(
    rpc: &ClusterRpc,
    args: v1::MigrateVolumeRequest,
) -> RpcResult<v1::ConditionResponse> {
    let to = non_empty(args.to);
    let force = non_empty(args.force);
    let op = AdminRequest::VolumeMigrate { name: args.name, to, force };
    rpc.check_condition(&args.request_id, op).await
}

pub async fn reconnect_volume(
    rpc: &ClusterRpc,
    args: v1::ReconnectVolumeRequest,
) -> RpcResult<v1::ConditionResponse> {
    rpc.check_condition(&[], AdminRequest::VolumeReconnect { name: args.name }).await
}

pub async fn delete_volume(rpc: &ClusterRpc, args: v1::DeleteVolumeRequest) -> RpcResult<v1::VolumeDeleted> {
    let op = AdminRequest::VolumeDelete {
        name: args.name,
        force: non_empty(args.force),
        with_snapshots: args.with_snapshots,
        skip_trash: args.now,
        allow_clones: args.despite_clones,
    };
    let retained_until_ms = match rpc.execute(&args.request_id, op).await? {
        AdminResponse::Done => None,
        AdminResponse::Trashed { until_ms } => Some(until_ms),
        other => return Err(unexpected(&other)),
    };
    Ok(Response::new(v1::VolumeDeleted { retained_until_ms }))
}

pub async fn list_trash(rpc: &ClusterRpc, _: v1::ListTrashRequest) -> RpcResult<v1::Trash> {
    Ok(Response::new(v1::Trash { volumes: rpc.ask(AdminRequest::TrashList).await? }))
}

pub async fn restore_volume(
    rpc: &ClusterRpc,
    args: v1::RestoreVolumeRequest,
) -> RpcResult<v1::VolumeCreated> {
    let op = AdminRequest::VolumeRestore { name: args.name, to: non_empty(args.to) };
    rpc.create(&args.request_id, op).await
}

pub async fn purge_volume(rpc: &ClusterRpc, args: v1::PurgeVolumeRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::VolumePurge { name: args.name }).await
}

pub async fn reserve_space(rpc: &ClusterRpc, args: v1::ReserveSpaceRequest) -> RpcResult<Done> {
    rpc.perform(&[], AdminRequest::VolumeReserve { name: args.name, bytes: args.remaining_bytes }).await
}

pub async fn move_volume(rpc: &ClusterRpc, args: v1::MoveVolumeRequest) -> RpcResult<v1::DrainResponse> {
    rpc.relocate(args).await
}

pub async fn grant_volume(rpc: &ClusterRpc, args: v1::GrantVolumeRequest) -> RpcResult<Done> {
    let v1::GrantVolumeRequest { name: volume, user, read_only, request_id } = args;
    let restricts = read_only && has_grant(rpc, volume.clone(), user.clone()).await?;
    let done =
        rpc.perform(&request_id, AdminRequest::Access(AccessOp::Grant { volume, user, read_only })).await?;
    if restricts {
        Revoked::Grant.confirm(&rpc.members).await?;
    }
    Ok(done)
}

async fn has_grant(rpc: &ClusterRpc, volume: String, user: String) -> Result<bool, tonic::Status> {
    rpc.leadership.confirm().await?;
    let found = rpc.driver.read(move |state| {
        let grants = state.access().grants().get(&user);
        state.volume_named(&volume).zip(grants).is_some_and(|((id, _), grants)| grants.contains_key(&id))
    });
    Ok(found.await?)
}

pub async fn revoke_volume(rpc: &ClusterRpc, args: v1::RevokeVolumeRequest) -> RpcResult<Done> {
    let v1::RevokeVolumeRequest { name: volume, user, request_id } = args;
    rpc.execute(&request_id, AdminRequest::Access(AccessOp::Revoke { volume, user })).await?;
    Revoked::Grant.confirm(&rpc.members).await.map(Response::new)
}

pub async fn verify_volume(rpc: &ClusterRpc, args: v1::VerifyVolumeRequest) -> RpcResult<v1::Verification> {
    let id =
        request_id(&args.request_id)?.ok_or_else(|| Status::invalid_argument("a request id is required"))?;
    // Bypass deduplication. A retry must reach the node again, which recognizes it by its id.
    let request = AdminRequest::VolumeVerify { name: args.name, request: id, repair: args.repair };
    rpc.ask(request).await.map(Response::new)
}

pub async fn measure_volume(rpc: &ClusterRpc, args: v1::MeasureVolumeRequest) -> RpcResult<v1::VolumeSpace> {
    let id =
        request_id(&args.request_id)?.ok_or_else(|| Status::invalid_argument("a request id is required"))?;
    // Bypass deduplication, because a retry polls for progress.
    rpc.ask(AdminRequest::VolumeSpace { name: args.name, request: id }).await.map(Response::new)
}

pub async fn flatten_volume(rpc: &ClusterRpc, args: v1::FlattenVolumeRequest) -> RpcResult<v1::Job> {
    rpc.start_job(&args.request_id, AdminRequest::VolumeFlatten { name: args.name }).await
}
