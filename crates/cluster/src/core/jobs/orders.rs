//! The jobs that a branch's session runs: their orders, their preconditions, and the operations that they exclude.

use crate::core::branches::rows::Phase;
use crate::core::jobs::rows::JobKind;
use crate::state::MetaState;
use proto::control::{JobAssignment, JobWork};
use proto::{BranchId, JobId};
use schema::refusal::AdminRefusal;

impl MetaState {
    /// Returns the branch's running shrink job, if any.
    pub fn shrinking(&self, branch: BranchId) -> Option<JobId> {
        let job = self.running_job(branch)?;
        matches!(self.jobs[&job].kind, JobKind::Shrink { .. }).then_some(job)
    }

    /// Returns whether a shrink job is running that may discard data.
    pub(crate) fn discards(&self, branch: BranchId) -> bool {
        let job = self.running_job(branch);
        job.is_some_and(|j| matches!(self.jobs[&j].kind, JobKind::Shrink { discard: true, .. }))
    }

    /// Refuses an operation that conflicts with a running shrink job.
    pub(crate) fn check_not_shrinking(&self, branch: BranchId) -> Result<(), AdminRefusal> {
        self.shrinking(branch).map_or(Ok(()), |job| Err(self.job_in_progress(job)))
    }

    pub(crate) fn job_in_progress(&self, job: JobId) -> AdminRefusal {
        let row = &self.jobs[&job];
        let kind = row.kind.to_api().to_string();
        let name = self.branch_name(row.branch);
        AdminRefusal::JobInProgress { name, job: job.to_string(), kind }
    }

    /// Returns the description of the running job for the branch's session.
    pub fn job_order(&self, branch: BranchId) -> Option<JobAssignment> {
        let job = self.running_job(branch)?;
        let work = match self.jobs[&job].kind {
            JobKind::Flatten => JobWork::Flatten,
            JobKind::Consolidate { onto } => JobWork::Consolidate { onto },
            JobKind::Shrink { from, to, discard } => JobWork::Shrink { from, to, discard },
            JobKind::DrainNode { .. }
            | JobKind::DrainDrive { .. }
            | JobKind::Balance
            | JobKind::MoveVolume { .. }
            | JobKind::PoolChange => return None,
        };
        Some(JobAssignment { job, work })
    }

    /// Returns whether the branch satisfies the invariants of a running job of this kind.
    pub(crate) fn job_preconditions_hold(&self, branch: BranchId, kind: JobKind) -> bool {
        let Some(row) = self.branches.get(&branch).filter(|_| self.is_named(branch)) else { return false };
        match kind {
            JobKind::Flatten | JobKind::Consolidate { .. } => row.parent_link().is_some(),
            JobKind::Shrink { from, to, .. } => {
                let still = row.geometry.size == from && to < from && row.phase == Phase::Ready;
                still && row.parent_link().is_none() && row.guest().is_none() && row.sealing.is_none()
            }
            JobKind::DrainNode { .. }
            | JobKind::DrainDrive { .. }
            | JobKind::Balance
            | JobKind::MoveVolume { .. }
            | JobKind::PoolChange => false,
        }
    }
}
