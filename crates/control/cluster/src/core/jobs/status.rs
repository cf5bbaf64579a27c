//! Describes the jobs that work on one volume for the API: flattens, consolidations and shrinks.
//!
//! The *session* that writes the volume's branch runs such a job, and reports its progress and any obstacle in
//! heartbeats. A flatten or a consolidation copies data from the branch's *parent*, the snapshot that it was cloned
//! from or rolled back to. A *parked* consolidation has given up its session while it waits.

use crate::core::calls::scope::Scope;
use crate::registry::View;
use crate::state::MetaState;
use proto::control::JobBlocker;
use proto::{BranchId, JobId, VolumeId};
use schema::rows::JobRow;
use schema::v1;

/// Returns whether the job's volume was in the caller's project when the job started, and has not left it.
pub(crate) fn is_in_project(state: &MetaState, row: &JobRow, scope: &Scope) -> bool {
    let Some((first_name, id)) = row.volume_ids.first_key_value() else { return false };
    let volume = state.any_volume(VolumeId(*id));
    scope.contains(first_name) && volume.is_some_and(|volume| scope.contains(&volume.name))
}

/// Adds the progress that the branch's session has reported for its running job.
pub(super) fn add_progress(view: &View, branch: BranchId, scope: Option<&Scope>, job: &mut v1::Job) {
    let View { core, state, .. } = *view;
    let Some(row) = state.branches().get(&branch) else { return };
    let id = JobId(job.id);
    // The volume may have been renamed since the start.
    job.target = format!("volume {}", state.branch_name(branch));
    let reported = core.session_status(branch, row).and_then(|session| session.job);
    if let Some(status) = reported.filter(|status| status.job == id) {
        job.done = status.done;
        job.total = status.total;
        job.seconds_left = core.progress.seconds_left(id);
        if let Some(blocker) = status.blocker {
            job.problem = describe_problem(state, branch, scope, blocker);
        }
    } else {
        job.problem = match core.consolidations.parked(id) {
            Some(blocker) => describe_problem(state, branch, scope, blocker),
            None => "waiting for a session".to_owned(),
        };
    }
}

/// Describes the problem that a session reports for its job, and what would help.
fn describe_problem(
    state: &MetaState,
    branch: BranchId,
    scope: Option<&Scope>,
    blocker: JobBlocker,
) -> String {
    match blocker {
        JobBlocker::NoSpace => "out of space: add drives, or delete volumes or snapshots".to_owned(),
        JobBlocker::BadBlock { offset } => {
            format!(
                "the block at byte {offset} is corrupt on every copy, \
                 and must be overwritten before the job can end"
            )
        }
        JobBlocker::KeyUnavailable => "waiting for the volume's key; see blockctl key status".to_owned(),
        JobBlocker::ParentUnavailable => "no copy of the parent is reachable".to_owned(),
        JobBlocker::Snapshot { generation } if state.is_rewind_point((branch, generation)) => {
            "the rewind history still depends on the parent: wait until it has expired, or turn it off in the plan"
                .to_owned()
        }
        JobBlocker::Snapshot { generation } => {
            if state.snapshots().contains_key(&(branch, generation)) {
                let name = state.snapshot_name(branch, generation);
                return format!(
                    "snapshot {name}, and possibly older ones, still depends on the parent: delete \
                     them, or cancel the job"
                );
            }
            let forks = state.index().forks.get(&(branch, generation)).into_iter().flatten();
            let mut clones = Vec::from_iter(forks.map(|b| state.relative(*b)));
            if let Some(scope) = scope {
                scope.hide_relatives(&mut clones);
            }
            format!(
                "the parent is still needed by {}: flatten or delete each clone, or cancel the job",
                proto::text::list(&clones)
            )
        }
    }
}
