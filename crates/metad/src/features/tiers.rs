//! Adds metad's measurements to the calls whose result depends on the space that volumes occupy.

use crate::features::volumes::space::measure;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::members::Members;
use crate::rpc::routes::Routes;
use cluster::Inputs;
use schema::calls::Method;
use schema::{rpc, v1};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// How long the preview of a plan waits for measurements.
const PREVIEW_WAIT: Duration = Duration::from_secs(2);
/// The number of disks that it has measured at once, which leaves room for the measurements of other clients.
const PREVIEW_TASKS: usize = 4;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ListTiers, |metad, request| with_usage(metad, rpc::ListTiers, request));
    routes.unary(rpc::ListVolumeTiers, |metad, request| with_usage(metad, rpc::ListVolumeTiers, request));
    routes.unary(rpc::MoveToTier, |metad, request| with_usage(metad, rpc::MoveToTier, request));
    routes.unary(rpc::PlanLifecycle, |metad, request| with_usage(metad, rpc::PlanLifecycle, request));
    routes.unary(rpc::DeleteByRule, |metad, request| with_usage(metad, rpc::DeleteByRule, request));
    routes.unary(rpc::RestoreGuest, |metad, request| with_usage(metad, rpc::RestoreGuest, request));
    routes.unary(rpc::PreviewPlan, preview_plan);
}

/// Has the plan's disks measured first, if that is quick. Otherwise the measurements continue for the next preview.
async fn preview_plan(metad: ClusterRpc, request: v1::PreviewPlanRequest) -> Result<v1::PlanPreview, Status> {
    let preview = with_usage(metad.clone(), rpc::PreviewPlan, request.clone()).await?;
    let unmeasured = preview.cost.as_ref().map(|cost| &cost.unmeasured[..]).unwrap_or_default();
    if unmeasured.is_empty() {
        return Ok(preview);
    }
    let deadline = Instant::now() + PREVIEW_WAIT;
    let start = |names: &[String]| tokio::spawn(measure_all(metad.members.clone(), names.to_vec()));
    let tasks = Vec::from_iter(unmeasured.chunks(unmeasured.len().div_ceil(PREVIEW_TASKS)).map(start));
    for task in tasks {
        let _ = timeout_at(deadline, task).await;
    }
    with_usage(metad, rpc::PreviewPlan, request).await
}

async fn measure_all(members: Members, names: Vec<String>) {
    for name in names {
        // With the same ID, concurrent previews share one measurement.
        let request_id = schema::audit::hash(&["preview", &name])[..16].to_vec();
        measure(&members, &name, request_id).await;
    }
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
