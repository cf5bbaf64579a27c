//! The shrink job. A maintenance session ensures that no data is beyond the new size, and then the size is
//! changed.
//!
//! While the job runs, guests cannot attach, snapshots cannot be taken and the volume cannot grow. The
//! session's findings therefore remain true until they are committed.
//!
//! The chunks beyond the new size stay placed for the life of the branch, because snapshots may extend into
//! them. In the head they read as zeroes, and growing the volume reuses them.
//!
//! # Invariants
//!
//! - A branch has at least as many chunks as its size needs.
//! - The branch of a running shrink job is ready and has the job's original size, and a volume points at it.
//!   It has no parent link, no guest and no seal in progress.
//!
//! See `docs/internals/consistency.md#resizing`.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_size;
use crate::state::MetaState;
use crate::stored::branch_job::BranchWork;
use crate::stored::{JobStarted, Phase, Shrink, Shrunk, VolumeShrink};
use errors::{ErrorCode, Failure};
use proto::BranchId;
use proto::control::{MetaRefusal, MetaResponse};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;

/// Starts shrinking a volume. If the same job is already running, its ID is returned.
impl Apply for VolumeShrink {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumeShrink { volume, branch, from, to, discard } = *self;
        check_size(to)?;
        let found = state.live_volume(volume)?;
        let name = found.name.clone();
        let row = &state.branches()[&found.branch];
        if found.branch != branch || row.geometry.size != from || to >= from {
            return Err(AdminRefusal::Changed { name });
        }
        if row.phase() != Phase::Ready {
            return Err(AdminRefusal::NotReady { name });
        }
        if state.is_share(volume) {
            let failure = Failure::new(ErrorCode::VOLUME_IS_SHARE, format!("Share {name} cannot shrink"));
            let failure = failure.cause("its file system would no longer mount");
            return Err(failure.fix("copy its files to a smaller share").into());
        }
        state.check_not_frozen(branch)?;
        let work = BranchWork::Shrink(Shrink { from, to, discard });
        if let Some(job) = state.running_job(branch) {
            if state.branch_work(branch) != Some(work) {
                return Err(state.job_in_progress(job));
            }
            return Ok(AdminResponse::of(&JobStarted { job }));
        }
        state.check_replaceable(branch)?;
        if let Some(link) = row.parent_link() {
            let parent = state.parent_view(link).to_string();
            return Err(AdminRefusal::ShrinkClone { name, parent });
        }
        if row.sealing.is_some() {
            return Err(AdminRefusal::SealBusy { name });
        }
        let job = state.start_job(at, branch, name.clone(), work);
        if discard {
            // An existing maintenance session may start discarding immediately.
            state.invalidate_earlier_guests(branch);
        }
        state.log_event(at, EventKind::Shrinking { name, from, to, discard });
        Ok(AdminResponse::of(&JobStarted { job }))
    }
}

/// Handles the session's result. The response is the branch's current job and geometry, whether or not
/// the result was accepted.
impl Apply for Shrunk {
    type Output = MetaResponse;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> MetaResponse {
        let Shrunk { branch, epoch, job, written } = *self;
        let row = state.branches().get(&branch);
        let current = row.is_some_and(|b| b.epoch == epoch && b.session.is_some());
        let wanted = state.running_job(branch) == Some(job);
        if current
            && wanted
            && let Some(BranchWork::Shrink(Shrink { from, to, .. })) = state.branch_work(branch)
        {
            match written {
                Some(last) => state.fail_shrink(at, branch, last),
                None => commit_shrink(state, at, branch, from, to),
            }
        }
        current_job(state, branch)
    }
}

fn commit_shrink(state: &mut MetaState, at: u64, branch: BranchId, from: u64, to: u64) {
    state.shrink_branch(at, branch, from, to);
    let name = state.branch_name(branch);
    state.log_event(at, EventKind::VolumeResized { name, from, to });
}

fn current_job(state: &MetaState, branch: BranchId) -> MetaResponse {
    let Some(row) = state.branches().get(&branch) else {
        return MetaResponse::Refused(MetaRefusal::NoSuchVolume);
    };
    MetaResponse::Job {
        epoch: row.epoch,
        index: state.list_index(),
        job: state.job_order(branch),
        geometry: row.geometry,
        placement: row.pending_placement(),
    }
}
