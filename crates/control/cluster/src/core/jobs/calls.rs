//! The handlers of the calls in `jobs.proto`, which list, show and cancel jobs.
//!
//! A *job* is a background operation that survives restarts, such as a drain or a backup. Its row is in the replicated
//! state, and its type adds the progress that only the leader knows. A caller with a [`Scope`] may be confined to a
//! project, and then sees only that project's jobs.

use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::finish;
use crate::core::calls::scope::Scope;
use crate::core::jobs::type_of;
use crate::registry::{Context, Registry, View};
use crate::stored::JobCancel;
use proto::JobId;
use schema::rows::JobRow;
use schema::{rpc, v1};

pub(super) fn register(registry: &mut Registry<()>) {
    registry.read(rpc::ListJobs, list);
    registry.read(rpc::ShowJob, show);
    registry.change(rpc::CancelJob, cancel, finish::done).sees_dry_run();
}

/// Describes a job for a caller with this scope, who may see it.
pub(crate) fn job_view(view: &View, row: &JobRow, scope: Option<&Scope>) -> v1::Job {
    let mut job = row.view();
    type_of(row).describe(view, row, scope, &mut job);
    job
}

fn list(view: &View, call: &Call, _: v1::ListJobsRequest) -> Result<v1::Jobs> {
    let scope = call.scope();
    let visible = view.state.jobs().values().filter(|row| call.sees_job(view.state, row.id));
    let jobs = visible.map(|row| v1::Job { result: None, ..job_view(view, row, scope.as_ref()) });
    Ok(v1::Jobs { jobs: jobs.collect() })
}

fn show(view: &View, call: &Call, request: v1::ShowJobRequest) -> Result<v1::Job> {
    finish::visible_job(view, call, JobId(request.id))
}

fn cancel(
    _: &mut (),
    cx: &mut Context,
    call: &Call,
    request: v1::CancelJobRequest,
) -> Result<Reply<v1::Done>> {
    let job = JobId(request.id);
    // An unknown job cannot be left to the command. A drain that is still in flight may get the number first, and would
    // then be cancelled without the privilege.
    type_of(cx.state.find_job(job)?).check_cancel(call)?;
    Ok(Reply::propose(JobCancel { job }))
}
