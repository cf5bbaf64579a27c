//! Takes the cluster's samples, and finds the causes of the problems in its status.

pub mod diagnosis;
pub mod jobs;
mod sample;

use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use crate::rpc::routes::Routes;
use grpc::v1;
use schema::rpc;
use tonic::Status;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::Status, status);
    routes.unary(rpc::Sample, sample);
    routes.unary(rpc::Examine, examine);
}

/// Serves `Status`, and each message of `WatchStatus`.
pub async fn status(metad: ClusterRpc, request: v1::StatusRequest) -> Result<v1::ClusterStatus, Status> {
    let status = metad.members.call(rpc::Status, request).await?;
    metad.members.observer.status(&metad.members, status).await
}

/// Serves `Sample`, and each message of `WatchSamples`.
pub async fn sample(metad: ClusterRpc, _: v1::SampleRequest) -> Result<v1::ClusterSample, Status> {
    metad.members.observer.sample(&metad.members).await
}

async fn examine(metad: ClusterRpc, request: v1::ExamineRequest) -> Result<v1::Examination, Status> {
    metad.leadership.check()?;
    // A node that counts as down may only be cut off from its peers, and can then explain why.
    let nodes = Vec::from_iter(metad.driver.roster().nodes.keys().copied());
    let id = os::random_u64().map_err(internal)?;
    let order = v1::ExaminationOrder { id, request: Some(request), ..Default::default() };
    Ok(metad.members.observer.examinations.examine(&nodes, order).await)
}
