//! The views of jobs.

use crate::core::jobs::rows::{Job, JobKind, JobState};
use crate::core::leader::Core;
use crate::state::MetaState;
use proto::control::JobBlocker;
use proto::{BranchId, JobId};
use schema::procedure::Procedure;
use schema::v1;

impl Core {
    pub(crate) fn job_views(&self, state: &MetaState) -> Vec<v1::Job> {
        let tasks = state.backups().values().map(schema::backups::Task::job);
        let mut jobs =
            Vec::from_iter(state.jobs().keys().filter_map(|id| self.job_view(state, *id)).chain(tasks));
        let procedures = state.backups().values::<Procedure>().map(|one| self.procedure_view(state, one));
        jobs.extend(procedures.map(|job| v1::Job { result: String::new(), ..job }));
        jobs.sort_by_key(|job| (job.started_ms, job.id));
        jobs
    }

    pub(crate) fn job_view(&self, state: &MetaState, id: JobId) -> Option<v1::Job> {
        let Some(job) = state.jobs().get(&id) else {
            if let Some(procedure) = state.backups().find::<Procedure>(&Procedure::record_name(id.0)) {
                return Some(self.procedure_view(state, procedure));
            }
            let task = state.backups().task(id)?;
            return Some(v1::Job { result: task.result.to_string(), ..task.job() });
        };
        if job.kind.is_move() {
            return Some(self.move_view(state, id, job));
        }
        let row = state.branches().get(&job.branch).filter(|_| job.state == JobState::Running);
        let reported = row.and_then(|row| self.session_status(job.branch, row));
        let status = reported.and_then(|s| s.job).filter(|s| s.job == id);
        let problem = match (row, status) {
            (None, _) => failure_reason(job),
            (Some(_), None) => match self.consolidations.parked(id) {
                Some(blocker) => describe_problem(state, job.branch, blocker),
                None => "waiting for a session".to_owned(),
            },
            (Some(_), Some(s)) => {
                s.blocker.map_or_else(String::new, |t| describe_problem(state, job.branch, t))
            }
        };
        Some(v1::Job {
            // A running job shows the volume's current name.
            target: format!(
                "volume {}",
                row.map_or_else(|| job.name.clone(), |_| state.branch_name(job.branch))
            ),

            done: status.map_or(0, |s| s.done),
            total: status.map_or(0, |s| s.total),
            seconds_left: self.progress.seconds_left(id).filter(|_| status.is_some()),
            problem,
            ..job_message(id, job)
        })
    }
}

/// Describes a job without its progress.
pub(crate) fn job_message(id: JobId, job: &Job) -> v1::Job {
    v1::Job {
        id: id.0,
        kind: job.kind.to_api().into(),
        target: job.name.clone(),
        state: job.state.to_api().into(),
        started_ms: job.started_ms,
        ended_ms: job.ended_ms,
        ..Default::default()
    }
}

/// Describes why a job failed and what would help. The text is empty if it did not fail.
fn failure_reason(job: &Job) -> String {
    match (job.state, job.kind) {
        (JobState::Failed { written }, JobKind::Shrink { to, .. }) => format!(
            "byte {written} holds data and is beyond the new size {to}; the volume is unchanged. \
             Move the data, or use --discard"
        ),
        _ => String::new(),
    }
}

/// Describes the problem that a session reports for its job, and what would help.
fn describe_problem(state: &MetaState, branch: BranchId, t: JobBlocker) -> String {
    match t {
        JobBlocker::NoSpace => "out of space: add drives, or delete volumes or snapshots".to_owned(),
        JobBlocker::BadBlock { offset } => {
            format!(
                "the block at byte {offset} is corrupt on every replica, \
                 and must be overwritten before the job can end"
            )
        }
        JobBlocker::KeyUnavailable => "waiting for the volume's key; see blockctl key status".to_owned(),
        JobBlocker::ParentUnavailable => "no replica of the parent is reachable".to_owned(),
        JobBlocker::Snapshot { generation } if state.is_rewind_point((branch, generation)) => {
            "the rewind history still depends on the parent: wait until it has expired, or set rewind=none"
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
            let names: Vec<String> = forks.map(|b| state.branch_name(*b)).collect();
            format!(
                "the parent is still needed by {}: flatten or delete each clone, or cancel the job",
                names.join(", ")
            )
        }
    }
}
