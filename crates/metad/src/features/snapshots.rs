//! The calls for snapshots that need more than the leader.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::Inputs;
use schema::{rpc, v1};
use tonic::Status;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::AwaitFreeze, await_freeze);
}

async fn await_freeze(metad: ClusterRpc, request: v1::AwaitFreezeRequest) -> Result<v1::FreezeOrder, Status> {
    // Every device repeats this call, so it must not cost a Raft round trip. A deposed leader can mark no snapshot.
    metad.leadership.check()?;
    metad.members.call_with(rpc::AwaitFreeze, request, Inputs::default()).await
}
