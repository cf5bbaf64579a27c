//! Observes the cluster for a procedure. A plan and the last check before a stop use the same rules.

use super::orders::{self, order};
use crate::rpc::execute::ClusterRpc;
use cluster::exports::hosts::procedure::{Facts, NodeFacts};
use cluster::stored::ProcedureTarget;
use grpc::v1::{self, HostAction, HostOrder, JobKind};
use proto::NodeId;
use proto::text::{abbreviate, count, drive_id};
use schema::rpc;
use tonic::Status;

/// Returns the facts about the nodes and the cluster's health. The nodes in `probed` are asked for their state, and for
/// their load on the volume `scratch`.
pub async fn observe(metad: &ClusterRpc, probed: &[u32], scratch: String) -> Result<Facts, Status> {
    // The probe goes first, so that its time is a bound on the age of all other facts.
    let mut replies =
        orders::broadcast(metad, probed, HostOrder { volume: scratch, ..order(HostAction::Probe) }).await?;
    let nodes = metad.members.call(rpc::ListNodes, v1::ListNodesRequest {}).await?.nodes;
    let drives = metad.members.call(rpc::ListDrives, v1::ListDrivesRequest {}).await?.drives;
    let status = metad.members.call(rpc::Status, v1::StatusRequest {}).await?;
    let mut facts = Facts { unhealthy: status.volumes_unhealthy, ..Facts::default() };
    for node in nodes {
        let host = replies.remove(&node.id).and_then(|reply| reply.state);
        let fault = fault_of(&node, &drives);
        facts.nodes.insert(
            node.id,
            NodeFacts { up: node.up, maintenance_ms: node.maintenance_since_ms, fault, host },
        );
    }
    let fault = facts.nodes.values().find_map(|node| node.fault.clone());
    let error =
        status.checks.into_iter().find(|check| check.health() == v1::Health::Err).map(|check| check.text);
    let degraded =
        (facts.unhealthy > 0).then(|| format!("it has {}", count(facts.unhealthy, "unhealthy volume")));
    facts.illness = fault.or(error).or(degraded);
    Ok(facts)
}

fn fault_of(node: &v1::Node, drives: &[v1::Drive]) -> Option<String> {
    if !node.up || node.maintenance {
        return Some(format!("host {} is {}", node.name, if node.up { "in maintenance" } else { "down" }));
    }
    drives.iter().filter(|drive| drive.node == node.id).find_map(|drive| {
        let fault = match drive.state() {
            v1::DriveState::Up | v1::DriveState::Draining if drive.bad_blocks == 0 => return None,
            v1::DriveState::Up | v1::DriveState::Draining => "has bad blocks".to_owned(),
            state => format!("is {state}"),
        };
        Some(format!("drive {} on host {} {fault}", drive_id(drive.id), node.name))
    })
}

/// Returns the current name of a node. Requests accept `n3` too, but another node may have that as its name.
pub async fn name_of(metad: &ClusterRpc, node: u32) -> Result<String, Status> {
    Ok(metad.driver.read(move |state| state.node_name(NodeId(node))).await?)
}

/// Serves `CheckStop`. It adds the needs of the metadata quorum to those of the volumes.
pub async fn check_stop(metad: ClusterRpc, request: v1::CheckStopRequest) -> Result<v1::StopCheck, Status> {
    let name = request.node.clone();
    let nodes = metad.members.call(rpc::ListNodes, v1::ListNodesRequest {}).await?.nodes;
    let roster = metad.driver.roster();
    // A witness is a host with a metad and no node.
    let is_node = nodes.iter().any(|node| node.name == name);
    let witness = roster.access.metads().values().find(|enrolled| enrolled.name == name && !is_node);
    let check = match witness {
        Some(_) => v1::StopCheck { name, up: true, ok: true, ..Default::default() },
        None => metad.members.call(rpc::CheckStop, request).await?,
    };
    let node = nodes.iter().find(|node| node.id == check.node);
    let address = witness.map(|witness| &*witness.address).or(node.map(|node| &*node.data_address));
    let metads = metad.members.needed_for(&check.name, address.unwrap_or_default(), &nodes).await;
    Ok(v1::StopCheck { ok: check.ok && metads.is_empty(), metads, ..check })
}

/// Returns the result of `host ok-to-stop`.
pub async fn stop_check(metad: &ClusterRpc, node: u32) -> Result<v1::StopCheck, Status> {
    let request = v1::CheckStopRequest { node: name_of(metad, node).await? };
    check_stop(metad.clone(), request).await
}

/// Returns the shares outside the trash.
pub async fn shares(metad: &ClusterRpc) -> Result<Vec<v1::Share>, Status> {
    Ok(metad.members.call(rpc::ListShares, v1::ListSharesRequest {}).await?.shares)
}

/// Returns why the targets must not stop now, as a clause that can follow "because".
pub async fn obstacle(
    metad: &ClusterRpc,
    kind: JobKind,
    targets: &[ProcedureTarget],
    facts: &Facts,
) -> Result<Option<String>, Status> {
    for ProcedureTarget { node, name, .. } in targets {
        let local = match facts.host(*node) {
            None => Some(format!("host {name} does not respond")),
            Some(host) if host.is_stopping => Some(format!("host {name} is already stopping")),
            Some(host) if kind == JobKind::FireDrill => host.crash_obstacle.clone(),
            Some(host) if kind == JobKind::Reboot && host.has_power_control => host.reboot_obstacle.clone(),
            Some(host) => {
                (!host.has_power_control).then(|| format!("blockd-power.socket is not active on host {name}"))
            }
        };
        // A harm to other hosts' guests comes first, because the way around a local obstacle is a reboot by hand.
        if kind != JobKind::Shutdown && facts.host(*node).is_some() {
            let check = stop_check(metad, *node).await?;
            if !check.ok {
                return Ok(Some(match check.losses.first() {
                    Some(loss) => format!("volume {} needs it ({})", loss.volume, loss.impact),
                    None => "the metadata quorum needs its metadata server".into(),
                }));
            }
        }
        if local.is_some() {
            return Ok(local);
        }
    }
    if kind != JobKind::Shutdown {
        return Ok(None);
    }
    let volumes = metad.members.call(rpc::ListVolumes, v1::ListVolumesRequest {}).await?.volumes;
    let mut used =
        Vec::from_iter(volumes.into_iter().filter(|volume| volume.in_use).map(|volume| volume.name));
    // A share is always in use by its server, which stops with its host. Only the pods that use it count as guests.
    let shares = shares(metad).await?;
    used.retain(|name| !shares.iter().any(|share| share.name == *name && share.attached.is_empty()));
    Ok((!used.is_empty()).then(|| format!("guests still use these volumes: {}", abbreviate(&used))))
}
