//! Assigns maintenance sessions in the order of the queue.

use crate::ids::ProposalKey;
use crate::planner::DriveConditions;
use crate::planner::priority::{Rank, layouts_in_need};
use crate::service::Service;
use meta::MetaState;
use meta::model::Branch;
use proto::BranchId;

/// A session that an administrator's request is waiting for.
const RANK_REQUESTED: Rank = 0;

impl Service {
    /// Queues a branch for [`assign_queued`](Self::assign_queued), with the rank of its most endangered chunk.
    pub(crate) fn queue_for_session(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        conditions: &DriveConditions,
    ) {
        let rank = match self.planner.wanted.contains_key(&branch) {
            true => RANK_REQUESTED,
            false => layouts_in_need(state, branch, conditions)
                .into_keys()
                .fold(row.class.copies.into(), Rank::min),
        };
        let queue = &mut self.planner.sessions;
        queue.remove(branch);
        queue.ranks.insert(branch, rank);
        queue.waiting.insert((rank, branch), row.epoch);
    }

    /// Assigns nodes to the queued branches in order, until all nodes have reached their limit.
    pub(crate) fn assign_queued(&mut self, state: &MetaState) {
        while let Some((&(_, branch), &epoch)) = self.planner.sessions.waiting.first_key_value() {
            // A branch that has changed is planned again, and queued again if it still needs a session.
            let is_unchanged = |row: &&Branch| {
                row.epoch == epoch
                    && row.assigned.is_none()
                    && !state.is_frozen(branch)
                    && !self.is_in_flight(ProposalKey::Branch(branch))
            };
            if let Some(row) = state.branches().get(&branch).filter(is_unchanged)
                && self.serving_session(state, branch, row).is_none()
            {
                self.assign(state, branch, row);
                if !self.is_in_flight(ProposalKey::Branch(branch)) {
                    return;
                }
            }
            self.planner.sessions.remove(branch);
        }
    }
}
