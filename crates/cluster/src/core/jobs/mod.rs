//! The lifecycle of background jobs. Each kind of job is in the folder of its subject.
//!
//! A job's row records only that the job was requested and how it ended. Progress is known to the session
//! that does the work and is not persisted.
//!
//! # Invariants
//!
//! - A branch has at most one running job.
//! - The branch of a running flatten or consolidation has a parent link, and a volume points at it.

pub(crate) mod calls;
mod orders;
mod procedures;
pub(crate) mod progress;
pub(crate) mod resyncs;
pub mod rows;
pub(crate) mod status;

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::dispatch::Decision;
use crate::core::jobs::rows::{Job, JobKind, JobState};
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use proto::{BranchId, JobId};
use schema::refusal::{AdminRefusal, ObjectKind};

/// The number of finished jobs that remain listed.
const FINISHED_JOBS_MAX: usize = 256;

impl MetaState {
    pub(crate) fn start_job(&mut self, at: u64, branch: BranchId, name: String, kind: JobKind) -> JobId {
        self.header.last_job += 1;
        let job = JobId(self.header.last_job);
        let row =
            Job { kind, branch, name, state: JobState::Running, started_ms: at, ended_ms: 0, replicas: 0 };
        self.jobs.insert(job, row);
        self.index.jobs.insert(branch, job);
        self.mark_dirty(Key::Job(job));
        self.record_change(Change::Job(branch));
        self.record_change(Change::Branch(branch));
        job
    }

    pub(crate) fn apply_job_cancel(&mut self, at: u64, job: JobId) -> Decision {
        let row = self.jobs.get(&job);
        let row =
            row.ok_or_else(|| AdminRefusal::NotFound { noun: ObjectKind::Job, name: job.to_string() })?;
        if row.state != JobState::Running {
            return Err(AdminRefusal::JobFinished {
                name: job.to_string(),
                state: row.state.to_api().to_string(),
            });
        }
        match row.kind {
            JobKind::DrainNode { node } => return self.apply_node_drain(at, node, false),
            JobKind::DrainDrive { drive } => return self.apply_drive_retire(at, drive, false),
            kind @ (JobKind::Balance | JobKind::MoveVolume { .. } | JobKind::PoolChange) => {
                self.end_move(at, kind, JobState::Cancelled);
            }
            JobKind::Flatten | JobKind::Consolidate { .. } | JobKind::Shrink { .. } => {
                let branch = row.branch;
                self.end_job(at, branch, JobState::Cancelled);
            }
        }
        Ok(AdminResponse::Done)
    }

    /// Ends the branch's running job, if any, with the given state.
    pub(crate) fn end_job(&mut self, at: u64, branch: BranchId, state: JobState) {
        let Some(job) = self.index.jobs.remove(&branch) else { return };
        self.close_job(at, job, state);
        self.record_change(Change::Job(branch));
        self.record_change(Change::Branch(branch));
    }

    /// Records the end of a job and evicts the oldest finished jobs. The caller has removed it from the
    /// index.
    pub(crate) fn close_job(&mut self, at: u64, job: JobId, state: JobState) {
        let row = self.jobs.get_mut(&job).expect("indexed as running");
        row.state = state;
        row.ended_ms = at;
        self.mark_dirty(Key::Job(job));
        let ended: Vec<JobId> =
            self.jobs.iter().filter(|(_, j)| j.state != JobState::Running).map(|(id, _)| *id).collect();
        for old in &ended[..ended.len().saturating_sub(FINISHED_JOBS_MAX)] {
            self.jobs.remove(old);
            self.mark_dirty(Key::Job(*old));
        }
    }

    /// Returns the job that the branch's session has to work on.
    pub fn running_job(&self, branch: BranchId) -> Option<JobId> {
        self.index.jobs.get(&branch).copied()
    }
}
