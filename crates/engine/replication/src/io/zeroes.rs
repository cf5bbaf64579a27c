//! Decides which of a guest's zero writes need not be sent.
//!
//! A zero that may hide the data of a snapshot, or of a clone's parent, has to be stored, and so takes space.
//! A drive cannot see a clone's parents, so it would store every zero of a clone, even in space that was
//! never written.
//!
//! The session therefore first queries the *block status*, which says which blocks hold data, while the range
//! is locked against other writes. If the blocks already read as zeroes, nothing is sent. The operation then
//! completes like a read: only while the replicas' leases prove that no newer session has written those
//! blocks.
//!
//! See `docs/internals/consistency.md#zeroes`.

use super::op::Op;
use super::window::WriteWindow;
use crate::context::{Context, TICK};
use crate::io::parts::to_parts;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{BlockState, Run};
use proto::{BlockRange, Generation, Time};

/// The blocks whose status one [`ScanBudget`] allows to be queried per tick: 4 GiB.
const BLOCKS_PER_TICK: u32 = 1 << 20;

/// Limits the rate of block status queries that cause no I/O. Local replicas respond at once, so a scan of
/// several terabytes would otherwise keep the node from doing anything else.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanBudget {
    renewal: Time,
    blocks: u32,
}

impl ScanBudget {
    /// Returns whether the range may be queried now. Otherwise the caller tries again at the next tick.
    pub fn take(&mut self, now: Time, range: BlockRange) -> bool {
        if now >= self.renewal {
            self.renewal = now + TICK;
            self.blocks = BLOCKS_PER_TICK;
        }
        let allowed = self.blocks > 0;
        self.blocks = self.blocks.saturating_sub(range.count);
        allowed
    }
}

/// Whether drives may have to store the branch's zeroes, because they could hide a snapshot's or a parent's
/// data. Replicas keep the zeroes of a clone even after it has been flattened.
pub(crate) fn zeroes_take_space(cx: &Context) -> bool {
    cx.generation > Generation::FIRST || cx.attached.origin.is_some()
}

/// Whether to query the block status before sending this zero write.
pub(crate) fn checks_status(cx: &Context, window: &WriteWindow, op: &Op) -> bool {
    if op.request().is_none() || !zeroes_take_space(cx) {
        return false;
    }
    // A discard must not succeed while all other writes wait or fail.
    if cx.is_below_minimum(op.piece.chunk) {
        return false;
    }
    // A write that has failed may still be in flight without a lock. It could land after the status was
    // taken.
    !window.live(op.piece.chunk).any(|(_, write)| write.record.range.overlaps(op.piece.range))
}

/// Whether any of the blocks holds data, which may be corrupt.
pub(crate) fn has_data(runs: &[Run]) -> bool {
    runs.iter().any(|run| matches!(run.state, BlockState::Data | BlockState::Bad))
}

/// Whether zeroing the range may free space on the branch's replicas, given their status `own`. That includes
/// a partly zeroed extent, which takes space until it is zeroed entirely.
pub(crate) fn frees_space(range: BlockRange, own: &[Run]) -> bool {
    if has_data(own) {
        return true;
    }
    if range.count < BLOCKS_PER_EXTENT {
        return false;
    }

    // The runs are all zero or absent, so an extent is partly zeroed if the state changes within it.
    let mut with_previous = to_parts(range, own, None).skip(1).zip(own);
    with_previous.any(|(part, previous)| {
        part.state != previous.state && !part.range.first.is_multiple_of(BLOCKS_PER_EXTENT)
    })
}
