//! Tasks: work that any daemon can claim, and that another resumes if the first one dies.
//!
//! A task is queued, then running, and then done, failed or cancelled for good. After a temporary failure, it is
//! queued again. Every change is a compare-and-swap, so a daemon that has lost a task cannot change its row.

use crate::backups::state::{BackupState, Task};
use errors::{ErrorCode, Failure};
use proto::JobId;
use schema::rows::task_work::Work;
use schema::rows::{ArchiveWork, JobRow, TaskWork};
use schema::v1::JobState;

/// Returns the lock that keeps tasks from working on the same volume at the same time.
#[must_use]
pub fn volume_lock(volume: &str) -> String {
    format!("volume {volume}")
}

/// The locks that keep tasks from running at the same time.
pub trait Locks {
    /// Returns the locks that the work needs. A task starts only when all earlier tasks that share a lock with it
    /// have ended.
    #[must_use]
    fn locks(&self) -> Vec<String>;
}

impl Locks for Work {
    fn locks(&self) -> Vec<String> {
        let volumes = self.volumes().iter().map(|volume| volume_lock(volume));
        match self {
            // Rules archive one object at a time, so that they leave slots for the backups.
            Work::Archive(ArchiveWork { rule: Some(_), .. }) | Work::ArchiveSnapshot(_) => {
                volumes.chain(["archive".to_owned()]).collect()
            }
            Work::Backup(_)
            | Work::Sync(_)
            | Work::Promote(_)
            | Work::RemoveStandbys(_)
            | Work::Archive(_)
            | Work::Recall(_) => volumes.collect(),
            Work::Restore(work) => vec![volume_lock(&work.volume)],
            Work::Guest(work) => vec![format!("restore {}", work.restore)],
            Work::Metadata(work) => vec![format!("metadata {}", work.repository)],
            Work::Prune(work) => vec![format!("prune {}", work.repository)],
            // Drills run one at a time, so that their scratch volumes do not fill the cluster.
            Work::Drill(_) => vec!["drill".into()],
            Work::Lifecycle(_) => vec!["lifecycle".into()],
            Work::Connect(_) | Work::Scan(_) | Work::Verify(_) | Work::Delete(_) => Vec::new(),
        }
    }
}

impl Task {
    /// Returns a queued task.
    #[must_use]
    pub fn new(id: JobId, work: Work, created_ms: u64) -> Task {
        let row = JobRow::new(work.kind(), work.target(), &TaskWork { work: Some(work.clone()) });
        Task { row: JobRow { id, state: JobState::Queued.into(), created_ms, ..row }, work }
    }

    /// Returns the failure of a task that was pending in a backup of the metadata, once that has been restored.
    #[must_use]
    pub fn revival() -> Failure {
        Failure::new(ErrorCode::TASK_INTERRUPTED, "the job was stopped, because the metadata was restored")
            .cause("it may have ended after the metadata was backed up, and guests may have written since")
            .fix("blockctl recovery review")
    }
}

impl BackupState {
    /// Returns the task with this job ID.
    #[must_use]
    pub fn task(&self, job: JobId) -> Option<&Task> {
        self.tasks.get(&job)
    }

    /// Returns the tasks that are queued or running, oldest first.
    pub fn pending_tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks.values().filter(|task| !task.has_ended())
    }
}
