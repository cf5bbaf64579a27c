//! Flattens a clone: copies the data that it still reads from its parents, and then has metad detach it from
//! them (`docs/internals/consistency.md#clones`). The parents' data can then be erased, so a block that is
//! missed here is lost.
//!
//! A clone stores only the blocks that were written to it. The others are *absent*, and are read from the
//! snapshots of its *parents*, nearest first. A *view* is a readable state of the clone: its *head*, which
//! the guest writes, or one of its own snapshots. A *consolidation* is a flatten of the nearest parents only,
//! which links the clone to the next ancestor. metad assigns either job to the clone's session, which runs it
//! while the guest continues.
//!
//! The job goes through the stages of [`Step`]:
//!
//! 1. It measures the space that it needs, and reserves that with metad. It renews the reservation while it
//!    fills, and pauses when that is refused.
//! 2. It fills the head. Blocks for which no parent has data stay absent.
//! 3. It flushes, and has every in-sync replica check that no view lacks a block.
//! 4. It has the drives record the new link, and then asks metad to change it.
//!
//! Measuring, filling and checking are each a *pass* over the volume, section by section. A pass first asks
//! the parents which blocks of the section are *needed*: those that would read differently under the new link
//! if they stayed absent.
//!
//! A *fill* operation copies up to 1 MiB. It reads the parents first, without a lock, because their views
//! never change. It then locks the range, checks which blocks are still absent, and writes only those, as
//! ordinary writes. An unreachable parent therefore never blocks the guest. No progress needs to be stored:
//! the remaining work is whatever is still absent.
//!
//! Invariant: the link changes only after all required drives have flushed, and every in-sync replica of
//! every chunk has then confirmed that no needed block is absent in the head or in a snapshot. A snapshot
//! from before the fill would otherwise read zeroes once the parent is gone. A block never becomes absent
//! again, so the check also holds for later snapshots, and for replicas that are resynced later.

use super::{JobInputs, REQUEST_RETRY, SCAN_POINTS, WIDE_SCAN_BLOCKS, WRITE_RETRY};
use crate::clone::parents::{Inherited, Parents, Waiter};
use crate::context::Context;
use crate::index::DriveIx;
use crate::io::op::OpKind;
use crate::io::parts::{Part, covers, ranges_in, to_parts};
use crate::io::requests::JobOpEnded;
use crate::io::split::{ChunkRange, Piece, PieceKind, split_at_multiples};
use crate::io::window::WriteWindow;
use crate::lifecycle::provision::Provisioner;
use crate::request::GuestError;
use crate::rpc::{MetaPurpose, Purpose, Token};
use proto::bugs::Bug;
use proto::control::{JobBlocker, JobStatus, MetaRequest};
use proto::limits::{BLOCK, BLOCKS_PER_EXTENT, EXTENT};
use proto::message::{BlockState, BranchInfo, Request, Run};
use proto::{
    BlockRange, ChunkIndex, CommitIndex, DriveId, Generation, Generations, JobId, Level, Span, Time,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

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

/// The delay before a job that was refused its space measures again. The guest's writes and
/// discards reduce what it needs.
const SPACE_RETRY: Span = Span::secs(60);
/// The interval at which the reservation is renewed.
const RENEWAL_INTERVAL: Span = Span::secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Step {
    /// Adding up the extents that filling would allocate.
    Measuring,
    /// Requesting that space from metad.
    RequestingSpace,
    #[default]
    Filling,
    /// Flushing all required drives up to this write.
    Flushing(u64),
    /// Checking, section by section, whether a needed block is absent in the head or in any retained view.
    CheckingAll,
    /// A block is absent somewhere. Checking whether it is in the head.
    CheckingHead,
    /// The head is complete. Checking this snapshot.
    CheckingView(Generation),
    /// A snapshot still reads from the parent. Waiting for views newer than this log index.
    Blocked(CommitIndex),
    /// Recording the new link on all required drives.
    Recording,
    /// Asking metad to change the link, once no read needs the old parents any more.
    Detaching,
}

/// The progress of a flatten or a consolidation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flatten {
    /// The ancestor that remains.
    onto: Option<Level>,
    step: Step,
    /// The start of the current section.
    chunk: ChunkIndex,
    block: u32,
    /// The parents' status of the section, once it is known.
    inherited: Option<Vec<Run>>,
    /// The previous section had no needed block, so the current one may be wide.
    is_skipping: bool,
    /// Identifies the current requests, so that late responses to others are ignored.
    round: u64,
    /// The responses still expected in this round, and whether one found an absent block.
    outstanding: u32,
    any_absent: bool,
    /// The bytes that filling would allocate on each drive.
    measured: BTreeMap<DriveId, u64>,
    /// When to renew the reservation, if there is one.
    renew_at: Option<Time>,
    /// Absent ranges that the scan has found and that are not being filled yet.
    queued: VecDeque<ChunkRange>,
    /// The number of fill operations in progress.
    fills: usize,
    /// The first chunk in which a fill has failed.
    failed: Option<ChunkIndex>,
    /// Requests up to this token were sent before the last fill ended, so they may still find absent blocks.
    filled_at: Token,
    /// When the last of those requests was seen to have ended.
    old_reads_ended: Option<Time>,
    /// The drives that have recorded the new link.
    recorded: Vec<DriveIx>,
    /// The request to detach the clone is outstanding.
    detaching: bool,
    /// The job does nothing before this time.
    resume_at: Time,
    /// The obstacle that the status reports.
    trouble: Option<JobBlocker>,
}

impl Flatten {
    pub(super) fn new(job: JobId) -> Flatten {
        // Responses to an earlier job of this session must not match.
        Flatten { round: job.0 << 32, ..Flatten::default() }
    }

    pub(super) fn consolidation(job: JobId, onto: Option<Level>) -> Flatten {
        Flatten { onto, step: Step::Measuring, ..Flatten::new(job) }
    }

    pub(super) fn has_ops(&self) -> bool {
        self.fills > 0
    }

    pub(super) fn flush_demand(&self) -> Option<u64> {
        if let Step::Flushing(up_to) = self.step { Some(up_to) } else { None }
    }

    pub(super) fn status(&self, cx: &Context, job: JobId, parents: Option<&Parents>) -> JobStatus {
        let total = cx.geometry.size;
        let done = match self.step {
            Step::Measuring => 0,
            Step::RequestingSpace | Step::Filling => cx.geometry.offset(self.chunk, self.block).min(total),
            _ => total,
        };
        let waiting_since = parents.and_then(|parents| parents.waiting_since(Waiter::Job));
        let unreachable = waiting_since.is_some_and(|since| cx.now.since(since) >= PARENT_TIMEOUT);
        let blocker = if unreachable { Some(JobBlocker::ParentUnavailable) } else { self.trouble };
        JobStatus { job, done, total, blocker }
    }

    /// Begins a step at the first chunk.
    fn enter(&mut self, step: Step) {
        self.step = step;
        self.chunk = ChunkIndex(0);
        self.block = 0;
        self.inherited = None;
        self.end_round();
    }

    /// Stops waiting for the outstanding responses. They are ignored if they arrive later.
    fn end_round(&mut self) {
        self.round = self.round.wrapping_add(1);
        self.outstanding = 0;
    }

    fn next_section(&mut self) {
        self.block += SCAN_BLOCKS;
        self.inherited = None;
        self.end_round();
    }

    /// Passes over a section without needed blocks.
    fn skip(&mut self, section: BlockRange) {
        self.block += section.count.next_multiple_of(SCAN_BLOCKS);
        self.inherited = None;
        self.is_skipping = true;
        self.end_round();
    }

    /// Returns to filling from the start of a chunk, after a delay.
    fn fill_again(&mut self, now: Time, chunk: ChunkIndex) {
        self.enter(Step::Filling);
        self.chunk = chunk;
        self.resume_at = now + WRITE_RETRY;
        self.queued.clear();
    }

    /// Takes the job's next action. Returns the piece to fill, if that action is a fill operation.
    pub(super) fn advance(&mut self, cx: &mut Context, job: JobId, inputs: JobInputs) -> Option<Piece> {
        // If the clone's first session ended before all chunks were created, the parent's data beyond the
        // current size would be lost by detaching now.
        let incomplete = inputs.provisioner.is_growing() && parent_size(cx) > cx.geometry.size;
        if incomplete || cx.now < self.resume_at || self.outstanding > 0 {
            return None;
        }

        match self.step {
            Step::Filling if self.failed.is_some() || !self.queued.is_empty() => {
                return self.next_fill(cx, inputs.guests_active);
            }
            // A flatten begins at `Filling`, without a reservation.
            Step::Filling if self.renew_at.is_none() => {
                self.enter(Step::Measuring);
                cx.dirty = true;
            }
            Step::Filling if self.renew_at.is_some_and(|at| cx.now >= at) => {
                self.step = Step::RequestingSpace;
                cx.dirty = true;
            }
            Step::Measuring
            | Step::Filling
            | Step::CheckingAll
            | Step::CheckingHead
            | Step::CheckingView(_) => {
                self.advance_pass(cx, inputs);
            }
            Step::RequestingSpace => self.request_space(cx, job),

            // The check comes after the flush, or a power loss could undo the blocks that it has found.
            Step::Flushing(up_to) if inputs.flusher.all_flushed(cx, inputs.window, up_to) => {
                self.enter(Step::CheckingAll);
                cx.dirty = true;
            }
            Step::Flushing(_) => cx.flush_dirty = true,

            Step::Blocked(index) if cx.attached.views.index <= index => {
                // metad's notification of a change may have been lost.
                inputs.seal.refresh_views(cx);
                self.resume_at = cx.now + BLOCKED_POLL;
            }
            Step::Blocked(_) => self.check_again(cx),

            Step::Recording => self.record_relink(cx, inputs.provisioner),
            Step::Detaching => self.request_detach(cx, job, inputs.parents.as_deref()),
        }
        None
    }

    /// Asks metad to reserve the space that the rest of the job needs on each drive.
    fn request_space(&mut self, cx: &mut Context, job: JobId) {
        self.outstanding = 1;
        let bytes = self.measured.iter().map(|(drive, bytes)| (*drive, *bytes)).collect();
        let request = MetaRequest::ReserveSpace { branch: cx.branch, job, bytes };
        cx.call_metad(MetaPurpose::Space(self.round), request);
    }

    /// Resumes the check that a snapshot has blocked, because the views have changed.
    fn check_again(&mut self, cx: &mut Context) {
        // Searching for the same snapshot again would take a request for each newer view.
        self.step = match self.trouble {
            Some(JobBlocker::Snapshot { generation }) if cx.attached.views.retained.contains(generation) => {
                Step::CheckingView(generation)
            }
            _ => Step::CheckingAll,
        };
        cx.dirty = true;
    }

    /// Moves on to the next chunk if the current one is finished. Returns the current section, or `None` at
    /// the end of the pass.
    fn seek_section(&mut self, cx: &Context) -> Option<BlockRange> {
        // At block 0, this means that the whole chunk lies beyond the parent's end, and so do all later ones.
        if self.block >= inherited_blocks(cx, self.chunk) && self.block > 0 {
            self.chunk.0 += 1;
            self.block = 0;
        }

        let remaining = inherited_blocks(cx, self.chunk).saturating_sub(self.block);
        if remaining == 0 {
            return None;
        }

        let is_wide = self.is_skipping && self.block.is_multiple_of(WIDE_SCAN_BLOCKS);
        let blocks = if is_wide { WIDE_SCAN_BLOCKS } else { SCAN_BLOCKS };
        Some(BlockRange::new(self.block, blocks.min(remaining)))
    }

    /// The needed blocks of the section, if the parents' status is known. Their zeroes matter only if an
    /// ancestor remains whose data they could hide.
    fn needed(&self, section: BlockRange) -> Option<Vec<BlockRange>> {
        let states: &[BlockState] = if self.onto.is_some() {
            &[BlockState::Data, BlockState::Bad, BlockState::Zero]
        } else {
            &[BlockState::Data, BlockState::Bad]
        };
        Some(ranges_in(states, section, self.inherited.as_ref()?))
    }

    /// Sends the next request about the current section, or ends the pass.
    fn advance_pass(&mut self, cx: &mut Context, mut inputs: JobInputs) {
        while let Some(section) = self.seek_section(cx) {
            let chunk = self.chunk;

            // Each section begins with a query to the parents. The result is immediate if no parent needs to
            // be asked.
            let Some(needed) = self.needed(section) else {
                if !cx.steps.take(cx.now, SCAN_POINTS) {
                    return;
                }
                let Some(parents) = &mut inputs.parents else { return };
                self.outstanding = 1;
                let result = parents.scan(cx, self.round, (chunk, section), self.onto);
                let Some(Inherited::Scan(round, runs)) = result else { return };
                self.parents_scanned(cx.now, round, runs);
                continue;
            };

            if needed.is_empty() {
                self.skip(section);
                continue;
            }

            // A wide section that has data is scanned again in ordinary ones.
            if self.is_skipping {
                self.is_skipping = false;
                if section.count > SCAN_BLOCKS {
                    self.inherited = None;
                }
                continue;
            }

            // One replica is enough to find the work. The final check asks all of them.
            if matches!(self.step, Step::Measuring | Step::Filling) {
                let is_sent = cx.call_map(chunk, section, Purpose::FindAbsent(chunk, section));
                self.outstanding = u32::from(is_sent);
            } else if cx.steps.take(cx.now, SCAN_POINTS) {
                self.check_absence(cx, &needed);
            }
            return;
        }
        self.end_pass(cx, inputs.window);
    }

    /// Enters the step that follows a complete pass.
    fn end_pass(&mut self, cx: &mut Context, window: &WriteWindow) {
        match self.step {
            Step::Measuring => self.enter(Step::RequestingSpace),
            // The flush must cover the writes of the last fills.
            Step::Filling if self.fills > 0 => return,
            Step::Filling => {
                self.enter(Step::Flushing(window.last_seq()));
                self.filled_at = cx.rpc.last_token();
                self.trouble = None;
                cx.flush_dirty = true;
            }
            // A check moves past a section only if no replica lacks a block there, so the clone is complete.
            _ => {
                self.enter(Step::Recording);
                self.trouble = None;
            }
        }
        cx.dirty = true;
    }

    /// Returns the next piece to fill, unless too many are in progress or one has failed.
    fn next_fill(&mut self, cx: &Context, guests_active: bool) -> Option<Piece> {
        if let Some(chunk) = self.failed {
            if self.fills == 0 {
                self.failed = None;
                self.fill_again(cx.now, chunk);
            }
            return None;
        }

        let max_fills = if guests_active { MAX_FILLS_BUSY } else { MAX_FILLS_IDLE };
        if self.fills >= max_fills {
            return None;
        }
        let (chunk, range) = self.queued.pop_front()?;
        self.fills += 1;
        Some(Piece::of_blocks(cx.geometry, PieceKind::Map, chunk, range))
    }

    /// Handles the parents' status of the section. `None` means that the scan has failed.
    pub fn parents_scanned(&mut self, now: Time, round: u64, runs: Option<Vec<Run>>) {
        if round != self.round {
            return;
        }

        if runs.is_none() {
            self.resume_at = now + WRITE_RETRY;
        }
        self.inherited = runs;
        self.end_round();
    }

    /// Handles the branch's own status of a section. `None` means that it will not arrive.
    pub fn scanned(&mut self, cx: &Context, (chunk, section): ChunkRange, runs: Option<&[Run]>) {
        // The request may stem from an earlier job.
        let expected = self.outstanding > 0 && matches!(self.step, Step::Measuring | Step::Filling);
        if !expected || (chunk, section.first) != (self.chunk, self.block) {
            return;
        }

        let Some(needed) = self.needed(section) else { return };
        let Some(runs) = runs.filter(|runs| covers(runs, section)) else {
            self.resume_at = cx.now + REQUEST_RETRY;
            self.end_round();
            return;
        };

        let missing = intersect(&needed, &ranges_in(&[BlockState::Absent], section, runs));
        let inherited = self.inherited.as_deref().unwrap_or_default();
        let bytes = allocated_extents(section, inherited, &missing) * EXTENT as u64;
        // Filling counts down, so that a renewal reserves only the space that is still needed.
        for replica in cx.members[chunk].members() {
            let sum = self.measured.entry(replica.location.drive).or_default();
            *sum = if self.step == Step::Measuring { *sum + bytes } else { sum.saturating_sub(bytes) };
        }

        if self.step == Step::Filling {
            let pieces = missing.into_iter().flat_map(|range| split_at_multiples(range, PIECE_BLOCKS));
            self.queued.extend(pieces.map(|range| (chunk, range)));
        }
        self.next_section();
    }

    /// Handles metad's decision on the space. `None` means that metad was unavailable.
    pub fn space_decided(&mut self, now: Time, round: u64, granted: Option<bool>) {
        if round != self.round {
            return;
        }

        match granted {
            None => {
                self.outstanding = 0;
                self.resume_at = now + WRITE_RETRY;
            }
            Some(true) => {
                // After a renewal, the pass continues at its current section.
                self.step = Step::Filling;
                self.end_round();
                let is_first_grant = self.renew_at.is_none();
                if is_first_grant {
                    self.trouble = None;
                }
                self.renew_at = Some(now + RENEWAL_INTERVAL);
            }
            Some(false) => {
                self.enter(Step::Measuring);
                self.measured.clear();
                self.renew_at = None;
                self.trouble = Some(JobBlocker::NoSpace);
                self.resume_at = now + SPACE_RETRY;
            }
        }
    }

    /// Notes that the parents have no good copy of a block in the piece at this byte offset.
    pub fn found_bad_block(&mut self, offset: u64) {
        self.trouble = Some(JobBlocker::BadBlock { offset });
    }

    /// Handles the end of a fill operation. After a failure, filling is repeated from the first chunk that
    /// had one.
    pub(super) fn fill_ended(&mut self, JobOpEnded { chunk, error }: JobOpEnded) {
        self.fills -= 1;
        if error.is_some() {
            self.failed = Some(self.failed.map_or(chunk, |first| first.min(chunk)));
        }

        if error == Some(GuestError::NoSpace) {
            self.trouble = Some(JobBlocker::NoSpace);
        } else if self.failed.is_none() {
            self.trouble = None;
        }
    }

    /// Asks all replicas of the current chunk whether any of the `needed` blocks is absent.
    fn check_absence(&mut self, cx: &mut Context, needed: &[BlockRange]) {
        let chunk = self.chunk;
        // Any replica that a later session may read must have the blocks, including one that is being
        // promoted.
        let slots = cx.members[chunk].in_sync | cx.members[chunk].required;
        if !cx.members[chunk].is_created() || !cx.can_query_all(chunk, slots) {
            // An unavailable replica will soon be dropped, and then need not respond.
            self.resume_at = cx.now + REQUEST_RETRY;
            return;
        }

        let (views, include_head) = match self.step {
            Step::CheckingView(generation) => (std::iter::once(generation).collect(), false),
            Step::CheckingAll
                if !Bug::DetachUnderSnapshot.fires_if(|| !cx.attached.views.retained.is_empty()) =>
            {
                (cx.attached.views.retained.clone(), true)
            }
            _ => (Generations::new(), true),
        };

        self.outstanding = slots.len();
        self.any_absent = false;
        for slot in slots.iter() {
            let request = Request::FindAbsent { views: views.clone(), include_head, ranges: needed.to_vec() };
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
            self.step = Step::CheckingAll;
            self.resume_at = cx.now + REQUEST_RETRY;
            self.end_round();
            return;
        };

        self.any_absent |= any_absent;
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return;
        }

        self.end_round();
        // Filling again can complete the head, but not a snapshot. So the search narrows down which view
        // lacks the block.
        match (self.step, self.any_absent) {
            (Step::CheckingAll, false) => self.next_section(),
            (Step::CheckingAll, true) => self.step = Step::CheckingHead,
            (Step::CheckingHead, true) => self.fill_again(cx.now, self.chunk),
            (Step::CheckingHead, false) => self.check_older_view(cx, None),
            (Step::CheckingView(generation), false) => self.check_older_view(cx, Some(generation)),
            (Step::CheckingView(generation), true) => {
                self.step = Step::Blocked(cx.attached.views.index);
                self.resume_at = cx.now + BLOCKED_POLL;
                self.trouble = Some(JobBlocker::Snapshot { generation });
            }
            (step, _) => unreachable!("no checks are sent during {step:?}"),
        }
    }

    /// Moves on to the next older snapshot, in search of the newest one that still reads from the parent.
    fn check_older_view(&mut self, cx: &Context, than: Option<Generation>) {
        let is_older = |generation: &Generation| than.is_none_or(|than| *generation < than);
        match cx.attached.views.retained.iter().rfind(is_older) {
            Some(generation) => self.step = Step::CheckingView(generation),
            // That snapshot has been deleted since.
            None => {
                self.step = Step::CheckingAll;
                self.resume_at = cx.now + REQUEST_RETRY;
            }
        }
    }

    /// Has every required drive record the new link. That must precede the release of the parent, because a
    /// metad that is restored afterwards depends on the drives' records.
    fn record_relink(&mut self, cx: &mut Context, provisioner: &Provisioner) {
        let remaining: Vec<DriveIx> =
            cx.members.required_drives().filter(|drive| !self.recorded.contains(drive)).collect();
        if remaining.is_empty() {
            self.step = Step::Detaching;
            cx.dirty = true;
            return;
        }

        self.resume_at = cx.now + REQUEST_RETRY;
        for drive in remaining {
            let pending = cx.rpc.is_pending(drive, |purpose| matches!(purpose, Purpose::Relink(_)));
            if !pending && cx.peers.is_reachable(drive) {
                let info =
                    BranchInfo { relink: Some(cx.relink_to(self.onto)), ..provisioner.branch_info(cx) };
                cx.call_drive(drive, Purpose::Relink(self.round), Request::Create { info, chunks: vec![] });
            }
        }
    }

    /// Handles a drive's confirmation that it has recorded the new link.
    pub fn relink_recorded(&mut self, round: u64, drive: DriveIx) {
        if round == self.round {
            self.recorded.push(drive);
        }
    }

    /// Asks metad to change the link, once no read can need the old parents.
    ///
    /// A read that began before the last fill may find a block absent. If that response arrived after the
    /// link is gone, the guest would get zeroes. Later reads find only those blocks absent that read the same
    /// under the new link.
    fn request_detach(&mut self, cx: &mut Context, job: JobId, parents: Option<&Parents>) {
        if !has_reads_up_to(cx, self.filled_at) {
            self.old_reads_ended.get_or_insert(cx.now);
        }

        // The old reads may have left lookups in the parents behind, which must end too.
        let oldest_lookup =
            parents.and_then(|parents| parents.waiting_since(Waiter::Guest)).unwrap_or(Time::NEVER);
        let needs_old_parents = match self.old_reads_ended {
            Some(ended) => oldest_lookup <= ended,
            None => true,
        };
        if needs_old_parents {
            self.resume_at = cx.now + REQUEST_RETRY;
            return;
        }

        if !self.detaching {
            self.detaching = true;
            self.resume_at = cx.now + DETACH_RETRY;
            let request = MetaRequest::Flattened { branch: cx.branch, epoch: cx.epoch, job };
            cx.call_metad(MetaPurpose::DetachParent(job), request);
        }
    }

    pub(super) fn detach_request_ended(&mut self) {
        self.detaching = false;
    }
}

/// Whether a read or a block status request with this token, or an older one, is outstanding.
fn has_reads_up_to(cx: &Context, newest: Token) -> bool {
    let mut older = cx.rpc.calls().take_while(|(token, _)| *token <= newest);
    older.any(|(_, call)| matches!(call.purpose, Purpose::Fetch(..) | Purpose::Map(..)))
}

/// The size in bytes of the nearest parent's snapshot.
fn parent_size(cx: &Context) -> u64 {
    cx.attached.views.parents.first().map_or(0, |level| level.size)
}

/// The number of blocks of the chunk that lie within the parent. Blocks beyond its end are never read from
/// it.
fn inherited_blocks(cx: &Context, chunk: ChunkIndex) -> u32 {
    let bytes = parent_size(cx).min(cx.geometry.size).saturating_sub(cx.geometry.offset(chunk, 0));
    u32::try_from(bytes.min(cx.geometry.chunk_bytes()).div_ceil(BLOCK as u64))
        .expect("a chunk has at most 2^20 blocks")
}

/// The blocks that lie in both lists of ordered ranges.
fn intersect(mut left: &[BlockRange], mut right: &[BlockRange]) -> Vec<BlockRange> {
    let mut both = vec![];
    while let (Some(from_left), Some(from_right)) = (left.first(), right.first()) {
        let first = from_left.first.max(from_right.first);
        let end = from_left.end().min(from_right.end());
        if first < end {
            both.push(BlockRange::new(first, end - first));
        }

        // The range that ends first cannot overlap any later one.
        if from_left.end() == end {
            left = &left[1..];
        } else {
            right = &right[1..];
        }
    }
    both
}

/// The most extents that copying the `missing` blocks of a section allocates, given the parents' status.
/// Zeroes take an extent only if they cover it in part.
fn allocated_extents(section: BlockRange, inherited: &[Run], missing: &[BlockRange]) -> u64 {
    let mut extents = BTreeSet::new();
    for part in to_parts(section, inherited, None) {
        let skipped = missing.partition_point(|range| range.end() <= part.range.first);
        let ranges = intersect(&[part.range], &missing[skipped..]);
        let pieces = ranges.into_iter().flat_map(|range| split_at_multiples(range, BLOCKS_PER_EXTENT));
        let allocating =
            pieces.filter(|piece| part.state != BlockState::Zero || piece.count < BLOCKS_PER_EXTENT);
        extents.extend(allocating.map(BlockRange::extent));
    }
    extents.len() as u64
}

/// The writes that copy `inherited` blocks to the places where `own`, the clone's block status of `range`, is
/// absent. Any other block has been written by the guest, and must stay. Data is written extent by extent.
pub(crate) fn fill_writes(range: BlockRange, own: &[Run], inherited: &[Part]) -> Vec<(BlockRange, OpKind)> {
    let mut writes: Vec<(BlockRange, OpKind)> = vec![];
    for hole in ranges_in(&[BlockState::Absent], range, own) {
        for part in inherited {
            let first = part.range.first.max(hole.first);
            let end = part.range.end().min(hole.end());
            let overlaps = part.range.first < hole.end() && hole.first < part.range.end();
            if !overlaps {
                continue;
            }

            let overlap = BlockRange::new(first, end - first);
            match &part.payload {
                None => push_zeroes(&mut writes, overlap),
                Some(payload) => {
                    for piece in split_at_multiples(overlap, BLOCKS_PER_EXTENT) {
                        let skip = (piece.first - part.range.first) as usize;
                        writes.push((piece, OpKind::Write(payload.slice(skip, piece.count as usize))));
                    }
                }
            }
        }
    }
    writes
}

/// Appends a zero write, or extends the last write if that zeroes the preceding blocks.
fn push_zeroes(writes: &mut Vec<(BlockRange, OpKind)>, range: BlockRange) {
    match writes.last_mut() {
        Some((last, OpKind::Zero)) if last.end() == range.first => last.count += range.count,
        _ => writes.push((range, OpKind::Zero)),
    }
}
