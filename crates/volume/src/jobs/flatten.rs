//! Flattens a clone: copies every block that it still reads from a parent into its head, and then has metad
//! detach it from the parent (`docs/internals/consistency.md#clones`).
//!
//! Each piece is one *fill* operation. It reads the parents first, without a lock, because their views never
//! change. It then locks the range, checks which blocks are still absent, and writes only those, as ordinary
//! writes. An unreachable parent therefore never blocks the guest. No progress needs to be stored: the
//! remaining work is whatever is still absent.
//!
//! Invariant: the clone is detached only after all required drives have flushed, and every in-sync replica of
//! every chunk has then confirmed that no block is absent in the head or in a retained view. A block never
//! becomes absent again, so this also holds for views sealed later and for replicas promoted later.

use super::{JobInputs, REQUEST_RETRY, WRITE_RETRY};
use crate::clone::parents::Parents;
use crate::context::Context;
use crate::io::op::OpKind;
use crate::io::reads::{Part, covers, ranges_in};
use crate::io::requests::JobOpEnded;
use crate::io::split::{Piece, PieceKind, split_at_multiples};
use crate::request::GuestError;
use crate::rpc::{MetaPurpose, Purpose, Token};
use proto::control::{JobBlocker, JobStatus, MetaRequest};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT};
use proto::message::{BlockState, Request, Run};
use proto::{BlockRange, ChunkIndex, CommitIndex, Generation, Generations, JobId, Span, Time};
use std::collections::VecDeque;

/// The most blocks per fill operation: 1 MiB.
const PIECE_BLOCKS: u32 = 256;
/// The blocks scanned per request: 16 MiB, the size of the smallest chunk.
const SCAN_BLOCKS: u32 = 4096;
/// The most fill operations at once, without and with guest requests in progress.
const MAX_FILLS_IDLE: usize = 4;
const MAX_FILLS_BUSY: usize = 1;
/// The interval at which a job that a snapshot blocks checks whether the views have changed.
const BLOCKED_POLL: Span = Span::secs(5);
/// The minimum interval between two requests to detach the clone.
const DETACH_RETRY: Span = Span::millis(200);
/// The status reports the parents as unreachable once a read from them has taken this long.
const PARENT_TIMEOUT: Span = Span::secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Step {
    #[default]
    Filling,
    /// Flushing all required drives up to this write.
    Flushing(u64),
    /// Checking, chunk by chunk, whether a block is absent in the head or in any retained view.
    CheckingAll,
    /// A block is absent somewhere. Checking whether it is in the head.
    CheckingHead,
    /// The head is complete. Checking this snapshot.
    CheckingView(Generation),
    /// A snapshot still reads from the parent. Waiting for views newer than this log index.
    Blocked(CommitIndex),
    Detaching,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Flatten {
    step: Step,
    /// The position of the scan or the check.
    chunk: ChunkIndex,
    block: u32,
    scanning: bool,
    /// Absent ranges that the scan has found and that are not being filled yet.
    queued: VecDeque<BlockRange>,
    fills: usize,
    /// The first chunk in which a fill has failed.
    failed: Option<ChunkIndex>,
    /// The current round of checks: its number, the responses still expected, and whether one found an absent
    /// block.
    round: u64,
    outstanding: u32,
    any_absent: bool,
    /// Requests up to this token were sent before the last fill ended, so they may still find absent blocks.
    filled_at: Token,
    detaching: bool,
    resume_at: Time,
    trouble: Option<JobBlocker>,
}

impl Flatten {
    pub(super) fn has_ops(&self) -> bool {
        self.fills > 0
    }

    pub(super) fn flush_demand(&self) -> Option<u64> {
        if let Step::Flushing(up_to) = self.step { Some(up_to) } else { None }
    }

    pub(super) fn status(&self, cx: &Context, job: JobId, parents: Option<&Parents>) -> JobStatus {
        let total = cx.geometry.size;
        let position = cx.geometry.offset(self.chunk, self.block).min(total);
        let done = if self.step == Step::Filling { position } else { total };
        let waiting_since = parents.and_then(|parents| parents.waiting_since(false));
        let unreachable = waiting_since.is_some_and(|since| cx.now.since(since) >= PARENT_TIMEOUT);
        let blocker = if unreachable { Some(JobBlocker::ParentUnavailable) } else { self.trouble };
        JobStatus { job, done, total, blocker }
    }

    /// Begins a step at the first chunk.
    fn enter(&mut self, step: Step) {
        (self.step, self.chunk, self.block, self.outstanding) = (step, ChunkIndex(0), 0, 0);
        self.round += 1;
    }

    /// Returns to filling from the start of a chunk, after a delay.
    fn fill_again(&mut self, now: Time, chunk: ChunkIndex) {
        self.enter(Step::Filling);
        (self.chunk, self.resume_at) = (chunk, now + WRITE_RETRY);
        self.queued.clear();
    }

    pub(super) fn advance(&mut self, cx: &mut Context, job: JobId, inputs: JobInputs) -> Option<Piece> {
        // If the clone's first session ended before all chunks were created, the parent's data beyond the
        // current size would be lost by detaching now.
        let incomplete = inputs.growing && parent_size(cx) > cx.geometry.size;
        if incomplete || cx.now < self.resume_at {
            return None;
        }
        match self.step {
            Step::Filling => return self.next_fill(cx, &inputs),
            Step::Flushing(up_to) if !inputs.flusher.all_flushed(cx, inputs.window, up_to) => {
                cx.flush_dirty = true
            }
            Step::Blocked(index) if cx.attached.views.index <= index => {
                // metad's notification of a change may have been lost.
                inputs.seal.refresh_views(cx);
                self.resume_at = cx.now + BLOCKED_POLL;
            }
            Step::Flushing(_) | Step::Blocked(_) => {
                self.enter(Step::CheckingAll);
                cx.dirty = true;
            }
            Step::CheckingAll | Step::CheckingHead | Step::CheckingView(_) => self.check_absence(cx),
            Step::Detaching => self.request_detach(cx, job, inputs.parents),
        }
        None
    }

    /// Returns the next piece to fill, or else continues the scan.
    fn next_fill(&mut self, cx: &mut Context, inputs: &JobInputs) -> Option<Piece> {
        if let Some(chunk) = self.failed {
            if self.fills == 0 && !self.scanning {
                self.failed = None;
                self.fill_again(cx.now, chunk);
            }
            return None;
        }
        if self.scanning || self.fills >= if inputs.guests_active { MAX_FILLS_BUSY } else { MAX_FILLS_IDLE } {
            return None;
        }
        if let Some(range) = self.queued.pop_front() {
            self.fills += 1;
            return Some(Piece::of_blocks(cx.geometry, PieceKind::Map, self.chunk, range));
        }
        while self.chunk.0 < cx.geometry.chunks() {
            let remaining = inherited_blocks(cx, self.chunk).saturating_sub(self.block);
            if remaining > 0 {
                let range = BlockRange::new(self.block, SCAN_BLOCKS.min(remaining));
                self.scanning = cx.call_map(self.chunk, range, Purpose::FindAbsent(self.chunk, range));
            }
            if remaining > 0 || self.fills > 0 {
                return None;
            }
            (self.chunk.0, self.block, self.trouble) = (self.chunk.0 + 1, 0, None);
        }
        if self.fills == 0 {
            self.enter(Step::Flushing(inputs.window.last_seq()));
            self.filled_at = cx.rpc.last_token();
            (cx.dirty, cx.flush_dirty) = (true, true);
        }
        None
    }

    /// Handles the block status of a scanned range. `None` means that it will not arrive.
    pub fn scanned(&mut self, now: Time, chunk: ChunkIndex, range: BlockRange, runs: Option<&[Run]>) {
        // The request may stem from an earlier job.
        if !self.scanning || self.step != Step::Filling {
            return;
        }
        self.scanning = false;
        let Some(runs) = runs.filter(|runs| covers(runs, range)) else {
            self.resume_at = now + REQUEST_RETRY;
            return;
        };
        if (chunk, range.first) == (self.chunk, self.block) {
            self.block = range.end();
            let absent = ranges_in(&[BlockState::Absent], range, runs);
            self.queued.extend(absent.into_iter().flat_map(|range| split_at_multiples(range, PIECE_BLOCKS)));
        }
    }

    /// Notes that the parents have no good copy of a block in the piece at this byte offset.
    pub fn found_bad_block(&mut self, offset: u64) {
        self.trouble = Some(JobBlocker::BadBlock { offset });
    }

    pub(super) fn fill_ended(&mut self, JobOpEnded { chunk, error }: JobOpEnded) {
        self.fills -= 1;
        if error.is_some() {
            self.failed = Some(self.failed.map_or(chunk, |first| first.min(chunk)));
        }
        if error == Some(GuestError::NoSpace) {
            self.trouble = Some(JobBlocker::NoSpace);
        }
    }

    /// Sends the next round of checks to all replicas of the current chunk.
    fn check_absence(&mut self, cx: &mut Context) {
        if self.outstanding > 0 {
            return;
        }
        let (chunk, blocks) = (self.chunk, inherited_blocks(cx, self.chunk));
        if chunk >= cx.members.end() {
            self.enter(Step::Detaching);
            (self.trouble, cx.dirty) = (None, true);
            return;
        }
        if blocks == 0 {
            (self.chunk, cx.dirty) = (cx.members.end(), true);
            return;
        }
        let slots = cx.members[chunk].in_sync | cx.members[chunk].required;
        if !cx.members[chunk].is_created() || !cx.can_query_all(chunk, slots) {
            // An unavailable replica will soon be dropped, and then need not respond.
            self.resume_at = cx.now + REQUEST_RETRY;
            return;
        }
        let (views, include_head) = match self.step {
            Step::CheckingView(generation) => (std::iter::once(generation).collect(), false),
            Step::CheckingAll if !cx.bugs.has(|b| b.detach_under_snapshot) => {
                (cx.attached.views.retained.clone(), true)
            }
            _ => (Generations::new(), true),
        };
        (self.outstanding, self.any_absent) = (slots.len(), false);
        for slot in slots.iter() {
            let request = Request::FindAbsent { views: views.clone(), include_head, blocks };
            cx.call_replica(chunk, slot, Purpose::CheckAbsence(self.round), request);
        }
    }

    /// Handles one replica's response to a check. `None` means that it will not arrive.
    pub fn absence_checked(&mut self, cx: &Context, round: u64, any_absent: Option<bool>) {
        if round != self.round || self.outstanding == 0 {
            return;
        }
        let Some(any_absent) = any_absent else {
            // Check all replicas again, with the views that are retained by then.
            (self.round, self.outstanding, self.resume_at) = (round + 1, 0, cx.now + REQUEST_RETRY);
            return;
        };
        self.any_absent |= any_absent;
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return;
        }
        self.round += 1;
        match (self.step, self.any_absent) {
            (Step::CheckingAll, false) => self.chunk.0 += 1,
            (Step::CheckingAll, true) => self.step = Step::CheckingHead,
            (Step::CheckingHead, true) => self.fill_again(cx.now, self.chunk),
            (Step::CheckingHead, false) => self.check_older_view(cx, None),
            (Step::CheckingView(generation), false) => self.check_older_view(cx, Some(generation)),
            (Step::CheckingView(generation), true) => {
                self.enter(Step::Blocked(cx.attached.views.index));
                (self.trouble, self.resume_at) =
                    (Some(JobBlocker::Snapshot { generation }), cx.now + BLOCKED_POLL);
            }
            (step, _) => unreachable!("no checks are sent during {step:?}"),
        }
    }

    /// Moves on to the next older snapshot, in search of the newest one that still reads from the parent.
    fn check_older_view(&mut self, cx: &Context, than: Option<Generation>) {
        match cx.attached.views.retained.iter().rfind(|generation| than.is_none_or(|than| *generation < than))
        {
            Some(generation) => self.step = Step::CheckingView(generation),
            // That snapshot has been deleted since.
            None => (self.step, self.resume_at) = (Step::CheckingAll, cx.now + REQUEST_RETRY),
        }
    }

    fn request_detach(&mut self, cx: &mut Context, job: JobId, parents: Option<&Parents>) {
        // A read that began before the last fill may still need the parents, which would not serve it
        // afterwards.
        let mut older = cx.rpc.calls().take_while(|(token, _)| *token <= self.filled_at);
        let old_read = older.any(|(_, call)| matches!(call.purpose, Purpose::Fetch(..) | Purpose::Map(..)));
        drop(older);
        if old_read || parents.is_some_and(|parents| parents.waiting_since(true).is_some()) {
            self.resume_at = cx.now + REQUEST_RETRY;
        } else if !self.detaching {
            (self.detaching, self.resume_at) = (true, cx.now + DETACH_RETRY);
            let request = MetaRequest::Flattened { branch: cx.branch, epoch: cx.epoch, job };
            cx.call_metad(MetaPurpose::DetachParent(job), request);
        }
    }

    pub(super) fn detach_request_ended(&mut self) {
        self.detaching = false;
    }
}

fn parent_size(cx: &Context) -> u64 {
    cx.attached.parents.first().map_or(0, |level| level.size)
}

/// The number of blocks of the chunk that lie within the parent. Blocks beyond its end are never read from
/// it.
fn inherited_blocks(cx: &Context, chunk: ChunkIndex) -> u32 {
    let bytes = parent_size(cx).min(cx.geometry.size).saturating_sub(cx.geometry.offset(chunk, 0));
    u32::try_from(bytes.min(cx.geometry.chunk_bytes()).div_ceil(BLOCK as u64))
        .expect("a chunk has at most 2^20 blocks")
}

/// The writes that copy `inherited` blocks to the places where `own`, the clone's block status of `range`, is
/// absent. Data is written extent by extent.
pub(crate) fn plan_writes(range: BlockRange, own: &[Run], inherited: &[Part]) -> Vec<(BlockRange, OpKind)> {
    let mut writes: Vec<(BlockRange, OpKind)> = vec![];
    for hole in ranges_in(&[BlockState::Absent], range, own) {
        for part in
            inherited.iter().filter(|part| part.range.first < hole.end() && hole.first < part.range.end())
        {
            let first = part.range.first.max(hole.first);
            let overlap = BlockRange::new(first, part.range.end().min(hole.end()) - first);
            match (&part.payload, writes.last_mut()) {
                (None, Some((last, OpKind::Zero))) if last.end() == first => last.count += overlap.count,
                (None, _) => writes.push((overlap, OpKind::Zero)),
                (Some(payload), _) => {
                    writes.extend(split_at_multiples(overlap, BLOCKS_PER_EXTENT).map(|range| {
                        let skip = (range.first - part.range.first) as usize;
                        (range, OpKind::Write(payload.slice(skip, range.count as usize)))
                    }))
                }
            }
        }
    }
    writes
}
