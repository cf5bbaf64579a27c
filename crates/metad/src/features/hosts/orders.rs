//! Sends orders to the nodes, over the streams of the examinations.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use errors::{ErrorCode, Failure};
use grpc::error::refusal;
use grpc::v1::{self, HostAction, HostOrder, HostReply};
use proto::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::Status;

/// Returns an order that has only its action.
pub fn order(action: HostAction) -> HostOrder {
    HostOrder { action: action.into(), ..HostOrder::default() }
}

fn timeout(action: HostAction) -> Duration {
    Duration::from_secs(match action {
        HostAction::Probe | HostAction::ShowPackage | HostAction::Identify => 3,
        // A node waits up to a minute for a mount.
        HostAction::AddDevice => 90,
        HostAction::CheckDevice | HostAction::ReadBack => 25,
        _ => 8,
    })
}

/// Sends one order to several nodes, and returns the replies that arrive in time.
pub async fn broadcast(
    metad: &ClusterRpc,
    nodes: &[u32],
    order: HostOrder,
) -> Result<BTreeMap<u32, HostReply>, Status> {
    let nodes = Vec::from_iter(nodes.iter().copied().map(NodeId));
    let timeout = timeout(order.action());
    let id = os::random_u64().map_err(internal)?;
    let order = v1::ExaminationOrder { id, host: Some(order), ..Default::default() };
    let results = metad.members.observer.examinations.examine_within(&nodes, order, timeout).await;
    Ok(results.nodes.into_iter().filter_map(|result| Some((result.node, result.host?))).collect())
}

/// Sends an order to one node. Fails if the node refuses it or does not reply.
pub async fn send(metad: &ClusterRpc, node: u32, order: HostOrder) -> Result<HostReply, Status> {
    match broadcast(metad, &[node], order).await?.remove(&node) {
        Some(HostReply { failure: Some(failure), .. }) => Err(refusal(failure.into())),
        Some(reply) => Ok(reply),
        None => {
            let name = metad.driver.read(move |state| state.node_name(NodeId(node))).await?;
            let failure = Failure::new(ErrorCode::TIMEOUT, format!("host {name} has not responded"));
            Err(refusal(failure.fix("check that its blockd runs, and run the command again")))
        }
    }
}
