//! Starts consolidations (`core/branches/consolidate/commands.rs`), and limits the resources that they use.
//!
//! These jobs start automatically, so they must not get in the way. Only a few work at a time, and together they
//! take at most half of a drive's remaining capacity. A job that has to wait is *parked*: it counts towards
//! neither limit, and gives up its maintenance session.

mod commands;

use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::Consolidate;
use proto::control::JobBlocker;
use proto::{BranchId, JobId, LogIndex, Span, Time};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Consolidations {
    /// The log index of the last search.
    seen: LogIndex,
    next_scan: Time,
    /// Whether another search is needed at `next_scan`.
    pending: bool,

    /// The parked jobs, with the obstacle that their session last reported and the time of that report.
    parked: BTreeMap<JobId, (JobBlocker, Time)>,
}

impl Consolidations {
    pub(crate) fn next_wake(&self) -> Time {
        if self.pending { self.next_scan } else { Time::NEVER }
    }

    /// Notes that the job can continue.
    pub(crate) fn unpark(&mut self, job: JobId) {
        self.parked.remove(&job);
    }

    /// Returns what the job waits for, if it is parked.
    pub(crate) fn parked(&self, job: JobId) -> Option<JobBlocker> {
        self.parked.get(&job).map(|(blocker, _)| *blocker)
    }
}

/// The minimum interval between two searches for work.
const SCAN_INTERVAL: Span = Span::secs(1);

/// The most consolidations that are running and not parked.
const ACTIVE_MAX: usize = 4;

/// How long a job stays parked for any reason other than a snapshot.
const PARKED_FOR: Span = Span::secs(60);

impl Core {
    pub(crate) fn maintain_consolidations(&mut self, state: &MetaState) {
        let own = &mut self.consolidations;
        own.pending |= own.seen != state.applied() && !state.index().forks.is_empty();
        if !own.pending || self.now < own.next_scan {
            return;
        }
        own.seen = state.applied();
        own.next_scan = self.now + SCAN_INTERVAL;
        let running: BTreeMap<JobId, BranchId> = state
            .index()
            .jobs
            .iter()
            .filter(|(b, _)| state.is_consolidating(**b))
            .map(|(b, j)| (*j, *b))
            .collect();
        let parked: BTreeMap<JobId, (JobBlocker, Time)> = running
            .iter()
            .filter_map(|(job, b)| Some((*job, self.reason_to_park(state, *job, *b)?)))
            .collect();
        let hidden = state.index().forks.iter().filter(|(point, _)| !state.snapshots().contains_key(point));
        let due = hidden.flat_map(|(_, forks)| forks).filter(|b| state.due_consolidation(**b).is_some());
        let due = due.take(ACTIVE_MAX.saturating_sub(running.len() - parked.len()));
        let obsolete = running.values().filter(|b| state.has_obsolete_consolidation(**b));
        let changes: Vec<BranchId> = obsolete.chain(due).copied().collect();

        let own = &mut self.consolidations;
        own.pending = !running.is_empty() || !changes.is_empty();
        own.parked = parked;
        for branch in changes {
            self.propose_internal(ProposalKey::Consolidate(branch), Consolidate { branch }.into());
        }
    }

    /// Returns the reason to park a job, and when it was last reported.
    fn reason_to_park(&self, state: &MetaState, job: JobId, branch: BranchId) -> Option<(JobBlocker, Time)> {
        let status = self.session_status(branch, state.branches().get(&branch)?);
        let known = match status.and_then(|status| status.job).filter(|status| status.job == job) {
            Some(status) => status.blocker.map(|blocker| (blocker, self.now)),
            None => self.consolidations.parked.get(&job).copied(),
        };
        known.filter(|(blocker, since)| match blocker {
            JobBlocker::Snapshot { generation } => state.retained(branch).contains(*generation),
            _ => self.now.since(*since) < PARKED_FOR,
        })
    }
}
