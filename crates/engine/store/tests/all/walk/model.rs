//! The reference model: for each block, the history of its writes in the order in which they were sent.

use crate::common::page;
use proto::Version;
use proto::message::View;
use proto::record::Checksum;
use std::collections::BTreeMap;
use store::view::BlockView;

/// One write of one block. A block's bytes begin with its `value`, and the value 0 stands for zeroes.
#[derive(Clone, Debug)]
pub struct Write {
    pub value: u64,
    pub version: Version,
    pub generation: u32,
    pub acked: bool,
    pub flushed: bool,
    /// For a resync fetch, the event count at which it completed. Fetches are not ordered by version, so this
    /// decides which flush covers them.
    pub done_at: u64,
}

impl Write {
    fn new(value: u64, version: Version, generation: u32) -> Write {
        Write { value, version, generation, acked: false, flushed: false, done_at: 0 }
    }
}

/// The histories of all blocks.
#[derive(Default)]
pub struct Model {
    /// Keyed by chunk and block.
    pub blocks: BTreeMap<(u32, u32), Vec<Write>>,
    /// The value of a block that was never written.
    pub unwritten: u64,
    /// Maps the checksum of each block ever written back to its value.
    values_by_checksum: BTreeMap<u32, u64>,
}

/// The value of an unwritten block in a clone, where it differs from zeroes.
pub const ABSENT: u64 = u64::MAX;

impl Model {
    pub fn history(&mut self, at: (u32, u32)) -> &mut Vec<Write> {
        let unwritten = Write { acked: true, flushed: true, ..Write::new(self.unwritten, Version::ZERO, 1) };
        self.blocks.entry(at).or_insert_with(|| vec![unwritten])
    }
    pub fn sent(&mut self, at: (u32, u32), value: u64, version: Version, generation: u32) {
        self.remember(value);
        self.history(at).push(Write::new(value, version, generation));
    }
    /// Records a fetched value. It precedes all writes from `attempt_start` on, which are newer.
    pub fn fetched(
        &mut self,
        at: (u32, u32),
        value: u64,
        version: Version,
        attempt_start: Version,
        generation: u32,
    ) {
        self.remember(value);
        let history = self.history(at);
        let index = history.iter().position(|write| write.version >= attempt_start).unwrap_or(history.len());
        history.insert(index, Write::new(value, version, generation));
    }
    fn remember(&mut self, value: u64) {
        self.values_by_checksum.insert(Checksum::of(crate::common::CLUSTER, &page(value)).0, value);
    }
    pub fn value_of(&self, state: BlockView) -> Option<u64> {
        match state {
            BlockView::Zero => Some(0),
            BlockView::Absent => Some(self.unwritten),
            BlockView::Data(sum) => self.values_by_checksum.get(&sum.0).copied(),
        }
    }
    pub fn acked(&mut self, version: Version) {
        for write in self.blocks.values_mut().flatten().filter(|write| write.version == version) {
            write.acked = true;
        }
    }
    /// Marks as flushed the acknowledged writes below version `limit` that completed before event `begun`.
    pub fn mark_flushed(&mut self, limit: Version, begun: u64) {
        for write in self.blocks.values_mut().flatten() {
            write.flushed |= write.acked && write.version < limit && write.done_at <= begun;
        }
    }
    /// Returns the part of a block's history that a view includes.
    pub fn visible(&self, at: (u32, u32), view: View) -> Vec<Write> {
        let all = self.blocks.get(&at).cloned().unwrap_or_default();
        match view {
            View::Head => all,
            View::At(g) => all.into_iter().filter(|write| write.generation <= g.0).collect(),
        }
    }
    /// Checks that `value` belongs to the newest acknowledged (or flushed) write or to a later one, and
    /// returns its index in the history.
    pub fn allows(
        &self,
        at: (u32, u32),
        view: View,
        value: u64,
        flushed_only: bool,
    ) -> Result<usize, String> {
        let history = self.visible(at, view);
        let promised = |write: &Write| if flushed_only { write.flushed } else { write.acked };
        let oldest = history.iter().rposition(promised).unwrap_or(0);
        // Different discards have the same value, so choose the oldest one that is allowed.
        let newest = history.iter().rposition(|write| write.value == value);
        let found =
            history.iter().skip(oldest).position(|write| write.value == value).map(|i| i + oldest).or(newest);
        match found {
            Some(i) if i >= oldest => Ok(i),
            None if history.is_empty() && value == self.unwritten => Ok(0),
            found => Err(format!(
                "block {at:?} in {view:?} is {value} (history index {found:?}); expected at least index {oldest} of {:?}",
                history
                    .iter()
                    .map(|write| (write.value, write.version, write.acked, write.flushed))
                    .collect::<Vec<_>>()
            )),
        }
    }
    /// Makes the write at `index` the final, durable state of a block, as observed after a crash.
    pub fn settle(&mut self, at: (u32, u32), index: usize) {
        let history = self.history(at);
        history.truncate(index + 1);
        for write in history {
            write.acked = true;
            write.flushed = true;
        }
    }
}
