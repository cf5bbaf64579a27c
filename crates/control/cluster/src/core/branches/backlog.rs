//! The *backlog*: passes over chunks and snapshots that are too long for one Raft command.
//!
//! Such passes follow the move, rollback or removal of a drive (`core/membership/`), and a metadata restore or the
//! acceptance of stale replicas (`core/recovery/`). Those modules implement the passes. This one orders them, and
//! limits the work of each command, so that a large volume cannot stall metad.
//!
//! The command that causes the work takes the first step, which is enough for small volumes. The leader proposes a
//! [`BacklogStep`] for each further one. All progress is in stored rows, so a new leader or a restarted metad continues
//! where the last step has ended.

use crate::core::calls::ids::ProposalKey;
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::BacklogStep;
use proto::{Span, Time};

/// The number of chunks, or of runs of similar chunks, after which a step ends.
const STEP_CHUNKS: usize = 2048;
/// The least that a visit of a page or a branch counts for. This limits the rows that a step writes.
const VISIT_MIN: usize = 8;
/// The number of chunks that writing the row of one snapshot counts for.
pub(crate) const SNAPSHOT_COST: usize = 8;
/// The most snapshots and rewind points that a pass handles at once.
pub(crate) const SNAPSHOT_BATCH: usize = STEP_CHUNKS / SNAPSHOT_COST;
/// The delay before a step that was not committed is proposed again.
const RETRY: Span = Span::millis(20);

impl MetaState {
    /// Returns the command that continues the backlog, unless that is empty.
    pub(crate) fn next_backlog_step(&self) -> Option<BacklogStep> {
        let has_work = !self.readdressing.is_empty()
            || !self.acceptances.is_empty()
            || !self.garbage_drops.is_empty()
            || !self.demotions.is_empty()
            || !self.found_drops.is_empty()
            || !self.unnamed.is_empty()
            || !self.unexamined.is_empty();
        has_work.then(|| BacklogStep { number: self.header.last_backlog_step.unwrap_or(0) + 1 })
    }

    /// Takes one step, which visits about [`STEP_CHUNKS`] chunks.
    pub(crate) fn work_on_backlog(&mut self, at: u64) {
        let mut visited = 0;
        while visited < STEP_CHUNKS {
            let Some(chunks) = self.advance_first_pass(at) else { break };
            visited += chunks.max(VISIT_MIN);
        }
    }

    /// Advances the first pass that has work. Returns the cost in chunks, or `None` if no pass has any work.
    fn advance_first_pass(&mut self, at: u64) -> Option<usize> {
        // Create the rows of snapshots that a recovery has found on the drives.
        if let Some(cost) = self.name_next_snapshots(at) {
            return Some(cost);
        }
        // Accept stale replicas in place of lost ones. That needs the rows of all snapshots, and the configurations as
        // they were at its command, so it runs before the passes that change them.
        if let Some(cost) = self.accept_next(at) {
            return Some(cost);
        }
        // Enter the new node of a moved drive into the configurations.
        if let Some(cost) = self.readdress_next(at) {
            return Some(cost);
        }
        // Mark the replicas of a rolled-back drive as stale.
        if let Some(cost) = self.demote_next(at) {
            return Some(cost);
        }
        // Drop the records of replicas that a recovery has found on the drives.
        if let Some(cost) = self.drop_next_found() {
            return Some(cost);
        }
        // Drop the deletion queue of a removed drive.
        if let Some(cost) = self.forget_next_garbage() {
            return Some(cost);
        }
        // Reconstruct branches from the drives' reports. This comes last, because the other passes change the rows from
        // which branches are reconstructed.
        self.examine_next(at)
    }
}

impl Apply for BacklogStep {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        // The leader repeats its proposals, so this step may have been taken already.
        if state.next_backlog_step() != Some(*self) {
            return false;
        }
        state.header.last_backlog_step = Some(self.number);
        state.work_on_backlog(at);
        true
    }
}

/// Decides when the leader proposes a step.
#[derive(Debug, Default)]
pub(crate) struct BacklogTimer {
    proposed: Option<BacklogStep>,
    /// `None` while the backlog is empty.
    retry_at: Option<Time>,
}

impl BacklogTimer {
    pub fn next_wake(&self) -> Time {
        self.retry_at.unwrap_or(Time::NEVER)
    }
}

impl Core {
    /// Proposes the next step, if there is one. The leader calls this after each event.
    pub(crate) fn maintain_backlog(&mut self, state: &MetaState) {
        let Some(step) = state.next_backlog_step() else {
            self.backlog = BacklogTimer::default();
            return;
        };
        // A new step is proposed at once, and the same step only after the delay.
        if self.backlog.proposed == Some(step) && self.now < self.backlog.next_wake() {
            return;
        }
        self.backlog.retry_at = Some(self.now + RETRY);
        if self.propose_internal(ProposalKey::Backlog, step.into()) {
            self.backlog.proposed = Some(step);
        }
    }
}
