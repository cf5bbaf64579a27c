//! The leader's side of consolidations: it starts them, and limits the resources that they use.
//!
//! After a rollback, a volume reads its unwritten blocks from the snapshot. If that snapshot is deleted, its data stays
//! as a *hidden layer*. A *consolidation* is a job that copies the blocks which the volume still reads, so that the
//! layer can be freed. `commands.rs` decides which volumes need one.
//!
//! These jobs start automatically, so they must not get in the way. Only a few work at a time, and together they take
//! at most half of a drive's remaining capacity. A job that has to wait is *parked*: it counts towards neither limit,
//! and gives up its maintenance session, which is a session that runs without a guest.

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
    /// Searches for consolidations to start, park or abort, if the state has changed or a job is running.
    pub(crate) fn maintain_consolidations(&mut self, state: &MetaState) {
        let own = &mut self.consolidations;
        own.pending |= own.seen != state.applied() && !state.index().forks.is_empty();
        if !own.pending || self.now < own.next_scan {
            return;
        }
        own.seen = state.applied();
        own.next_scan = self.now + SCAN_INTERVAL;

        let mut running = BTreeMap::new();
        let mut parked = BTreeMap::new();
        for (&branch, &job) in &state.index().jobs {
            if state.is_consolidating(branch) {
                running.insert(job, branch);
                if let Some(reason) = self.reason_to_park(state, job, branch) {
                    parked.insert(job, reason);
                }
            }
        }

        // The same command aborts an obsolete job and starts a due one.
        let obsolete = running.values().copied().filter(|branch| state.has_obsolete_consolidation(*branch));
        let room = ACTIVE_MAX.saturating_sub(running.len() - parked.len());
        let changes = Vec::from_iter(obsolete.chain(due_branches(state).take(room)));

        self.consolidations.pending = !running.is_empty() || !changes.is_empty();
        self.consolidations.parked = parked;
        for branch in changes {
            self.propose_internal(ProposalKey::Consolidate(branch), Consolidate { branch }.into());
        }
    }

    /// Returns the reason to park a job, and when it was last reported.
    fn reason_to_park(&self, state: &MetaState, job: JobId, branch: BranchId) -> Option<(JobBlocker, Time)> {
        let status = self.session_status(branch, state.branches().get(&branch)?);
        let (blocker, since) = match status.and_then(|status| status.job) {
            Some(status) if status.job == job => (status.blocker?, self.now),
            // A parked job has no session that could report, so its last report counts.
            _ => *self.consolidations.parked.get(&job)?,
        };

        let still_applies = match blocker {
            JobBlocker::Snapshot { generation } => state.retained(branch).contains(generation),
            _ => self.now.since(since) < PARKED_FOR,
        };
        still_applies.then_some((blocker, since))
    }
}

/// Returns the branches that should start a consolidation. Only a fork whose snapshot is gone can have a hidden layer.
fn due_branches(state: &MetaState) -> impl Iterator<Item = BranchId> {
    let without_snapshot =
        state.index().forks.iter().filter(|(view, _)| !state.snapshots().contains_key(view));
    let forks = without_snapshot.flat_map(|(_, forks)| forks).copied();
    forks.filter(|branch| state.due_consolidation(*branch).is_some())
}
