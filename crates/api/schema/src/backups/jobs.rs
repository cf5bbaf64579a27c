//! Tasks as the jobs that users list, follow and cancel.

use crate::backups::{Records, Task, TaskId};
use crate::v1;
use proto::JobId;

impl TaskId {
    /// Returns the ID by which users know the task. All kinds of jobs share one counter.
    #[must_use]
    pub fn job(self) -> JobId {
        JobId(self.0)
    }
}

impl Records {
    /// Returns the task with this job ID.
    #[must_use]
    pub fn task(&self, job: JobId) -> Option<&Task> {
        self.find(&TaskId(job.0).record_name())
    }
}

impl Task {
    /// Describes the task for a list, which leaves out its result.
    #[must_use]
    pub fn job(&self) -> v1::Job {
        let problem = match &self.failure {
            _ if self.cancel && !self.state.has_ended() => "it is being cancelled".into(),
            Some(failure) if self.state.has_ended() => failure.summary(),
            Some(failure) if self.waits > 0 => format!("it is waiting: {}", failure.summary()),
            Some(failure) => format!("an earlier attempt failed: {}", failure.summary()),
            None => String::new(),
        };
        v1::Job {
            id: self.id.0,
            kind: self.work.kind().into(),
            target: self.work.target(),
            state: self.state.to_api().into(),
            started_ms: self.created_ms,
            ended_ms: self.ended_ms,
            done: self.done_bytes,
            total: self.total_bytes,
            problem,
            node: self.node.clone(),
            attempts: self.claims,
            cancel_requested: self.cancel,
            message: self.message.clone(),
            failure: self.failure.clone().map(Into::into),
            ..v1::Job::default()
        }
    }
}
