//! The blocks that guests have marked as lost (`docs/internals/consistency.md#marking-blocks-as-lost`).
//!
//! To LIN, a mark is a write whose value no read can return, so a read of a marked block must fail. This module decides the
//! opposite for EIO: a request may fail only while one of its own blocks may be marked.

use super::IssuedRequest;
use crate::workload::layout::{blocks_of, locate_block, whole_blocks_of};
use crate::world::World;
use proto::{ChunkIndex, Epoch, Time};
use replication::GuestOp;
use std::collections::BTreeMap;

/// The history of each (volume, chunk, block) that has ever been marked.
pub type Marks = BTreeMap<(usize, ChunkIndex, u32), Marked>;

#[derive(Debug, Default)]
pub struct Marked {
    /// The marks that have not been acknowledged. One with an unknown outcome counts for good.
    unacknowledged: u32,
    acknowledged_at: Time,
    /// When a write was acknowledged that certainly came after all acknowledged marks.
    overwritten_at: Option<Time>,
}

impl World {
    /// Notes a request that a guest has issued.
    pub fn note_mark(&mut self, volume: usize, op: &GuestOp) {
        let (GuestOp::MarkLost { .. }, Some(branch)) = (op, self.branch_of(volume)) else { return };
        for (chunk, block) in blocks_of(op) {
            self.properties.marks.entry((volume, chunk, block)).or_default().unacknowledged += 1;
            // REPAIR then requires metad to list the branch for as long as it has a mark.
            self.corruption.affected.insert((branch, chunk));
        }
    }

    /// Notes that a new volume begins with a view of `source`, which may contain any of its marks.
    pub fn inherit_marks(&mut self, volume: usize, source: usize) {
        let blocks = self.properties.marks.keys().filter(|(of, ..)| *of == source);
        let inherited =
            Vec::from_iter(blocks.map(|&(_, chunk, block)| ((volume, chunk, block), Marked::default())));
        self.properties.marks.extend(inherited);
    }

    /// Notes a mark, a write or a discard that has been acknowledged.
    pub fn note_change_of_marks(&mut self, volume: usize, request: &IssuedRequest) {
        for (chunk, block) in whole_blocks_of(&request.op) {
            let Some(marked) = self.properties.marks.get_mut(&(volume, chunk, block)) else { continue };
            if matches!(request.op, GuestOp::MarkLost { .. }) {
                marked.unacknowledged -= 1;
                marked.acknowledged_at = self.now;
                marked.overwritten_at = None;
            } else if marked.acknowledged_at < request.at {
                marked.overwritten_at.get_or_insert(self.now);
            }
        }
    }

    /// Returns whether a guest has ever issued a mark for this block of the volume.
    pub fn was_ever_marked(&self, volume: usize, block: u64) -> bool {
        let (chunk, block) = locate_block(block);
        self.properties.marks.contains_key(&(volume, chunk, block))
    }

    /// Returns whether a block of a request may have been marked at some time since the request was issued.
    pub fn may_have_met_mark(&self, volume: usize, request: &IssuedRequest) -> bool {
        let Some(branch) = self.branch_of(volume) else { return false };
        blocks_of(&request.op).any(|(chunk, block)| {
            let Some(marked) = self.properties.marks.get(&(volume, chunk, block)) else { return false };
            // The loss of a later write brings the mark back.
            let may_have_returned = self.properties.losses.is_recorded_since(branch, Epoch(0))
                || self.is_beyond_promise(branch, chunk);
            marked.unacknowledged > 0
                || marked.overwritten_at.is_none_or(|at| at >= request.at)
                || may_have_returned
        })
    }
}
