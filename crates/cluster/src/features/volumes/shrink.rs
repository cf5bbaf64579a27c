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

use crate::core::branches::rows::Phase;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::check_size;
use crate::core::jobs::rows::{JobKind, JobState};
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use proto::control::{MetaRefusal, MetaResponse};
use proto::{BranchId, Epoch, JobId, VolumeId};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;

/// Starts shrinking a volume. If the same job is already running, its ID is returned.
pub(crate) fn apply_volume_shrink(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    branch: BranchId,
    (from, to): (u64, u64),
    discard: bool,
) -> Decision {
    check_size(to)?;
    let found = state.live_volume(volume)?;
    let name = found.name.clone();
    let row = &state.branches[&found.branch];
    if found.branch != branch || row.geometry.size != from || to >= from {
        return Err(AdminRefusal::Changed { name });
    }
    if row.phase != Phase::Ready {
        return Err(AdminRefusal::NotReady { name });
    }
    state.check_not_frozen(branch)?;
    let kind = JobKind::Shrink { from, to, discard };
    if let Some(job) = state.index.jobs.get(&branch) {
        let same = state.jobs[job].kind == kind;
        return if same {
            Ok(AdminResponse::JobStarted { job: *job })
        } else {
            Err(state.job_in_progress(*job))
        };
    }
    state.check_replaceable(branch)?;
    if let Some(link) = row.parent_link() {
        let parent = state.point_name(link.branch, link.generation);
        return Err(AdminRefusal::ShrinkClone { name, parent });
    }
    if row.sealing.is_some() {
        return Err(AdminRefusal::SealBusy { name });
    }
    let job = state.start_job(at, branch, name.clone(), kind);
    if discard {
        // An existing maintenance session may start discarding immediately.
        state.invalidate_earlier_guests(branch);
    }
    state.log_event(at, EventKind::Shrinking { name, from, to, discard });
    Ok(AdminResponse::JobStarted { job })
}

/// Handles the session's result. The response is the branch's current job and geometry, whether or not
/// the result was accepted.
pub(crate) fn apply_shrunk(
    state: &mut MetaState,
    at: u64,
    branch: BranchId,
    epoch: Epoch,
    job: JobId,
    written: Option<u64>,
) -> MetaResponse {
    let row = state.branches.get(&branch);
    let current = row.is_some_and(|b| b.epoch == epoch && b.session.is_some());
    let wanted = state.shrinking(branch) == Some(job);
    let kind = state.jobs.get(&job).map(|j| j.kind).filter(|_| current && wanted);
    if let Some(JobKind::Shrink { from, to, .. }) = kind {
        match written {
            Some(last) => state.end_job(at, branch, JobState::Failed { written: last }),
            None => commit_shrink(state, at, branch, from, to),
        }
    }
    current_job(state, branch)
}

fn commit_shrink(state: &mut MetaState, at: u64, branch: BranchId, from: u64, to: u64) {
    let row = state.branches.get_mut(&branch).expect("looked up by the caller");
    assert_eq!(row.geometry.size, from, "the size cannot change while a shrink job runs");
    row.geometry.size = to;
    state.mark_dirty(Key::Branch(branch));
    state.invalidate_earlier_guests(branch);
    state.end_job(at, branch, JobState::Done);
    state.record_change(Change::Resized(branch));
    let name = state.branch_name(branch);
    state.log_event(at, EventKind::VolumeResized { name, from, to });
}

fn current_job(state: &MetaState, branch: BranchId) -> MetaResponse {
    let Some(row) = state.branches.get(&branch) else {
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
