//! Guest requests, the operations in progress, and the order in which they run and complete.
//!
//! [`Requests`] splits each request into *operations*, each within one chunk, and passes them through the
//! range lock, which makes overlapping ones wait for each other. The session takes the operations that may
//! start from [`Requests::next_ready`], and returns each result with [`Requests::end_op`]. A *ticket*
//! identifies a request to the guest. A *FUA* request completes only after its writes are flushed.
//!
//! If a session ends, the node submits its unfinished requests to the next one, each as a whole. Several of
//! the rules below keep such a repeated write from undoing a newer one.
//!
//! Invariants:
//!
//! - Every ticket is completed exactly once.
//! - An exclusive operation keeps its lock from its start until every required replica has acknowledged it.
//! - A write that cannot be acknowledged, because its chunk has fewer than `min_in_sync` replicas, is
//!   *parked* without a lock, so that reads continue. Later writes of the same bytes are parked behind it.
//! - A write is *deferred* while an earlier *long* write (over 1 MiB) of the same bytes is unfinished. The
//!   next session would repeat the whole long write, and so undo the newer one. Short writes keep their locks
//!   for the same reason.
//! - A read completes only after all writes that overlapped it when its data arrived. It could otherwise
//!   return a write that is never acknowledged, and a later read would return older data.
//! - A read completes only under the *leases* of all required replicas, with which their nodes promise not to
//!   accept a newer session. A session that is cut off could otherwise return data that its successor has
//!   overwritten (`docs/internals/consistency.md#reads-and-leases`).

use super::flush_pattern::FlushPattern;
use super::op::{Op, OpKind, OpResult, Output, Owner};
use super::range_lock::{Locker, RangeLock};
use super::split::{Piece, PieceKind, Splitter, blocks_of, to_usize};
use super::verify::Verification;
use super::write_class::{Class, Classifier};
use crate::context::{Context, Phase};
use crate::event::Leases;
use crate::index::{Arena, OpId, RequestId};
use crate::io::parts::{Part, to_read_pieces};
use crate::request::{Finding, GuestError, GuestOp, GuestReply, GuestRequest, ReadPiece};
use proto::bugs::Bug;
use proto::limits::{BLOCK, EXTENT};
use proto::message::Run;
use proto::{ChunkIndex, PageBuf, Payload, Ticket};
use std::collections::{BTreeSet, VecDeque};
use std::ops::{Index, IndexMut, Range};

/// A request of up to this many bytes is *short*: it locks all its blocks at once and keeps them until it
/// completes. Longer requests do not, because a discard may cover the whole volume.
const SHORT_REQUEST_MAX: u64 = 1 << 20;

/// A guest's request in progress, other than a flush.
#[derive(Clone, Debug)]
struct Request {
    ticket: Ticket,
    bytes: Range<u64>,
    splitter: Splitter,
    data: Option<WriteData>,
    fua: bool,
    /// The guest is expected to flush when this write has completed.
    precedes_flush: bool,
    class: Class,
    /// A discard is only a hint: blocks that a drive has no space to discard are left unchanged.
    is_discard: bool,
    /// Operations that have ended have passed their locks on to the request.
    holds_locks: bool,
    response: Response,
    ops_in_progress: u32,
    /// The operations that have been created, and have not been sent as writes.
    ops_unsent: u64,
    error: Option<GuestError>,
    /// The request's newest write and its chunks, which a FUA request must flush.
    last_seq: u64,
    chunks: Vec<ChunkIndex>,
}

#[derive(Clone, Debug)]
enum WriteData {
    /// The guest's payload, and the block of the volume at which it begins.
    Payload(Payload, u64),
    /// One extent of zeroes, shared by all operations of a request that writes zeroes as data.
    Zeroes(Payload),
    /// The blocks are marked lost. The request is split and gets its space like a write of data.
    Lost,
}

impl WriteData {
    /// Takes the data that a request writes to `bytes`, if any. Fails if the payload does not cover exactly
    /// their blocks, or if only a part of a block would be marked lost.
    fn of(op: GuestOp, bytes: Range<u64>) -> Result<Option<WriteData>, GuestError> {
        match op {
            GuestOp::Write { data, .. } => {
                let first_block = bytes.start / BLOCK as u64;
                if data.payload.blocks() as u64 != bytes.end.div_ceil(BLOCK as u64) - first_block {
                    return Err(GuestError::Invalid);
                }
                Ok(Some(WriteData::Payload(data.payload, first_block)))
            }
            GuestOp::WriteZeroes { no_hole: true, .. } => {
                Ok(Some(WriteData::Zeroes(PageBuf::zeroed(EXTENT / BLOCK).freeze())))
            }
            GuestOp::MarkLost { offset, len, .. } => {
                if !offset.is_multiple_of(BLOCK as u64) || !len.is_multiple_of(BLOCK as u64) {
                    return Err(GuestError::Invalid);
                }
                Ok(Some(WriteData::Lost))
            }
            _ => Ok(None),
        }
    }
}

/// The response under construction. Reads and maps have one entry per operation.
#[derive(Clone, Debug)]
enum Response {
    Written { skipped_some: bool },
    Read(Vec<Vec<ReadPiece>>),
    Map(Vec<Vec<Run>>),
    Verified { findings: Vec<Finding>, bytes: u64, repair: bool },
}

impl Request {
    /// Validates a request other than a flush.
    fn new(cx: &Context, GuestRequest { ticket, op }: GuestRequest) -> Result<Request, GuestError> {
        let written = Response::Written { skipped_some: false };
        let read = Response::Read(Vec::new());
        let map = Response::Map(vec![]);
        let (kind, offset, len, fua, response) = match op {
            GuestOp::Read { offset, len } => (PieceKind::Read, offset, len.into(), false, read),
            GuestOp::Write { offset, len, fua, .. } => (PieceKind::Write, offset, len.into(), fua, written),
            GuestOp::WriteZeroes { offset, len, fua, no_hole: true }
            | GuestOp::MarkLost { offset, len, fua } => (PieceKind::Write, offset, len, fua, written),
            GuestOp::Discard { offset, len, fua } | GuestOp::WriteZeroes { offset, len, fua, .. } => {
                (PieceKind::Zero, offset, len, fua, written)
            }
            GuestOp::Map { offset, len } => (PieceKind::Map, offset, len, false, map),
            GuestOp::Changes { offset, len, since } => (PieceKind::Changes(since), offset, len, false, map),
            GuestOp::Verify { offset, len, repair } => (
                PieceKind::Verify,
                offset,
                len,
                false,
                Response::Verified { findings: vec![], bytes: 0, repair },
            ),
            GuestOp::Flush => unreachable!("a flush has no operations"),
        };

        let end = match offset.checked_add(len) {
            Some(end) if len > 0 && end <= cx.geometry.size => end,
            _ => return Err(GuestError::Invalid),
        };
        // Only a maintenance session can lack keys, and it has no guest.
        if cx.keys.is_locked() && matches!(kind, PieceKind::Read | PieceKind::Write | PieceKind::Zero) {
            return Err(GuestError::Io);
        }

        let fua = fua || (op.writes() && cx.attached.settings.write_through);
        let is_discard = matches!(op, GuestOp::Discard { .. });
        let data = WriteData::of(op, offset..end)?;
        let splitter =
            if is_discard { Splitter::whole_blocks(offset, len) } else { Splitter::new(kind, offset, len) };
        Ok(Request {
            ticket,
            bytes: offset..end,
            splitter,
            data,
            fua,
            precedes_flush: false,
            class: Class::default(),
            is_discard,
            holds_locks: false,
            response,
            ops_in_progress: 0,
            ops_unsent: 0,
            error: None,
            last_seq: 0,
            chunks: Vec::new(),
        })
    }

    fn writes(&self) -> bool {
        matches!(self.response, Response::Written { .. })
    }

    fn is_short(&self) -> bool {
        self.bytes.end - self.bytes.start <= SHORT_REQUEST_MAX
    }

    /// Whether the request could run out of space after some of its operations have been sent.
    ///
    /// Only writes with a payload count. The others can be gigabytes long, and are expected to stop where the space ends.
    fn needs_trial(&self, cx: &Context) -> bool {
        let Range { start, end } = self.bytes;
        let spans_extents = start / EXTENT as u64 != (end - 1) / EXTENT as u64;
        if !spans_extents || !matches!(self.data, Some(WriteData::Payload(..))) {
            return false;
        }

        // A long write can exceed even a full refill.
        let has_ample_space = |byte| {
            let chunk = &cx.members[cx.geometry.locate(byte).0];
            chunk.replicas(chunk.required).all(|replica| cx.peers[replica.drive].has_ample_space)
        };
        !self.is_short() || !has_ample_space(start) || !has_ample_space(end - 1)
    }

    /// Whether the request keeps the lock of a write that is ending, because it still waits for other writes
    /// or a flush.
    ///
    /// Only a short request may do so. It has queued for all its locks at once, so it cannot deadlock.
    fn takes_over_locks(&self) -> bool {
        (self.fua || self.ops_in_progress > 1) && self.is_short()
    }

    /// Creates the next operation, unless the request has failed or enough operations are in progress.
    fn next_op(&mut self, cx: &Context, id: RequestId) -> Option<Op> {
        // No limit is below the number of operations of a short write, which must queue for all its locks at
        // once.
        let limit = match self.response {
            Response::Written { .. } if self.data.is_some() => 256,
            Response::Written { .. } | Response::Read(_) => 16,
            Response::Map(_) | Response::Verified { .. } => 4,
        };
        if self.ops_in_progress >= limit || self.error.is_some() {
            return None;
        }

        let piece = self.splitter.next(cx.geometry)?;
        self.ops_in_progress += 1;
        self.ops_unsent += 1;
        if self.fua && !self.chunks.contains(&piece.chunk) {
            self.chunks.push(piece.chunk);
        }

        let position = match &mut self.response {
            Response::Read(results) => push_empty(results),
            Response::Map(results) => push_empty(results),
            Response::Written { .. } | Response::Verified { .. } => 0,
        };
        let mut op = Op::new(Owner::Guest(id, position), piece, self.kind_of(piece));
        op.is_discard = self.is_discard;
        Some(op)
    }

    /// The operation for one piece of the request, with its slice of the data.
    fn kind_of(&self, piece: Piece) -> OpKind {
        let blocks = piece.range.count as usize;
        match (piece.kind, &self.data) {
            (PieceKind::Read, _) => OpKind::Read(Vec::new()),
            (PieceKind::Map | PieceKind::Changes(_), _) => OpKind::Map(vec![]),
            (PieceKind::Verify, _) => {
                let repair = matches!(self.response, Response::Verified { repair: true, .. });
                OpKind::Verify(Verification::new(repair))
            }
            (PieceKind::Zero, _) => OpKind::Zero,
            (PieceKind::ZeroEdge, _) => OpKind::Write(PageBuf::zeroed(1).freeze()),
            (PieceKind::Write, Some(WriteData::Zeroes(extent))) => OpKind::Write(extent.slice(0, blocks)),
            (PieceKind::Write, Some(WriteData::Payload(payload, first))) => {
                OpKind::Write(payload.slice(to_usize(piece.start / BLOCK as u64 - first), blocks))
            }
            (PieceKind::Write, Some(WriteData::Lost)) => OpKind::MarkLost,
            (PieceKind::Write, None) => unreachable!("a write has data"),
        }
    }

    /// Adds the result of the operation at `position` to the response.
    fn record(&mut self, position: usize, result: OpResult) {
        self.ops_in_progress -= 1;
        match (result, &mut self.response) {
            (Ok(Output::Written(seq)), _) => self.last_seq = self.last_seq.max(seq),
            (Ok(Output::Skipped), Response::Written { skipped_some }) => *skipped_some = true,
            (Ok(Output::Read(pieces)), Response::Read(results)) => results[position] = pieces,
            (Ok(Output::Map(runs)), Response::Map(results)) => results[position] = runs,
            (Ok(Output::Verified(compared)), Response::Verified { findings, bytes, .. }) => {
                findings.extend(compared.findings);
                *bytes = (*bytes).max(compared.empty_until - self.bytes.start);
            }
            (Ok(output), _) => unreachable!("{output:?} does not match the kind of its request"),
            (Err(error), _) => self.error = Some(error),
        }
    }
}

/// Appends an empty result and returns its position.
pub(crate) fn push_empty<T: Default>(results: &mut Vec<T>) -> usize {
    results.push(T::default());
    results.len() - 1
}

/// Joins the results of a request's operations. Most requests have only one, whose allocation is reused.
fn concat<T: Send>(results: Vec<Vec<T>>) -> Vec<T> {
    let mut results = results.into_iter();
    let mut all = results.next().unwrap_or_default();
    for result in results {
        all.extend(result);
    }
    all
}

/// A guest's flush, or a FUA request whose writes have been acknowledged.
#[derive(Clone, Debug)]
struct PendingFlush {
    ticket: Ticket,
    /// All writes up to this sequence number must be flushed.
    up_to: u64,
    /// The chunks whose drives must flush. `None` means all.
    chunks: Option<Vec<ChunkIndex>>,
    reply: GuestReply,
    /// The bytes that the request keeps locked against other writes.
    locked: Range<u64>,
}

/// The flush to request right behind a write, which saves a round trip.
pub(crate) enum EarlyFlush<'a> {
    NotNeeded,
    /// The write completes a FUA request to these chunks.
    Chunks(&'a [ChunkIndex]),
    /// The guest is expected to flush next.
    AllDrives,
}

/// An operation of a job has ended. The session passes this on to the job.
#[must_use]
pub(crate) struct JobOpEnded {
    pub chunk: ChunkIndex,
    pub error: Option<GuestError>,
}

/// All requests and operations of a session, with the queues in which they wait.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    /// Requests that arrived before the session began to serve.
    early: VecDeque<GuestRequest>,
    requests: Arena<RequestId, Request>,
    flushes: VecDeque<PendingFlush>,
    pattern: FlushPattern,
    classifier: Classifier,
    ops: Arena<OpId, Op>,
    lock: RangeLock,
    /// The writes in progress that are not short or began with a trial, with their bytes.
    long_writes: Vec<(Ticket, Range<u64>)>,
    /// Writes that overlap a long write or an earlier entry, in order of arrival. They have no operations
    /// yet.
    deferred: Vec<Request>,
    /// Whether a deferred write may have become free to start.
    recheck_deferred: bool,
    /// Requests that may create more operations.
    to_split: VecDeque<RequestId>,
    /// Writes that wait for more replicas, and writes behind those, in order of arrival.
    parked: Vec<OpId>,
    /// Operations that have their lock and can start.
    ready: VecDeque<OpId>,
    /// Operations that could not reach a replica, and restart after the next change.
    stalled: Vec<OpId>,
    /// Reads that need only the leases to complete.
    awaiting_lease: Vec<OpId>,
    /// A lease was missing at the last try to complete them.
    lease_missing: bool,
    /// A buffer that is reused to avoid an allocation per operation.
    scratch: Vec<OpId>,
}

impl Index<OpId> for Requests {
    type Output = Op;
    fn index(&self, id: OpId) -> &Op {
        &self.ops[id]
    }
}

impl IndexMut<OpId> for Requests {
    fn index_mut(&mut self, id: OpId) -> &mut Op {
        &mut self.ops[id]
    }
}

impl Requests {
    /// Whether a guest request other than a flush is in progress.
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty() || !self.deferred.is_empty()
    }

    pub fn has_flushes(&self) -> bool {
        !self.flushes.is_empty()
    }

    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty() || !self.to_split.is_empty() || self.recheck_deferred
    }

    pub fn is_lease_missing(&self) -> bool {
        self.lease_missing
    }

    /// Whether no request, flush or operation is in progress.
    pub fn is_idle(&self) -> bool {
        !self.has_requests() && !self.has_flushes() && self.ops.is_empty()
    }

    /// Whether nothing is in progress that a clean close must wait for.
    pub fn is_drained(&self) -> bool {
        !self.has_requests() && !self.has_flushes() && !self.ops.values().any(Op::delays_close)
    }

    /// Whether every ticket has been completed.
    pub fn all_completed(&self) -> bool {
        !self.has_requests() && !self.has_flushes() && self.early.is_empty()
    }

    pub fn contains(&self, id: OpId) -> bool {
        self.ops.contains(id)
    }

    /// Returns the class of a guest's write, or `None` for the write of a job.
    pub fn class_of(&self, id: OpId) -> Option<Class> {
        self.ops[id].request().map(|request| self.requests[request].class)
    }

    /// Takes a new guest request. `last_acknowledged` is the newest write that a flush must cover.
    pub fn accept(&mut self, cx: &mut Context, request: GuestRequest, last_acknowledged: u64) {
        let ticket = request.ticket;
        if cx.is_recovering() {
            self.early.push_back(request);
            return;
        }
        if cx.phase != Phase::Serving {
            cx.complete(ticket, Err(GuestError::SessionClosed));
            return;
        }

        if matches!(request.op, GuestOp::Flush) {
            let up_to = last_acknowledged;
            let reply = GuestReply::Done;
            self.flushes.push_back(PendingFlush { ticket, up_to, chunks: None, reply, locked: 0..0 });
            self.pattern.on_flush();
            self.classifier.on_flush();
            cx.flush_dirty = true;
            return;
        }

        // A write-through volume gives FUA to all writes, so only the guest's own flag tells them apart.
        let has_fua = matches!(request.op, GuestOp::Write { fua: true, .. });
        match Request::new(cx, request) {
            Err(error) => cx.complete(ticket, Err(error)),
            // A discard that covers no whole block has nothing to do.
            Ok(request) if request.splitter.is_done() => cx.complete(ticket, Ok(GuestReply::Done)),
            Ok(mut request) => {
                if request.writes() && !request.fua {
                    request.precedes_flush = self.pattern.on_write();
                }
                if request.writes() {
                    request.class = self.classifier.on_write(&request.bytes, has_fua);
                }
                self.start_or_defer(cx, request);
            }
        }
    }

    /// Creates the request's first operations, unless it must wait for a long write.
    fn start_or_defer(&mut self, cx: &mut Context, request: Request) {
        let needs_trial = request.needs_trial(cx);
        if request.writes() {
            let overlaps =
                |bytes: &Range<u64>| bytes.start < request.bytes.end && request.bytes.start < bytes.end;
            if self.long_writes.iter().any(|(_, bytes)| overlaps(bytes))
                || self.deferred.iter().any(|earlier| overlaps(&earlier.bytes))
            {
                self.deferred.push(request);
                return;
            }

            // A trial takes no locks, so later writes must be kept from overtaking it in the same way.
            if !request.is_short() || needs_trial {
                self.long_writes.push((request.ticket, request.bytes.clone()));
            }
        }

        let id = self.requests.insert(request);
        if needs_trial {
            self.begin_trial(cx, id);
        } else {
            self.split(cx, id);
        }
    }

    /// Creates the operations of a [trial](super::credits), one for each chunk.
    fn begin_trial(&mut self, cx: &Context, id: RequestId) {
        let request = &mut self.requests[id];
        let Range { start, end } = request.bytes;
        let mut splitter = Splitter::new(PieceKind::Map, start, end - start);
        while let Some(piece) = splitter.next(cx.geometry) {
            request.ops_in_progress += 1;
            self.ready.push_back(self.ops.insert(Op::new(Owner::Guest(id, 0), piece, OpKind::Trial)));
        }
    }

    /// Ends an operation of a trial. After the last one, the request starts or fails.
    fn end_trial(&mut self, cx: &mut Context, id: RequestId, result: OpResult) {
        let request = &mut self.requests[id];
        request.record(0, result);
        if request.ops_in_progress > 0 {
            return;
        }

        if request.error.is_some() {
            self.end_request(cx, id);
        } else {
            self.split(cx, id);
        }
    }

    /// Accepts the requests that arrived during recovery, once the session serves.
    pub fn accept_early(&mut self, cx: &mut Context, last_acknowledged: u64) {
        while cx.phase == Phase::Serving
            && let Some(request) = self.early.pop_front()
        {
            self.accept(cx, request, last_acknowledged);
        }
    }

    /// Cancels everything of these requests that has not started, because their client has disconnected. A
    /// parked write must not take effect after the next client has begun to read.
    pub fn cancel(&mut self, cx: &mut Context, tickets: &BTreeSet<Ticket>) {
        // These requests have no operations yet, so they can complete at once.
        let early = self.early.iter().map(|request| request.ticket);
        for ticket in early.chain(self.deferred.iter().map(|request| request.ticket)) {
            if tickets.contains(&ticket) {
                cx.complete(ticket, Err(GuestError::Cancelled));
            }
        }
        self.early.retain(|request| !tickets.contains(&request.ticket));
        self.deferred.retain(|request| !tickets.contains(&request.ticket));
        self.recheck_deferred = !self.deferred.is_empty();

        // Between events, every other request has an operation, whose end will complete the request.
        for request in self.requests.values_mut() {
            if tickets.contains(&request.ticket) && !request.splitter.is_done() {
                request.error.get_or_insert(GuestError::Cancelled);
            }
        }

        for op in self.ops.values_mut() {
            op.cancelled |= op.request().is_some_and(|id| tickets.contains(&self.requests[id].ticket));
        }
        for id in self.take_parked(|op| op.cancelled) {
            self.end_guest_op(cx, id, Err(GuestError::Cancelled));
        }
    }

    /// Submits as many operations of the request as may be in progress.
    fn split(&mut self, cx: &mut Context, id: RequestId) {
        while self.requests.contains(id)
            && let Some(op) = self.requests[id].next_op(cx, id)
        {
            let op = self.ops.insert(op);
            if let Err(error) = self.submit(cx, op) {
                self.end_guest_op(cx, op, Err(error));
            }
        }
    }

    /// Adds an operation for a repair or a job. It does not start until it is submitted.
    pub fn add(&mut self, owner: Owner, piece: Piece, kind: OpKind) -> OpId {
        self.ops.insert(Op::new(owner, piece, kind))
    }

    /// Queues an operation at the range lock, or parks it.
    ///
    /// # Errors
    ///
    /// Fails if the operation writes, too few replicas are in sync, and the volume is configured not to wait.
    /// A write also fails once the session is detaching. The caller must then end the operation.
    pub fn submit(&mut self, cx: &mut Context, id: OpId) -> Result<(), GuestError> {
        if self.ops[id].writes() && self.must_park(cx, id)? {
            self.parked.push(id);
            cx.dirty = true;
            return Ok(());
        }

        let op = &mut self.ops[id];
        let exclusive = op.needs_exclusive_lock();
        let skips_lock =
            if exclusive { Bug::NoRangeLock.fires() } else { Bug::ReadUnacknowledged.is_enabled() };
        if !skips_lock {
            op.lock.exclusive = exclusive;
            op.lock.waiting_extents = self.lock.lock(id, op.piece.chunk, op.piece.range, exclusive);
        }
        if op.lock.waiting_extents == 0 {
            self.ready.push_back(id);
        }
        Ok(())
    }

    /// Whether a write must wait for more replicas, or behind another write that does. Fails as
    /// [`submit`](Self::submit) does.
    fn must_park(&self, cx: &Context, id: OpId) -> Result<bool, GuestError> {
        // A close does not wait for a parked fill, whose write would then follow the final flush.
        if cx.phase >= Phase::Detaching {
            return Err(GuestError::Cancelled);
        }

        // All operations of a short request wait together, so that the request locks all its blocks or none.
        // Otherwise a newer write could complete over its first half, and the next session would repeat the
        // whole request.
        let op = &self.ops[id];
        let bytes = match op.request().map(|request| &self.requests[request]) {
            Some(request) if request.is_short() => request.bytes.clone(),
            _ => op.piece.bytes(),
        };
        let (first, _) = cx.geometry.locate(bytes.start);
        let (last, _) = cx.geometry.locate(bytes.end - 1);

        let mut chunks = (first.0..=last.0).map(ChunkIndex);
        if let Some(degraded) = chunks.find(|&chunk| !cx.meets_minimum(chunk, cx.members[chunk].counted())) {
            // While a change is undecided, the chunk may turn out to have enough replicas.
            let is_decided = cx.members[degraded].proposal.is_none();
            if is_decided && !cx.attached.settings.wait_when_degraded {
                return Err(GuestError::Io);
            }
            return Ok(true);
        }
        Ok(op.request().is_some() && self.overlaps_parked(&bytes))
    }

    /// Whether a guest's parked write overlaps these bytes. Such a write must not be overtaken: a previous
    /// session may have applied it and a guest may have read it, so it would take effect both before and
    /// after the newer write.
    fn overlaps_parked(&self, bytes: &Range<u64>) -> bool {
        let mut parked = self.parked.iter().map(|&id| &self.ops[id]).filter(|op| op.request().is_some());
        parked.any(|op| op.piece.start < bytes.end && bytes.start < op.piece.bytes().end)
    }

    /// Removes the matching parked operations. The caller must submit them again or end them.
    pub fn take_parked(&mut self, matches: impl Fn(&Op) -> bool) -> Vec<OpId> {
        self.parked.extract_if(.., |id| matches(&self.ops[*id])).collect()
    }

    /// Returns the next operation that can start.
    pub fn next_ready(&mut self, cx: &mut Context) -> Option<OpId> {
        while let Some(request) = self.to_split.pop_front() {
            self.split(cx, request);
        }
        if self.recheck_deferred {
            self.recheck_deferred = false;
            for request in std::mem::take(&mut self.deferred) {
                self.start_or_defer(cx, request);
            }
        }
        self.ready.pop_front()
    }

    /// Records that an operation's write was sent. Returns whether a flush should follow it at once.
    pub fn write_sent(&mut self, id: OpId) -> EarlyFlush<'_> {
        let Some(request) = self.ops[id].request() else { return EarlyFlush::NotNeeded };
        let request = &mut self.requests[request];
        request.ops_unsent -= 1;

        let is_last = request.ops_unsent == 0 && request.splitter.is_done();
        if is_last && request.fua {
            EarlyFlush::Chunks(&request.chunks)
        } else if is_last && request.precedes_flush {
            EarlyFlush::AllDrives
        } else {
            EarlyFlush::NotNeeded
        }
    }

    /// Sets an operation aside until [`restart_stalled`](Self::restart_stalled). It keeps its lock.
    pub fn stall(&mut self, id: OpId) {
        self.stalled.push(id);
    }

    pub fn stalled_chunks(&self) -> impl Iterator<Item = ChunkIndex> {
        self.stalled.iter().map(|&id| self.ops[id].piece.chunk)
    }

    pub fn restart_stalled(&mut self) {
        self.ready.extend(self.stalled.drain(..));
    }

    /// The result for a write that found no space before it was sent.
    pub fn no_space_result(&self, id: OpId) -> OpResult {
        if self.ops[id].is_discard { Ok(Output::Skipped) } else { Err(GuestError::NoSpace) }
    }

    /// Lets a zero write complete without being sent, once the leases prove that its block status was
    /// current. The blocks may owe that status to any write up to `last_acknowledged`.
    pub fn found_zero(&mut self, id: OpId, last_acknowledged: u64) {
        self.ops[id].kind = OpKind::AlreadyZero(last_acknowledged);
        self.awaiting_lease.push(id);
    }

    /// Stores the result of a read or map. It may include overlapping writes that are still in flight, so the
    /// operation completes only after those.
    pub fn read_arrived(&mut self, id: OpId, result: OpKind) {
        let op = &mut self.ops[id];
        self.lock.holders(op.piece.chunk, op.piece.range, &mut self.scratch);
        if Bug::ReadUnacknowledged.fires_if(|| !self.scratch.is_empty()) {
            self.scratch.clear();
        }

        op.kind = result;
        op.lock.blockers = self.scratch.len();
        if self.scratch.is_empty() {
            self.awaiting_lease.push(id);
        }
        for writer in self.scratch.drain(..) {
            self.ops[writer].lock.dependents.push(id);
        }
    }

    /// Completes the reads for which the leases of all required replicas are held.
    pub fn complete_reads(&mut self, cx: &mut Context, leases: &dyn Leases) {
        if self.awaiting_lease.is_empty() {
            return;
        }

        // The list is filtered in place, which avoids an allocation per read.
        let mut reads = std::mem::take(&mut self.awaiting_lease);
        reads.retain(|&id| {
            let has_left = self.complete_if_leased(cx, leases, id);
            !has_left
        });
        reads.append(&mut self.awaiting_lease);
        self.lease_missing = !reads.is_empty();
        self.awaiting_lease = reads;
    }

    /// Completes a read, a map or an unsent zero write. Returns false if it must keep waiting for a lease.
    fn complete_if_leased(&mut self, cx: &mut Context, leases: &dyn Leases, id: OpId) -> bool {
        let Op { piece, kind, .. } = &mut self.ops[id];
        let chunk = &cx.members[piece.chunk];
        let unleased = chunk.replicas(chunk.required).find(|replica| !cx.holds_lease(replica.drive, leases));
        if let Some(replica) = unleased
            && !Bug::NoLeaseCheck.fires()
        {
            cx.peers.begin_lease_wait(cx.now, replica.drive);
            return false;
        }

        let result = match kind {
            // The chunk has lost replicas meanwhile, so the write must now wait or fail like any other.
            OpKind::AlreadyZero(_) if cx.is_below_minimum(piece.chunk) => {
                *kind = OpKind::Zero;
                self.stall(id);
                return true;
            }
            OpKind::AlreadyZero(seq) => Ok(Output::Written(*seq)),
            OpKind::Map(runs) => Ok(Output::Map(std::mem::take(runs))),
            OpKind::Read(parts) if parts.iter().any(Part::is_bad) => Err(GuestError::Io),
            OpKind::Read(parts) => Ok(Output::Read(to_read_pieces(std::mem::take(parts), piece))),
            other => unreachable!("{other:?} is not a read"),
        };
        self.end_guest_op(cx, id, result);
        true
    }

    /// Completes the flushes for which `is_flushed(cx, up_to, chunks)` returns true.
    pub fn complete_flushes(
        &mut self,
        cx: &mut Context,
        mut is_flushed: impl FnMut(&Context, u64, Option<&[ChunkIndex]>) -> bool,
    ) {
        let mut flushes = std::mem::take(&mut self.flushes);
        flushes.retain(|flush| {
            // `min_in_sync` applies to a FUA request until it completes, and a replica may have been dropped.
            let chunks = || flush.chunks.iter().flatten().copied();
            let too_few = chunks().any(|chunk| cx.is_below_minimum(chunk));
            let undecided = || chunks().any(|chunk| cx.members[chunk].proposal.is_some());
            let blocked = too_few && (cx.attached.settings.wait_when_degraded || undecided());
            if blocked || !is_flushed(cx, flush.up_to, flush.chunks.as_deref()) {
                return true;
            }

            cx.complete(flush.ticket, if too_few { Err(GuestError::Io) } else { Ok(flush.reply.clone()) });
            self.unlock_request(cx, flush.ticket, flush.locked.clone());
            false
        });
        self.flushes = flushes;
    }

    fn end_guest_op(&mut self, cx: &mut Context, id: OpId, result: OpResult) {
        let job = self.end_op(cx, id, result);
        debug_assert!(job.is_none(), "a guest's operation does not belong to a job");
    }

    /// Ends an operation: releases its lock, unblocks its dependents and passes the result to its owner.
    pub fn end_op(&mut self, cx: &mut Context, id: OpId, result: OpResult) -> Option<JobOpEnded> {
        let op = self.ops.remove(id);
        if op.lock.exclusive {
            self.release_lock(id, &op);
        }

        for read in op.lock.dependents {
            self.ops[read].lock.blockers -= 1;
            if self.ops[read].lock.blockers == 0 {
                self.awaiting_lease.push(read);
            }
        }

        match op.owner {
            Owner::Guest(id, _) if matches!(op.kind, OpKind::Trial) => {
                self.end_trial(cx, id, result);
                None
            }
            Owner::Guest(id, position) => {
                let request = &mut self.requests[id];
                request.record(position, result);
                if request.error.is_none() && !request.splitter.is_done() {
                    self.to_split.push_back(id);
                } else if request.ops_in_progress == 0 {
                    self.end_request(cx, id);
                }
                None
            }
            Owner::Fill(fill) => self.fill_write_ended(cx, fill, result),
            Owner::Flatten | Owner::Shrink => Some(JobOpEnded { chunk: op.piece.chunk, error: result.err() }),
            Owner::Repair => None,
        }
    }

    /// Releases the exclusive lock of an operation that has ended, or passes it on to its request.
    fn release_lock(&mut self, id: OpId, op: &Op) {
        let Piece { chunk, range, .. } = op.piece;
        if op.writes()
            && let Some(request) = op.request()
            && self.requests[request].takes_over_locks()
            && !Bug::UnlockEarly.fires()
        {
            let request = &mut self.requests[request];
            request.holds_locks = true;
            self.lock.pass_on(id, request.ticket, (chunk, range), &mut self.scratch);
        } else {
            self.lock.unlock(Locker::Op(id), chunk, range, &mut self.scratch);
        }
        self.wake_granted();
    }

    /// Ends a fill operation after the last of its writes.
    fn fill_write_ended(&mut self, cx: &mut Context, id: OpId, result: OpResult) -> Option<JobOpEnded> {
        let Op { kind: OpKind::Fill { error, .. }, outstanding, .. } = &mut self.ops[id] else {
            unreachable!("the owner of a fill's write is a fill")
        };
        if *error != Some(GuestError::NoSpace) {
            *error = result.err().or(*error);
        }

        *outstanding -= 1;
        if *outstanding > 0 {
            return None;
        }

        let result = match *error {
            Some(error) => Err(error),
            None => Ok(Output::Written(0)),
        };
        self.end_op(cx, id, result)
    }

    /// Accounts for the grants that the range lock has left in `scratch`.
    fn wake_granted(&mut self) {
        for id in self.scratch.drain(..) {
            self.ops[id].lock.waiting_extents -= 1;
            if self.ops[id].lock.waiting_extents == 0 {
                self.ready.push_back(id);
            }
        }
    }

    /// Lets the writes start that have waited for a request: those behind its locks on `bytes`, and the
    /// deferred ones.
    fn unlock_request(&mut self, cx: &Context, ticket: Ticket, mut bytes: Range<u64>) {
        if let Some(index) = self.long_writes.iter().position(|(long, _)| *long == ticket) {
            self.long_writes.swap_remove(index);
            self.recheck_deferred = !self.deferred.is_empty();
        }

        while !bytes.is_empty() {
            let extent_end = (bytes.start + 1).next_multiple_of(EXTENT as u64);
            let (chunk, range) = blocks_of(cx.geometry, bytes.start..extent_end.min(bytes.end));
            self.lock.unlock(Locker::Request(ticket), chunk, range, &mut self.scratch);
            bytes.start = extent_end;
        }
        self.wake_granted();
    }

    /// Completes a request after its last operation. A FUA request first waits for its flush.
    fn end_request(&mut self, cx: &mut Context, id: RequestId) {
        let request = self.requests.remove(id);
        if request.writes() {
            self.classifier.on_completed(&request.bytes);
        }
        let ticket = request.ticket;
        let up_to = request.last_seq;
        let locked =
            if request.holds_locks { request.bytes.start..request.splitter.position() } else { 0..0 };
        let reply = match request.response {
            Response::Written { skipped_some: false } => GuestReply::Done,
            Response::Written { skipped_some: true } => GuestReply::PartlyDiscarded,
            Response::Read(results) => GuestReply::Read(concat(results)),
            Response::Map(results) => GuestReply::Map(results.concat()),
            Response::Verified { mut findings, bytes, .. } => {
                findings.sort_unstable();
                GuestReply::Verified { findings, bytes }
            }
        };

        // Zeroes that were found in place need a flush even if an earlier session wrote them.
        let needs_flush = up_to > 0 || matches!(reply, GuestReply::Done);
        if request.error.is_none() && request.fua && needs_flush {
            let chunks = Some(request.chunks);
            self.flushes.push_back(PendingFlush { ticket, up_to, chunks, reply, locked });
            cx.flush_dirty = true;
        } else {
            self.unlock_request(cx, ticket, locked);
            cx.complete(ticket, request.error.map_or(Ok(reply), Err));
        }
    }

    /// Fails every request and forgets every operation, when the session ends.
    pub fn fail_all(&mut self, cx: &mut Context) {
        let Requests { requests, flushes, early, deferred, lock, .. } = std::mem::take(self);
        self.lock = lock;
        self.lock.clear();

        let mut tickets: Vec<Ticket> =
            requests.values().chain(&deferred).map(|request| request.ticket).collect();
        tickets.extend(flushes.iter().map(|flush| flush.ticket));
        tickets.extend(early.iter().map(|request| request.ticket));
        tickets.sort_unstable();
        for ticket in tickets {
            cx.complete(ticket, Err(GuestError::SessionClosed));
        }
    }

    /// Summarizes the state for diagnostics.
    pub fn describe(&self) -> String {
        let requests = self.requests.values().count();
        let ops = self.ops.values().take(3).collect::<Vec<_>>();
        let early = self.early.len();
        let flushes = &self.flushes;
        format!("{requests} requests, {early} early, flushes {flushes:?}, first ops {ops:?}")
    }
}
