//! The jobs that a branch's session runs: their orders, their preconditions, and the operations that they exclude.
//!
//! A *branch* holds the data of a volume, and its *session* is its only writer. The session runs three kinds of job:
//!
//! - A *flatten* copies all data that a clone reads from its parent, and removes the link to that parent.
//! - A *consolidation* does the same for the data of a deleted snapshot to which the volume was rolled back.
//! - A *shrink* checks or zeroes the data beyond the new end, before the size is lowered.
//!
//! The job's row records only the request and its end. The session reports the progress in its heartbeats.
//!
//! # Invariants
//!
//! - A branch has at most one running job.
//! - The branch of a running flatten or consolidation has a parent link, and a volume points at it.

use crate::core::calls::call::{Call, Result};
use crate::core::calls::scope::Scope;
use crate::core::jobs::{JobType, status};
use crate::core::tables::changelog::Change;
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::branch_job::BranchWork;
use crate::stored::{BranchJob, Consolidation, Phase, Shrink};
use errors::{ErrorCode, Failure};
use proto::control::{JobAssignment, JobWork};
use proto::{BranchId, JobId};
use schema::refusal::AdminRefusal;
use schema::rows::JobRow;
use schema::v1::{self, JobKind, JobState};

impl MetaState {
    /// Starts a job on a branch that has none.
    pub(crate) fn start_job(
        &mut self,
        at: u64,
        branch: BranchId,
        volume_name: String,
        work: BranchWork,
    ) -> JobId {
        let kind = match work {
            BranchWork::Flatten(()) => JobKind::Flatten,
            BranchWork::Consolidate(_) => JobKind::Consolidate,
            BranchWork::Shrink(_) => JobKind::Shrink,
        };
        let work = BranchJob { branch, branch_work: Some(work) };
        let mut row = JobRow::new(kind, format!("volume {volume_name}"), &work);
        row.volume_ids.insert(volume_name, self.branches[&branch].volume.0);
        let job = self.add_job(at, row);
        self.index.jobs.insert(branch, job);
        self.record_change(Change::Job(branch));
        self.record_change(Change::Branch(branch));
        job
    }

    /// Ends the branch's running job, if any, with the given state.
    pub(crate) fn end_job(&mut self, at: u64, branch: BranchId, state: JobState) {
        let Some(job) = self.index.jobs.remove(&branch) else { return };
        self.close_job(at, job, state);
        self.record_change(Change::Job(branch));
        self.record_change(Change::Branch(branch));
    }

    /// Ends the branch's running shrink job, if any, because the byte at offset `written` holds data.
    pub(crate) fn fail_shrink(&mut self, at: u64, branch: BranchId, written: u64) {
        let Some(JobAssignment { job, work: JobWork::Shrink { to, .. } }) = self.job_order(branch) else {
            return;
        };
        // Lists of jobs show only the summary, so the message includes the remedy.
        let message = format!(
            "byte {written} holds data and is beyond the new size {to}; the volume is unchanged. \
             Move the data, or use --discard"
        );
        let failure = Failure::new(ErrorCode::WOULD_SHRINK, message);
        self.change_job(at, job, |row| row.failure = Some(failure.into()));
        self.end_job(at, branch, JobState::Failed);
    }

    /// Returns the job that the branch's session has to work on.
    pub fn running_job(&self, branch: BranchId) -> Option<JobId> {
        self.index.jobs.get(&branch).copied()
    }

    /// Returns the work of the branch's running job.
    pub fn branch_work(&self, branch: BranchId) -> Option<BranchWork> {
        self.jobs[&self.running_job(branch)?].work.get::<BranchJob>()?.branch_work
    }

    /// Returns the branch's running shrink job, if any.
    pub fn shrinking(&self, branch: BranchId) -> Option<JobId> {
        self.running_job(branch).filter(|job| self.jobs[job].kind() == JobKind::Shrink)
    }

    /// Returns whether a shrink job is running that may discard data.
    pub(crate) fn discards(&self, branch: BranchId) -> bool {
        matches!(self.branch_work(branch), Some(BranchWork::Shrink(Shrink { discard: true, .. })))
    }

    /// Refuses an operation that conflicts with a running shrink job.
    pub(crate) fn check_not_shrinking(&self, branch: BranchId) -> Result<()> {
        match self.shrinking(branch) {
            Some(job) => Err(self.job_in_progress(job)),
            None => Ok(()),
        }
    }

    /// Returns the refusal of an operation that must wait for `job`, which is the running job of a branch.
    pub(crate) fn job_in_progress(&self, job: JobId) -> AdminRefusal {
        let row = &self.jobs[&job];
        let work: BranchJob = row.work.get().expect("the job is indexed for a branch");
        let name = self.branch_name(work.branch);
        AdminRefusal::JobInProgress { name, job: job.to_string(), kind: row.kind().to_string() }
    }

    /// Returns the description of the running job for the branch's session.
    pub fn job_order(&self, branch: BranchId) -> Option<JobAssignment> {
        let job = self.running_job(branch)?;
        let work = match self.branch_work(branch)? {
            BranchWork::Flatten(()) => JobWork::Flatten,
            BranchWork::Consolidate(Consolidation { onto }) => JobWork::Consolidate { onto },
            BranchWork::Shrink(Shrink { from, to, discard }) => JobWork::Shrink { from, to, discard },
        };
        Some(JobAssignment { job, work })
    }

    /// Returns whether the branch satisfies the invariants of a running job with this work.
    pub(crate) fn job_preconditions_hold(&self, branch: BranchId, work: BranchWork) -> bool {
        let Some(row) = self.branches.get(&branch) else { return false };
        if !self.has_volume(branch) {
            return false;
        }

        match work {
            BranchWork::Flatten(()) | BranchWork::Consolidate(_) => row.parent_link().is_some(),
            BranchWork::Shrink(Shrink { from, to, .. }) => {
                let has_original_size = row.geometry.size == from && to < from && row.phase() == Phase::Ready;
                // A guest could write beyond the new end after the job has checked that range.
                let is_idle = row.guest().is_none() && row.sealing.is_none();
                has_original_size && is_idle && row.parent_link().is_none()
            }
        }
    }
}

impl BranchJob {
    fn end(&self, state: &mut MetaState, at: u64, job: JobId, outcome: JobState) {
        match self.branch_work {
            Some(_) => state.end_job(at, self.branch, outcome),
            // A row without work is not indexed, so the branch's running job would be another one.
            None => state.close_job(at, job, outcome),
        }
    }
}

impl JobType for BranchJob {
    fn check_cancel(&self, _: &Call) -> Result<()> {
        Ok(())
    }

    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()> {
        self.end(state, at, job, JobState::Cancelled);
        Ok(())
    }

    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId) {
        self.end(state, at, job, JobState::Aborted);
    }

    fn is_visible(&self, state: &MetaState, row: &JobRow, scope: &Scope) -> bool {
        status::is_in_project(state, row, scope)
    }

    fn describe(&self, view: &View, row: &JobRow, scope: Option<&Scope>, job: &mut v1::Job) {
        if !row.has_ended() {
            status::add_progress(view, self.branch, scope, job);
        }
    }
}
