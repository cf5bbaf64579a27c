//! Writes loaded journal blocks to the data zone, in as few I/Os as possible.
//!
//! Adjacent blocks share one write, even across extent boundaries. Gaps are not filled by reading the blocks
//! in between: that needs two I/Os instead of three or four, but was measured to cost more because of the
//! extra bytes. Each block in flight is pinned, so its extent is not reallocated and no second write to it
//! starts.

use crate::checkpoint::Checkpointer;
use crate::context::{Context, Job};
use crate::event::IoOp;
use crate::ids::{BlockRef, PhysicalExtent};
use crate::journal::overlay::Writeback;
use crate::space::table::Allocation;
use proto::Payload;
use proto::limits::BLOCKS_PER_EXTENT;
use std::collections::VecDeque;

/// Maximum blocks in one write (1 MiB).
const MAX_RUN_BLOCKS: usize = 256;

/// Returns the index of a block within the data zone.
fn data_index(at: &BlockRef) -> u64 {
    u64::from(at.physical.0) * u64::from(BLOCKS_PER_EXTENT) + u64::from(at.block)
}

impl Checkpointer {
    /// Writes back the first of `extents`, and the following ones for as long as they continue its last run.
    pub(super) fn write_back_next(&mut self, cx: &mut Context, extents: &mut VecDeque<PhysicalExtent>) {
        let mut run: Vec<BlockRef> = Vec::new();
        let mut pieces = Vec::new();
        let mut ready = std::mem::take(&mut self.scratch);
        let mut next = extents.pop_front();
        while let Some(physical) = next.take() {
            self.collect_ready(cx, physical, &mut ready);
            for (at, bytes) in ready.drain(..) {
                let has_gap = run.last().is_some_and(|last| data_index(last) + 1 != data_index(&at));
                if has_gap || run.len() >= MAX_RUN_BLOCKS {
                    self.submit_run(cx, std::mem::take(&mut run), std::mem::take(&mut pieces));
                }
                run.push(at);
                pieces.push(bytes);
            }
            let reaches_end = run
                .last()
                .is_some_and(|last| (last.physical, last.block) == (physical, BLOCKS_PER_EXTENT - 1));
            if reaches_end && run.len() < MAX_RUN_BLOCKS {
                next = extents.pop_front_if(|next| next.0 == physical.0 + 1);
            }
        }
        self.scratch = ready;
        if !run.is_empty() {
            self.submit_run(cx, run, pieces);
        }
    }

    /// Appends the extent's blocks that are flushed, loaded and not pinned, in ascending order.
    ///
    /// Pins are checked per block. If any read of the extent postponed its writeback, a busy extent could
    /// keep the journal full forever.
    fn collect_ready(&self, cx: &Context, physical: PhysicalExtent, ready: &mut Vec<(BlockRef, Payload)>) {
        let (disk, early) = (cx.disk(), cx.bugs().writeback_before_flush);
        let flushed = if early { disk.journal.applied() } else { disk.journal.flushed() };
        let allocation = disk.table.get(physical).allocation;
        if !(allocation == Allocation::Owned || early && allocation == Allocation::Unflushed) {
            return;
        }
        for block in
            disk.overlay.blocks_of(physical).filter(|block| block.needs_writeback() && block.seq <= flushed)
        {
            let at = block.reference(physical);
            if !disk.table.is_pinned(physical, at.block) {
                ready.extend(self.loader.bytes(block.position).map(|bytes| (at, bytes)));
            }
        }
    }

    fn submit_run(&mut self, cx: &mut Context, run: Vec<BlockRef>, pieces: Vec<Payload>) {
        let disk = cx.disk_mut();
        for at in &run {
            disk.overlay.get_mut(at.physical, at.block).expect("the block is in the overlay").writeback =
                Writeback::Writing;
            disk.table.pin(at.physical, at.block);
        }
        let offset = disk.layout.data(run[0].physical.0, run[0].block);
        self.on_write_submitted(run.len() as u64);
        cx.submit(Job::Writeback(run), IoOp::Write { offset, pieces });
    }

    /// Hands the written blocks to the flusher, except those that were overwritten in the meantime.
    pub fn on_blocks_written(&mut self, cx: &mut Context, run: &[BlockRef]) {
        self.in_flight -= 1;
        let stamp = cx.stamp();
        for at in run {
            let disk = cx.disk_mut();
            disk.table.unpin(at.physical, at.block);
            let block = disk.overlay.get_mut(at.physical, at.block);
            if let Some(block) =
                block.filter(|block| block.seq == at.seq && block.writeback == Writeback::Writing)
            {
                block.writeback = Writeback::Written(stamp);
                cx.flusher.add_written_back(stamp, *at);
            }
        }
    }
}
