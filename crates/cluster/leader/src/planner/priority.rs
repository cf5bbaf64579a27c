//! Orders the planner's work so that the chunks with the fewest copies are rebuilt first.
//!
//! The order matters wherever a limit makes work wait. A branch has a limit on chunks that resync at a time, and a
//! node has a limit on maintenance sessions. Work that has started is never interrupted.

use crate::planner::{DriveConditions, pages_to_check};
use crate::service::{ProposalKey, Service};
use meta::MetaState;
use meta::chunks::{Chunks, is_healthy};
use meta::model::Branch;
use proto::{BranchId, ChunkIndex, Configuration, Epoch};
use std::collections::{BTreeMap, BTreeSet};

/// Work with a lower rank goes first. The rank of a chunk is its number of in-sync copies on drives that are up.
type Rank = usize;

/// A session that an administrator's request is waiting for.
const RANK_REQUESTED: Rank = 0;
/// A chunk without any such copy has no source, so it must not keep others waiting.
const RANK_UNAVAILABLE: Rank = Rank::MAX;

fn rank(config: &Configuration, conditions: &DriveConditions) -> Rank {
    match config.in_sync().filter(|member| !conditions.down.contains(&member.location.drive)).count() {
        0 => RANK_UNAVAILABLE,
        copies => copies,
    }
}

/// Iterates over the chunks in `pages` that are unhealthy or have a replica on a drive that is out.
fn in_need<'a>(
    chunks: &'a Chunks,
    copies: u8,
    pages: &'a [u32],
    conditions: &'a DriveConditions,
) -> impl Iterator<Item = (ChunkIndex, Configuration)> + 'a {
    pages.iter().flat_map(|&page| chunks.page(page)).filter(move |(_, config)| {
        !is_healthy(config, copies)
            || config.members.iter().any(|m| conditions.out.contains(&m.location.drive))
    })
}

/// Like [`in_need`], by rank. There are few ranks, so decoding the pages once for each is cheaper than holding the
/// configurations of a million chunks in memory.
pub(super) fn fewest_copies_first<'a>(
    chunks: &'a Chunks,
    copies: u8,
    pages: &'a [u32],
    conditions: &'a DriveConditions,
) -> impl Iterator<Item = (ChunkIndex, Configuration)> + 'a {
    let all = move || in_need(chunks, copies, pages, conditions);
    let mut ranks = BTreeSet::new();
    ranks.extend(all().map(|(_, config)| rank(&config, conditions)));
    ranks.into_iter().flat_map(move |wanted| all().filter(move |(_, c)| rank(c, conditions) == wanted))
}

/// The branches that need a maintenance session and have no assignee yet.
#[derive(Debug, Default)]
pub(super) struct SessionQueue {
    /// Each branch with the epoch at which it was found to need a session.
    waiting: BTreeMap<(Rank, BranchId), Epoch>,
    ranks: BTreeMap<BranchId, Rank>,
}

impl SessionQueue {
    pub(super) fn remove(&mut self, branch: BranchId) {
        if let Some(rank) = self.ranks.remove(&branch) {
            self.waiting.remove(&(rank, branch));
        }
    }
}

impl Service {
    /// Queues a branch for [`assign_queued`](Self::assign_queued), with the rank of its most endangered chunk.
    pub(super) fn queue_for_session(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        conditions: &DriveConditions,
    ) {
        let (copies, pages) = (row.class.copies, pages_to_check(state, branch, conditions));
        let chunks =
            state.chunks(branch).into_iter().flat_map(|all| in_need(all, copies, &pages, conditions));
        let rank = match self.planner.wanted.contains_key(&branch) {
            true => RANK_REQUESTED,
            false => chunks.map(|(_, config)| rank(&config, conditions)).fold(copies.into(), Rank::min),
        };
        let queue = &mut self.planner.sessions;
        queue.remove(branch);
        queue.ranks.insert(branch, rank);
        queue.waiting.insert((rank, branch), row.epoch);
    }

    /// Assigns nodes to the queued branches in order, until all nodes have reached their limit.
    pub(super) fn assign_queued(&mut self, state: &MetaState) {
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
