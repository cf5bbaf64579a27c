//! Tracks the progress of jobs and resyncs, in the leader's memory only.
//!
//! A *resync* copies missing writes to a stale replica. The *session* that writes the volume's branch runs it, and
//! reports its progress in heartbeats. A drain or a balance is a *move* job, which consists of many resyncs.
//!
//! `Progress` estimates the remaining time of jobs for status output. `ResyncWatchdog` detects resyncs that
//! have stalled, so that the planner can try other drives or another session.

use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::move_job::MoveKind;
use proto::{BranchId, JobId, Span, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The period over which the rate is averaged.
const WINDOW: Span = Span::secs(60);
/// A job or resync without any progress for this long is stalled.
pub(crate) const STALL_TIMEOUT: Span = Span::secs(60);

/// Opaque counters, of which at least one changes whenever a job makes progress.
type Counters = (u64, u64, u64);

#[derive(Debug)]
struct History {
    /// The bytes remaining at each sample time.
    samples: VecDeque<(Time, u64)>,
    counters: Counters,
    /// When `counters` last changed.
    moved_at: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    next: Time,
    jobs: BTreeMap<JobId, History>,
}

impl Progress {
    /// Records that the job has `left` bytes to go.
    fn note(&mut self, now: Time, job: JobId, left: u64, counters: Counters) {
        let new = || History { samples: VecDeque::new(), counters, moved_at: now };
        let history = self.jobs.entry(job).or_insert_with(new);
        if history.counters != counters {
            history.counters = counters;
            history.moved_at = now;
        }
        history.samples.push_back((now, left));
        while history.samples.front().is_some_and(|(at, _)| now.since(*at) > WINDOW) {
            history.samples.pop_front();
        }
    }

    /// Estimates the seconds until the job is done, from its rate over the last minute. Returns `None` if it
    /// made no progress.
    pub(crate) fn seconds_left(&self, job: JobId) -> Option<u64> {
        let samples = &self.jobs.get(&job)?.samples;
        let &(began, first) = samples.front()?;
        let &(ended, last) = samples.back()?;
        let moved = first.checked_sub(last)?;
        let took = ended.since(began).as_millis();
        if moved == 0 {
            return None;
        }
        u64::try_from(u128::from(last) * u128::from(took) / u128::from(moved) / 1000).ok()
    }

    /// Returns for how long the job has made no progress, if it counts as stalled.
    pub(crate) fn stalled(&self, now: Time, job: JobId) -> Option<Span> {
        let idle = now.since(self.jobs.get(&job)?.moved_at);
        (idle >= STALL_TIMEOUT).then_some(idle)
    }
}

/// Watches the branches that have stale replicas on serving drives, and detects resyncs that do not progress.
#[derive(Debug, Default)]
pub(crate) struct ResyncWatchdog {
    all: BTreeMap<BranchId, ResyncProgress>,
}

#[derive(Debug)]
struct ResyncProgress {
    /// The best values seen: fewest bytes remaining, most bytes moved, and the number of unhealthy chunks.
    best: (u64, u64, u32),
    /// When `best` last improved.
    moved_at: Time,
    /// When `best` last improved or a retry was last requested.
    tried_at: Time,
}

impl ResyncWatchdog {
    /// Records a sample in the format of `ResyncProgress::best`. Returns true if a minute has passed without
    /// progress and without a retry.
    pub(crate) fn should_retry(&mut self, now: Time, branch: BranchId, seen: (u64, u64, u32)) -> bool {
        let new = || ResyncProgress { best: seen, moved_at: now, tried_at: now };
        let progress = self.all.entry(branch).or_insert_with(new);
        let (left, moved, unhealthy) = seen;
        let (least_left, most_moved, known_unhealthy) = progress.best;

        if unhealthy != known_unhealthy {
            // A chunk is complete or there is a new fault, so the earlier values are no baseline any more.
            *progress = new();
        } else if left < least_left || moved > most_moved {
            // A failed attempt starts over, so only a new best value counts as progress.
            let best = (left.min(least_left), moved.max(most_moved), unhealthy);
            *progress = ResyncProgress { best, moved_at: now, tried_at: now };
        }

        let retry = now.since(progress.tried_at) >= STALL_TIMEOUT;
        if retry {
            progress.tried_at = now;
        }
        retry
    }

    pub(crate) fn end(&mut self, branch: BranchId) {
        self.all.remove(&branch);
    }

    pub(crate) fn stalled(&self, branch: BranchId, now: Time) -> Option<Span> {
        let idle = now.since(self.all.get(&branch)?.moved_at);
        (idle >= STALL_TIMEOUT).then_some(idle)
    }

    /// Stops watching the branches that have become healthy.
    pub(crate) fn forget(&mut self, state: &MetaState) {
        self.all.retain(|b, _| state.index().unhealthy.contains(b));
    }
}

/// The interval between samples of a job's progress.
const SAMPLE_INTERVAL: Span = Span::secs(2);

impl Core {
    /// Samples the progress of all running jobs from the latest heartbeats.
    pub(crate) fn observe_jobs(&mut self, state: &MetaState) {
        if self.now < self.progress.next {
            return;
        }
        self.progress.next = self.now + SAMPLE_INTERVAL;
        let index = state.index();
        let running: BTreeSet<JobId> = index.jobs.values().chain(index.moves.keys()).copied().collect();
        self.progress.jobs.retain(|job, _| running.contains(job));
        for (&job, &kind) in &index.moves {
            let (left, counters) = self.move_counters(state, kind);
            self.progress.note(self.now, job, left, counters);
        }
        for (&branch, &job) in &index.jobs {
            let session = state.branches().get(&branch).and_then(|row| self.session_status(branch, row));
            let status = session.and_then(|session| session.job).filter(|status| status.job == job);
            let done = status.map_or(0, |status| status.done);
            let total = status.map_or(0, |status| status.total);
            self.progress.note(self.now, job, total.saturating_sub(done), (done, total, 0));
        }
    }

    /// Returns the remaining bytes and the progress counters of a drain or balance job.
    fn move_counters(&self, state: &MetaState, kind: MoveKind) -> (u64, Counters) {
        let drives = state.drained_drives(kind);
        let branches: BTreeSet<BranchId> = match kind {
            MoveKind::Balance(()) => state.index().unhealthy.clone(),
            _ => drives
                .iter()
                .filter_map(|d| state.index().uses.get(d))
                .flat_map(|u| u.keys().copied())
                .chain(state.relocating_branches(kind))
                .collect(),
        };

        let mut left = 0;
        let mut moved = 0;
        for branch in branches {
            let Some(row) = state.branches().get(&branch) else { continue };
            let Some(status) = self.session_status(branch, row) else { continue };
            left += status.resync_left;
            moved += status.resync_moved;
        }

        let replicas = if kind == MoveKind::Balance(()) {
            // This number rises with each replica that is placed.
            state.header().last_incarnation
        } else {
            // A drain also waits until its old replicas have been erased, so a replica counts twice until it has moved.
            2 * state.replicas_to_move(kind)
                + drives.iter().map(|drive| state.garbage_count(*drive)).sum::<u64>()
        };
        (self.bytes_to_move(state, kind), (replicas, left, moved))
    }

    /// Estimates the bytes left on the drives being drained. The reported usage is reduced by the fraction of
    /// replicas that only await deletion.
    pub(crate) fn bytes_to_move(&self, state: &MetaState, kind: MoveKind) -> u64 {
        let bytes_on = |drive| {
            let present = state.replicas_on(drive);
            let garbage = state.garbage_count(drive);
            let (_, used) = self.space(state, drive);
            let used = u128::from(used);
            u64::try_from(used * u128::from(present) / u128::from((present + garbage).max(1)))
                .unwrap_or(u64::MAX)
        };
        state.drained_drives(kind).into_iter().map(bytes_on).sum::<u64>()
            + self.bytes_to_relocate(state, kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_uses_the_rate_of_the_last_minute() {
        let mut p = Progress::default();
        let job = JobId(1);
        let at = |s| Time::ZERO + Span::secs(s);
        assert_eq!(p.seconds_left(job), None);
        p.note(at(10), job, 1000, (0, 0, 0));
        assert_eq!(p.seconds_left(job), None, "one sample gives no rate");
        p.note(at(20), job, 900, (1, 0, 0));
        assert_eq!(p.seconds_left(job), Some(90));
        p.note(at(75), job, 350, (2, 0, 0));
        assert_eq!(p.seconds_left(job), Some(35), "the sample at 10 s has expired");
        p.note(at(100), job, 400, (3, 0, 0));
        assert_eq!(p.stalled(at(159), job), None);
        p.note(at(170), job, 400, (3, 0, 0));
        assert_eq!(p.stalled(at(170), job), Some(Span::secs(70)));
        assert_eq!(p.seconds_left(job), None, "no progress");
        p.note(at(171), job, 399, (4, 0, 0));
        assert_eq!(p.stalled(at(172), job), None);
    }

    #[test]
    fn only_a_stalled_resync_is_retried_each_minute() {
        let mut f = ResyncWatchdog::default();
        let b = BranchId(1);
        let at = |s| Time::ZERO + Span::secs(s);
        assert!(!f.should_retry(at(0), b, (100, 0, 3)));
        assert!(!f.should_retry(at(50), b, (99, 0, 3)));
        // A failed resync attempt starts over, so the bytes remaining go up again.
        assert!(!f.should_retry(at(80), b, (100, 0, 3)));
        assert!(!f.should_retry(at(109), b, (99, 0, 3)));
        assert_eq!(f.stalled(b, at(109)), None);
        assert!(f.should_retry(at(110), b, (100, 0, 3)));
        assert!(!f.should_retry(at(111), b, (100, 0, 3)), "the retry was already reported");
        assert_eq!(f.stalled(b, at(130)), Some(Span::secs(80)), "it is still stalled");
        assert!(f.should_retry(at(170), b, (100, 0, 3)));
        assert!(!f.should_retry(at(231), b, (100, 1, 3)), "a byte has moved");
        assert_eq!(f.stalled(b, at(240)), None);
        f.end(b);
        assert_eq!(f.stalled(b, at(999)), None);
    }
}
