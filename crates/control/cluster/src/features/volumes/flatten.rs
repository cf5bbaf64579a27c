//! The flatten job, which makes a clone independent of its parent.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::state::MetaState;
use crate::stored::branch_job::BranchWork;
use crate::stored::{Consolidation, DetachParent, Flatten, JobStarted};
use errors::{ErrorCode, Failure};
use proto::control::MetaResponse;
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use schema::v1::JobState;

/// Starts flattening a clone, in place of any consolidation. If that job is already running, its ID is
/// returned.
impl Apply for Flatten {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::BetweenJobs(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let Flatten { volume, branch } = *self;
        let row = state.live_volume(volume)?;
        let name = row.name.clone();
        if row.branch != branch {
            return Err(AdminRefusal::Changed { name });
        }
        state.check_not_frozen(branch)?;
        if state.is_consolidating(branch) {
            state.end_job(at, branch, JobState::Aborted);
        }
        let work = BranchWork::Flatten(());
        if let Some(job) = state.running_job(branch) {
            if state.branch_work(branch) != Some(work) {
                return Err(state.job_in_progress(job));
            }
            return Ok(AdminResponse::of(&JobStarted { job }));
        }
        let row = &state.branches()[&branch];
        if row.parent_link().is_none() {
            let failure = Failure::new(ErrorCode::NOT_A_CLONE, format!("Volume {name} has no parent"))
                .cause("it is not a clone, or it has been flattened")
                .fix(format!("blockctl volume show {name}"));
            return Err(failure.into());
        }
        let job = state.start_job(at, branch, name, work);
        Ok(AdminResponse::of(&JobStarted { job }))
    }

    fn request_text(&self, state: &MetaState) -> Option<String> {
        Some(format!("flattening of volume {}", state.branch_name(self.branch)))
    }
}

/// Completes a flatten or consolidation, after the session has verified that the parent is not needed.
/// The response is the branch's current views, whether or not the report was accepted.
impl Apply for DetachParent {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        let DetachParent { branch, epoch, job } = *self;
        let Some(row) = state.branches().get(&branch) else { return state.current_views(branch) };
        let current = row.epoch == epoch && row.session.is_some();
        let wanted = state.running_job(branch) == Some(job);
        if current && wanted && row.parent_linked && !state.has_obsolete_consolidation(branch) {
            let name = state.branch_name(branch);
            let (onto, event) = match state.branch_work(branch) {
                Some(BranchWork::Consolidate(Consolidation { onto })) => {
                    (onto, EventKind::Consolidated { name })
                }
                _ => (None, EventKind::Flattened { name }),
            };
            state.relink(branch, onto);
            state.end_job(at, branch, JobState::Done);
            state.log_event(at, event);
        }
        state.current_views(branch)
    }
}
