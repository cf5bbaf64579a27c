//! A task that this daemon has claimed.

use crate::error::Kind;
use crate::{Daemon, Error, Result};
use client::records::{self, Commit};
use proto::JobId;
use schema::backups::{Task, TaskState, Work};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The result of a task that has succeeded.
pub struct Outcome {
    /// A sentence that reports the result.
    pub message: String,
    /// The result for programs.
    pub result: Value,
    /// Changes that take effect atomically with the end of the task, such as the release of a hold.
    pub commit: Commit,
}

impl Outcome {
    /// Returns an outcome without further changes.
    pub fn new(message: impl Into<String>, result: Value) -> Outcome {
        Outcome { message: message.into(), result, commit: Commit::new() }
    }

    /// Sets the changes that take effect with the end of the task.
    #[must_use]
    pub fn with(self, commit: Commit) -> Outcome {
        Outcome { commit, ..self }
    }

    /// Also writes the message to the event log. Call this after [`Outcome::with`].
    #[must_use]
    pub fn logged(self, kind: api::v1::EventKind) -> Outcome {
        Outcome { commit: self.commit.event(kind, &self.message), ..self }
    }
}

/// The handle through which a running task reports its progress and changes records.
pub struct Job {
    /// The daemon that runs it.
    pub daemon: Arc<Daemon>,
    /// The task as the next write will store it.
    task: Mutex<Task>,
    /// The version of the task's record. It is locked during each write.
    version: tokio::sync::Mutex<u64>,
}

impl Job {
    pub(crate) fn new(daemon: Arc<Daemon>, task: Task, version: u64) -> Job {
        Job { daemon, task: Mutex::new(task), version: tokio::sync::Mutex::new(version) }
    }

    pub(crate) fn task(&self) -> MutexGuard<'_, Task> {
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the ID by which users know the task.
    pub fn id(&self) -> JobId {
        self.task().id.job()
    }

    /// Returns a name part that is the same in every attempt, and that no other task has, not even after the
    /// metadata was restored.
    pub fn tag(&self) -> String {
        let task = self.task();
        let time = schedule::Moment::from_unix_ms(task.created_ms);
        let date = format!("{:04}{:02}{:02}", time.year, time.month, time.day);
        format!("{date}-{:02}{:02}{:02}-{}", time.hour, time.minute, task.created_ms / 1000 % 60, task.id)
    }

    /// Begins a step, such as `backing up web`. The progress is stored every few seconds.
    pub fn step(&self, message: impl Into<String>) {
        let mut task = self.task();
        task.message = message.into();
        task.done_bytes = 0;
        task.total_bytes = 0;
    }

    /// Reports the progress of the current step.
    pub fn progress(&self, done_bytes: u64, total_bytes: u64) {
        let mut task = self.task();
        // The first report of a step only says where it resumes.
        if task.waits > 0 && task.total_bytes > 0 && done_bytes > task.done_bytes {
            task.waits = 0;
            task.failure = None;
        }
        task.done_bytes = done_bytes;
        task.total_bytes = total_bytes;
    }

    /// Asks metad whether the task was cancelled. Call this before a step that the cleanup does not undo.
    ///
    /// # Errors
    ///
    /// Fails if it was, and like [`Job::commit`].
    pub async fn check_cancelled(&self) -> Result<()> {
        self.commit(Commit::new()).await?;
        if self.task().cancel { Err(Error::cancelled()) } else { Ok(()) }
    }

    /// Returns what this or an earlier attempt has passed to [`Job::remember`].
    pub fn recall<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_value(self.task().checkpoint.get(key)?.clone()).ok()
    }

    /// Stores a value for later attempts and for the cleanup. Viewers of the cluster can read it.
    ///
    /// # Errors
    ///
    /// Fails like [`Job::commit`].
    pub async fn remember(&self, key: &str, value: impl Serialize) -> Result<()> {
        self.note(key, value);
        self.commit(Commit::new()).await
    }

    /// Like [`Job::remember`], but the value is stored only with the next write of the task.
    ///
    /// # Panics
    ///
    /// Panics if the value has no JSON form.
    pub fn note(&self, key: &str, value: impl Serialize) {
        self.task()
            .checkpoint
            .insert(key.into(), serde_json::to_value(value).expect("checkpoints serialize"));
    }

    /// Sends `commit`, provided that the task still belongs to this daemon.
    ///
    /// # Errors
    ///
    /// Fails if another daemon has taken the task over, if metad is unreachable, or if it refuses the commit. A
    /// record that does not have its expected version is a temporary failure.
    pub async fn commit(&self, commit: Commit) -> Result<()> {
        self.write(commit, |_| {}).await
    }

    /// Stores the task with `change` applied, together with `commit`.
    pub(crate) async fn write(&self, commit: Commit, change: impl Fn(&mut Task)) -> Result<()> {
        let control = &self.daemon.control;
        let name = self.task().id.record_name();
        let mut version = self.version.lock().await;
        loop {
            let mut task = self.task().clone();
            change(&mut task);
            // A tier's task has moved or freed data by now, and its last commit must record that.
            if task.cancel && task.state == TaskState::Done && !matches!(task.work, Work::Tier(_)) {
                return Err(Error::cancelled());
            }
            let conflict = match commit.clone().replace(&name, *version, &task).send(control).await {
                Ok(written) => {
                    *version = written;
                    return Ok(());
                }
                Err(error) if records::is_conflict(&error) => error,
                Err(error) => return Err(error.into()),
            };
            // The task may have been cancelled or taken over, or an earlier write may have arrived after all.
            let stored = records::get::<Task>(control, &name).await?;
            let is_ours = |stored: &Task| {
                (stored.claims, stored.created_ms, stored.revived)
                    == (task.claims, task.created_ms, task.revived)
                    && stored.state == TaskState::Running
            };
            let lost = || Error::interrupted(Kind::Lost, "another daemon has taken the task over");
            let stored = stored.filter(|stored| is_ours(&stored.value)).ok_or_else(lost)?;
            if stored.version == *version {
                return Err(conflict.into());
            }
            *version = stored.version;
            self.task().cancel = stored.value.cancel;
        }
    }
}
