//! Applies the steps of a recovery, and ends its job.

use super::swap;
use crate::core::calls::call::{Result, invalid};
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::placement::plan::Plan;
use crate::features::backups::recovery::release_restored;
use crate::features::projects;
use crate::features::volumes::check_rollback;
use crate::features::volumes::clone::safety_name;
use crate::state::MetaState;
use crate::stored::{
    ForkPoint, RecoverJob, RecoverProgress, RecoverStage, RecoverStep, ReplacedVolume, RestoredVolume,
    Rollback, ViewId,
};
use errors::Failure;
use proto::{JobId, VolumeId};
use schema::Any;
use schema::refusal::AdminRefusal;
use schema::rows::{NewEvent, RestoreResult};
use schema::v1::{self, EventKind, JobState};

impl Apply for RecoverStep {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        // Each step checks the hold itself, because a hold must end the job instead of blocking it for ever.
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let job = self.job;
        let row = state.jobs().get(&job).filter(|row| !row.has_ended() && row.version == self.version);
        let Some(row) = row else { return false };
        let Some(work) = row.work.get::<RecoverJob>() else { return false };
        let mut progress: RecoverProgress = row.checkpoint();
        if let Some(failure) = &self.failure {
            work.stop(state, at, job, JobState::Failed, failure.clone().into());
            return true;
        }

        let stage = progress.stage();
        let outcome = match stage {
            RecoverStage::Save => work.save(state, at, &mut progress),
            RecoverStage::RollBack => work.roll_back(state, at, &self.plan, &mut progress),
            RecoverStage::Restore => work.take_over(state, &mut progress),
            RecoverStage::Verify => work.enter_service(state, at, job, &mut progress),
        };
        match outcome {
            Ok(()) if stage == RecoverStage::Verify => work.succeed(state, at, job, progress),
            Ok(()) => state.change_job(at, job, |row| row.checkpoint = Some(Any::of(&progress))),
            // Another command has come between the proposal and this one. The leader proposes the step again, and the
            // new version keeps a late duplicate of this command from succeeding.
            Err(AdminRefusal::SealBusy { .. } | AdminRefusal::PlacementOutdated) => {
                state.change_job(at, job, |_| {})
            }
            Err(refusal) => work.stop(state, at, job, JobState::Failed, refusal.failure()),
        }
        true
    }
}

impl RecoverProgress {
    /// Returns the result of the restore, if that is done.
    fn restore_result(&self, state: &MetaState) -> Option<RestoreResult> {
        state.jobs().get(&self.restore?).filter(|row| row.state() == JobState::Done)?.result.as_ref()?.get()
    }
}

impl RecoverJob {
    /// Checks that the rollback is possible once no seal is in progress. Returns its volume and its snapshot.
    pub(super) fn check_rollback(&self, state: &MetaState) -> Result<(ReplacedVolume, ViewId)> {
        let (replaced, snapshot) =
            self.replaced.zip(self.snapshot).ok_or_else(|| invalid("it is not a rollback"))?;
        self.check_replaceable(state, replaced)?;
        let Some(row) = state.snapshots().get(&snapshot.key()) else {
            return Err(self.outdated(format!("snapshot {} was deleted", self.point.name)));
        };
        projects::check_growth(state, replaced.volume, row.size)?;
        match check_rollback(state, replaced.volume, replaced.branch, snapshot.key()) {
            Ok(()) | Err(AdminRefusal::SealBusy { .. }) => Ok((replaced, snapshot)),
            Err(refusal) => Err(refusal),
        }
    }

    /// Returns the restored contents, unless their volume no longer has them.
    pub(super) fn find_restored(
        &self,
        state: &MetaState,
        progress: &RecoverProgress,
    ) -> Result<RestoredVolume> {
        let restored = progress.restored.filter(|restored| state.is_live(restored.branch));
        restored.ok_or_else(|| {
            self.outdated("the restored volume was rolled back or deleted before it was verified")
        })
    }

    fn save(&self, state: &mut MetaState, at: u64, progress: &mut RecoverProgress) -> Result<()> {
        let (ReplacedVolume { volume, branch, .. }, _) = self.check_rollback(state)?;
        let generation = state.branches()[&branch].generation;
        let name = Some(safety_name(self.safety_id.0));
        ForkPoint { volume, branch, generation, id: self.safety_id, name }.apply(state, at)?;
        progress.safety = Some(generation);
        progress.set_stage(RecoverStage::RollBack);
        Ok(())
    }

    fn roll_back(
        &self,
        state: &mut MetaState,
        at: u64,
        plan: &Plan,
        progress: &mut RecoverProgress,
    ) -> Result<()> {
        let (replaced, snapshot) = self.check_rollback(state)?;
        let safety =
            progress.safety.filter(|safety| state.snapshots().get(&(replaced.branch, *safety)).is_some());
        let Some(safety) = safety else {
            return Err(AdminRefusal::SealAborted { names: vec![self.name.clone()] });
        };
        let volume = replaced.volume;
        let rollback = Rollback {
            volume,
            current_branch: replaced.branch,
            branch: snapshot.branch,
            generation: snapshot.generation,
            plan: plan.clone(),
            safety: Some(safety),
        };
        rollback.apply(state, at)?;
        progress.previous = Some(state.snapshot_name(replaced.branch, safety));
        progress.restored = Some(RestoredVolume { volume, branch: state.volumes()[&volume].branch });
        progress.set_stage(RecoverStage::Verify);
        Ok(())
    }

    /// Continues with the volume of the restore, which has ended. The job table may forget that task afterwards.
    fn take_over(&self, state: &MetaState, progress: &mut RecoverProgress) -> Result<()> {
        let restore = progress.restore.unwrap_or_default();
        let Some(result) = progress.restore_result(state) else {
            // A cancelled task may still have the failure of an earlier attempt.
            let failed = state.jobs().get(&restore).filter(|row| row.state() == JobState::Failed);
            return Err(match failed.and_then(|row| row.failure.clone()) {
                Some(failure) => Failure::from(failure).into(),
                None => self.outdated(format!("job {restore} has not completed the restore")),
            });
        };
        let volume = VolumeId(result.volume_id);
        progress.restored =
            state.volumes().get(&volume).map(|row| RestoredVolume { volume, branch: row.branch });
        self.find_restored(state, progress)?;
        if !result.omitted_properties.is_empty() {
            progress.notes.push(format!(
                "It lacks the properties that this cluster refuses: {}",
                result.omitted_properties.join(" ")
            ));
        }
        if !result.unmatched_volumes.is_empty() {
            // Those volumes may be in other projects.
            progress.notes.push(format!(
                "Other volumes of its group have no backup of the same instant; see blockctl job show {restore}"
            ));
        }
        progress.set_stage(RecoverStage::Verify);
        Ok(())
    }

    fn enter_service(
        &self,
        state: &mut MetaState,
        at: u64,
        job: JobId,
        progress: &mut RecoverProgress,
    ) -> Result<()> {
        let volume = self.find_restored(state, progress)?.volume;
        // If the swap is refused, the job ends too, so the volume is released in any case.
        release_restored(state, at, volume);
        swap::apply(state, at, job, self, volume, progress)
    }

    fn succeed(&self, state: &mut MetaState, at: u64, job: JobId, progress: RecoverProgress) {
        let RecoverProgress { previous, notes, .. } = progress;
        let mut sentences = vec![format!("Recovered volume {} from {}", self.name, self.point.describe())];
        sentences.extend(previous.iter().map(|previous| format!("The previous contents are in {previous}")));
        sentences.extend(notes.iter().cloned());
        let message = sentences.join(". ");
        state.log_event(at, NewEvent::info(EventKind::VolumeRecoveryEnded, &message));
        let result = v1::VolumeRecovered {
            volume: self.name.clone(),
            point: Some(self.point.clone()),
            previous,
            notes,
        };
        state.change_job(at, job, |row| {
            row.message = message;
            row.result = Some(Any::of(&result));
            row.set_state(JobState::Done);
        });
    }

    /// Ends the job without success. It keeps the restored contents, and adds to `failure` where everything is.
    pub(super) fn stop(
        &self,
        state: &mut MetaState,
        at: u64,
        job: JobId,
        end: JobState,
        mut failure: Failure,
    ) {
        let progress: RecoverProgress = state.jobs()[&job].checkpoint();
        // The restore may be done although the step that takes its volume over has not been applied.
        let delivered = progress.restore_result(state).map(|result| VolumeId(result.volume_id));
        let restored = progress.restored.map(|restored| restored.volume).or(delivered);
        if let Some(volume) = restored {
            release_restored(state, at, volume);
        }

        // Restored metadata does not know how far the job has come.
        if end != JobState::Aborted {
            if let Some(previous) = &progress.previous {
                failure =
                    failure.cause(format!("it was rolled back, and its previous contents are in {previous}"));
            } else {
                if self.replaced.is_some() {
                    failure = failure.cause(format!("the job has not changed volume {}", self.name));
                }
                if restored.is_some_and(|volume| state.volumes().contains_key(&volume)) {
                    failure =
                        failure.cause(format!("the restored contents are in volume {}", self.working_name()));
                }
            }
        }
        let text = format!("Job {job} (recover volume {}) has ended: {}", self.name, failure.summary());
        state.log_event(at, NewEvent::warning(EventKind::VolumeRecoveryEnded, &text));
        state.change_job(at, job, |row| {
            row.failure = Some(failure.into());
            row.set_state(end);
        });
    }
}
