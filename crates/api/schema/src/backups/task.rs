//! Tasks: work that any daemon can claim, and that another resumes if the first one dies.
//!
//! A task is queued, then running, and then done, failed or cancelled for good. After a temporary failure, it is
//! queued again. Every change is a compare-and-swap, so a daemon that has lost a task cannot change its record.

use crate::backups::{Hooks, Retention};
use crate::tiers::TierWork;
use crate::v1::{JobKind, JobState};
use errors::Failure;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// The number of a task. It appears as `t12` in the names of snapshots and pins. Users know a task by its
/// job ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TaskId(pub u64);

impl TaskId {
    /// Returns the name of the task's record. The names sort like the numbers.
    #[must_use]
    pub fn record_name(self) -> String {
        format!("{:012}", self.0)
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{}", self.0)
    }
}

/// The response to a request, which a retry gets again. The record is named by the request's ID.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Receipt {
    /// The sentence that reports the change.
    pub message: String,
    /// The tasks that the request has submitted.
    pub tasks: Vec<TaskId>,
    /// The cluster's uptime at the request, in milliseconds.
    pub uptime_ms: u64,
}

/// The work of a task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum Work {
    /// Opens a repository that was just added, and first creates it if `create` is set.
    Connect { repository: String, create: bool },
    /// Reads the list of a repository's backups into the catalog.
    Scan { repository: String },
    /// Backs up volumes.
    Backup(BackupWork),
    /// Backs up the cluster's metadata. With `only_new_keys`, does nothing unless the data keys have changed.
    Metadata { repository: String, only_new_keys: bool },
    /// Restores a backup into a new volume.
    Restore(RestoreWork),
    /// Restores a backup into a scratch volume and checks it.
    Drill(DrillWork),
    /// Checks backups for damage.
    Verify(VerifyWork),
    /// Deletes expired backups, and removes the data that no backup needs.
    Prune(PruneWork),
    /// Deletes the backups with these IDs.
    Delete { repository: String, backups: Vec<String> },
    /// Work on a standby or a tier.
    Tier(TierWork),
}

/// The arguments of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupWork {
    /// The repository.
    pub repository: String,
    /// The volumes. They are snapshotted at the same instant.
    pub volumes: Vec<String>,
    /// The name of an existing snapshot to back up, instead of a new one.
    pub snapshot: Option<String>,
    /// The policy whose retention applies.
    pub policy: Option<String>,
    /// The hooks that run around the snapshot.
    pub hooks: Option<Hooks>,
    /// Whether to read all data, even if an earlier backup could serve as the base.
    pub full: bool,
    /// Whether to become the owner of the volumes' names in the repository, if another cluster is.
    pub take_over: bool,
    /// The limit on the bytes per second. The repository's limit applies too.
    pub bwlimit: Option<u64>,
}

/// The arguments of a restore.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreWork {
    /// The repository.
    pub repository: String,
    /// The ID of a backup, or the name of a volume for its newest backup.
    pub backup: String,
    /// The name of the new volume.
    pub volume: String,
    /// The ID of the volume whose [`Lineage`](crate::backups::Lineage) it continues.
    pub replaces: Option<u64>,
    /// Its size in bytes. The default is that of the backup.
    pub size: Option<u64>,
    /// Properties that replace those in the backup.
    pub properties: BTreeMap<String, String>,
    /// The limit on the bytes per second. The repository's limit applies too.
    pub bwlimit: Option<u64>,
}

/// The arguments of a drill.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DrillWork {
    /// The repository.
    pub repository: String,
    /// The ID of a backup, or the name of a volume for its newest backup.
    pub backup: String,
    /// The name of an executable in the hooks directory that checks the restored volume.
    pub command: Option<String>,
    /// How long it may run, in milliseconds.
    pub timeout_ms: u64,
    /// The limit on the bytes per second. The repository's limit applies too.
    pub bwlimit: Option<u64>,
}

/// The arguments of a verification.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifyWork {
    /// The repository.
    pub repository: String,
    /// The ID of a backup, or the name of a volume for all its backups. The default is all backups.
    pub backup: Option<String>,
    /// Whether to check only that the data exists, without reading it.
    pub quick: bool,
    /// The limit on the bytes per second. The repository's limit applies too.
    pub bwlimit: Option<u64>,
}

/// The arguments of pruning.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PruneWork {
    /// The repository.
    pub repository: String,
    /// The volume to whose backups `keep` applies. Without one, no backup is deleted.
    pub volume: Option<String>,
    /// The backups to retain. If no rule is set, all are.
    pub keep: Retention,
    /// Whether the repository is first upgraded to the newest format.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub upgrade_format: bool,
}

/// Returns the lock that keeps tasks from working on the same volume at the same time.
#[must_use]
pub fn volume_lock(volume: &str) -> String {
    format!("volume {volume}")
}

impl Work {
    /// Returns the kind of work.
    #[must_use]
    pub fn kind(&self) -> JobKind {
        match self {
            Work::Connect { .. } => JobKind::Connect,
            Work::Scan { .. } => JobKind::Scan,
            Work::Backup(_) | Work::Metadata { .. } => JobKind::Backup,
            Work::Restore(_) => JobKind::Restore,
            Work::Drill(_) => JobKind::Drill,
            Work::Verify(_) => JobKind::Verify,
            Work::Prune(_) => JobKind::Prune,
            Work::Delete { .. } => JobKind::Delete,
            Work::Tier(work) => work.kind(),
        }
    }

    /// Returns the object of the work, such as `volume web`.
    #[must_use]
    pub fn target(&self) -> String {
        match self {
            Work::Backup(BackupWork { volumes, .. }) => match &volumes[..] {
                [first, _, ..] => format!("volume {first} and {} more", volumes.len() - 1),
                _ => format!("volume {}", volumes.concat()),
            },
            Work::Metadata { .. } => "metadata".into(),
            Work::Restore(work) => format!("volume {}", work.volume),
            Work::Drill(work) => format!("backup {}", work.backup),
            Work::Tier(work) => work.target(),
            _ => format!("repository {}", self.repository().unwrap_or_default()),
        }
    }

    /// Returns the kind and the object, such as `backup volume web`.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{} {}", self.kind(), self.target())
    }

    /// Returns the repository that the work uses, if it names one.
    #[must_use]
    pub fn repository(&self) -> Option<&str> {
        match self {
            Work::Connect { repository, .. }
            | Work::Scan { repository }
            | Work::Metadata { repository, .. }
            | Work::Delete { repository, .. }
            | Work::Backup(BackupWork { repository, .. })
            | Work::Restore(RestoreWork { repository, .. })
            | Work::Drill(DrillWork { repository, .. })
            | Work::Verify(VerifyWork { repository, .. })
            | Work::Prune(PruneWork { repository, .. }) => Some(repository),
            Work::Tier(_) => None,
        }
    }

    /// Returns the names of the existing volumes that the work reads or changes.
    #[must_use]
    pub fn volumes(&self) -> &[String] {
        match self {
            Work::Backup(work) => &work.volumes,
            Work::Tier(work) => work.volumes(),
            Work::Prune(work) => work.volume.as_slice(),
            _ => &[],
        }
    }

    /// Returns the locks that the work needs. A task starts only when all earlier tasks that share a lock with it
    /// have ended.
    #[must_use]
    pub fn locks(&self) -> Vec<String> {
        match self {
            Work::Backup(work) => work.volumes.iter().map(|volume| volume_lock(volume)).collect(),
            Work::Restore(work) => vec![volume_lock(&work.volume)],
            Work::Metadata { repository, .. } => vec![format!("metadata {repository}")],
            Work::Prune(work) => vec![format!("prune {}", work.repository)],
            // Drills run one at a time, so that their scratch volumes do not fill the cluster.
            Work::Drill(_) => vec!["drill".into()],
            Work::Tier(work) => work.locks(),
            Work::Connect { .. } | Work::Scan { .. } | Work::Verify(_) | Work::Delete { .. } => Vec::new(),
        }
    }
}

/// The state of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// It waits for a daemon.
    Queued,
    /// A daemon has claimed it.
    Running,
    /// It has succeeded.
    Done,
    /// It has failed for good.
    Failed,
    /// It was cancelled.
    Cancelled,
}

impl TaskState {
    /// Returns the state of the job.
    #[must_use]
    pub fn to_api(self) -> JobState {
        match self {
            TaskState::Queued => JobState::Queued,
            TaskState::Running => JobState::Running,
            TaskState::Done => JobState::Done,
            TaskState::Failed => JobState::Failed,
            TaskState::Cancelled => JobState::Cancelled,
        }
    }

    /// Returns whether the task has ended.
    #[must_use]
    pub fn has_ended(self) -> bool {
        !matches!(self, TaskState::Queued | TaskState::Running)
    }
}

/// A task. The record is named by [`TaskId::record_name`]. Times are in Unix milliseconds, or 0 if still to come.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Task {
    /// Its number, which it gets when it is submitted.
    pub id: TaskId,
    /// Its work.
    pub work: Work,
    /// Its state.
    pub state: TaskState,
    /// Whether it is to be cancelled. A daemon then stops it and cleans up.
    pub cancel: bool,
    /// The node that has claimed it most recently, or empty.
    pub node: String,
    /// How often it has been claimed. This number identifies the current claim.
    pub claims: u32,
    /// How many attempts in a row have failed without making progress.
    pub failures: u32,
    /// When it was submitted.
    pub created_ms: u64,
    /// When it was first claimed.
    pub started_ms: u64,
    /// When it ended.
    pub ended_ms: u64,
    /// Its current step, or once it is done, a sentence that reports the result.
    pub message: String,
    /// The bytes of the current step that are done.
    pub done_bytes: u64,
    /// The bytes of the current step, or 0 if they are not known.
    pub total_bytes: u64,
    /// The values that a later attempt needs in order to resume or to clean up.
    pub checkpoint: BTreeMap<String, Value>,
    /// The result for programs, once it is done. Its form depends on the work.
    pub result: Value,
    /// Why it has failed, or why its latest attempt has.
    pub failure: Option<Failure>,
    /// The IDs that the volumes named in the work had at its submission. A name can pass to another volume.
    #[serde(default)]
    pub volume_ids: BTreeMap<String, u64>,
    /// Whether a restore of the metadata has brought it back. It may have ended before, so it must change no data.
    #[serde(default)]
    pub revived: bool,
    /// How many attempts an outage has ended since the task last made progress. Unless this is 0, the task is waiting.
    #[serde(default)]
    pub waits: u32,
    /// How many attempts an outage has ended in all. They do not count against the limit on attempts.
    #[serde(default)]
    pub outages: u32,
}

impl Task {
    /// Returns the failure of a task that was pending in a backup of the metadata, once that has been restored.
    #[must_use]
    pub fn revival() -> Failure {
        Failure::new(
            errors::ErrorCode::TASK_INTERRUPTED,
            "the job was stopped, because the metadata was restored",
        )
        .cause("it may have ended after the metadata was backed up, and guests may have written since")
        .fix("blockctl recovery review")
    }

    /// Returns a pending task as it must be after a restore of the metadata at `now_ms`.
    #[must_use]
    pub fn after_restore(self, now_ms: u64) -> Task {
        match self.work {
            Work::Connect { .. } | Work::Scan { .. } | Work::Verify(_) => self,
            // A daemon finds out whether the new volume is complete.
            Work::Restore(_) => Task { revived: true, state: TaskState::Queued, failures: 0, ..self },
            _ => Task { state: TaskState::Failed, ended_ms: now_ms, failure: Some(Task::revival()), ..self },
        }
    }

    /// Returns a queued task.
    #[must_use]
    pub fn new(id: TaskId, work: Work, created_ms: u64) -> Task {
        Task {
            id,
            work,
            state: TaskState::Queued,
            cancel: false,
            node: String::new(),
            claims: 0,
            failures: 0,
            created_ms,
            started_ms: 0,
            ended_ms: 0,
            message: String::new(),
            done_bytes: 0,
            total_bytes: 0,
            checkpoint: BTreeMap::new(),
            result: Value::Null,
            failure: None,
            volume_ids: BTreeMap::new(),
            revived: false,
            waits: 0,
            outages: 0,
        }
    }
}
