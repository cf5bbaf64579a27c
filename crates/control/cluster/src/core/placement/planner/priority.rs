//! Orders the planner's work so that the chunks with the fewest copies are rebuilt first.
//!
//! The order matters wherever a limit makes work wait. A *branch* (one line of a volume's history) has a
//! limit on chunks that resync at a time. A node has a limit on *maintenance sessions*, which it opens to
//! resync branches that have no guest. Work that has started is never interrupted.
//!
//! A drive is *out* if its replicas must be rebuilt elsewhere. A *layout* stands for all chunks of a branch
//! with the same drives and replica states, so that they can be ranked without visiting each.

use crate::core::branches::chunks::is_healthy;
use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::core::placement::planner::{DriveConditions, pages_to_check};
use crate::state::MetaState;
use crate::stored::Branch;
use proto::{BranchId, ChunkIndex, Configuration, Epoch};
use std::collections::BTreeMap;

/// Work with a lower rank goes first. The rank of a chunk is its number of in-sync copies on drives that are up.
type Rank = usize;

/// A chunk without any such copy has no source, so it must not keep others waiting.
const RANK_UNAVAILABLE: Rank = Rank::MAX;

fn rank(config: &Configuration, conditions: &DriveConditions) -> Rank {
    match config.in_sync().filter(|member| !conditions.down.contains(&member.location.drive)).count() {
        0 => RANK_UNAVAILABLE,
        copies => copies,
    }
}

/// Returns whether the chunk is unhealthy or has a replica on a drive that is out.
fn is_in_need(config: &Configuration, copies: u8, conditions: &DriveConditions) -> bool {
    !is_healthy(config, copies) || config.members.iter().any(|m| conditions.out.contains(&m.location.drive))
}

/// Returns an example of each of the branch's layouts that are in need, and its number of chunks, by rank.
pub(super) fn layouts_in_need(
    state: &MetaState,
    branch: BranchId,
    conditions: &DriveConditions,
) -> BTreeMap<Rank, Vec<(Configuration, usize)>> {
    let mut by_rank: BTreeMap<Rank, Vec<_>> = BTreeMap::new();
    for (layout, chunks) in state.index().layouts.of(branch) {
        let config = layout.example();
        if is_in_need(&config, layout.copies, conditions) {
            by_rank.entry(rank(&config, conditions)).or_default().push((config, chunks as usize));
        }
    }
    by_rank
}

/// Iterates over the chunks of one rank that are in need. Pages are decoded only as far as the caller reads.
pub(super) fn chunks_in_need<'a>(
    state: &'a MetaState,
    branch: BranchId,
    wanted: Rank,
    conditions: &'a DriveConditions,
) -> impl Iterator<Item = (ChunkIndex, Configuration)> + 'a {
    let copies = state.branches()[&branch].class.copies();
    let pages = pages_to_check(state, branch, conditions).into_iter();
    let chunks = pages.filter_map(move |page| Some(state.chunks(branch)?.page(page))).flatten();
    chunks.filter(move |(_, config)| {
        is_in_need(config, copies, conditions) && rank(config, conditions) == wanted
    })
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

/// A session that an administrator's request is waiting for.
const RANK_REQUESTED: Rank = 0;

impl Core {
    /// Queues a branch for [`assign_queued`](Self::assign_queued), with the rank of its most endangered chunk.
    pub(crate) fn queue_for_session(
        &mut self,
        state: &MetaState,
        branch: BranchId,
        row: &Branch,
        conditions: &DriveConditions,
    ) {
        let rank = if self.planner.wanted.contains_key(&branch) {
            RANK_REQUESTED
        } else {
            let ranks = layouts_in_need(state, branch, conditions).into_keys();
            ranks.fold(row.class.copies().into(), Rank::min)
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
                // No node could take it. The branch keeps its place in the queue.
                if !self.is_in_flight(ProposalKey::Branch(branch)) {
                    return;
                }
            }
            self.planner.sessions.remove(branch);
        }
    }
}
