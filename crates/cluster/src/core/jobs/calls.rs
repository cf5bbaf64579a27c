//! The handlers of the calls in `jobs.proto`. The feature `backups` registers `CancelJob`, because it cancels its own
//! tasks.

use crate::core::calls::call::{Call, Result};
use crate::core::calls::finish;
use crate::core::calls::scope::{Scope, volume_of};
use crate::core::commands::command::Op;
use crate::registry::{Context, Registry, View};
use proto::JobId;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::privileges::CANCEL_CLUSTER_JOB;
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<()>) {
    registry.read(rpc::ListJobs, list);
    registry.read(rpc::ShowJob, show);
}

fn list(view: &View, call: &Call, _: v1::ListJobsRequest) -> Result<v1::Jobs> {
    let mut jobs = view.core.job_views(view.state);
    if let Some(scope) = call.scope().filter(Scope::is_confined) {
        jobs.retain(|job| call.sees_job(view.state, JobId(job.id)));
        jobs.iter_mut().for_each(|job| scope.redact_job(view.state, job));
    }
    Ok(v1::Jobs { jobs })
}

fn show(view: &View, call: &Call, request: v1::ShowJobRequest) -> Result<v1::Job> {
    finish::visible_job(view, call, JobId(request.id))
}

/// Builds the command that cancels a job of a session or of the planner.
pub(crate) fn cancel(cx: &mut Context, call: &Call, job: JobId) -> Result<Op> {
    // This refusal cannot be left to the command. A drain that is still in flight may get the number first, and would
    // then be cancelled without the privilege.
    let Some(row) = cx.state.jobs().get(&job) else {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Job, name: job.to_string() });
    };
    if row.kind.is_move() && volume_of(cx.state, row).is_none() {
        call.require(CANCEL_CLUSTER_JOB)?;
    }
    Ok(Op::JobCancel { job })
}
