//! Adds the nodes' measurements to the leader's list of pools.

use crate::features::volumes::space::Usage;
use crate::rpc::execute::ClusterRpc;
use dashboard::monitor::capacity::{self, Totals};
use grpc::v1;
use schema::rpc;
use tonic::Status;

/// Serves `ListPools`.
pub async fn list(metad: ClusterRpc, request: v1::ListPoolsRequest) -> Result<v1::Pools, Status> {
    let views = metad.members.call(rpc::ListPools, request).await?.pools;
    let nodes = metad.members.call(rpc::ListNodes, v1::ListNodesRequest {}).await?.nodes;
    let drives = metad.members.call(rpc::ListDrives, v1::ListDrivesRequest {}).await?.drives;
    let usage = metad.members.observer.space().usage(&metad.driver).await?;
    Ok(v1::Pools { pools: describe(&usage, views, &nodes, &drives) })
}

/// Adds the capacity to each pool. `nodes` and `drives` are those of the whole cluster.
pub fn describe(
    usage: &Usage,
    views: Vec<v1::Pool>,
    nodes: &[v1::Node],
    drives: &[v1::Drive],
) -> Vec<v1::Pool> {
    let describe = |view: v1::Pool| {
        let own = Vec::from_iter(drives.iter().filter(|drive| view.drives.contains(&drive.id)).cloned());
        let provisioned = view.capacity.as_ref().map_or(0, |capacity| capacity.provisioned);
        let totals = Totals { provisioned, ..usage.totals(Some(&view.name)) };
        v1::Pool { capacity: Some(capacity::summarize(nodes, &own, totals)), ..view }
    };
    views.into_iter().map(describe).collect()
}
