//! The messages with which metad measures the space that a volume and its snapshots use.
//!
//! Each request lists the views from Raft, and the drive uses those instead of its own retention list. The
//! result is therefore correct even if the drive has not yet learned that a snapshot was created or deleted.
//! `docs/internals/protocol.md` describes the procedure.

use crate::generations::Generations;
use crate::ids::{BranchId, ChunkIndex, DriveId, Generation, Incarnation, RequestId};
use crate::message::{Usage, ViewUsage};
use crate::views::CommitIndex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Identifies a measurement request. metad accepts a result only if it is waiting for exactly this ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct MeasureId {
    /// The operator's request.
    pub request: RequestId,
    /// The commit index at which the measurement started or restarted. It increases across leader changes.
    pub started_at: CommitIndex,
    /// The batch of chunks that is being counted.
    pub part: u32,
}

/// Asks a node to count the pages of some replicas of a branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MeasureRequest {
    /// Repeated in the result.
    pub id: MeasureId,
    /// The branch to measure.
    pub branch: BranchId,
    /// The retained generations below the head.
    pub retained: Generations,
    /// Whether a volume points at the branch, which makes the head a view too.
    pub has_volume: bool,
    /// The replicas to count, all on the receiving node.
    pub replicas: Vec<MeasuredReplica>,
    /// The views that remain when the snapshots are deleted.
    pub survivors: Survivors,
}

/// The views of a branch that the deletion of its snapshots does not remove, besides the head.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Survivors {
    /// The retained generations that have no name, or from which another branch reads.
    pub required: Generations,
    /// The rewind points. They need not be among the retained generations.
    pub points: Generations,
}

/// What the removal of views would free. The usage of single views cannot tell that, because views share pages.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Savings {
    /// The pages that only the snapshots reference, apart from rewind points.
    pub snapshots: u64,
    /// The part of `snapshots` that rewind points reference too.
    pub snapshots_in_history: u64,
    /// For each retained generation, the exclusive pages that rewind points reference too. Zeroes are omitted.
    pub exclusive_in_history: BTreeMap<Generation, u64>,
    /// The bytes of history memory that the drive frees once only the retained generations and the head remain.
    pub memory: u64,
}

impl Savings {
    /// Adds the savings of other replicas of the same branch.
    pub fn add(&mut self, other: &Savings) {
        self.snapshots += other.snapshots;
        self.snapshots_in_history += other.snapshots_in_history;
        self.memory += other.memory;
        for (generation, pages) in &other.exclusive_in_history {
            *self.exclusive_in_history.entry(*generation).or_default() += pages;
        }
    }
}

/// One replica to count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MeasuredReplica {
    /// The drive that stores the replica.
    pub drive: DriveId,
    /// The chunk's index within its branch.
    pub chunk: ChunkIndex,
    /// The incarnation of the replica.
    pub incarnation: Incarnation,
    /// Whether to count usage per view. This is set for one in-sync replica of each chunk. The others
    /// contribute only their totals.
    pub count_views: bool,
}

/// The totals over the replicas of one request. Replicas that have moved or whose drive is not serving are
/// left out.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UsageTotals {
    /// The usage of the replicas that were counted per view. Views that reference no page are omitted.
    pub views: Usage,
    /// The savings of the same replicas.
    pub savings: Savings,
    /// The number of replicas that were counted per view.
    pub chunks: u32,
    /// The pages allocated to all counted replicas.
    pub allocated: u64,
    /// The allocated pages that no view references.
    pub unreferenced: u64,
    /// The number of replicas counted.
    pub replicas: u32,
}

/// A node's result for a [`MeasureRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MeasureResult {
    /// The ID of the request.
    pub id: MeasureId,
    /// The counted pages.
    pub totals: UsageTotals,
}

impl UsageTotals {
    /// Adds the usage of one fully counted replica. `views` selects whether it also counts per view.
    pub fn add_replica(&mut self, usage: &Usage, views: bool) {
        self.allocated += usage.total;
        self.unreferenced += usage.unreferenced;
        self.replicas += 1;
        if views {
            self.views.add(usage);
            self.chunks += 1;
        }
    }
}

impl Usage {
    /// Adds the usage of other replicas of the same branch, which must have been counted with the same views.
    pub fn add(&mut self, other: &Usage) {
        self.total += other.total;
        self.unreferenced += other.unreferenced;
        self.saved += other.saved;
        self.head.referenced += other.head.referenced;
        self.head.exclusive += other.head.exclusive;
        for view in other.views.iter().filter(|v| v.referenced > 0) {
            match self.views.binary_search_by_key(&view.generation, |v| v.generation) {
                Ok(at) => {
                    self.views[at].referenced += view.referenced;
                    self.views[at].exclusive += view.exclusive;
                }
                Err(at) => self.views.insert(at, *view),
            }
        }
    }
    /// Estimates the uncompressed size of a part of `total`, assuming that all data shrinks alike.
    pub fn uncompressed(&self, part: u64) -> u64 {
        crate::capacity::uncompressed(part, self.total, self.saved)
    }
    /// Returns the usage of one view, which is zero if the view is not listed.
    pub fn view(&self, generation: Generation) -> ViewUsage {
        let at = self.views.binary_search_by_key(&generation, |v| v.generation);
        at.map_or(ViewUsage { generation, ..ViewUsage::default() }, |at| self.views[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_are_per_view_and_omit_empty_views() {
        let view = |g, referenced, exclusive| ViewUsage { generation: Generation(g), referenced, exclusive };
        let usage = |views: &[ViewUsage]| Usage {
            total: 5,
            unreferenced: 1,
            saved: 4,
            views: views.to_vec(),
            head: view(0, 2, 1),
        };
        let mut sums = UsageTotals::default();
        sums.add_replica(&usage(&[view(3, 2, 1), view(7, 0, 0)]), true);
        sums.add_replica(&usage(&[view(1, 4, 0), view(3, 1, 1)]), true);
        sums.add_replica(&usage(&[view(9, 9, 9)]), false);
        assert_eq!((sums.chunks, sums.replicas, sums.allocated, sums.unreferenced), (2, 3, 15, 3));
        assert_eq!(sums.views.views, [view(1, 4, 0), view(3, 3, 2)]);
        assert_eq!(sums.views.saved, 8);
        assert_eq!((sums.views.total, sums.views.unreferenced, sums.views.head), (10, 2, view(0, 4, 2)));
        assert_eq!(sums.views.view(Generation(3)), view(3, 3, 2));
        assert_eq!(sums.views.view(Generation(7)), view(7, 0, 0));
    }
}
