//! The data that a read returns, as runs of blocks.
//!
//! A replica responds to a read with *runs*, each a number of consecutive blocks in one state, and with one
//! payload for all runs that hold data. The other states are *zero*, *absent* (never written on this branch)
//! and *bad* (corrupt). This module validates such a response, cuts it into [`Part`]s that each have their
//! own range and data, and trims those to the bytes that the guest has requested. Sessions and snapshot
//! readers both use it.

use crate::index::Slot;
use crate::io::split::{Piece, to_usize};
use crate::request::ReadPiece;
use proto::limits::BLOCK;
use proto::message::{BlockState, Run, View};
use proto::record::Checksum;
use proto::{BlockRange, BranchId, Payload, Version};

/// Consecutive blocks in the same state, as returned by a read.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub range: BlockRange,
    pub state: BlockState,
    /// `None` unless the blocks hold data.
    pub payload: Option<Payload>,
    pub version: Version,
    /// The branch that stores the data, if it was read from a snapshot or a clone's parent. It determines the
    /// key.
    pub level: Option<BranchId>,
}

impl Part {
    pub fn without_data(range: BlockRange, state: BlockState) -> Part {
        Part { range, state, payload: None, version: Version::ZERO, level: None }
    }

    pub fn is_bad(&self) -> bool {
        self.state == BlockState::Bad
    }
}

/// A replica's response to a read.
pub(crate) struct ReadData {
    pub runs: Vec<Run>,
    /// Those of the data blocks. If a block is marked lost, those of all bad blocks follow.
    pub checksums: Vec<Checksum>,
    /// The blocks of the runs that hold data, in order.
    pub payload: Payload,
}

impl ReadData {
    /// Whether the response covers the range and matches its checksums. A reader may `skip_checksums` for the
    /// local store, which has verified its own data.
    pub fn is_valid(&self, cluster: proto::ClusterId, range: BlockRange, skip_checksums: bool) -> bool {
        if !covers(&self.runs, range) {
            return false;
        }

        let data_runs = self.runs.iter().filter(|run| run.state == BlockState::Data);
        let blocks = self.payload.blocks();
        if data_runs.map(|run| run.count as usize).sum::<usize>() != blocks {
            return false;
        }

        let computed = (0..blocks).map(|block| Checksum::of(cluster, self.payload.block(block)));
        skip_checksums || computed.eq(self.checksums.iter().copied().take(blocks))
    }
}

/// Whether the runs add up to the length of the range.
pub(crate) fn covers(runs: &[Run], range: BlockRange) -> bool {
    runs.iter().map(|run| u64::from(run.count)).sum::<u64>() == u64::from(range.count)
}

/// Turns the runs that cover `range` into parts. With `data`, each run that holds data gets its slice.
pub fn to_parts(range: BlockRange, runs: &[Run], data: Option<&Payload>) -> impl Iterator<Item = Part> {
    let mut next_block = range.first;
    let mut payload_used = 0;
    runs.iter().map(move |&Run { count, state, version, .. }| {
        let range = BlockRange::new(next_block, count);
        let payload = match data {
            Some(all) if state == BlockState::Data => Some(all.slice(payload_used, count as usize)),
            _ => None,
        };
        next_block += count;
        payload_used += payload.as_ref().map_or(0, Payload::blocks);
        Part { range, state, payload, version, level: None }
    })
}

/// The maximal ranges within `range` whose runs are in one of these states.
pub(crate) fn ranges_in(states: &[BlockState], range: BlockRange, runs: &[Run]) -> Vec<BlockRange> {
    let mut ranges = vec![];
    for part in to_parts(range, runs, None) {
        if states.contains(&part.state) && part.range.count > 0 {
            push_merged(&mut ranges, part.range);
        }
    }
    ranges
}

/// Appends a range, or extends the last one if the two are adjacent.
pub(crate) fn push_merged(ranges: &mut Vec<BlockRange>, range: BlockRange) {
    match ranges.last_mut() {
        Some(last) if last.end() == range.first => last.count += range.count,
        _ => ranges.push(range),
    }
}

/// Trims the whole blocks that were read for a piece to the bytes that the guest requested.
pub(crate) fn to_read_pieces(parts: Vec<Part>, piece: &Piece) -> Vec<ReadPiece> {
    let to_u32 = |bytes: usize| u32::try_from(bytes).expect("a piece of a read is at most 1 MiB");
    let mut skip = piece.head();
    let mut remaining = to_usize(piece.len);

    let pieces = parts.into_iter().map(|part| {
        let len = (part.range.count as usize * BLOCK - skip).min(remaining);
        let trimmed = match part.payload {
            Some(payload) => ReadPiece::Data { payload, skip: to_u32(skip), len: to_u32(len) },
            None => ReadPiece::Zero { bytes: to_u32(len) },
        };
        // Only the first part begins before the piece.
        skip = 0;
        remaining -= len;
        trimmed
    });
    pieces.collect()
}

/// One end of an unaligned write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Edge {
    First,
    Last,
}

/// The reason for a *fetch*, which is a read of one range from the replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FetchKind {
    Guest,
    /// The old contents of an edge block of an unaligned write.
    Edge(Edge),
    /// A good copy, in this view, of a block that is bad on this replica. Never read from the parents.
    Repair(Slot, View),
    /// The parents' blocks, regardless of what the clone has.
    Fill,
}
