//! The calls for nodes, drives and pools.

use crate::features::access::revocation::Revoked;
use crate::features::hosts::{calls, drives};
use crate::rpc::RpcResult;
use crate::rpc::execute::ClusterRpc;
use api::v1::{self, Done};
use cluster::AdminRequest;
use cluster::features::access::AccessOp;
use proto::{DriveId, NodeId};
use tonic::Response;

pub async fn list_nodes(rpc: &ClusterRpc, _: v1::ListNodesRequest) -> RpcResult<v1::Nodes> {
    Ok(Response::new(v1::Nodes { nodes: rpc.ask(AdminRequest::NodeList).await? }))
}

pub async fn show_node(rpc: &ClusterRpc, args: v1::ShowNodeRequest) -> RpcResult<v1::Node> {
    rpc.show_node_named(args.node).await
}

pub async fn add_node(rpc: &ClusterRpc, args: v1::AddNodeRequest) -> RpcResult<v1::Node> {
    let op = AdminRequest::NodeAdd {
        name: args.name.clone(),
        zone: args.zone,
        address: args.data_address,
        // Zero lets the first host that enrolls as this node claim it.
        identity: 0,
    };
    rpc.execute(&args.request_id, op).await?;
    rpc.show_node_named(args.name).await
}

pub async fn drain_node(rpc: &ClusterRpc, args: v1::DrainNodeRequest) -> RpcResult<v1::DrainResponse> {
    rpc.drain(&args.request_id, AdminRequest::NodeDrain { node: args.node, drain: args.drain }).await
}

pub async fn remove_node(rpc: &ClusterRpc, args: v1::RemoveNodeRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::NodeRemove { node: args.node }).await
}

pub async fn rename_node(rpc: &ClusterRpc, args: v1::RenameNodeRequest) -> RpcResult<Done> {
    let v1::RenameNodeRequest { node, to, request_id } = args;
    rpc.perform(&request_id, AdminRequest::NodeRename { node, to }).await
}

pub async fn readmit_node(rpc: &ClusterRpc, args: v1::ReadmitNodeRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::NodeReadmit { node: args.node }).await
}

pub async fn revoke_node(rpc: &ClusterRpc, args: v1::RevokeNodeRequest) -> RpcResult<Done> {
    let v1::RevokeNodeRequest { name, request_id } = args;
    rpc.execute(&request_id, AdminRequest::Access(AccessOp::NodeRevoke { name: name.clone() })).await?;
    Revoked::Node(&name).confirm(&rpc.members).await.map(Response::new)
}

pub async fn list_versions(rpc: &ClusterRpc, _: v1::ListVersionsRequest) -> RpcResult<v1::Versions> {
    rpc.leadership.check()?;
    rpc.ask(crate::versions::survey(&rpc.members).await).await.map(Response::new)
}

pub async fn set_maintenance(rpc: &ClusterRpc, args: v1::SetMaintenanceRequest) -> RpcResult<v1::Node> {
    let op = AdminRequest::NodeMaintenance { node: args.node.clone(), on: args.on };
    rpc.execute(&args.request_id, op).await?;
    rpc.show_node_named(args.node).await
}

pub async fn check_stop(rpc: &ClusterRpc, args: v1::CheckStopRequest) -> RpcResult<v1::StopCheck> {
    let name = args.node;
    let nodes: Vec<v1::Node> = rpc.ask(AdminRequest::NodeList).await?;
    let roster = rpc.driver.roster();
    // A witness is a host with a metad and no node.
    let witness = roster
        .access
        .metads()
        .values()
        .find(|metad| metad.name == name && nodes.iter().all(|node| node.name != name));
    let check = match witness {
        Some(_) => v1::StopCheck { name, up: true, ok: true, ..Default::default() },
        None => rpc.ask(AdminRequest::NodeOkToStop { node: name }).await?,
    };
    let node = nodes.iter().find(|node| node.id == check.node);
    let address = witness.map(|metad| &*metad.address).or(node.map(|node| &*node.data_address));
    let metads = rpc.members.needed_for(&check.name, address.unwrap_or_default(), &nodes).await;
    Ok(Response::new(v1::StopCheck { ok: check.ok && metads.is_empty(), metads, ..check }))
}

pub async fn add_drive(rpc: &ClusterRpc, args: v1::AddDriveToNodeRequest) -> RpcResult<Done> {
    let node = NodeId(args.node);
    let drive = DriveId(args.drive);
    rpc.perform(&[], AdminRequest::DriveAdd { node, drive, capacity: args.capacity, path: args.path }).await
}

pub async fn list_drives(rpc: &ClusterRpc, _: v1::ListDrivesRequest) -> RpcResult<v1::Drives> {
    Ok(Response::new(v1::Drives { drives: rpc.ask(AdminRequest::DriveList).await? }))
}

pub async fn show_drive(rpc: &ClusterRpc, args: v1::ShowDriveRequest) -> RpcResult<v1::Drive> {
    rpc.ask_one(AdminRequest::DriveShow { drive: DriveId(args.drive) }).await
}

pub async fn grow_drive(rpc: &ClusterRpc, args: v1::GrowDriveRequest) -> RpcResult<v1::DriveGrowth> {
    rpc.order_growth(args).await.map(Response::new)
}

pub async fn list_devices(rpc: &ClusterRpc, args: v1::ListDevicesRequest) -> RpcResult<v1::HostDevices> {
    drives::list_devices(rpc, args.node).await.map(Response::new)
}

pub async fn add_device(rpc: &ClusterRpc, args: v1::AddDeviceRequest) -> RpcResult<v1::DeviceAdded> {
    drives::add(rpc, args).await.map(Response::new)
}

pub async fn replace_drive(rpc: &ClusterRpc, args: v1::ReplaceDriveRequest) -> RpcResult<v1::Job> {
    drives::replace(rpc, args).await.map(Response::new)
}

pub async fn plan_procedure(
    rpc: &ClusterRpc,
    args: v1::PlanProcedureRequest,
) -> RpcResult<v1::ProcedurePlan> {
    calls::plan(rpc, args).await.map(Response::new)
}

pub async fn start_procedure(rpc: &ClusterRpc, args: v1::StartProcedureRequest) -> RpcResult<v1::Job> {
    calls::start(rpc, args).await.map(Response::new)
}

pub async fn drain_drive(rpc: &ClusterRpc, args: v1::DrainDriveRequest) -> RpcResult<v1::DrainResponse> {
    let op = AdminRequest::DriveRetire { drive: DriveId(args.drive), retire: args.drain };
    rpc.drain(&args.request_id, op).await
}

pub async fn balance(rpc: &ClusterRpc, args: v1::BalanceRequest) -> RpcResult<v1::Job> {
    rpc.start_job(&args.request_id, AdminRequest::Balance).await
}

pub async fn list_pools(rpc: &ClusterRpc, _: v1::ListPoolsRequest) -> RpcResult<v1::Pools> {
    rpc.pools().await
}

pub async fn assign_drives(rpc: &ClusterRpc, args: v1::AssignDrivesRequest) -> RpcResult<v1::DrainResponse> {
    rpc.assign(args).await
}

pub async fn delete_pool(rpc: &ClusterRpc, args: v1::DeletePoolRequest) -> RpcResult<Done> {
    rpc.drop_pool(args).await
}

pub async fn set_drive_media(rpc: &ClusterRpc, args: v1::SetDriveMediaRequest) -> RpcResult<Done> {
    rpc.set_media(args).await
}

pub async fn remove_drive(rpc: &ClusterRpc, args: v1::RemoveDriveRequest) -> RpcResult<Done> {
    rpc.perform(&args.request_id, AdminRequest::DriveRemove { drive: DriveId(args.drive) }).await
}
