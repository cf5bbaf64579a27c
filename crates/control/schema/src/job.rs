//! The row of a job, as the cluster and the runners of jobs both use it.

use crate::Any;
use crate::rows::JobRow;
use crate::v1::{self, JobKind, JobState};

impl JobRow {
    /// Returns a running job. The cluster adds its ID, its version and its time.
    pub fn new(kind: JobKind, target: String, work: &impl prost::Name) -> JobRow {
        JobRow {
            kind: kind.into(),
            target,
            work: Any::of(work),
            state: JobState::Running.into(),
            ..JobRow::default()
        }
    }

    /// Returns whether the job has reached its final state.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        !matches!(self.state(), JobState::Queued | JobState::Running)
    }

    /// Returns the checkpoint, or the default if none was stored.
    ///
    /// # Panics
    ///
    /// Panics if the job's type has another checkpoint than `C`.
    #[must_use]
    pub fn checkpoint<C: prost::Name + Default>(&self) -> C {
        self.checkpoint
            .as_ref()
            .map_or_else(C::default, |any| any.get().expect("the checkpoint fits the job"))
    }

    /// Describes the job, as far as its row does.
    #[must_use]
    pub fn view(&self) -> v1::Job {
        let problem = match &self.failure {
            _ if self.cancel_requested && !self.has_ended() => "it is being cancelled".into(),
            None => String::new(),
            Some(failure) if self.has_ended() || self.attempts.claims == 0 => failure.summary(),
            Some(failure) if self.attempts.waits > 0 => format!("it is waiting: {}", failure.summary()),
            Some(failure) => format!("an earlier attempt failed: {}", failure.summary()),
        };
        v1::Job {
            id: self.id.0,
            kind: self.kind,
            target: self.target.clone(),
            state: self.state,
            started_ms: self.created_ms,
            ended_ms: self.ended_ms,
            done: self.attempts.done_bytes,
            total: self.attempts.total_bytes,
            problem,
            node: self.attempts.node.clone(),
            attempts: self.attempts.claims,
            cancel_requested: self.cancel_requested,
            message: self.message.clone(),
            result: self.result.clone(),
            failure: self.failure.clone(),
            ..v1::Job::default()
        }
    }
}
