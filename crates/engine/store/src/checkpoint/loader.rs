//! Reads the blocks that need writeback from the journal, in large sequential reads.
//!
//! The loader holds the bytes of one slice of the ring until that slice has been written back. It verifies
//! each block, and marks a block as bad if it is unreadable or fails its checksum. Corruption is therefore
//! reported for repair instead of being copied to the data zone.

use crate::background::bad_blocks::BadBlockReporter;
use crate::context::{Context, Job, PendingLoad};
use crate::event::{Failure, IoOp, IoResult};
use crate::ids::BlockRef;
use crate::journal::overlay::Content;
use crate::read::MEDIA_ERRORS;
use proto::Payload;
use proto::record::Checksum;
use std::collections::{BTreeMap, VecDeque};

/// Maximum pages per read (1 MiB).
const MAX_READ_PAGES: u64 = 256;
/// Maximum reads in flight.
const QUEUE_DEPTH: usize = 2;
/// How often an unreadable block is retried before it counts as bad.
const MAX_RETRIES: u8 = 3;

/// Loads and holds one slice of the journal.
#[derive(Default)]
pub(crate) struct Loader {
    pending: VecDeque<PendingLoad>,
    in_flight: usize,
    /// The results of completed reads, by the journal position of their first page.
    loaded: BTreeMap<u64, Payload>,
}

impl Loader {
    /// Returns the page at a journal position, if it has been loaded.
    pub fn bytes(&self, position: u64) -> Option<Payload> {
        let (first, run) = self.loaded.range(..=position).next_back()?;
        let index = usize::try_from(position - first).ok()?;
        (index < run.blocks()).then(|| run.slice(index, 1))
    }

    /// Frees the loaded bytes. A later checkpoint reloads any block that was not written back.
    pub fn release(&mut self) {
        self.loaded.clear();
    }

    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.in_flight == 0
    }

    /// Starts loading the slice that begins with batch `first` and ends with `last` at the latest. Returns
    /// the batch after the slice, and the slice's blocks in the order of the data zone.
    pub fn start_slice(&mut self, cx: &mut Context, first: u64, last: u64) -> (u64, VecDeque<BlockRef>) {
        assert!(self.is_idle(), "the previous slice is still loading");
        let disk = cx.disk();
        let end = disk.journal.get(first).expect("the batch is in the ring").position + disk.layout.slice();
        let in_slice = |seq: &u64| disk.journal.get(*seq).is_some_and(|batch| batch.position < end);
        let last = (first..=last).take_while(in_slice).last().unwrap_or(last);
        let mut pending = Vec::from(std::mem::take(&mut self.pending));
        for seq in first..=last {
            let Some(batch) = disk.journal.get(seq).filter(|batch| batch.live > 0) else { continue };
            pending.extend(batch.blocks.iter().filter_map(|&(physical, block)| {
                let at = BlockRef { seq, physical, block: block.into() };
                let block = disk.current_block(at).filter(|block| block.needs_writeback())?;
                Some(PendingLoad { position: block.position, at, failures: 0 })
            }));
        }
        // A batch lists a block twice if it wrote that block twice.
        pending.sort_unstable_by_key(|load| load.position);
        pending.dedup();
        let mut blocks: Vec<BlockRef> = pending.iter().map(|load| load.at).collect();
        blocks.sort_unstable_by_key(|at| at.data_index());
        self.pending = pending.into();
        self.release();
        self.submit_reads(cx);
        (last + 1, blocks.into())
    }

    pub fn submit_reads(&mut self, cx: &mut Context) {
        while self.in_flight < QUEUE_DEPTH && !self.pending.is_empty() {
            self.submit_read(cx);
        }
    }

    /// Submits one read for the next pending blocks that are close together in the ring.
    fn submit_read(&mut self, cx: &mut Context) {
        let disk = cx.disk();
        let mut run: Vec<PendingLoad> = Vec::new();
        while let Some(next) = self.pending.front().copied() {
            if next.block(disk).is_some() {
                // Retried blocks are at the front of the queue and unordered, so test for them first.
                let ends_run = |first: &PendingLoad| {
                    first.failures > 0
                        || next.failures > 0
                        || next.position - first.position >= MAX_READ_PAGES
                        || disk.layout.ring(next.position) <= disk.layout.ring(first.position)
                };
                if run.first().is_some_and(ends_run) {
                    break;
                }
                run.push(next);
            }
            self.pending.pop_front();
        }
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return };
        let blocks = u32::try_from(last.position - first.position + 1).expect("at most MAX_READ_PAGES");
        let offset = disk.layout.journal(first.position);
        self.in_flight += 1;
        cx.submit(Job::Load(run), IoOp::Read { offset, blocks });
    }

    pub fn on_io(
        &mut self,
        cx: &mut Context,
        reporter: &mut BadBlockReporter,
        run: Vec<PendingLoad>,
        offset: Option<u64>,
        result: IoResult,
    ) {
        self.in_flight -= 1;
        let (first, last) = (run[0].position, run[run.len() - 1].position);
        match result {
            IoResult::Read(bytes) if bytes.blocks() as u64 > last - first => {
                for load in run {
                    let page = bytes.block(usize::try_from(load.position - first).expect("within the run"));
                    if load
                        .block(cx.disk())
                        .is_some_and(|block| Checksum::of(cx.cluster, page) != Checksum(block.checksum))
                    {
                        mark_bad(cx, reporter, load.at);
                    }
                }
                self.loaded.insert(first, bytes);
            }
            // The blocks may be intact, so stop the drive instead of declaring them bad.
            IoResult::Failed(errno) if !MEDIA_ERRORS.contains(&errno) => {
                cx.fail(Failure::from_io(offset, errno))
            }
            // Retry each block separately, so that neither a bad neighbor nor a transient error loses it.
            _ => {
                for load in run.into_iter().rev() {
                    if load.failures < MAX_RETRIES {
                        self.pending.push_front(PendingLoad { failures: load.failures + 1, ..load });
                    } else if load.block(cx.disk()).is_some() {
                        mark_bad(cx, reporter, load.at);
                    }
                }
            }
        }
    }
}

/// Gives up on a block's journal copy. The block stays bad until it is repaired or overwritten.
fn mark_bad(cx: &mut Context, reporter: &mut BadBlockReporter, at: BlockRef) {
    cx.disk_mut().overlay.get_mut(at.physical, at.block).expect("the block is in the overlay").content =
        Content::Bad;
    reporter.add(cx, at.physical, at.block);
    cx.flusher.add_corrupt(at);
}
