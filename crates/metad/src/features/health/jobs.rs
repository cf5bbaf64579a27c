//! Finds the jobs that make no progress.

use errors::health_codes;
use grpc::v1::{HealthCheck, Job, JobKind, JobState, ProblemSubject};
use proto::JobId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A job may wait this long, for example for a host that reboots.
const STALLED_AFTER: Duration = Duration::from_secs(600);
/// The same for a drain that names an obstacle. New volumes may get fewer copies for as long as that drain lasts.
const BLOCKED_DRAIN_AFTER: Duration = Duration::from_secs(15);
/// The jobs of the backup daemons have their own checks, and a replacement has its drain. Balancing and consolidation
/// may wait for ever.
const WATCHED: [JobKind; 6] =
    [JobKind::Flatten, JobKind::Shrink, JobKind::Drain, JobKind::Move, JobKind::PoolChange, JobKind::Recover];

/// The running jobs, and when each last made progress.
#[derive(Default)]
pub struct JobWatch(BTreeMap<u64, (Job, Instant)>);

impl JobWatch {
    /// Takes the current list of jobs.
    pub fn observe(&mut self, jobs: &[Job], now: Instant) {
        let before = std::mem::take(&mut self.0);
        for job in jobs.iter().filter(|job| job.state() == JobState::Running && WATCHED.contains(&job.kind()))
        {
            let unchanged = before.get(&job.id).filter(|(old, _)| {
                // Guests and new sessions change the counts of a job that is blocked.
                let is_still_blocked = !job.problem.is_empty() && !old.problem.is_empty();
                old.replicas_left == job.replicas_left
                    && (is_still_blocked || (old.done == job.done && old.message == job.message))
            });
            self.0.insert(job.id, (job.clone(), unchanged.map_or(now, |(_, since)| *since)));
        }
    }

    /// Returns a warning for each stalled job.
    pub fn checks(&self, now: Instant) -> Vec<HealthCheck> {
        let limit = |job: &Job| {
            let is_blocked_drain = job.kind() == JobKind::Drain && !job.problem.is_empty();
            if is_blocked_drain { BLOCKED_DRAIN_AFTER } else { STALLED_AFTER }
        };
        let stalled = self.0.values().filter(|(job, since)| now.duration_since(*since) >= limit(job));
        stalled.map(|(job, _)| warning(job)).collect()
    }
}

fn warning(job: &Job) -> HealthCheck {
    let id = JobId(job.id);
    let reason = if job.problem.is_empty() { "the cause is unknown" } else { job.problem.as_str() };
    let text = format!("Job {id} ({} of {}) makes no progress: {reason}", job.kind(), job.target);
    let action = format!("remove the obstacle, or run blockctl job cancel {id}");
    HealthCheck {
        instance: Some(id.to_string()),
        subject: Some(ProblemSubject { job: Some(job.id), ..ProblemSubject::default() }),
        ..HealthCheck::warning(health_codes::JOB_STALLED, text, action)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_with_an_obstacle_is_stalled_within_seconds() {
        let mut watch = JobWatch::default();
        let start = Instant::now();
        let (kind, state) = (JobKind::Drain.into(), JobState::Running.into());
        watch.observe(&[Job { kind, state, problem: "no host is left".into(), ..Job::default() }], start);
        assert_eq!([14, 15].map(|secs| watch.checks(start + Duration::from_secs(secs)).len()), [0, 1]);
    }

    #[test]
    fn a_job_is_stalled_until_it_advances_or_ends() {
        let mut watch = JobWatch::default();
        let start = Instant::now();
        let mut is_stalled = |minute: u64, done: u64, state: JobState| {
            let now = start + Duration::from_secs(minute * 60);
            let job = Job { kind: JobKind::Drain.into(), state: state.into(), done, ..Job::default() };
            watch.observe(&[job], now);
            !watch.checks(now).is_empty()
        };
        assert!(!is_stalled(0, 1, JobState::Running));
        assert!(!is_stalled(9, 1, JobState::Running));
        assert!(is_stalled(10, 1, JobState::Running));
        assert!(!is_stalled(11, 2, JobState::Running));
        assert!(!is_stalled(30, 2, JobState::Done));
    }
}
