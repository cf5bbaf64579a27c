//! The handlers of the calls for nodes and drives. metad serves the calls that send orders to a host.
//!
//! Only administrators of the cluster may make the changes, so no option needs a privilege. The reads that a project's
//! members may make name no volume, so nothing is filtered.

use super::Leader;
use super::ok_to_stop::stop_view;
use super::slices::whole_drive_view;
use super::status::node_view;
use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_node;
use crate::core::commands::answer::AdminResponse;
use crate::core::membership::nodes::no_node;
use crate::core::placement::planner::capacity::Obstacle;
use crate::features::access::{Host, find_host};
use crate::registry::{Context, Registry, View};
use crate::stored::{
    Balance, DriveAdd, DriveErrorsClear, DriveRemove, DriveRetire, HostRemove, NodeAdd, NodeAdded, NodeDrain,
    NodeMaintenance, NodeReadmit, NodeRename, ScrubStart,
};
use errors::{ErrorCode, Failure};
use proto::{DriveId, NodeId, PublicKeyId};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::ListNodes, list_nodes);
    registry.read(rpc::ShowNode, show_node);
    registry.read(rpc::CheckStop, check_stop);
    registry.change(rpc::AddNode, add_node, added_node);
    registry.change(rpc::DrainNode, drain_node, finish::drain);
    registry.change(rpc::RemoveNode, remove_node, finish::result);
    registry.change(rpc::RenameNode, rename_node, finish::done);
    registry.change(rpc::ReadmitNode, readmit_node, finish::done);
    registry.change(rpc::SetMaintenance, set_maintenance, maintained_node);

    registry.read(rpc::ListDrives, list_drives);
    registry.read(rpc::ShowDrive, show_drive);
    registry.change(rpc::AddDrive, add_drive, finish::done);
    registry.change(rpc::DrainDrive, drain_drive, finish::drain);
    registry.change(rpc::ScrubDrive, scrub_drive, finish::job);
    registry.change(rpc::ClearDriveErrors, clear_drive_errors, finish::done);
    registry.change(rpc::RemoveDrive, remove_drive, finish::done);
    registry.change(rpc::Balance, balance, finish::job);
}

fn list_nodes(view: &View, _: &Call, _: v1::ListNodesRequest) -> Result<v1::Nodes> {
    let nodes = view.state.nodes().keys().map(|node| node_view(view.core, view.state, *node)).collect();
    Ok(v1::Nodes { nodes })
}

fn show_node(view: &View, _: &Call, request: v1::ShowNodeRequest) -> Result<v1::Node> {
    Ok(node_view(view.core, view.state, find_node(view.state, &request.node)?))
}

/// Covers only the volumes. metad adds the needs of its quorum.
fn check_stop(view: &View, _: &Call, request: v1::CheckStopRequest) -> Result<v1::StopCheck> {
    Ok(stop_view(view.core, view.state, find_node(view.state, &request.node)?))
}

fn add_node(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::AddNodeRequest,
) -> Result<Reply<v1::Node>> {
    Ok(Reply::propose(NodeAdd {
        name: request.name,
        zone: request.zone,
        address: request.data_address,
        // Zero lets the first host that enrolls as this node claim it.
        identity: PublicKeyId(0),
    }))
}

fn added_node(view: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::Node>> {
    let node = output.get::<NodeAdded>()?.node;
    // By the time of a retry, the node may have been removed.
    if !view.state.nodes().contains_key(&node) {
        return Err(no_node(node));
    }
    Ok(Some(node_view(view.core, view.state, node)))
}

fn drain_node(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::DrainNodeRequest,
) -> Result<Reply<v1::DrainResponse>> {
    let node = find_node(cx.state, &request.node)?;
    if request.drain {
        let drives = cx.state.drives().iter().filter(|(_, row)| row.node == node).map(|(drive, _)| *drive);
        let name = cx.state.node_name(node);
        let other_way = format!("To restart the host, no drain is needed: blockctl host reboot {name}");
        if let Err(refusal) = check_drain(cx, drives, &format!("host {name}"), &other_way) {
            return cx.core.wait_for_drives(call).map(Reply::Wait).ok_or(refusal);
        }
    }
    Ok(Reply::propose(NodeDrain { node, drain: request.drain }))
}

/// Refuses a drain that cannot finish. It would wait for ever, and new volumes would meanwhile get fewer copies.
///
/// A drive that is down or already out of service is not checked. Its drain takes nothing away, and must precede its
/// removal.
fn check_drain(
    cx: &Context,
    drives: impl Iterator<Item = DriveId>,
    target: &str,
    other_way: &str,
) -> Result<()> {
    let state = cx.state;
    let is_working =
        |drive: &DriveId| !state.drive_down(*drive) && state.is_in_service(&state.drives()[drive]);
    let Some((branch, obstacle)) = cx.core.drain_obstacle(state, &drives.filter(is_working).collect()) else {
        return Ok(());
    };

    let is_trashed = state.trash().contains_key(&state.branches()[&branch].volume);
    let (code, remedy) = match obstacle {
        // The copies of a volume in the trash cannot be changed.
        Obstacle::NoHost if is_trashed => (
            ErrorCode::TOO_FEW_NODES,
            "add a host first, wait until that volume has left the trash, or erase it with `blockctl volume purge`",
        ),
        Obstacle::NoHost => (ErrorCode::TOO_FEW_NODES, "add a host first, or give the volumes fewer copies"),
        Obstacle::NoSpace => (ErrorCode::NO_SPACE_FOR_JOB, "free space or add a drive first"),
    };
    let volume = state.branch_name(branch);
    Err(Failure::new(code, format!("Cannot drain {target}"))
        .cause(format!("a copy of volume {volume} could not move, because {}", obstacle.describe()))
        .fix(format!("{remedy}. {other_way}"))
        .into())
}

/// metad's route has checked that the quorum does not need the host's metad, and completes its departure.
fn remove_node(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RemoveNodeRequest,
) -> Result<Reply<v1::RemovedHost>> {
    let Host { name, node, metad } = find_host(cx.state, &request.node)?;
    if let Some(until) = node.and_then(|node| cx.core.wait_for_node(cx.state, call, node)) {
        return Ok(Reply::Wait(until));
    }
    Ok(Reply::propose(HostRemove { name, node, metad }))
}

fn rename_node(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::RenameNodeRequest,
) -> Result<Reply<v1::Done>> {
    let node = find_node(cx.state, &request.node)?;
    Ok(Reply::propose(NodeRename { node, from: cx.state.node_name(node), to: request.to }))
}

fn readmit_node(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::ReadmitNodeRequest,
) -> Result<Reply<v1::Done>> {
    let node = find_node(cx.state, &request.node)?;
    Ok(Reply::propose(NodeReadmit { node }))
}

fn set_maintenance(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::SetMaintenanceRequest,
) -> Result<Reply<v1::Node>> {
    let node = find_node(cx.state, &request.node)?;
    Ok(Reply::propose(NodeMaintenance { node, on: request.on }))
}

fn maintained_node(view: &View, call: &Call, _: &AdminResponse) -> Result<Option<v1::Node>> {
    let node = find_node(view.state, &call.message(rpc::SetMaintenance)?.node)?;
    Ok(Some(node_view(view.core, view.state, node)))
}

fn list_drives(view: &View, _: &Call, _: v1::ListDrivesRequest) -> Result<v1::Drives> {
    let drives = view.state.whole_drives().map(|drive| whole_drive_view(view.core, view.state, drive));
    Ok(v1::Drives { drives: drives.collect() })
}

fn show_drive(view: &View, _: &Call, request: v1::ShowDriveRequest) -> Result<v1::Drive> {
    let drive = DriveId(request.drive);
    if !view.state.drives().contains_key(&drive) {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Drive, name: drive.to_string() });
    }
    Ok(whole_drive_view(view.core, view.state, drive))
}

fn add_drive(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::AddDriveToNodeRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(DriveAdd {
        node: NodeId(request.node),
        drive: DriveId(request.drive),
        capacity: request.capacity,
        path: request.path,
        pool: None,
        media: None,
    }))
}

fn drain_drive(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::DrainDriveRequest,
) -> Result<Reply<v1::DrainResponse>> {
    let drive = DriveId(request.drive);
    if request.drain {
        let slices = cx.state.known_slices(drive)?;
        let other_way = format!("To exchange the disk, run: blockctl drive replace {drive} DEVICE");
        let row = &cx.state.drives()[&drive];
        let target = format!("drive {} on host {}", row.path, cx.state.node_name(row.node));
        if let Err(refusal) = check_drain(cx, slices.into_iter(), &target, &other_way) {
            return cx.core.wait_for_drives(call).map(Reply::Wait).ok_or(refusal);
        }
    }
    Ok(Reply::propose(DriveRetire { drive, retire: request.drain }))
}

fn scrub_drive(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::ScrubDriveRequest,
) -> Result<Reply<v1::Job>> {
    Ok(Reply::propose(ScrubStart { drive: DriveId(request.drive) }))
}

fn clear_drive_errors(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::ClearDriveErrorsRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(DriveErrorsClear { drive: DriveId(request.drive) }))
}

fn remove_drive(
    _: &mut Leader,
    _: &mut Context,
    _: &Call,
    request: v1::RemoveDriveRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(DriveRemove { drive: DriveId(request.drive) }))
}

fn balance(_: &mut Leader, _: &mut Context, _: &Call, _: v1::BalanceRequest) -> Result<Reply<v1::Job>> {
    Ok(Reply::propose(Balance {}))
}
