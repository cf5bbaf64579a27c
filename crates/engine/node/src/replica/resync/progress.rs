//! Records which snapshots the target of a resync already holds, for each 64 KiB extent of its chunk.
//!
//! A resync copies a chunk from an up-to-date replica to a stale one, the *target*. It compares each *view* of the
//! chunk: the snapshots and the current state. Views are numbered by *generation*. Taking a snapshot *seals* the
//! current generation and aborts the running attempt, so with frequent snapshots a long resync would never end if each
//! attempt started over.
//!
//! A sealed view never changes, so it needs to be copied only once. An attempt that follows an aborted one therefore
//! compares only the newer views of the extents that were finished.

use proto::Generation;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Consecutive ranges of extents by their exclusive end, each with the generation up to which its views are held.
    ranges: BTreeMap<u32, Generation>,
    /// Whether the ranges build on views that the target's drive claims to hold from its time in the in-sync set.
    rests_on_claim: bool,
}

impl Progress {
    /// Starts with a chunk of `extents` extents, whose views are complete up to `claimed`.
    pub fn new(extents: u32, claimed: Generation) -> Progress {
        Progress { ranges: [(extents, claimed)].into(), rests_on_claim: claimed > Generation(0) }
    }

    pub fn rests_on_claim(&self) -> bool {
        self.rests_on_claim
    }

    /// Returns the number of extents in the chunk.
    pub fn extents(&self) -> u32 {
        self.ranges.last_key_value().map_or(0, |(end, _)| *end)
    }

    /// Returns the end and the generation of the range that contains `extent`, or `None` beyond the chunk.
    pub fn range_of(&self, extent: u32) -> Option<(u32, Generation)> {
        self.ranges.range(extent + 1..).next().map(|(end, held)| (*end, *held))
    }

    /// Records that the extents below `end` hold the views up to `held`.
    pub fn record(&mut self, end: u32, held: Generation) {
        // The new range replaces those that end before it, and shortens the next one.
        self.ranges = self.ranges.split_off(&end);
        self.ranges.insert(end, held);
    }
}
