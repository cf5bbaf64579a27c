//! The table of all jobs. A *job* is a background operation that survives restarts, such as a drain or a backup.
//!
//! Its *runner* does the work: the session that writes a volume, the planner that places replicas, metad itself or a
//! backup daemon. A job is *pending* until it has ended.
//!
//! This module numbers, updates, cancels, lists and finally forgets jobs. Everything else depends on the message in
//! [`JobRow::work`], which implements `JobType` in the folder of its subject.
//!
//! # Invariants
//!
//! - The work of every job has a registered type.
//! - A job that has ended never changes.
//! - Every change of a job raises its version.

pub(crate) mod calls;
mod orders;
pub(crate) mod progress;
pub(crate) mod resyncs;
pub(crate) mod status;

use crate::core::calls::call::{Call, Result};
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::registry::{REGISTERED, Registry, View};
use crate::state::MetaState;
use crate::stored::{BranchJob, JobCancel};
use errors::{ErrorCode, Failure};
use proto::JobId;
use schema::refusal::{AdminRefusal, ObjectKind, RecordRefusal};
use schema::rows::JobRow;
use schema::v1::{self, JobKind, JobState};

/// The number of ended jobs of each kind that remain listed. Frequent backups therefore do not displace a fire drill.
pub(crate) const ENDED_JOBS_KEPT: usize = 64;
/// Further ones remain for at least this long, so that a client that follows a job sees its result.
pub(crate) const ENDED_AGE_MIN_MS: u64 = 10 * 60_000;

/// The behaviour of one type of job. The methods with a mutable state run within a command, and are deterministic.
pub(crate) trait JobType {
    /// Fails unless the caller, who may see the job, may also cancel it.
    fn check_cancel(&self, call: &Call) -> Result<()>;

    /// Ends a pending job, or calls [`MetaState::request_cancel`] if its runner must clean up first.
    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()>;

    /// Deals with a job that was pending in the backup of the metadata that is being restored. It may have ended since.
    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId);

    /// Returns whether a caller that is confined to a project may see the job.
    fn is_visible(&self, _state: &MetaState, _row: &JobRow, _scope: &Scope) -> bool {
        false
    }

    /// Returns whether the pending job needs the held volume with this name for itself; see [`HoldRule::BetweenJobs`].
    fn locks_volume(&self, _name: &str) -> bool {
        false
    }

    /// Adds the progress that the row does not show. It must not name a volume outside the caller's `scope`.
    fn describe(&self, _view: &View, _row: &JobRow, _scope: Option<&Scope>, _job: &mut v1::Job) {}
}

/// Decodes the work of a job in the table.
pub(crate) fn type_of(row: &JobRow) -> Box<dyn JobType> {
    REGISTERED.decode_job(&row.work).expect("the type was checked when the row was added or loaded")
}

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<JobCancel>();
    registry.job::<BranchJob>();
    calls::register(registry);
}

impl MetaState {
    /// Returns the jobs that have not ended, oldest first.
    pub fn pending_jobs(&self) -> impl Iterator<Item = &JobRow> {
        self.jobs.values().filter(|row| !row.has_ended())
    }

    pub(crate) fn find_job(&self, job: JobId) -> Result<&JobRow> {
        self.jobs
            .get(&job)
            .ok_or_else(|| AdminRefusal::NotFound { noun: ObjectKind::Job, name: job.to_string() })
    }

    /// Returns the pending job that needs the volume with this name for itself.
    pub(crate) fn job_locking(&self, volume: &str) -> Option<JobId> {
        self.pending_jobs().find(|row| type_of(row).locks_volume(volume)).map(|row| row.id)
    }

    /// Adds a job under the next ID.
    pub(crate) fn add_job(&mut self, at: u64, row: JobRow) -> JobId {
        assert!(REGISTERED.decode_job(&row.work).is_some(), "{:?} is not a registered type of job", row.work);
        self.header.last_job += 1;
        let id = JobId(self.header.last_job);
        self.jobs.insert(id, JobRow { id, version: self.header.applied.0, created_ms: at, ..row });
        id
    }

    /// Changes a pending job. `change` ends it by giving it a final state.
    pub(crate) fn change_job(&mut self, at: u64, job: JobId, change: impl FnOnce(&mut JobRow)) {
        let row =
            self.jobs.get_mut(&job).filter(|row| !row.has_ended()).expect("the caller has found it pending");
        change(row);
        row.version = self.header.applied.0;
        if row.has_ended() {
            row.ended_ms = at;
            let kind = row.kind();
            self.forget_old_jobs(at, kind);
        }
    }

    /// Ends a pending job.
    pub(crate) fn close_job(&mut self, at: u64, job: JobId, state: JobState) {
        self.change_job(at, job, |row| row.set_state(state));
    }

    /// Asks the runner of a pending job to clean up and to end it.
    pub(crate) fn request_cancel(&mut self, at: u64, job: JobId) {
        self.change_job(at, job, |row| row.cancel_requested = true);
    }

    /// Refuses a runner's copy of a row, unless the job is a pending `J` and has not changed since the copy was made.
    pub(crate) fn check_job_update<J: prost::Name>(&self, copy: &JobRow) -> Result<()> {
        let is_current = |row: &JobRow| row.work.is::<J>() && !row.has_ended() && row.version == copy.version;
        if self.jobs.get(&copy.id).is_some_and(is_current) {
            return Ok(());
        }
        Err(RecordRefusal::Conflict { key: format!("job {}", copy.id) }.into())
    }

    /// Stores the fields that a runner may change, from a copy that has passed [`MetaState::check_job_update`].
    pub(crate) fn update_job(&mut self, at: u64, copy: JobRow) {
        self.change_job(at, copy.id, |row| {
            row.state = copy.state;
            row.message = copy.message;
            row.checkpoint = copy.checkpoint;
            row.result = copy.result;
            row.failure = copy.failure;
            row.attempts = copy.attempts;
        });
    }

    /// Lets each pending job react to a restore of the metadata.
    pub(crate) fn restore_jobs(&mut self, at: u64) {
        for job in Vec::from_iter(self.pending_jobs().map(|row| row.id)) {
            // The end of one job can end another.
            if let Some(row) = self.jobs.get(&job).filter(|row| !row.has_ended()) {
                type_of(row).after_restore(self, at, job);
            }
        }
    }

    /// Removes the ended jobs of one kind that are neither among the newest nor recent.
    fn forget_old_jobs(&mut self, at: u64, kind: JobKind) {
        let mut ended =
            Vec::from_iter(self.jobs.values().filter(|row| row.kind() == kind && row.has_ended()));
        // The versions give the order of the ends, whatever the clock has shown.
        ended.sort_by_key(|row| row.version);
        ended.truncate(ended.len().saturating_sub(ENDED_JOBS_KEPT));
        // The timeline discounts jumps of the wall clock.
        ended.retain(|row| self.timeline.age_ms(row.ended_ms, at) > ENDED_AGE_MIN_MS);
        for job in Vec::from_iter(ended.iter().map(|row| row.id)) {
            self.jobs.remove(&job);
        }
    }
}

impl Apply for JobCancel {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let row = state.find_job(self.job)?;
        if row.has_ended() {
            let name = self.job.to_string();
            let state = row.state().to_string();
            let failure =
                Failure::new(ErrorCode::JOB_ENDED, format!("Job {name} has already ended ({state})"))
                    .cause("only a running job can be cancelled")
                    .fix("blockctl job list");
            return Err(failure.into());
        }
        type_of(row).cancel(state, at, self.job)?;
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        Some(format!("cancellation of job {}", self.job))
    }
}
