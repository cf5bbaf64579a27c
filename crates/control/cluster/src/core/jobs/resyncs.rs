//! Counts the bytes that resyncs have copied for each branch, across all sessions.
//!
//! A *branch* holds a volume's data, and a *resync* copies missing writes to one of its stale replicas. The branch's
//! *session* does that, and reports its own total in each heartbeat. Sessions come and go, each with a higher *epoch*,
//! so their totals are added up here.
//!
//! The count starts when a branch becomes unhealthy, and remains visible after it has recovered. It is only
//! used for status output and lives in the leader's memory. A new leader starts from the figure that the
//! current session reports.

use crate::state::MetaState;
use proto::control::SessionStatus;
use proto::{BranchId, Epoch, Span, Time};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Default, Debug)]
struct Moved {
    /// The epoch of the newest session that has reported.
    epoch: Epoch,
    /// The bytes copied by that session.
    session: u64,
    /// The bytes copied by earlier sessions.
    earlier: u64,
    /// When the branch last became unhealthy (Unix ms).
    since: Option<u64>,
    /// The value of `total()` at that time.
    base: u64,
}

impl Moved {
    fn total(&self) -> u64 {
        self.earlier + self.session
    }

    fn restart_if_new_fault(&mut self, since: Option<u64>) {
        if since.is_some() && self.since != since {
            self.since = since;
            self.base = self.total();
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Resyncs {
    observe_at: Time,
    branches: BTreeMap<BranchId, Moved>,
}

/// How often the state is checked for new faults.
const OBSERVE_EVERY: Span = Span::millis(500);

impl Resyncs {
    /// Notices new faults from the state, because a short resync can finish before its session has reported
    /// anything.
    pub(crate) fn observe(&mut self, now: Time, state: &MetaState) {
        if now < self.observe_at {
            return;
        }
        self.observe_at = now + OBSERVE_EVERY;
        for branch in &state.index().unhealthy {
            let since = state.branches().get(branch).and_then(|row| row.unhealthy_since);
            self.branches.entry(*branch).or_default().restart_if_new_fault(since);
        }
    }

    pub(crate) fn record_heartbeat(&mut self, state: &MetaState, sessions: &[SessionStatus]) {
        for status in sessions {
            if let Some(row) = state.branches().get(&status.branch) {
                self.record(status.branch, status.epoch, status.resync_moved, row.unhealthy_since);
            }
        }
    }

    fn record(&mut self, branch: BranchId, epoch: Epoch, moved: u64, unhealthy_since: Option<u64>) {
        if moved == 0 && unhealthy_since.is_none() && !self.branches.contains_key(&branch) {
            return;
        }

        let count = self.branches.entry(branch).or_default();
        if epoch < count.epoch {
            return;
        }

        // Reset first, so that the bytes in this report count towards the new fault.
        count.restart_if_new_fault(unhealthy_since);
        if epoch > count.epoch {
            count.epoch = epoch;
            count.earlier = count.total();
            count.session = 0;
        }
        count.session = count.session.max(moved);
    }

    /// Returns the bytes copied since the branch last became unhealthy.
    pub(crate) fn moved(&self, branch: BranchId) -> u64 {
        self.branches.get(&branch).map_or(0, |m| m.total() - m.base)
    }

    /// Drops the counts of erased branches.
    pub(crate) fn forget(&mut self, state: &MetaState) {
        self.branches.retain(|b, _| state.branches().contains_key(b));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const B: BranchId = BranchId(1);

    fn report(r: &mut Resyncs, epoch: u32, moved: u64, since: Option<u64>) -> u64 {
        r.record(B, Epoch(epoch), moved, since);
        r.moved(B)
    }

    #[test]
    fn the_count_starts_at_the_fault_and_remains_after_recovery() {
        let mut r = Resyncs::default();
        assert_eq!(report(&mut r, 1, 0, Some(5)), 0);
        assert_eq!(report(&mut r, 1, 70, Some(5)), 70);
        assert_eq!(report(&mut r, 1, 80, None), 80, "the last report arrives after recovery");
        assert_eq!(report(&mut r, 1, 80, Some(9)), 0, "another fault");
        assert_eq!(report(&mut r, 1, 100, Some(9)), 20);
    }

    #[test]
    fn a_fault_without_a_session_report_restarts_the_count() {
        let mut r = Resyncs::default();
        report(&mut r, 1, 70, Some(5));
        r.branches.entry(B).or_default().restart_if_new_fault(Some(9));
        assert_eq!(r.moved(B), 0);
        assert_eq!(report(&mut r, 2, 30, None), 30, "recovered before the first report");
    }

    #[test]
    fn sessions_add_up_and_late_reports_are_ignored() {
        let mut r = Resyncs::default();
        report(&mut r, 1, 70, Some(5));
        assert_eq!(report(&mut r, 2, 0, Some(5)), 70);
        assert_eq!(report(&mut r, 2, 30, Some(5)), 100);
        assert_eq!(report(&mut r, 1, 75, Some(5)), 100);
        assert_eq!(report(&mut r, 3, 0, None), 100, "healthy, with a new guest session");
    }
}
