//! The messages from which metad learns that blocks are unreadable on every replica.
//!
//! See `docs/internals/consistency.md#lost-data`.

use crate::checksum::xxh3;
use crate::{BlockRange, BranchId, ChunkIndex, Generation};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Consecutive blocks of a branch that are unreadable in a range of its views.
///
/// Damage that is too large to list is summarized as one *region* per chunk. A region is a run that encloses all of the
/// damage, and may contain intact blocks and views too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct BadRun {
    /// The chunk that contains the blocks.
    pub chunk: ChunkIndex,
    /// At most [`BadRun::BLOCKS_MAX`] blocks, except in a region.
    pub blocks: BlockRange,
    /// The generation that wrote the blocks, or [`BadRun::INHERITED`].
    pub from: Generation,
    /// The generation that overwrote the blocks, or [`BadRun::CURRENT`].
    pub until: Generation,
}

impl BadRun {
    /// The length of the longest run, which a drive reads at once (1 MiB).
    pub const BLOCKS_MAX: u32 = 256;
    /// The `from` of blocks that the branch reads from its parent.
    pub const INHERITED: Generation = Generation(0);
    /// The `until` of blocks that have not been overwritten.
    pub const CURRENT: Generation = Generation(u32::MAX);

    /// Returns whether the head of the branch contains the blocks.
    pub fn is_current(&self) -> bool {
        self.until == BadRun::CURRENT
    }

    /// Returns whether the view of this generation contains the blocks.
    pub fn is_in(&self, view: Generation) -> bool {
        (self.from..self.until).contains(&view)
    }

    /// Returns the blocks and views that both runs contain, if there are any.
    pub fn overlap(&self, other: &BadRun) -> Option<BadRun> {
        let end_of = |run: &BadRun| run.blocks.first.saturating_add(run.blocks.count);
        let first = self.blocks.first.max(other.blocks.first);
        let count = end_of(self).min(end_of(other)).saturating_sub(first);
        let from = self.from.max(other.from);
        let until = self.until.min(other.until);
        let run = BadRun { chunk: self.chunk, blocks: BlockRange::new(first, count), from, until };
        (self.chunk == other.chunk && count > 0 && from < until).then_some(run)
    }

    /// Returns the smallest region that contains both runs, which must be of one chunk.
    pub fn enclose(self, other: BadRun) -> BadRun {
        let end_of = |run: BadRun| run.blocks.first.saturating_add(run.blocks.count);
        let first = self.blocks.first.min(other.blocks.first);
        BadRun {
            chunk: self.chunk,
            blocks: BlockRange::new(first, end_of(self).max(end_of(other)) - first),
            from: self.from.min(other.from),
            until: self.until.max(other.until),
        }
    }

    /// Creates or extends the region under `key`, so that it contains this run.
    pub fn add_to<K: Ord>(self, regions: &mut BTreeMap<K, BadRun>, key: K) {
        regions.entry(key).and_modify(|region| *region = region.enclose(self)).or_insert(self);
    }

    /// Shortens a list to `limit` runs, and sorts it. The runs of the head are kept first, because a guest reads them.
    /// Returns the runs that were removed.
    pub fn truncate(runs: &mut Vec<BadRun>, limit: usize) -> Vec<BadRun> {
        runs.sort_by_key(|run| (!run.is_current(), *run));
        let removed = runs.split_off(limit.min(runs.len()));
        runs.sort();
        removed
    }
}

/// Asks a drive to account for the lost blocks of a branch in its heartbeats.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DamageQuery {
    /// The branch. The query replaces any earlier one about it.
    pub branch: BranchId,
    /// The drive reads these blocks unless it knows them to be bad. For inherited blocks, it only reports whether the
    /// branch has overwritten them.
    pub runs: Vec<BadRun>,
}

impl DamageQuery {
    /// Identifies the query by its content. Returns `None` for an empty query, which only cancels the previous one.
    pub fn digest(&self) -> Option<u64> {
        let bytes = postcard::to_vec(&self.runs).expect("writing to a vector does not fail");
        (!self.runs.is_empty()).then(|| xxh3(0, &bytes))
    }
}

/// The unreadable blocks of one branch on one drive.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DamageReport {
    /// The digest of the current query, once the drive has read all its blocks.
    pub answers: Option<u64>,
    /// The blocks, in ascending order.
    pub runs: Vec<BadRun>,
    /// The regions of the bad blocks that the drive had no room to track, in ascending order.
    pub regions: Vec<BadRun>,
}
