//! Starts each kind of operation, and routes intermediate results to its next stage.
//!
//! An *operation* is the part of a guest's request, a repair or a job that concerns one range of blocks in
//! one chunk. It starts here once the *range lock* has ordered it after overlapping writes.
//! [`Session::send_op_now`] is the last stop of a write before it goes to the replicas.
//!
//! A *map* queries the block status: data, zero, absent or bad. A *fetch* reads blocks. The *edges* of an
//! unaligned write are the blocks that it covers only in part. A *fill* copies a parent's blocks into a
//! clone. A *seal* pauses writes for a snapshot, and *leases* prove that no newer session has written.
//!
//! | operation | stages after the range lock |
//! | --- | --- |
//! | write, zero, mark as lost | get the edge blocks if unaligned, wait for the links, stage bulk data, wait for a seal or a comparison, reserve space, send |
//! | trial of a write | probe the drives whose stocks of credits do not cover it |
//! | zero that may take space | first map the range, and wait for the leases instead if it reads as zeroes |
//! | read | fetch, wait for overlapping writes and for the leases |
//! | map | query one replica, then the parents, then wait like a read |
//! | verify | compare all in-sync replicas |
//! | repair | fetch a good copy, send it to the affected replica |
//! | fill | query one replica, write the absent blocks (the parents were read before the lock) |

use super::Session;
use crate::clone::parents::Inherited;
use crate::context::Phase;
use crate::index::{DriveIx, OpId, SlotSet};
use crate::io::backlog::Lane;
use crate::io::credits::{ProbeOutcome, ProbeResponse};
use crate::io::op::{OpKind, OpResult, Output, Owner};
use crate::io::parts::{Edge, FetchKind, Part, covers};
use crate::io::reads::Fetch;
use crate::io::relay::Ended;
use crate::io::requests::EarlyFlush;
use crate::io::split::{Piece, PieceKind};
use crate::io::verify::{Hashes, Verdict};
use crate::io::window::{Contents, NewWrite};
use crate::io::zeroes;
use crate::jobs::JobInputs;
use crate::jobs::flatten::fill_writes;
use crate::recovery::repair::{Repair, RepairOutcome};
use crate::request::GuestError;
use crate::rpc::{Purpose, Token};
use proto::control::JobAssignment;
use proto::message::{BlockState, Request, Run, View};
use proto::{BlockRange, BranchViews, ChunkIndex, CommitIndex, NodeId, PageBuf, Ticket};
use std::collections::BTreeSet;

impl Session {
    /// Queues an operation at the range lock, or ends it if it may not be written.
    fn submit(&mut self, id: OpId) {
        if let Err(error) = self.requests.submit(&mut self.cx, id) {
            self.end_op(id, Err(error));
        }
    }

    /// Drops the parts of these requests that have not been sent.
    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.requests.cancel(&mut self.cx, tickets);
        let staging = self.relay.take(|id| self.requests[id].cancelled).into_iter().map(|(id, _)| id);
        for id in staging.chain(self.backlog.take_cancelled(&self.requests)) {
            self.end_op(id, Err(GuestError::Cancelled));
        }
        // Other writes may have waited only for the cancelled ones.
        self.resume_confirmed();
        self.unpark();
    }

    /// Submits the writes again that wait for more replicas, after the membership has changed or some were
    /// cancelled.
    pub(super) fn unpark(&mut self) {
        for id in self.requests.take_parked(|_| true) {
            self.submit(id);
        }
    }

    /// Ends an operation, and passes its result to the request or the job that it belongs to.
    pub(super) fn end_op(&mut self, id: OpId, result: OpResult) {
        if let Some(ended) = self.requests.end_op(&mut self.cx, id, result) {
            self.jobs.op_ended(&mut self.cx, ended);
        }
    }

    /// Starts an operation that has passed the range lock.
    pub(super) fn start_op(&mut self, id: OpId) {
        let op = &mut self.requests[id];
        let piece = op.piece;
        match op.kind {
            OpKind::Write(_) if piece.head() != 0 || piece.tail() != 0 => {
                for (edge, block) in op.begin_merge().into_iter().flatten() {
                    self.get_edge(id, edge, BlockRange::new(block, 1));
                }
            }
            OpKind::Zero if zeroes::checks_status(&self.cx, &self.window, op) => {
                let may_query = self.zero_scans.take(self.cx.now, piece.range);
                if may_query {
                    self.start_map(id, piece);
                } else {
                    self.requests.stall(id);
                }
            }
            OpKind::Write(_) | OpKind::Zero | OpKind::MarkLost | OpKind::Trial => self.send_op(id),
            OpKind::AlreadyZero(_) => unreachable!("the operation has already run"),
            OpKind::Read(_) => self.fetch(id, FetchKind::Guest, piece.range),
            OpKind::Map(_) | OpKind::Fill { .. } => self.start_map(id, piece),
            OpKind::Verify(ref mut verification) => {
                let is_started = verification.start(&mut self.cx, id, piece);
                if !is_started {
                    self.requests.stall(id);
                }
            }
            OpKind::Repair(repair) => self.fetch(id, repair.fetch_kind(), piece.range),
        }
    }

    /// Gets the old contents of a block that a write covers only in part.
    fn get_edge(&mut self, id: OpId, edge: Edge, block: BlockRange) {
        let op = &self.requests[id];
        // A shrink must see what the replicas have.
        let kept = if op.request().is_some() { self.partial_blocks.get(op.piece.chunk, block) } else { None };
        match kept {
            Some(kept) => self.merge_edge(id, edge, Some(kept)),
            None => self.fetch(id, FetchKind::Edge(edge), block),
        }
    }

    /// Adds the old contents of an edge block to a write, and sends the write once it has all of them.
    fn merge_edge(&mut self, id: OpId, edge: Edge, old: Option<Part>) {
        match self.requests[id].merge_edge(edge, old) {
            Some(Ok(())) => self.send_op(id),
            Some(Err(error)) => self.end_op(id, Err(error)),
            None => {}
        }
    }

    /// Sends a write once the links have room for it. Zeroes and marks have no payload, and do not wait.
    pub(super) fn send_op(&mut self, id: OpId) {
        match self.requests[id].kind {
            OpKind::Write(_) => self.backlog.push(&self.requests, id),
            OpKind::Trial => self.try_space(id),
            _ => self.send_op_now(id),
        }
    }

    /// Whether the next write of the backlog must be staged before it is sent.
    pub(super) fn stages_next_write(&self) -> bool {
        let Some((lane, id)) = self.backlog.first() else { return false };
        let is_bulk = match lane {
            Lane::Guest(class) => !class.is_urgent(),
            Lane::Job => true,
            Lane::Staged => false,
        };
        is_bulk && self.relay.applies(&self.cx, self.requests[id].piece.chunk, self.backlog.bytes(lane))
    }

    /// Stages or sends the next write of the backlog, for which the links have room.
    pub(super) fn send_next_write(&mut self) {
        let is_staged = self.stages_next_write();
        let Some(id) = self.backlog.pop() else { return };
        let op = &self.requests[id];
        if is_staged && let OpKind::Write(payload) = &op.kind {
            let payload = self.cx.keys.encrypt(self.cx.branch, op.piece.start, payload);
            self.relay.stage(&mut self.cx, id, op.piece.chunk, payload);
        } else {
            self.send_op_now(id);
        }
    }

    /// Handles a node's reply to staged data.
    pub(super) fn stage_replied(&mut self, node: NodeId, token: Token, is_held: bool) {
        if is_held {
            self.relay.confirm(&self.cx, node, token);
            self.resume_confirmed();
        } else if self.relay.awaits(token) {
            self.give_up_staging();
        }
    }

    /// Lets the writes go on that wait for confirmations. The replicas that have not confirmed get the data directly.
    pub(super) fn give_up_staging(&mut self) {
        for ended in self.relay.give_up(self.cx.now) {
            self.resume_staged(ended);
        }
    }

    fn resume_confirmed(&mut self) {
        while let Some(ended) = self.relay.take_confirmed(&self.cx) {
            self.resume_staged(ended);
        }
    }

    fn resume_staged(&mut self, (id, staged): Ended) {
        self.requests[id].staged = Some(staged);
        self.send_op(id);
    }

    /// Ends an operation of a trial if its blocks fit. If it must wait, the operation comes through `send_op` again.
    fn try_space(&mut self, id: OpId) {
        let op = &mut self.requests[id];
        let chunk = op.piece.chunk;

        // A write to a chunk with too few replicas is parked or fails, which a trial must not delay.
        let is_degraded = !self.cx.meets_minimum(chunk, self.cx.members[chunk].counted());
        if op.cancelled || is_degraded || self.credits.reserve(&mut self.cx, id, op).is_some() {
            self.end_op(id, Ok(Output::Written(0)));
        }
    }

    /// Sends a write, unless it must wait for a seal, a comparison or space. It then comes through `send_op`
    /// again.
    pub(super) fn send_op_now(&mut self, id: OpId) {
        let op = &mut self.requests[id];
        // Nothing more may be zeroed once the user has cancelled the shrink.
        if op.owner == Owner::Shrink && self.jobs.is_cancelling() {
            self.end_op(id, Err(GuestError::Cancelled));
            return;
        }

        // Pauses are checked only here, because one may have begun while the write was in the backlog.
        if self.seal.pauses_writes() {
            self.seal.pause(id);
            return;
        }
        // The write would give an extent with outdated blocks the newest version.
        if self.comparer.pauses_writes(&self.cx, &self.window, op.piece.chunk) {
            self.comparer.pause(&mut self.cx, op.piece.chunk, id);
            return;
        }

        // A full drive must fail the write now, before any replica has applied it.
        let Some(credited) = self.credits.reserve(&mut self.cx, id, op) else { return };

        let Piece { chunk, range, .. } = op.piece;
        let contents = match &op.kind {
            OpKind::Write(_) if let Some(staged) = op.staged.take() => Contents::Staged(staged),
            OpKind::Write(payload) => {
                Contents::Data(self.cx.keys.encrypt(self.cx.branch, op.piece.start, payload))
            }
            OpKind::MarkLost => Contents::Lost,
            _ => Contents::Zeroes,
        };

        // The caches change now, because even a write that fails may reach a replica.
        if let Some(parents) = &mut self.parents {
            parents.wrote(chunk, range);
        }
        self.partial_blocks.forget(chunk, range);

        // The generation is chosen only now, so that a write that waited for a seal stays out of its
        // snapshot.
        let write = NewWrite { chunk, range, generation: self.cx.generation, contents };
        self.comparer.write_sent(chunk);
        self.surveyor.write_sent(chunk, !write.is_zero());
        self.window.send(&mut self.cx, Some(id), write, credited);

        match self.requests.write_sent(id) {
            EarlyFlush::NotNeeded => {}
            EarlyFlush::Chunks(chunks) => {
                self.flusher.request_early(&mut self.cx, &self.window, Some(chunks))
            }
            EarlyFlush::AllDrives => self.flusher.request_early(&mut self.cx, &self.window, None),
        }
    }

    /// Handles a drive's response to the question whether it has space for a write.
    pub(super) fn probe_responded(&mut self, id: OpId, drive: DriveIx, response: ProbeResponse) {
        match self.credits.probe_response(&mut self.cx, id, &mut self.requests[id], drive, response) {
            ProbeOutcome::Waiting => {}
            ProbeOutcome::Cleared => self.send_op(id),
            ProbeOutcome::NoSpace => self.end_op(id, self.requests.no_space_result(id)),
        }
    }

    pub(super) fn retry_credit_waiters(&mut self) {
        for id in self.credits.take_waiting(self.cx.now) {
            self.send_op(id);
        }
    }

    /// Retries everything that found no replica or no credits.
    pub(super) fn retry_stalled(&mut self) {
        // Stalling again is no change, and must not cause another round.
        let dirty = self.cx.dirty;
        for segment in self.reads.take_stalled() {
            let fetch = self.reads.retry(&mut self.cx, segment);
            self.deliver(fetch);
        }
        self.requests.restart_stalled();
        self.retry_credit_waiters();
        self.cx.dirty = dirty;
    }

    fn fetch(&mut self, id: OpId, kind: FetchKind, range: BlockRange) {
        let blocks = (self.requests[id].piece.chunk, range);
        let fetch = self.reads.start(&mut self.cx, &self.window, self.parents.as_mut(), id, kind, blocks);
        self.deliver(fetch);
    }

    /// Passes a fetch that has ended to its operation.
    pub(super) fn deliver(&mut self, fetch: Option<Fetch>) {
        let Some(Fetch { op: id, kind, mut parts, .. }) = fetch else { return };
        match kind {
            FetchKind::Guest => self.requests.read_arrived(id, OpKind::Read(parts)),
            FetchKind::Edge(edge) if self.requests[id].owner == Owner::Shrink => {
                self.shrink_tail_read(id, edge, parts)
            }
            FetchKind::Edge(edge) => self.merge_edge(id, edge, parts.pop()),
            FetchKind::Repair(..) => {
                let is_sent = self.repair_of(id).send(&mut self.cx, id, parts.pop());
                if !is_sent {
                    self.repair_ended(id, RepairOutcome::Failed);
                }
            }
            FetchKind::Fill => self.fill_read(id, parts),
        }
    }

    /// Lets a shrink look at the block that contains the new end, and zeroes its tail only if the shrink says
    /// so.
    fn shrink_tail_read(&mut self, id: OpId, edge: Edge, mut parts: Vec<Part>) {
        let must_zero = match self.jobs.shrink() {
            Some(shrink) => shrink.tail_read(&parts[0]),
            None => false,
        };
        if must_zero {
            self.merge_edge(id, edge, parts.pop());
        } else {
            self.end_op(id, Ok(Output::Written(0)));
        }
    }

    /// Queues a fill operation at the range lock, now that it has the parents' blocks.
    fn fill_read(&mut self, id: OpId, inherited: Vec<Part>) {
        // A close does not wait for a fill that has no lock yet.
        if self.cx.phase != Phase::Serving {
            self.end_op(id, Err(GuestError::SessionClosed));
            return;
        }

        // A bad block has no payload, so it would be written as zeroes.
        if inherited.iter().any(Part::is_bad) {
            let flatten = self.jobs.flatten().expect("a job outlives its operations");
            flatten.found_bad_block(self.requests[id].piece.start);
            self.end_op(id, Err(GuestError::Io));
            return;
        }

        self.requests[id].kind = OpKind::Fill { inherited, error: None };
        self.submit(id);
    }

    /// Queries one in-sync replica. It has every acknowledged write, and writes in flight are waited for
    /// afterwards.
    fn start_map(&mut self, id: OpId, Piece { kind, chunk, range, .. }: Piece) {
        let Some(slot) = self.cx.choose_readable(chunk, SlotSet::EMPTY) else {
            self.requests.stall(id);
            return;
        };
        let request = match kind {
            PieceKind::Changes(after) => Request::Changes { view: View::Head, after, range },
            _ => Request::Map { view: View::Head, range },
        };
        self.cx.call_replica(chunk, slot, Purpose::Map(id, chunk), request);
    }

    /// Continues a fill, a zero write or a guest's query with the branch's own block status.
    pub(super) fn map_received(&mut self, id: OpId, runs: Vec<Run>) {
        let op = &mut self.requests[id];
        let piece = op.piece;
        if !covers(&runs, piece.range) {
            self.requests.stall(id);
            return;
        }

        if let OpKind::Fill { inherited, .. } = &mut op.kind {
            let writes = fill_writes(piece.range, &runs, &std::mem::take(inherited));
            self.start_fill_writes(id, piece.chunk, writes);
            return;
        }

        let is_zero = matches!(op.kind, OpKind::Zero);
        if is_zero && zeroes::frees_space(piece.range, &runs) {
            self.send_op(id);
            return;
        }

        // A clone reads its absent blocks from its parents. In a map of changes, however, an absent block is
        // an unchanged one, so the parents do not matter.
        let needs_parents = (is_zero || piece.kind == PieceKind::Map)
            && runs.iter().any(|run| run.state == BlockState::Absent);
        let result = match &mut self.parents {
            Some(parents) if needs_parents => parents.complete_map(&self.cx, id, piece, &runs),
            _ => Some(Inherited::Map(id, runs)),
        };
        if let Some(result) = result {
            self.deliver_inherited(result);
        }
    }

    /// Passes on a result that includes whatever a clone's parents contribute.
    fn deliver_inherited(&mut self, result: Inherited) {
        match result {
            Inherited::Map(id, runs) => match self.requests[id].kind {
                OpKind::Zero if zeroes::has_data(&runs) => self.send_op(id),
                OpKind::Zero => self.requests.found_zero(id, self.window.last_done()),
                _ => self.requests.read_arrived(id, OpKind::Map(runs)),
            },
            Inherited::Scan(tag, runs) => {
                self.cx.dirty = true;
                if let Some(flatten) = self.jobs.flatten() {
                    flatten.parents_scanned(self.cx.now, tag, runs);
                }
            }
            Inherited::ViewUnknown => self.seal.refresh_views(&mut self.cx),
            Inherited::Blocks(fetch, parts) => {
                let fetch = self.reads.inherited(&mut self.cx, fetch, parts);
                self.deliver(fetch);
            }
        }
    }

    /// Runs the lookups in a clone's parents, and delivers their results.
    pub(super) fn advance_parents(&mut self) {
        let Some(parents) = &mut self.parents else { return };
        if parents.is_obsolete(&self.cx) {
            self.parents = None;
            return;
        }

        parents.advance(&self.cx);
        while let Some(result) = self.parents.as_mut().and_then(|parents| parents.poll(&mut self.cx)) {
            self.deliver_inherited(result);
        }
    }

    /// Handles metad's list of the branch's snapshots and parents.
    pub(super) fn views_received(&mut self, views: BranchViews) {
        let relinked =
            views.index > self.cx.attached.views.index && views.parents != self.cx.attached.views.parents;
        self.seal.views_received(&mut self.cx, views);
        if relinked && let Some(parents) = &mut self.parents {
            parents.relink(&self.cx);
        }
    }

    /// Handles one replica's response to a verification. `None` means that it will not arrive.
    pub(super) fn hashes_received(&mut self, id: OpId, hashes: Option<Hashes>) {
        let op = &mut self.requests[id];
        let piece = op.piece;
        let OpKind::Verify(verification) = &mut op.kind else {
            unreachable!("only a verify requests hashes")
        };
        match verification.add(&mut self.cx, piece, hashes) {
            Verdict::Waiting => {}
            Verdict::Retry => {
                self.requests.stall(id);
                self.cx.dirty = true;
            }
            Verdict::Repairing => {
                self.requests.stall(id);
                self.abort_attempt(piece.chunk);
            }
            Verdict::Done(compared) => self.end_op(id, Ok(Output::Verified(compared))),
        }
    }

    pub(super) fn start_repairs(&mut self) {
        while let Some(repair) = self.repairs.start_next(&self.cx) {
            let (chunk, range) = repair.blocks();
            let piece = Piece::of_blocks(self.cx.geometry, PieceKind::Write, chunk, range);
            let id = self.requests.add(Owner::Repair, piece, OpKind::Repair(repair));
            self.submit(id);
        }
    }

    fn repair_of(&self, id: OpId) -> Repair {
        let OpKind::Repair(repair) = self.requests[id].kind else { unreachable!("not a repair") };
        repair
    }

    pub(super) fn repair_ended(&mut self, id: OpId, outcome: RepairOutcome) {
        let repair = self.repair_of(id);
        self.repairs.ended(&mut self.cx, repair, outcome);
        self.end_op(id, Ok(Output::Written(0)));
        self.start_repairs();
    }

    /// Applies metad's order to run `job`, or no job, as of the log index `index`.
    pub(super) fn update_job(&mut self, index: CommitIndex, job: Option<JobAssignment>) {
        let is_clone = self.parents.is_some();
        let cancels_ops = self.jobs.update(&mut self.cx, index, job, is_clone);
        if cancels_ops {
            // The zeroes of a cancelled shrink must not be sent once more replicas are available.
            for id in self.requests.take_parked(|op| op.owner == Owner::Shrink) {
                self.end_op(id, Err(GuestError::Cancelled));
            }
        }
    }

    /// Advances the job, and starts the fill operations that a flatten asks for.
    pub(super) fn advance_job(&mut self) {
        loop {
            let inputs = JobInputs {
                window: &self.window,
                flusher: &self.flusher,
                seal: &mut self.seal,
                parents: self.parents.as_mut(),
                guests_active: self.requests.has_requests() || self.requests.has_flushes(),
                provisioner: &self.provisioner,
            };
            let Some(piece) = self.jobs.advance(&mut self.cx, inputs) else { return };
            let id =
                self.requests.add(Owner::Flatten, piece, OpKind::Fill { inherited: Vec::new(), error: None });
            self.fetch(id, FetchKind::Fill, piece.range);
        }
    }

    /// Sends the writes of a fill operation. They bypass the range lock, because the fill holds it for them.
    fn start_fill_writes(&mut self, fill: OpId, chunk: ChunkIndex, writes: Vec<(BlockRange, OpKind)>) {
        if writes.is_empty() {
            self.end_op(fill, Ok(Output::Written(0)));
            return;
        }

        self.requests[fill].outstanding = writes.len();
        for (range, kind) in writes {
            let piece_kind = if matches!(kind, OpKind::Zero) { PieceKind::Zero } else { PieceKind::Write };
            let piece = Piece::of_blocks(self.cx.geometry, piece_kind, chunk, range);
            let id = self.requests.add(Owner::Fill(fill), piece, kind);
            self.send_op(id);
        }
    }

    /// Zeroes the data that a shrink's scan has found. `None` means that the scan's response will not arrive.
    pub(super) fn shrink_scanned(&mut self, chunk: ChunkIndex, range: BlockRange, runs: Option<&[Run]>) {
        let Some(shrink) = self.jobs.shrink() else { return };
        for piece in shrink.scanned(&self.cx, (chunk, range), runs) {
            let kind = match piece.kind {
                PieceKind::ZeroEdge => OpKind::Write(PageBuf::zeroed(1).freeze()),
                _ => OpKind::Zero,
            };
            let id = self.requests.add(Owner::Shrink, piece, kind);
            self.submit(id);
        }
    }
}
