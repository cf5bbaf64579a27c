//! The calls for container orchestrators that need more than the leader.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use schema::{rpc, v1};
use tonic::Status;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::DescribeStorage, describe_storage);
}

async fn describe_storage(metad: ClusterRpc, _: v1::DescribeStorageRequest) -> Result<v1::Storage, Status> {
    let nodes = metad.members.call(rpc::ListNodes, v1::ListNodesRequest {}).await?.nodes;
    let full_percent = metad.driver.read(|state| state.settings().full_percent).await?;
    Ok(metad.nbd_addresses.describe(nodes, full_percent))
}
