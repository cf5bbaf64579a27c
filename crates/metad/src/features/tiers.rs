//! Adds metad's measurements to the calls whose result depends on the space that volumes occupy.

use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::Inputs;
use schema::calls::Method;
use schema::rpc;
use tonic::Status;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ListTiers, |metad, request| with_usage(metad, rpc::ListTiers, request));
    routes.unary(rpc::ListVolumeTiers, |metad, request| with_usage(metad, rpc::ListVolumeTiers, request));
    routes.unary(rpc::MoveToTier, |metad, request| with_usage(metad, rpc::MoveToTier, request));
    routes.unary(rpc::PlanLifecycle, |metad, request| with_usage(metad, rpc::PlanLifecycle, request));
    routes.unary(rpc::DeleteByRule, |metad, request| with_usage(metad, rpc::DeleteByRule, request));
    routes.unary(rpc::PreviewPlan, |metad, request| with_usage(metad, rpc::PreviewPlan, request));
}

async fn with_usage<M: Method>(
    metad: ClusterRpc,
    method: M,
    request: M::Request,
) -> Result<M::Response, Status> {
    metad.leadership.confirm().await?;
    let space = metad.members.observer.space();
    let used = metad.driver.read(move |state| {
        state.volumes().keys().filter_map(|id| Some((*id, space.of_volume(state, *id)?))).collect()
    });
    let inputs = Inputs { used: used.await?, ..Inputs::default() };
    metad.members.call_with(method, request, inputs).await
}
