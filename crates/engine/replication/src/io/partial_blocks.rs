//! The blocks that the guest has just written in part, so that the next partial write need not read them.
//!
//! A log on a disk with 512-byte sectors appends to the same block several times. Each append would otherwise
//! wait for a read, which may cross the network (`docs/design/write-path.md#partial-blocks`).
//!
//! Replicas store whole blocks, so a partial write is merged with the block's old contents. An outdated copy
//! of those would bring back sectors that have since been overwritten or discarded.
//!
//! Invariant: a kept block equals the last write to it that was sent, and all required replicas have
//! acknowledged that write. Every write forgets its blocks when it is sent, so one that fails leaves nothing
//! behind. A block is kept and used only under the range lock, which excludes other writes to it. The session
//! is the only writer, and the blocks end with it.
//!
//! The blocks are plaintext. They never serve a guest's read, which must prove that no newer session has
//! written, and must report bad blocks.

use super::op::{Op, OpKind};
use super::parts::Part;
use proto::bugs::Bug;
use proto::message::BlockState;
use proto::{BlockRange, ChunkIndex, Payload};

/// The most blocks that a session keeps. Each log on the volume needs one or two.
const BLOCKS_MAX: usize = 16;

#[derive(Clone, Debug)]
struct Kept {
    chunk: ChunkIndex,
    range: BlockRange,
    data: Payload,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PartialBlocks {
    /// Oldest first.
    blocks: Vec<Kept>,
}

impl PartialBlocks {
    /// Returns the block as a read would, if it is kept.
    pub fn get(&self, chunk: ChunkIndex, range: BlockRange) -> Option<Part> {
        let kept = self.blocks.iter().rfind(|kept| kept.chunk == chunk && kept.range == range)?;
        Some(Part { payload: Some(kept.data.clone()), ..Part::without_data(range, BlockState::Data) })
    }

    /// Forgets the blocks of a write or of zeroes that are about to be sent.
    pub fn forget(&mut self, chunk: ChunkIndex, range: BlockRange) {
        self.blocks.retain(|kept| {
            kept.chunk != chunk || !kept.range.overlaps(range) || Bug::KeepReplacedBlock.fires()
        });
    }

    /// Keeps the blocks that a guest's write has covered only in part. The write must have been acknowledged,
    /// and must still hold its lock.
    pub fn keep(&mut self, op: &Op) {
        let OpKind::Write(payload) = &op.kind else { return };
        if op.request().is_none() {
            return;
        }

        for (_, block) in op.partial_blocks().into_iter().flatten() {
            // A slice would hold on to the memory of the whole write.
            let data = match payload.blocks() {
                1 => payload.clone(),
                _ => Payload::copy_of(payload.block((block - op.piece.range.first) as usize)),
            };
            if self.blocks.len() == BLOCKS_MAX {
                self.blocks.remove(0);
            }
            self.blocks.push(Kept { chunk: op.piece.chunk, range: BlockRange::new(block, 1), data });
        }
    }
}
