//! Tasks as the jobs that users list, follow and cancel.

use crate::{Records, Task, TaskCounter, TaskId};
use proto::JobId;
use schema::v1;

/// Below feature level 4, tasks and other jobs both count from 1. Adding this number tells them apart.
const SEPARATE_COUNTER_OFFSET: u64 = 1_000_000;

impl Records {
    /// Returns the number of the latest task that was submitted below feature level 4, or 0.
    #[must_use]
    pub fn separately_counted(&self) -> u64 {
        self.find::<TaskCounter>("").map_or(0, |counter| counter.0)
    }

    /// Returns the ID by which users know a task.
    #[must_use]
    pub fn job_id(&self, task: TaskId) -> JobId {
        JobId(if task.0 <= self.separately_counted() {
            task.0.saturating_add(SEPARATE_COUNTER_OFFSET)
        } else {
            task.0
        })
    }

    /// Returns the task with this job ID.
    #[must_use]
    pub fn task(&self, job: JobId) -> Option<&Task> {
        let numbers = [job.0, job.0.saturating_sub(SEPARATE_COUNTER_OFFSET)].map(TaskId);
        numbers.into_iter().filter(|id| self.job_id(*id) == job).find_map(|id| self.find(&id.record_name()))
    }

    /// Describes a task for a list, which leaves out its result.
    #[must_use]
    pub fn job(&self, task: &Task) -> v1::Job {
        let problem = match &task.failure {
            _ if task.cancel && !task.state.has_ended() => "it is being cancelled".into(),
            Some(failure) if task.state.has_ended() => failure.summary(),
            Some(failure) if task.waits > 0 => format!("it is waiting: {}", failure.summary()),
            Some(failure) => format!("an earlier attempt failed: {}", failure.summary()),
            None => String::new(),
        };
        v1::Job {
            id: self.job_id(task.id).0,
            kind: task.work.kind().into(),
            target: task.work.target(),
            state: task.state.to_api().into(),
            started_ms: task.created_ms,
            ended_ms: task.ended_ms,
            done: task.done_bytes,
            total: task.total_bytes,
            problem,
            node: task.node.clone(),
            attempts: task.claims,
            cancel_requested: task.cancel,
            message: task.message.clone(),
            failure: task.failure.clone().map(Into::into),
            ..v1::Job::default()
        }
    }
}
