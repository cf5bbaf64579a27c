//! Writes loaded journal blocks to the data zone, in as few I/Os as possible.
//!
//! Adjacent blocks share one write, even across extent boundaries. Gaps are not filled by reading the blocks
//! in between: that needs two I/Os instead of three or four, but was measured to cost more because of the
//! extra bytes. Each block in flight is pinned, so its extent is not reallocated and no second write to it
//! starts.

use crate::checkpoint::Checkpointer;
use crate::context::{Context, Job};
use crate::event::IoOp;
use crate::ids::BlockRef;
use crate::journal::overlay::Writeback;
use crate::space::table::Allocation;
use proto::Payload;
use proto::bugs::Bug;
use std::collections::VecDeque;

/// Maximum blocks in one write (1 MiB).
const MAX_RUN_BLOCKS: usize = 256;

impl Checkpointer {
    /// Takes the first of `blocks` and the following ones that are adjacent to it, and writes them back.
    pub(super) fn write_back_next(&mut self, cx: &mut Context, blocks: &mut VecDeque<BlockRef>) {
        let (mut run, mut pieces) = (Vec::<BlockRef>::new(), Vec::new());
        while run.len() < MAX_RUN_BLOCKS
            && let Some(at) = blocks
                .pop_front_if(|at| run.last().is_none_or(|last| last.data_index() + 1 == at.data_index()))
            && let Some(bytes) = self.ready_bytes(cx, at)
        {
            run.push(at);
            pieces.push(bytes);
        }
        if !run.is_empty() {
            self.submit_run(cx, run, pieces);
        }
    }

    /// Returns the bytes of a block that is still current, flushed, loaded and not pinned.
    ///
    /// Pins are checked per block. If any read of the extent postponed its writeback, a busy extent could
    /// keep the journal full forever.
    fn ready_bytes(&self, cx: &Context, at: BlockRef) -> Option<Payload> {
        let disk = cx.disk();
        let is_flushed = |seq| seq <= disk.journal.flushed() || Bug::WritebackBeforeFlush.fires();
        let block =
            disk.current_block(at).filter(|block| block.needs_writeback() && is_flushed(block.seq))?;
        let allocation = disk.table.get(at.physical).allocation;
        let owned = allocation == Allocation::Owned
            || allocation == Allocation::Unflushed && Bug::WritebackBeforeFlush.fires();
        self.loader.bytes(block.position).filter(|_| owned && !disk.table.is_pinned(at.physical, at.block))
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
        cx.submit(Job::Writeback(run), IoOp::Write { offset, pieces, fua: false });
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
