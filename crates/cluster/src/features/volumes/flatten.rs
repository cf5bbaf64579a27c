//! The flatten job, which makes a clone independent of its parent.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::jobs::rows::{JobKind, JobState};
use crate::state::MetaState;
use proto::control::MetaResponse;
use proto::{BranchId, Epoch, JobId, VolumeId};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;

/// Starts flattening a clone, in place of any consolidation. If that job is already running, its ID is
/// returned.
pub(crate) fn apply_flatten(state: &mut MetaState, at: u64, volume: VolumeId, branch: BranchId) -> Decision {
    let row = state.live_volume(volume)?;
    let name = row.name.clone();
    if row.branch != branch {
        return Err(AdminRefusal::Changed { name });
    }
    state.check_not_frozen(branch)?;
    if state.is_consolidating(branch) {
        state.end_job(at, branch, JobState::Aborted);
    }
    if let Some(job) = state.index.jobs.get(&branch) {
        let same = state.jobs[job].kind == JobKind::Flatten;
        return if same {
            Ok(AdminResponse::JobStarted { job: *job })
        } else {
            Err(state.job_in_progress(*job))
        };
    }
    let row = &state.branches[&branch];
    if row.parent_link().is_none() {
        return Err(AdminRefusal::NotAClone { name });
    }
    let job = state.start_job(at, branch, name, JobKind::Flatten);
    Ok(AdminResponse::JobStarted { job })
}

/// Completes a flatten or consolidation, after the session has verified that the parent is not needed.
/// The response is the branch's current views, whether or not the report was accepted.
pub(crate) fn apply_detach_parent(
    state: &mut MetaState,
    at: u64,
    branch: BranchId,
    epoch: Epoch,
    job: JobId,
) -> MetaResponse {
    let Some(row) = state.branches.get(&branch) else { return state.current_views(branch) };
    let current = row.epoch == epoch && row.session.is_some();
    let wanted = state.index.jobs.get(&branch) == Some(&job);
    if current && wanted && row.parent_linked && !state.has_obsolete_consolidation(branch) {
        let name = state.branch_name(branch);
        let (onto, event) = match state.jobs[&job].kind {
            JobKind::Consolidate { onto } => (onto, EventKind::Consolidated { name }),
            _ => (None, EventKind::Flattened { name }),
        };
        state.relink(branch, onto);
        state.end_job(at, branch, JobState::Done);
        state.log_event(at, event);
    }
    state.current_views(branch)
}
