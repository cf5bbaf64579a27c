//! Jobs that take an administrator's steps in order: a reboot, a shutdown, an upgrade, a fire drill and a drive's
//! replacement.
//!
//! The metad leader gathers [`Facts`], calls [`Procedure::step`], stores any progress with a [`ProcedureStep`], and only
//! then performs the returned [`Action`]. See `docs/design/control-plane.md#procedures`.
//!
//! # Invariants
//!
//! - An order to stop or restart is returned at most once per node. Every other action is repeated
//!   until the facts show its effect.
//! - Every procedure removes its maintenance and its scratch volume, at the latest in [`Stage::Tidy`].
//! - A step that changes the job also changes its progress.
//! - No decision depends on a wall clock.

mod commands;
mod scratch;
mod step;
#[cfg(test)]
mod tests;
pub mod upgrade;

pub use commands::check_alone;
pub(super) use commands::register;
pub use scratch::Scratch;
pub use step::{Action, Facts, NodeFacts, OldDrive};

use crate::state::MetaState;
use crate::stored::{ProcedureJob, ProcedureProgress, ProcedureStart, ProcedureStep, ProcedureTarget};
use errors::{ErrorCode, health_codes};
use proto::JobId;
use proto::text::list;
use schema::Any;
use schema::rows::{DrillRound, JobRow, NewEvent, ProcedureResult, ProcedureStage as Stage};
use schema::v1::{EventKind, Health, HealthCheck, JobKind, JobState, ProblemSubject};

/// A copy of a procedure's job, with its work and its checkpoint decoded.
#[derive(Clone, Debug)]
pub struct Procedure {
    /// The row. A step changes only its `failure` and its `cancel_requested`.
    pub job: JobRow,
    /// The arguments.
    pub work: ProcedureJob,
    /// The checkpoint, including any steps since the copy was made.
    pub progress: ProcedureProgress,
}

/// Returns the procedures that have not ended, oldest first.
pub fn running(state: &MetaState) -> impl Iterator<Item = Procedure> {
    state.pending_jobs().filter_map(|row| {
        let work = row.work.get::<ProcedureJob>()?;
        Some(Procedure { job: row.clone(), work, progress: row.checkpoint() })
    })
}

/// Returns the running procedure that has started a maintenance at `since_ms`.
pub(crate) fn maintaining_job(state: &MetaState, since_ms: u64) -> Option<JobId> {
    let is_claimed = |target: &ProcedureTarget| target.maintenance_ms == Some(since_ms);
    let owner = running(state).find(|procedure| procedure.progress.targets.iter().any(is_claimed))?;
    Some(owner.job.id)
}

/// Returns an error for each fire drill that has found wrong data, until its evidence is deleted. The crashes of a drill
/// raise no alert, so its failure must.
pub(crate) fn failed_drill_checks(state: &MetaState) -> impl Iterator<Item = HealthCheck> {
    state.jobs().values().filter_map(|row| {
        row.failure.as_ref().filter(|failure| failure.error_code() == ErrorCode::FIRE_DRILL_FOUND_DAMAGE)?;
        let progress: ProcedureProgress = row.checkpoint();
        let name = &state.volumes().get(&progress.scratch?)?.name;
        let text = format!("Fire drill {} has found wrong data in volume {name}", row.id);
        let action = format!(
            "find the cause with blockctl job show {} and blockctl doctor; the volume is the evidence, and \
             deleting it ends this error",
            row.id
        );
        let check = HealthCheck::warning(health_codes::FIRE_DRILL_FAILED, text, action);
        Some(HealthCheck { health: Health::Err.into(), ..check.about(ProblemSubject::of_volume(name)) })
    })
}

/// Returns an event about the job. `predicate` completes the sentence, like `has started`.
fn event(job: &JobRow, kind: EventKind, predicate: &str) -> NewEvent {
    let text = format!("Job {} ({} {}) {predicate}", job.id, job.kind(), job.target);
    if job.failure.is_some() { NewEvent::warning(kind, &text) } else { NewEvent::info(kind, &text) }
}

impl Procedure {
    /// Returns a procedure before its first step, and without its ID and its time.
    fn new(start: ProcedureStart) -> Procedure {
        let kind = start.kind();
        let ProcedureStart { target, work, progress, .. } = start;
        Procedure { job: JobRow::new(kind, target, &work), work, progress }
    }

    /// Returns which procedure it is.
    #[must_use]
    pub fn kind(&self) -> JobKind {
        self.job.kind()
    }

    /// Returns the current step.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.progress.stage()
    }

    /// Returns the index of the current target, in a procedure that takes one after another.
    #[must_use]
    pub fn round(&self) -> usize {
        self.progress.round as usize
    }

    /// Returns the nodes that the current stage concerns.
    #[must_use]
    pub fn current(&self) -> &[ProcedureTarget] {
        match self.kind() {
            JobKind::FireDrill | JobKind::Upgrade | JobKind::Restart => {
                self.progress.targets.get(self.round()..=self.round()).unwrap_or_default()
            }
            _ => &self.progress.targets,
        }
    }

    /// Returns the name of the scratch volume of a fire drill's current round.
    #[must_use]
    pub fn scratch(&self) -> String {
        format!("fire-drill-{:016x}-{}", self.work.nonce, self.round() + 1)
    }

    fn names(&self) -> String {
        list(&Vec::from_iter(self.current().iter().map(|target| &target.name)))
    }

    fn activity(&self) -> String {
        let names = self.names();
        if let Some(obstacle) = &self.progress.obstacle {
            return format!("waiting at {names}, because {obstacle}");
        }
        match self.stage() {
            Stage::Prepare => "preparing".into(),
            Stage::Drain => "moving the copies off the old drive".into(),
            Stage::Load => "starting the load".into(),
            Stage::Fetch => "downloading the packages".into(),
            Stage::Install => format!("installing version {} on {names}", self.progress.version()),
            Stage::Turn | Stage::Stop => format!("checking that {names} may stop"),
            Stage::Away => format!("waiting for {names} to stop and return"),
            Stage::Resync => format!("waiting for the resync of {names}"),
            Stage::Collect | Stage::ReadBack | Stage::Compare => "verifying the writes".into(),
            Stage::Tidy => "cleaning up".into(),
            Stage::Ended => self.progress.report.last().cloned().unwrap_or_default(),
        }
    }

    fn job_state(&self) -> JobState {
        match self.job.failure {
            _ if self.stage() != Stage::Ended => JobState::Running,
            Some(_) => JobState::Failed,
            None if self.job.cancel_requested => JobState::Cancelled,
            None => JobState::Done,
        }
    }

    /// Returns the row with the current progress, and with all that follows from it.
    fn to_row(&self) -> JobRow {
        let verified = self.progress.targets.iter().filter(|target| target.verified);
        let rounds = verified.map(|target| DrillRound {
            node: target.name.clone(),
            writes: target.writes,
            pause_ms: target.pause_ms,
        });
        let result = ProcedureResult {
            stage: self.progress.stage,
            report: self.progress.report.clone(),
            rounds: rounds.collect(),
        };
        JobRow {
            state: self.job_state().into(),
            message: self.activity(),
            checkpoint: Some(Any::of(&self.progress)),
            result: Some(Any::of(&result)),
            ..self.job.clone()
        }
    }

    /// Returns the command that stores the steps since this copy was made.
    #[must_use]
    pub fn to_command(&self) -> ProcedureStep {
        let job = self.to_row();
        if !job.has_ended() {
            return ProcedureStep { job, event: None };
        }
        let predicate = match &job.failure {
            Some(failure) => format!("has ended: {}; {}", job.state(), failure.summary()),
            None => format!("has ended: {}", job.state()),
        };
        ProcedureStep { event: Some(event(&job, EventKind::ProcedureEnded, &predicate)), job }
    }
}
