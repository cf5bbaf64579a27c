//! Shrinks a volume: makes sure that everything beyond the new end reads as zeroes on every in-sync replica,
//! flushes, and then has metad set the size (`docs/internals/consistency.md#resizing`).
//!
//! The job runs in a maintenance session, because no guest may have the volume open. It scans section by
//! section from the old end down to the new one. Without `discard`, the first data found ends the job with
//! nothing changed. With `discard`, the data is zeroed and the section is scanned again. The zeroes are
//! ordinary writes to the head, so snapshots keep their data and a stale replica gets them by resync.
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
    #[default]
    Scanning,
    /// Flushing all required drives up to this write.
    Flushing(u64),
    /// Reporting to metad. Holds the offset of the last written byte if data was found that must not be
    /// discarded.
    Reporting(Option<u64>),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Shrink {
    /// The sizes, in bytes.
    old_size: u64,
    new_size: u64,
    discard: bool,
    step: Step,
    /// Everything from this byte offset to the old end reads as zeroes.
    zero_from: u64,
    /// The previous section had no data, so the current one may be wide.
    is_skipping: bool,
    scanning: bool,
    /// The zero writes in progress, and whether one of the current section has failed.
    writes: usize,
    failed: bool,
    reporting: bool,
    resume_at: Time,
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
        ((self.zero_from - 1) / bytes * bytes).max(self.new_size.next_multiple_of(BLOCK as u64))
    }

    pub(super) fn advance(&mut self, cx: &mut Context, job: JobId, inputs: &JobInputs) {
        // The sizes differ while the session has not yet completed an earlier growth.
        if cx.geometry.size != self.old_size || cx.now < self.resume_at {
            return;
        }
        match self.step {
            Step::Scanning if self.scanning || self.writes > 0 => {}
            Step::Scanning if self.failed => {
                self.failed = false;
                self.resume_at = cx.now + WRITE_RETRY;
            }
            Step::Scanning if self.zero_from > self.new_size => {
                if !cx.steps.take(cx.now, SCAN_POINTS) {
                    return;
                }
                let (chunk, range) = blocks_of(cx.geometry, self.section_start(cx)..self.zero_from);
                self.scanning = cx.call_map(chunk, range, Purpose::FindWritten(chunk, range));
            }
            Step::Scanning => {
                self.step = Step::Flushing(inputs.window.last_seq());
                cx.dirty = true;
                cx.flush_dirty = true;
            }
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

    /// Handles the block status of a scanned section, where `None` means that it will not arrive. Returns the
    /// pieces that the session must zero.
    pub fn scanned(&mut self, cx: &Context, (chunk, range): ChunkRange, runs: Option<&[Run]>) -> Vec<Piece> {
        // The request may stem from an earlier job.
        if !self.scanning || blocks_of(cx.geometry, self.section_start(cx)..self.zero_from) != (chunk, range)
        {
            return vec![];
        }
        self.scanning = false;
        let Some(runs) = runs.filter(|runs| covers(runs, range)) else {
            self.resume_at = cx.now + REQUEST_RETRY;
            return vec![];
        };
        let written = ranges_in(&[BlockState::Data, BlockState::Bad], range, runs);
        let mut pieces = vec![];
        match written.last() {
            None => {
                self.zero_from = self.section_start(cx);
                self.trouble = None;
            }
            // A wide section that has data is scanned again in ordinary ones, which bounds the writes in flight.
            Some(_) if u64::from(range.count) * BLOCK as u64 > SECTION => {}
            Some(_) if self.is_at_tail() => {
                let len = self.new_size.next_multiple_of(BLOCK as u64) - self.new_size;
                pieces.push(Piece { kind: PieceKind::ZeroEdge, chunk, range, start: self.new_size, len });
            }
            Some(last) if !self.discard => {
                self.step =
                    Step::Reporting(Some(cx.geometry.offset(chunk, last.end()).min(self.old_size) - 1))
            }
            Some(_) => {
                for extents in widen_to_extents(&written, range) {
                    let start = cx.geometry.offset(chunk, extents.first);
                    let mut splitter =
                        Splitter::new(PieceKind::Zero, start, u64::from(extents.count) * BLOCK as u64);
                    pieces.extend(std::iter::from_fn(|| splitter.next(cx.geometry)));
                }
            }
        }
        self.is_skipping = written.is_empty();
        self.writes = pieces.len();
        pieces
    }

    /// Handles the old contents of the partial last block. Returns whether its tail must be zeroed.
    pub fn tail_read(&mut self, block: &Part) -> bool {
        let kept = to_usize(self.new_size % BLOCK as u64);
        let tail = block.payload.as_ref().map_or(&[][..], |payload| &payload.bytes()[kept..]);
        let last_written = match tail.iter().rposition(|byte| *byte != 0) {
            _ if block.is_bad() => self.zero_from - 1,
            Some(index) => self.new_size + index as u64,
            None => {
                self.zero_from = self.new_size;
                self.trouble = None;
                return false;
            }
        };
        if !self.discard {
            self.step = Step::Reporting(Some(last_written));
        } else if block.is_bad() {
            self.trouble = Some(JobBlocker::BadBlock { offset: self.new_size - kept as u64 });
        }
        self.discard
    }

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
