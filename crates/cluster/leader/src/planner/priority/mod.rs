//! Orders the planner's work so that the chunks with the fewest copies are rebuilt first.
//!
//! The order matters wherever a limit makes work wait. A branch has a limit on chunks that resync at a time, and a
//! node has a limit on maintenance sessions. Work that has started is never interrupted.

mod driver;

use crate::planner::DriveConditions;
use meta::chunks::{Chunks, is_healthy};
use proto::{BranchId, ChunkIndex, Configuration, Epoch};
use std::collections::{BTreeMap, BTreeSet};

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
