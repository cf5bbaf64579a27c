//! Turns the common results of commands into responses. These functions are arguments of `Registry::change`.
//!
//! A result of another kind means that the client has used the request ID for a different call before.

use crate::core::calls::call::{Call, Result};
use crate::core::commands::answer::AdminResponse;
use crate::core::jobs::calls::job_view;
use crate::registry::View;
use crate::stored::JobStarted;
use proto::JobId;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::v1;

/// Responds with an empty message, whatever the result.
pub(crate) fn done<R: Default>(_: &View, _: &Call, _: &AdminResponse) -> Result<Option<R>> {
    Ok(Some(R::default()))
}

/// Responds with the command's result as it is.
pub(crate) fn result<R: prost::Name + Default>(
    _: &View,
    _: &Call,
    output: &AdminResponse,
) -> Result<Option<R>> {
    output.get().map(Some)
}

pub(crate) fn created(_: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::VolumeCreated>> {
    output.get().map(Some)
}

pub(crate) fn job(view: &View, call: &Call, output: &AdminResponse) -> Result<Option<v1::Job>> {
    started_job(view, call, output)?.map(Some).ok_or(AdminRefusal::OutcomeUnknown)
}

pub(crate) fn drain(view: &View, call: &Call, output: &AdminResponse) -> Result<Option<v1::DrainResponse>> {
    Ok(Some(v1::DrainResponse { job: started_job(view, call, output)? }))
}

/// Returns the job of a command that either completes immediately or starts one.
pub(crate) fn started_job(view: &View, call: &Call, output: &AdminResponse) -> Result<Option<v1::Job>> {
    match output {
        AdminResponse::Done => Ok(None),
        _ => visible_job(view, call, output.get::<JobStarted>()?.job).map(Some),
    }
}

/// Returns a job as the caller may see it.
pub(crate) fn visible_job(view: &View, call: &Call, id: JobId) -> Result<v1::Job> {
    let row = view.state.jobs().get(&id).filter(|_| call.sees_job(view.state, id));
    let row = row.ok_or_else(|| AdminRefusal::NotFound { noun: ObjectKind::Job, name: id.to_string() })?;
    Ok(job_view(view, row, call.scope().as_ref()))
}
