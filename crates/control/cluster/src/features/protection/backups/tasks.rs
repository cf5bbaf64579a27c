//! The tasks of the backup daemons as a type of job.

use crate::core::calls::call::{Call, Result};
use crate::core::calls::scope::Scope;
use crate::core::jobs::JobType;
use crate::state::MetaState;
use protection_rules::backups::state::Task;
use protection_rules::backups::{Locks, volume_lock};
use proto::JobId;
use schema::roles::privileges::CANCEL_CLUSTER_JOB;
use schema::rows::task_work::Work;
use schema::rows::{BackupWork, Catalog, CatalogEntry, JobRow, TaskWork};
use schema::v1::JobState;

/// Cancels a task. If it was ever claimed, it ends only after a daemon has cleaned up.
pub(super) fn cancel_if_pending(state: &mut MetaState, at: u64, job: JobId) {
    let Some(task) = state.jobs().get(&job).filter(|row| !row.has_ended()).and_then(Task::of) else { return };
    state.request_cancel(at, job);
    // These kinds have changed rows on submission, which a daemon must undo.
    let has_changed_rows = task.work.is_tier() || matches!(task.work, Work::Connect(_));
    if task.attempts.claims == 0 && !has_changed_rows {
        state.close_job(at, job, JobState::Cancelled);
    }
}

impl JobType for TaskWork {
    fn check_cancel(&self, call: &Call) -> Result<()> {
        match &self.work {
            Some(
                Work::Restore(_)
                | Work::Backup(BackupWork { policy: None, extra_run_of: None, take_over: false, .. }),
            ) => Ok(()),
            _ => call.require(CANCEL_CLUSTER_JOB),
        }
    }

    fn cancel(&self, state: &mut MetaState, at: u64, job: JobId) -> Result<()> {
        cancel_if_pending(state, at, job);
        Ok(())
    }

    fn after_restore(&self, state: &mut MetaState, at: u64, job: JobId) {
        state.change_job(at, job, |row| match &self.work {
            // These change no data, so they may continue. They only get a new version.
            Some(Work::Connect(_) | Work::Scan(_) | Work::Verify(_)) => {}
            // A daemon finds out whether the new volume is complete.
            Some(Work::Restore(_)) => {
                row.set_state(JobState::Queued);
                row.attempts.revived = true;
                row.attempts.failures = 0;
            }
            _ => {
                row.set_state(JobState::Failed);
                row.failure = Some(Task::revival().into());
            }
        });
    }

    fn is_visible(&self, state: &MetaState, _: &JobRow, scope: &Scope) -> bool {
        match &self.work {
            Some(Work::Backup(work)) => work.volumes.iter().all(|name| scope.contains(name)),
            Some(Work::Restore(work)) => {
                // An administrator may restore another project's backup, and the job's texts name its volume.
                let mut backups = state.backups().values::<Catalog>().flat_map(|catalog| &catalog.backups);
                let is_own = |entry: &CatalogEntry| entry.id == work.backup && scope.contains(&entry.volume);
                scope.contains(&work.volume) && (scope.contains(&work.backup) || backups.any(is_own))
            }
            _ => false,
        }
    }

    fn locks_volume(&self, name: &str) -> bool {
        self.work.as_ref().is_some_and(|work| work.locks().contains(&volume_lock(name)))
    }
}
