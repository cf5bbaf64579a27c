//! The commands that start and advance a procedure, and its behaviour as a job.

use super::{Procedure, event, running, scratch};
use crate::core::calls::call::{Call, Result, invalid};
use crate::core::calls::scope::Scope;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::jobs::JobType;
use crate::core::jobs::calls::job_view;
use crate::features::hosts::Leader;
use crate::registry::{Registry, View};
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use crate::stored::{
    JobStarted, ProcedureJob, ProcedureProgress, ProcedureStart, ProcedureStep, ProcedureTarget,
    ScratchCreate,
};
use errors::{ErrorCode, Failure};
use proto::{DriveId, JobId};
use schema::Any;
use schema::refusal::AdminRefusal;
use schema::roles::privileges::CANCEL_CLUSTER_JOB;
use schema::rows::JobRow;
use schema::v1::{self, EventKind, JobKind};

pub(crate) fn register(registry: &mut Registry<Leader>) {
    registry.command::<ProcedureStart>();
    registry.command::<ProcedureStep>();
    registry.command::<ScratchCreate>();
    registry.job::<ProcedureJob>();
}

/// Checks that a procedure may start which replaces `drive`, or with `None`, one which stops nodes.
///
/// # Errors
///
/// Refuses a second procedure that stops nodes, and a second replacement of one drive.
pub fn check_alone(state: &MetaState, drive: Option<DriveId>) -> Result<(), AdminRefusal> {
    let Some(Procedure { job, .. }) = running(state).find(|other| other.work.drive == drive) else {
        return Ok(());
    };
    let message = format!("job {} ({} {}) is still running", job.id, job.kind(), job.target);
    Err(Failure::new(ErrorCode::PROCEDURE_RUNNING, message)
        .fix(format!("blockctl job wait {}", job.id))
        .into())
}

impl ProcedureStart {
    /// Returns the start of a reboot, a shutdown or a fire drill of the nodes in `targets`.
    #[must_use]
    pub fn of_nodes(kind: JobKind, target: String, targets: Vec<ProcedureTarget>) -> ProcedureStart {
        let progress = ProcedureProgress { targets, ..ProcedureProgress::default() };
        ProcedureStart { kind: kind.into(), target, work: ProcedureJob::default(), progress }
    }

    /// Returns the start of a drive's replacement.
    #[must_use]
    pub fn of_drive(drive: DriveId, target: String) -> ProcedureStart {
        let work = ProcedureJob { drive: Some(drive), ..ProcedureJob::default() };
        ProcedureStart { kind: JobKind::Replace.into(), target, work, progress: ProcedureProgress::default() }
    }
}

impl Apply for ProcedureStart {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        match (self.kind(), self.work.drive) {
            (JobKind::Reboot | JobKind::Shutdown | JobKind::FireDrill, None)
            | (JobKind::Upgrade | JobKind::Restart, None)
            | (JobKind::Replace, Some(_)) => {}
            _ => return Err(invalid("there is no such procedure")),
        }
        check_alone(state, self.work.drive)?;
        let job = state.add_job(at, Procedure::new(self.clone()).to_row());
        let started = event(&state.jobs()[&job], EventKind::ProcedureStarted, "has started");
        state.log_event(at, started);
        Ok(AdminResponse::of(&JobStarted { job }))
    }

    fn audit_text(&self) -> (String, String) {
        (self.target.clone(), format!("kind={}", self.kind()))
    }
}

impl Apply for ProcedureStep {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        state.check_job_update::<ProcedureJob>(&self.job)?;
        if !self.job.checkpoint.as_ref().is_some_and(Any::is::<ProcedureProgress>) {
            return Err(invalid(format!("the step of job {} lacks its progress", self.job.id)));
        }
        // A replacement cancels itself when its drain is undone. It must not end as if the drive had been removed.
        if self.job.cancel_requested {
            state.request_cancel(at, self.job.id);
        }
        state.update_job(at, self.job.clone());
        if self.job.has_ended() {
            scratch::release(state, at, &self.job.checkpoint());
        }
        if let Some(event) = &self.event {
            state.log_event(at, event.clone());
        }
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl JobType for ProcedureJob {
    fn check_cancel(&self, call: &Call) -> Result<()> {
        call.require(CANCEL_CLUSTER_JOB)
    }

    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()> {
        let row = state.find_job(job)?;
        if !row.cancel_requested {
            let cancelled = event(row, EventKind::ProcedureCancelled, "is being cancelled");
            state.request_cancel(at, job);
            state.log_event(at, cancelled);
        }
        Ok(())
    }

    /// The job must stop no further node, but it still has to end its maintenance and delete its scratch volume.
    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId) {
        state.request_cancel(at, job);
    }

    /// A replacement shows the progress of its drain.
    fn describe(&self, view: &View, row: &JobRow, scope: Option<&Scope>, job: &mut v1::Job) {
        if !row.has_ended()
            && let Some(drive) = self.drive
            && let Some(drain) = view.state.running_move(MoveKind::DrainDrive(drive))
        {
            let drain = job_view(view, &view.state.jobs()[&drain], scope);
            job.done = drain.done;
            job.total = drain.total;
            job.problem = drain.problem;
            job.seconds_left = drain.seconds_left;
            job.replicas_left = drain.replicas_left;
        }
    }
}
