//! Returns a volume to a snapshot or a backup, as a job that the leader runs.
//!
//! | Point | Replacing a volume | Under a free name |
//! | --- | --- | --- |
//! | Snapshot | Safety snapshot, rollback, verification | Clone, verification |
//! | Backup | Restore under a temporary name, verification, swap | Restore, verification |
//!
//! `points.rs` lists the points, and `start.rs` checks all privileges and starts the job. `runner.rs` decides when a
//! step is due, and `steps.rs` applies it together with the job's checkpoint.
//!
//! # Invariants
//!
//! - No step deletes anything, so nothing needs undoing if the job ends early.
//! - A volume is replaced only if no guest has opened it since the start.
//! - A restored backup stays on hold until the job ends, and no longer.
//! - A volume has at most one pending recovery.

pub(super) mod points;
mod runner;
mod start;
mod steps;
mod swap;
#[cfg(test)]
mod tests;

pub(super) use runner::Recoveries;

use super::Leader;
use crate::core::branches::verbs::NO_NODE;
use crate::core::calls::call::{Call, Result};
use crate::core::calls::finish;
use crate::core::calls::scope::Scope;
use crate::core::commands::op::Apply;
use crate::core::jobs::JobType;
use crate::core::sessions::in_use::Part;
use crate::registry::{Registry, View};
use crate::state::MetaState;
use crate::stored::{
    JobCancel, RecoverJob, RecoverProgress, RecoverStage, RecoverStart, RecoverStep, ReplacedVolume,
};
use errors::{ErrorCode, Failure};
use proto::JobId;
use schema::backups::state::Task;
use schema::refusal::AdminRefusal;
use schema::rows::JobRow;
use schema::rpc;
use schema::v1::{self, JobState};

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<RecoverStart>();
    registry.command::<RecoverStep>();
    registry.job::<RecoverJob>();
    registry.read(rpc::ListRestorePoints, points::list);
    registry.change(rpc::RecoverVolume, start::recover, finish::job).issues_numbers();
}

/// Returns the pending recovery that works on the volume `name`, or that will give a volume this name.
fn pending_recovery(state: &MetaState, name: &str) -> Option<JobId> {
    let volume = state.volume_named(name).map(|(id, _)| id);
    state.pending_jobs().find_map(|row| {
        let work = row.work.get::<RecoverJob>()?;
        // Either volume may have been renamed since the start.
        let replaced = work.replaced.map(|replaced| replaced.volume);
        let restored = row.checkpoint::<RecoverProgress>().restored.map(|restored| restored.volume);
        (work.name == name || (volume.is_some() && [replaced, restored].contains(&volume))).then_some(row.id)
    })
}

impl RecoverJob {
    fn refusal(&self, cause: impl AsRef<str>, fix: impl Into<String>) -> AdminRefusal {
        let message = format!("volume {} was not recovered", self.name);
        Failure::new(ErrorCode::NOT_RECOVERED, message).cause(cause).fix(fix).into()
    }

    /// Returns a refusal whose remedy is to examine the volume again.
    fn outdated(&self, cause: impl AsRef<str>) -> AdminRefusal {
        self.refusal(cause, format!("blockctl volume recover {}", self.source))
    }

    /// Returns the name that the restored contents have until the job is done.
    fn working_name(&self) -> &str {
        self.temporary_name.as_deref().unwrap_or(&self.name)
    }

    /// Checks that the volume is still the one that the caller has agreed to replace, and that nothing is using it.
    fn check_replaceable(&self, state: &MetaState, replaced: ReplacedVolume) -> Result<()> {
        // This comes first, because the other refusals have the volume's current name, which may be another project's.
        if state.volume_named(&self.name).is_none_or(|(_, row)| row.branch != replaced.branch) {
            return Err(self.outdated("it was renamed, rolled back or deleted during the recovery"));
        }
        if let Some(hold) = state.hold(replaced.volume) {
            return Err(
                self.refusal(format!("it is {}", hold.reason), "restore into another volume with --as")
            );
        }
        let fix = "keep its guest stopped and repeat the recovery, or restore into another volume with --as";
        if let Err(in_use) = state.check_unused(replaced.volume, Part::Contents) {
            return Err(self.refusal(in_use.failure().message, fix));
        }
        // Even if that guest has stopped, the caller did not know of its writes.
        let mut guests = state.branches()[&replaced.branch].guests().into_iter().flatten();
        if guests.any(|(node, epoch)| node != NO_NODE && epoch > replaced.epoch) {
            return Err(self.refusal("a guest has opened it during the recovery", fix));
        }
        state.check_not_frozen(replaced.branch)
    }
}

impl JobType for RecoverJob {
    fn check_cancel(&self, _: &Call) -> Result<()> {
        Ok(())
    }

    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()> {
        let progress: RecoverProgress = state.jobs()[&job].checkpoint();
        // A cancelled restore never succeeds, and its daemon erases its volume. The recovery need not wait for that.
        if let Some(restore) = progress.pending_restore(state).map(|row| row.id) {
            JobCancel { job: restore }.apply(state, at)?;
        }
        let failure = self.outdated(format!("job {job} was cancelled")).failure();
        self.stop(state, at, job, JobState::Cancelled, failure);
        Ok(())
    }

    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId) {
        // The job may have ended long ago, and a guest may be using its result. A pending restore looks after itself.
        self.stop(state, at, job, JobState::Aborted, Task::revival());
    }

    fn is_visible(&self, _: &MetaState, _: &JobRow, scope: &Scope) -> bool {
        // An administrator may recover across projects, and the job's texts have all these names.
        let backed_up_as = self.backup.as_ref().map(|backup| &backup.volume);
        [&self.name, &self.source].into_iter().chain(backed_up_as).all(|name| scope.contains(name))
    }

    fn locks_volume(&self, name: &str) -> bool {
        self.backup.is_some() && name == self.working_name()
    }

    fn describe(&self, view: &View, row: &JobRow, _: Option<&Scope>, job: &mut v1::Job) {
        if row.has_ended() {
            return;
        }
        let progress: RecoverProgress = row.checkpoint();
        job.message = match progress.stage() {
            RecoverStage::Save | RecoverStage::RollBack => "taking a safety snapshot".to_owned(),
            RecoverStage::Restore => {
                format!("restoring the backup in job {}", progress.restore.unwrap_or_default())
            }
            RecoverStage::Verify => "verifying the replicas".to_owned(),
        };
        match progress.pending_restore(view.state).map(JobRow::view) {
            Some(restore) => {
                job.done = restore.done;
                job.total = restore.total;
                job.problem = restore.problem;
            }
            None => view.features.volumes.recoveries.add_progress(row.id, job),
        }
        if view.core.rollback.is_holding() {
            job.problem = "waiting for the drives to confirm that the metadata is current".into();
        }
        // A restore can take hours, so an obstacle to the swap is shown as soon as it exists.
        if let Err(obstacle) = swap::check(view.state, self) {
            job.problem = format!("the volume cannot be replaced: {}", obstacle.failure().cause);
        }
    }
}

impl RecoverProgress {
    fn pending_restore<'a>(&self, state: &'a MetaState) -> Option<&'a JobRow> {
        state.jobs().get(&self.restore?).filter(|row| !row.has_ended())
    }
}
