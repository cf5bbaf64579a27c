//! A task that this daemon has claimed.

use crate::error::Kind;
use crate::format::task_tag;
use crate::{Daemon, Error, Result};
use client::backup_rows::{self, Commit};
use grpc::v1::JobState;
use protection_rules::backups::state::Task;
use proto::JobId;
use schema::Any;
use schema::rows::Checkpoint;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The result of a task that has succeeded.
pub struct Outcome {
    /// A sentence that reports the result.
    pub message: String,
    /// The result for programs.
    pub result: Any,
    /// Changes that take effect atomically with the end of the task, such as the release of a hold.
    pub commit: Commit,
}

impl Outcome {
    /// Returns an outcome without further changes. `result` is a message with the option `job_result`.
    pub fn new(message: impl Into<String>, result: &impl prost::Name) -> Outcome {
        Outcome { message: message.into(), result: Any::of(result), commit: Commit::new() }
    }

    /// Sets the changes that take effect with the end of the task.
    #[must_use]
    pub fn with(self, commit: Commit) -> Outcome {
        Outcome { commit, ..self }
    }

    /// Also writes the message to the event log. Call this after [`Outcome::with`].
    #[must_use]
    pub fn logged(self, kind: grpc::v1::EventKind) -> Outcome {
        Outcome { commit: self.commit.event(kind, &self.message), ..self }
    }
}

/// The handle through which a running task reports its progress and changes rows.
pub struct Job {
    /// The daemon that runs it.
    pub daemon: Arc<Daemon>,
    /// The task as the next write will store it.
    task: Mutex<Task>,
    /// Locked during each write, which needs the version that the previous one has returned.
    writing: tokio::sync::Mutex<()>,
}

impl Job {
    pub(crate) fn new(daemon: Arc<Daemon>, task: Task) -> Job {
        Job { daemon, task: Mutex::new(task), writing: tokio::sync::Mutex::new(()) }
    }

    pub(crate) fn task(&self) -> MutexGuard<'_, Task> {
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the ID by which users know the task.
    pub fn id(&self) -> JobId {
        self.task().id
    }

    /// Returns a name part that is the same in every attempt, and that no other task has, not even after the
    /// metadata was restored.
    pub fn tag(&self) -> String {
        let task = self.task();
        task_tag(task.id, task.created_ms)
    }

    /// Begins a step, such as `backing up web`. The progress is stored every few seconds.
    pub fn step(&self, message: impl Into<String>) {
        let mut task = self.task();
        task.message = message.into();
        task.attempts.done_bytes = 0;
        task.attempts.total_bytes = 0;
    }

    /// Reports the progress of the current step.
    pub fn progress(&self, done_bytes: u64, total_bytes: u64) {
        let mut task = self.task();
        // The first report of a step only says where it resumes.
        if task.attempts.waits > 0 && task.attempts.total_bytes > 0 && done_bytes > task.attempts.done_bytes {
            task.attempts.waits = 0;
            task.failure = None;
        }
        task.attempts.done_bytes = done_bytes;
        task.attempts.total_bytes = total_bytes;
    }

    /// Asks metad whether the task was cancelled. Call this before a step that the cleanup does not undo.
    ///
    /// # Errors
    ///
    /// Fails if it was, and like [`Job::commit`].
    pub async fn check_cancelled(&self) -> Result<()> {
        self.commit(Commit::new()).await?;
        if self.task().cancel_requested { Err(Error::cancelled()) } else { Ok(()) }
    }

    /// Returns a copy of the checkpoint, with the changes of this attempt and the stored ones of earlier attempts.
    pub fn checkpoint(&self) -> Checkpoint {
        self.task().checkpoint()
    }

    /// Changes the checkpoint, and stores it for later attempts and for the cleanup.
    ///
    /// # Errors
    ///
    /// Fails like [`Job::commit`].
    pub async fn remember(&self, change: impl FnOnce(&mut Checkpoint)) -> Result<()> {
        self.note(change);
        self.commit(Commit::new()).await
    }

    /// Like [`Job::remember`], but the change is stored only with the next write of the task.
    pub fn note(&self, change: impl FnOnce(&mut Checkpoint)) {
        // A task runs on one thread, so nothing else changes the checkpoint in between.
        let mut checkpoint = self.checkpoint();
        change(&mut checkpoint);
        self.task().checkpoint = Some(Any::of(&checkpoint));
    }

    /// Sets the result that the task shows if it fails after a part of its work.
    pub fn set_partial_result(&self, result: &impl prost::Name) {
        self.task().result = Some(Any::of(result));
    }

    /// Sends `commit`, provided that the task still belongs to this daemon.
    ///
    /// # Errors
    ///
    /// Fails if another daemon has taken the task over, if metad is unreachable, or if it refuses the commit. A
    /// row that does not have its expected version is a temporary failure.
    pub async fn commit(&self, commit: Commit) -> Result<()> {
        self.write(commit, |_| {}).await
    }

    /// Stores the task with `change` applied, together with `commit`.
    pub(crate) async fn write(&self, commit: Commit, change: impl Fn(&mut Task)) -> Result<()> {
        let control = &self.daemon.control;
        let _writing = self.writing.lock().await;
        loop {
            let mut task = self.task().clone();
            change(&mut task);
            // A tier's task has moved or freed data by now, and its last commit must record that.
            if task.cancel_requested && task.state() == JobState::Done && !task.work.is_tier() {
                return Err(Error::cancelled());
            }
            let sent = if commit.is_empty() && task.state() == JobState::Running {
                backup_rows::renew(control, &task).await
            } else {
                commit.clone().task(&task).send(control).await
            };
            let conflict = match sent {
                Ok(written) => {
                    self.task().version = written;
                    return Ok(());
                }
                Err(error) if backup_rows::is_conflict(&error) => error,
                Err(error) => return Err(error.into()),
            };
            // The task may have been cancelled or taken over, or an earlier write may have arrived after all.
            let stored = backup_rows::read(control).await?.tasks.remove(&task.id);
            let is_ours = |stored: &Task| {
                stored.attempts.claims == task.attempts.claims
                    && stored.created_ms == task.created_ms
                    && stored.attempts.revived == task.attempts.revived
                    && stored.state() == JobState::Running
            };
            let lost = || Error::interrupted(Kind::Lost, "another daemon has taken the task over");
            let stored = stored.filter(is_ours).ok_or_else(lost)?;
            if stored.version == task.version {
                // The task is unchanged, so the conflict concerns a row of `commit`.
                return Err(conflict.into());
            }
            self.task().version = stored.version;
            self.task().cancel_requested = stored.cancel_requested;
        }
    }
}
