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
use proto::control::{JobAssignment, JobWork, MetaRefusal, MetaResponse};
use proto::{BranchId, Epoch, JobId, NodeId, VolumeId};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;

/// A node ID that no node has. Recording it as the newest guest prevents all earlier guests from resuming.
pub(crate) const NO_NODE: NodeId = NodeId(0);

impl MetaState {
    /// Starts shrinking a volume. If the same job is already running, its ID is returned.
    pub(crate) fn apply_volume_shrink(
        &mut self,
        at: u64,
        volume: VolumeId,
        branch: BranchId,
        (from, to): (u64, u64),
        discard: bool,
    ) -> Decision {
        check_size(to)?;
        let found = self.live_volume(volume)?;
        let name = found.name.clone();
        let row = &self.branches[&found.branch];
        if found.branch != branch || row.geometry.size != from || to >= from {
            return Err(AdminRefusal::Changed { name });
        }
        if row.phase != Phase::Ready {
            return Err(AdminRefusal::NotReady { name });
        }
        self.check_not_frozen(branch)?;
        let kind = JobKind::Shrink { from, to, discard };
        if let Some(job) = self.index.jobs.get(&branch) {
            let same = self.jobs[job].kind == kind;
            return if same {
                Ok(AdminResponse::JobStarted { job: *job })
            } else {
                Err(self.job_in_progress(*job))
            };
        }
        self.check_replaceable(branch)?;
        if let Some(link) = row.parent_link() {
            let parent = self.point_name(link.branch, link.generation);
            return Err(AdminRefusal::ShrinkClone { name, parent });
        }
        if row.sealing.is_some() {
            return Err(AdminRefusal::SealBusy { name });
        }
        let job = self.start_job(at, branch, name.clone(), kind);
        if discard {
            // An existing maintenance session may start discarding immediately.
            self.invalidate_earlier_guests(branch);
        }
        self.log_event(at, EventKind::Shrinking { name, from, to, discard });
        Ok(AdminResponse::JobStarted { job })
    }

    /// Handles the session's result. The response is the branch's current job and geometry, whether or not
    /// the result was accepted.
    pub(crate) fn apply_shrunk(
        &mut self,
        at: u64,
        branch: BranchId,
        epoch: Epoch,
        job: JobId,
        written: Option<u64>,
    ) -> MetaResponse {
        let row = self.branches.get(&branch);
        let current = row.is_some_and(|b| b.epoch == epoch && b.session.is_some());
        let wanted = self.shrinking(branch) == Some(job);
        let kind = self.jobs.get(&job).map(|j| j.kind).filter(|_| current && wanted);
        if let Some(JobKind::Shrink { from, to, .. }) = kind {
            match written {
                Some(last) => self.end_job(at, branch, JobState::Failed { written: last }),
                None => self.commit_shrink(at, branch, from, to),
            }
        }
        self.current_job(branch)
    }

    fn commit_shrink(&mut self, at: u64, branch: BranchId, from: u64, to: u64) {
        let row = self.branches.get_mut(&branch).expect("looked up by the caller");
        assert_eq!(row.geometry.size, from, "the size cannot change while a shrink job runs");
        row.geometry.size = to;
        self.mark_dirty(Key::Branch(branch));
        self.invalidate_earlier_guests(branch);
        self.end_job(at, branch, JobState::Done);
        self.record_change(Change::Resized(branch));
        let name = self.branch_name(branch);
        self.log_event(at, EventKind::VolumeResized { name, from, to });
    }

    /// Prevents earlier guests from resuming. A guest that lost its session unknowingly, for example because
    /// its node was presumed dead, must not continue as if the contents were unchanged.
    pub(crate) fn invalidate_earlier_guests(&mut self, branch: BranchId) {
        self.end_claim(branch);
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let before = row.guests;
        row.note_guest(NO_NODE, row.epoch);
        if row.guests != before {
            self.mark_dirty(Key::Branch(branch));
        }
    }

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

    fn current_job(&self, branch: BranchId) -> MetaResponse {
        let Some(row) = self.branches.get(&branch) else {
            return MetaResponse::Refused(MetaRefusal::NoSuchVolume);
        };
        MetaResponse::Job {
            epoch: row.epoch,
            index: self.list_index(),
            job: self.job_order(branch),
            geometry: row.geometry,
            placement: row.pending_placement(),
        }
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
