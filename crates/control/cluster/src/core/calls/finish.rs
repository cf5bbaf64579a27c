//! Turns the common results of commands into the responses to calls.
//!
//! The handler of a call that changes something only proposes a command. When that command has been applied, the
//! dispatcher passes its result to the call's *finish* function. Features pass the functions here to
//! `Registry::change`, unless they need their own. A finish function returns `None` if the response has to wait; those
//! here never do.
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

/// Responds with the volume that the command has created.
pub(crate) fn created(_: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::VolumeCreated>> {
    output.get().map(Some)
}

/// Responds with the job that the command must have started.
pub(crate) fn job(view: &View, call: &Call, output: &AdminResponse) -> Result<Option<v1::Job>> {
    started_job(view, call, output)?.map(Some).ok_or(AdminRefusal::OutcomeUnknown)
}

/// Responds to a drain, with its job if it has started one.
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
    match view.state.jobs().get(&id) {
        Some(row) if call.sees_job(view.state, id) => Ok(job_view(view, row, call.scope().as_ref())),
        // The job of another project looks like one that does not exist.
        _ => Err(AdminRefusal::NotFound { noun: ObjectKind::Job, name: id.to_string() }),
    }
}
