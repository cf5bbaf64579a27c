//! Shrinks a volume: makes sure that everything beyond the new end reads as zeroes on every in-sync replica,
//! flushes, and then has metad set the size (`docs/internals/consistency.md#resizing`).
//!
//! Growing the volume again must not expose the old data, which is why a smaller size alone is not enough.
//!
//! The job runs in a maintenance session, which has no guest. It queries the *block status* (data, zero,
//! absent or bad) section by section, from the old end down to the new one. Without `discard`, the first data
//! found ends the job with nothing changed. With `discard`, the data is zeroed and the section is scanned
//! again. The zeroes are ordinary writes, so snapshots keep their data, and a replica that has missed them
//! gets them by resync.
//!
//! If the new end lies within a block, that block comes last. Block status cannot tell which part of it holds
//! data, so the job starts a read-modify-write of the tail, and looks at the old contents before it writes.
//!
//! No progress needs to be stored. A later session scans again and zeroes whatever is left.

use super::{JobInputs, REQUEST_RETRY, SCAN_POINTS, WIDE_SCAN_BLOCKS, WRITE_RETRY};
use crate::context::Context;
use crate::io::parts::{Part, covers, ranges_in};
use crate::io::requests::JobOpEnded;
use crate::io::split::{ChunkRange, Piece, PieceKind, Splitter, blocks_of, to_usize};
use crate::request::GuestError;
use crate::rpc::{MetaPurpose, Purpose};
use proto::control::{JobBlocker, JobStatus, MetaRequest};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, Run};
use proto::{BlockRange, JobId, Time};

/// The bytes scanned per request. A section never spans two chunks.
const SECTION: u64 = 16 << 20;
const _: () = assert!(SECTION <= 1 << proto::limits::CHUNK_SHIFT_MIN);

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Step {
    /// Searching for data beyond the new end, and zeroing it.
    #[default]
    Scanning,
    /// Flushing all required drives up to this write.
    Flushing(u64),
    /// Reporting to metad. Holds the offset of the last written byte if data was found that must not be
    /// discarded.
    Reporting(Option<u64>),
}

/// The progress of a shrink.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shrink {
    /// The sizes, in bytes.
    old_size: u64,
    new_size: u64,
    /// The user has allowed data beyond the new end to be destroyed.
    discard: bool,
    step: Step,
    /// Everything from this byte offset to the old end reads as zeroes.
    zero_from: u64,
    /// The previous section had no data, so the current one may be wide.
    is_skipping: bool,
    /// A query for the block status is outstanding.
    scanning: bool,
    /// The zero writes in progress, and whether one of the current section has failed.
    writes: usize,
    failed: bool,
    /// The report to metad is outstanding.
    reporting: bool,
    /// The job does nothing before this time.
    resume_at: Time,
    /// The obstacle that the status reports.
    trouble: Option<JobBlocker>,
}

impl Shrink {
    pub(super) fn new(old_size: u64, new_size: u64, discard: bool) -> Shrink {
        Shrink { old_size, new_size, discard, zero_from: old_size, ..Shrink::default() }
    }

    pub(super) fn has_ops(&self) -> bool {
        self.writes > 0
    }

    pub(super) fn flush_demand(&self) -> Option<u64> {
        if let Step::Flushing(up_to) = self.step { Some(up_to) } else { None }
    }

    pub(super) fn status(&self, job: JobId) -> JobStatus {
        let done = self.old_size - self.zero_from;
        let total = self.old_size - self.new_size;
        JobStatus { job, done, total, blocker: self.trouble }
    }

    /// Whether only the tail of a partial last block remains.
    fn is_at_tail(&self) -> bool {
        self.zero_from <= self.new_size.next_multiple_of(BLOCK as u64)
    }

    /// The start of the section that ends at `zero_from`.
    fn section_start(&self, cx: &Context) -> u64 {
        if self.is_at_tail() {
            return self.new_size;
        }

        let wide = cx.geometry.chunk_bytes().min(u64::from(WIDE_SCAN_BLOCKS) * BLOCK as u64);
        let bytes = if self.is_skipping && self.zero_from.is_multiple_of(wide) { wide } else { SECTION };
        let aligned_start = (self.zero_from - 1) / bytes * bytes;
        // A section is zeroed in whole blocks, so it must not include the block that contains the new end.
        aligned_start.max(self.new_size.next_multiple_of(BLOCK as u64))
    }

    /// Sends the job's next request, if it waits for nothing.
    pub(super) fn advance(&mut self, cx: &mut Context, job: JobId, inputs: &JobInputs) {
        // The sizes differ while the session has not yet completed an earlier growth.
        if cx.geometry.size != self.old_size || cx.now < self.resume_at {
            return;
        }

        match self.step {
            Step::Scanning => self.advance_scan(cx, inputs),
            // The size changes only after the flush, or a power loss could bring the data back beyond the
            // end.
            Step::Flushing(up_to) if inputs.flusher.all_flushed(cx, inputs.window, up_to) => {
                self.step = Step::Reporting(None);
                cx.dirty = true;
            }
            Step::Flushing(_) => cx.flush_dirty = true,
            Step::Reporting(_) if self.reporting => {}
            Step::Reporting(last_written) => {
                self.reporting = true;
                let request = MetaRequest::Shrunk { branch: cx.branch, epoch: cx.epoch, job, last_written };
                cx.call_metad(MetaPurpose::Shrunk, request);
            }
        }
    }

    /// Queries the next section, or begins the flush if everything beyond the new end reads as zeroes.
    fn advance_scan(&mut self, cx: &mut Context, inputs: &JobInputs) {
        if self.scanning || self.writes > 0 {
            return;
        }
        if self.failed {
            self.failed = false;
            self.resume_at = cx.now + WRITE_RETRY;
            return;
        }

        if self.zero_from <= self.new_size {
            self.step = Step::Flushing(inputs.window.last_seq());
            cx.dirty = true;
            cx.flush_dirty = true;
            return;
        }

        if cx.steps.take(cx.now, SCAN_POINTS) {
            let (chunk, range) = self.section(cx);
            self.scanning = cx.call_map(chunk, range, Purpose::FindWritten(chunk, range));
        }
    }

    /// The blocks of the section that ends at `zero_from`.
    fn section(&self, cx: &Context) -> ChunkRange {
        blocks_of(cx.geometry, self.section_start(cx)..self.zero_from)
    }

    /// Handles the block status of a scanned section, where `None` means that it will not arrive. Returns the
    /// pieces that the session must zero.
    pub fn scanned(&mut self, cx: &Context, (chunk, range): ChunkRange, runs: Option<&[Run]>) -> Vec<Piece> {
        // The request may stem from an earlier job, whose range may lie within the part that this one keeps.
        if !self.scanning || self.section(cx) != (chunk, range) {
            return vec![];
        }
        self.scanning = false;

        // A short response would pass for a section without data.
        let Some(runs) = runs.filter(|runs| covers(runs, range)) else {
            self.resume_at = cx.now + REQUEST_RETRY;
            return vec![];
        };

        // A bad block counts as data, because a repair can bring its contents back.
        let written = ranges_in(&[BlockState::Data, BlockState::Bad], range, runs);
        let mut pieces = vec![];
        match written.last() {
            None => {
                self.zero_from = self.section_start(cx);
                self.trouble = None;
            }
            // A wide section that has data is scanned again in ordinary ones, which bounds the writes in
            // flight.
            Some(_) if u64::from(range.count) * BLOCK as u64 > SECTION => {}
            // This piece reads the block first. `tail_read` then decides whether it is written.
            Some(_) if self.is_at_tail() => {
                let len = self.new_size.next_multiple_of(BLOCK as u64) - self.new_size;
                pieces.push(Piece { kind: PieceKind::ZeroEdge, chunk, range, start: self.new_size, len });
            }
            Some(_) if self.discard => pieces = self.pieces_to_zero(cx, (chunk, range), &written),
            Some(last) => {
                let last_written = cx.geometry.offset(chunk, last.end()).min(self.old_size) - 1;
                self.step = Step::Reporting(Some(last_written));
            }
        }

        self.is_skipping = written.is_empty();
        self.writes = pieces.len();
        pieces
    }

    /// The zero writes that destroy the `written` ranges of a section.
    fn pieces_to_zero(
        &self,
        cx: &Context,
        (chunk, section): ChunkRange,
        written: &[BlockRange],
    ) -> Vec<Piece> {
        let mut pieces = vec![];
        for extents in widen_to_extents(written, section) {
            let start = cx.geometry.offset(chunk, extents.first);
            debug_assert!(start >= self.new_size, "data that the volume keeps would be zeroed");

            let mut splitter = Splitter::new(PieceKind::Zero, start, u64::from(extents.count) * BLOCK as u64);
            while let Some(piece) = splitter.next(cx.geometry) {
                pieces.push(piece);
            }
        }
        pieces
    }

    /// Handles the old contents of the partial last block. Returns whether its tail must be zeroed.
    pub fn tail_read(&mut self, block: &Part) -> bool {
        let kept = to_usize(self.new_size % BLOCK as u64);
        let tail = block.payload.as_ref().map_or(&[][..], |payload| &payload.bytes()[kept..]);

        // The tail of a bad block is unknown, so all of it counts as written.
        let last_written = if block.is_bad() {
            Some(self.zero_from - 1)
        } else {
            tail.iter().rposition(|byte| *byte != 0).map(|index| self.new_size + index as u64)
        };
        let Some(last_written) = last_written else {
            self.zero_from = self.new_size;
            self.trouble = None;
            return false;
        };

        if !self.discard {
            self.step = Step::Reporting(Some(last_written));
            return false;
        }

        // The write will fail, because it cannot preserve the part of a bad block that the volume keeps.
        if block.is_bad() {
            self.trouble = Some(JobBlocker::BadBlock { offset: self.new_size - kept as u64 });
        }
        true
    }

    /// Handles the end of a zero write. The section is scanned again after the last one, whatever their
    /// results are.
    pub(super) fn zero_write_ended(&mut self, JobOpEnded { error, .. }: JobOpEnded) {
        self.writes -= 1;
        self.failed |= error.is_some();
        if error == Some(GuestError::NoSpace) {
            self.trouble = Some(JobBlocker::NoSpace);
        }
    }

    /// Handles the end of the report. If metad's response has not ended the job, the report is repeated.
    pub fn report_ended(&mut self, now: Time) {
        self.reporting = false;
        self.resume_at = now + REQUEST_RETRY;
    }
}

/// Widens the ranges to whole extents, as far as those lie `within` the section. Zeroing a whole extent frees
/// it.
fn widen_to_extents(ranges: &[BlockRange], within: BlockRange) -> Vec<BlockRange> {
    let mut widened: Vec<BlockRange> = vec![];
    for range in ranges {
        let first = (range.extent() * BLOCKS_PER_EXTENT).max(within.first);
        let end = range.end().next_multiple_of(BLOCKS_PER_EXTENT).min(within.end());
        match widened.last_mut() {
            Some(last) if last.end() >= first => last.count = end - last.first,
            _ => widened.push(BlockRange::new(first, end - first)),
        }
    }
    widened
}
