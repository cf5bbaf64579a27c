//! Replicates writes: sends each to all replicas of its chunk, and collects their acknowledgements
//! (`docs/internals/consistency.md#writes`). Start with [`WriteWindow::send`] and [`WriteWindow::settle`].
//!
//! A write gets the next *sequence number* at the moment it is sent. Together with the session's *epoch*,
//! that is its *version*. It goes at once to the chunk's `fanout` set: the *required* replicas, which include
//! all in-sync ones, and the *target* of a resync. Overlapping writes never get here together, so the
//! replicas may apply them in any order.
//!
//! A write is *done* when all required replicas, on at least `min_in_sync` nodes, have acknowledged it. The
//! guest then gets its completion. The write stays *live*, with its payload, until every replica it was sent
//! to has acknowledged it, and is sent again under the same version after a reconnect.
//!
//! The *committed watermark* is the version up to which all writes are done. The drives store it, and the
//! next session *reconciles* the writes above it by writing them again, also through this window. A replica
//! is *in doubt* if its drive may have lost unflushed writes, and *deficient* if it is known to lack data.
//!
//! Invariants: sequence numbers have no gaps. Every write up to `committed` is done. Neither `committed` nor
//! `last_done` exceeds `last_seq`.

use super::relay::Staged;
use crate::context::{Context, Phase};
use crate::index::{DriveIx, OpId, Slot, SlotSet, Table};
use crate::membership::chunk::Replica;
use crate::rpc::Token;
use crate::rules::membership::receives_writes;
use proto::bugs::Bug;
use proto::limits::{BLOCKS_PER_EXTENT, EXTENT};
use proto::message::Request;
use proto::record::Checksum;
use proto::{
    BlockRange, ChunkIndex, Epoch, Generation, Incarnation, KeyId, Payload, Record, RecordKind, Span, Time,
    Version, Watermarks,
};
use std::collections::VecDeque;

/// The delay before a write that a drive had no space for is sent there again.
const NO_SPACE_RETRY: Span = Span::millis(200);

/// The new contents of a write's blocks.
#[derive(Clone, Debug)]
pub(crate) enum Contents {
    Data(Payload),
    /// Data that some of the replicas' nodes hold already.
    Staged(Box<Staged>),
    Zeroes,
    /// The blocks are marked lost, and read as bad.
    Lost,
}

impl Contents {
    pub fn into_payload(self) -> Option<Payload> {
        match self {
            Contents::Data(payload) => Some(payload),
            Contents::Staged(staged) => Some(staged.payload),
            Contents::Zeroes | Contents::Lost => None,
        }
    }
}

/// The contents and destination of a write.
pub(crate) struct NewWrite {
    pub chunk: ChunkIndex,
    pub range: BlockRange,
    pub generation: Generation,
    pub contents: Contents,
}

impl NewWrite {
    pub fn is_zero(&self) -> bool {
        matches!(self.contents, Contents::Zeroes)
    }

    /// Builds the write's record, including the checksums of its payload.
    pub fn record(&self, cx: &Context, version: Version, incarnation: Incarnation) -> Record {
        let (kind, checksums) = match &self.contents {
            Contents::Data(payload) => (RecordKind::Write, Record::checksums_of(cx.cluster, payload)),
            Contents::Staged(staged) => (RecordKind::Write, staged.checksums),
            Contents::Zeroes => (RecordKind::Zero, [Checksum::default(); BLOCKS_PER_EXTENT as usize]),
            Contents::Lost => (RecordKind::Lost, [Checksum::default(); BLOCKS_PER_EXTENT as usize]),
        };
        let NewWrite { chunk, range, generation, .. } = *self;
        let branch = cx.branch;
        let key = KeyId(0);
        Record { kind, branch, chunk, range, version, generation, incarnation, key, checksums }
    }
}

/// A write that has been sent.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// The write is not done, or a replica that it was sent to has yet to acknowledge it.
    pub live: bool,
    /// Enough replicas have acknowledged the write, or it has failed.
    pub done: bool,
    /// The operation that waits for the write. Reconciliation writes and failed writes have none.
    op: Option<OpId>,
    /// The replicas that the write is meant for, including those that are unreachable at present.
    pub sent: SlotSet,
    pub acked: SlotSet,
    /// The replicas that were sent a credit with the write.
    pub credited: SlotSet,
    /// The replicas that refused the write for lack of space.
    pub refused: SlotSet,
    /// The refusing replicas that were sent the write again and have not responded. They may have it by now.
    retried: SlotSet,
    pub sent_at: Time,
    /// When the data left, which is earlier if it was staged.
    data_sent_at: Time,
    pub record: Record,
    payload: Option<Payload>,
}

impl Write {
    pub fn chunk(&self) -> ChunkIndex {
        self.record.chunk
    }

    /// The length of the payload, while the write is live.
    fn bytes(&self) -> usize {
        self.payload.as_ref().map_or(0, Payload::len)
    }

    pub fn is_zero(&self) -> bool {
        self.record.kind == RecordKind::Zero
    }

    /// The slot of the drive's replica, if the write still waits for an acknowledgement from it.
    pub fn unacknowledged_on(&self, cx: &Context, drive: DriveIx) -> Option<Slot> {
        let slot = cx.members[self.chunk()].slot_of(drive)?;
        (self.live && (self.sent - self.acked).contains(slot)).then_some(slot)
    }

    /// Whether some replicas have applied the write and others have no space for it.
    fn waits_for_space(&self) -> bool {
        self.live && !self.done && !self.acked.is_empty() && !self.refused.is_empty()
    }

    /// Sends the write to one replica, preceded by the chunk's configuration if the replica lacks it.
    fn transmit(&self, cx: &mut Context, slot: Slot) {
        self.transmit_with(cx, slot, None);
    }

    /// Like [`Write::transmit`], but leaves out the data if the replica's node holds it under the token `staged`.
    fn transmit_with(&self, cx: &mut Context, slot: Slot, staged: Option<Token>) {
        let replica = &cx.members[self.chunk()][slot];

        // A skipped replica stays in `sent`, so the write still waits for it.
        if !cx.peers.is_reachable(replica.drive) || must_not_be_written(cx, self.chunk(), replica) {
            return;
        }

        // The replicas share one record. But each has its own incarnation, which tells it from an earlier
        // replica of the chunk on the same drive.
        let record = Record { incarnation: replica.location.incarnation, ..self.record.clone() };
        cx.send_configuration(self.chunk(), slot);
        let has_credit = self.credited.contains(slot);
        if let Some(token) = staged {
            cx.send_scoped(self.chunk(), slot, token, Request::StagedWrite { record, has_credit });
            return;
        }
        let payload = self.payload.clone().unwrap_or_else(Payload::empty);
        cx.send_to_replica(self.chunk(), slot, Request::Write { record, payload, has_credit });
    }
}

/// The outcome of [`WriteWindow::settle`].
pub(crate) enum Settled {
    /// The write has already left the window.
    Gone,
    Unchanged,
    /// The write became done or stopped being live. The operation, if any, has succeeded.
    Progressed(Option<OpId>),
    /// All required replicas have the write, but they are too few and the volume is configured not to wait.
    TooFewReplicas(ChunkIndex),
}

/// The outcome of [`WriteWindow::resolve_refusals`].
pub(crate) enum Refused {
    /// The write waits for more responses, for space, or for the full replicas to be dropped.
    Waiting,
    /// No required replica applied the write. The operation, if any, has failed.
    Everywhere(ChunkIndex, Option<OpId>),
    /// Reconciliation cannot continue without the full replicas, and recovery must restart.
    DuringRecovery,
}

/// The writes that a session has sent and may still need.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteWindow {
    epoch: Epoch,
    /// The writes from the oldest live one to `last_seq`, in order.
    writes: VecDeque<Write>,
    last_seq: u64,
    committed: u64,
    /// No session has sent a write in a later generation than this.
    newest_written: Generation,
    /// The newest write that is done. Older ones may still be in flight.
    last_done: u64,
    /// The total payload of the writes that are not done.
    unfinished_bytes: usize,
    /// The bytes and the shortest latency of the whole extents that became done since they were last taken.
    finished_extents: Option<(usize, Span)>,
    live_per_chunk: Table<ChunkIndex, u32>,
    last_sent: Table<DriveIx, u64>,
    /// A write may be waiting for space on full drives.
    waits_for_space: bool,
}

impl WriteWindow {
    /// `head` is the branch's head generation at the time of the attach.
    pub fn new(epoch: Epoch, head: Generation) -> WriteWindow {
        // Earlier sessions may have written any generation up to the head.
        let newest_written = if Bug::IdleForgetsPredecessor.fires() { Generation(0) } else { head };
        WriteWindow { epoch, newest_written, ..WriteWindow::default() }
    }

    /// Whether any session may have sent a write or a discard in a later generation, whatever its outcome
    /// was.
    pub fn may_have_changed_since(&self, sealed: Generation) -> bool {
        self.newest_written > sealed
    }

    pub fn version(&self, seq: u64) -> Version {
        Version::new(self.epoch, seq)
    }

    pub fn last_seq(&self) -> u64 {
        self.last_seq
    }

    pub fn last_done(&self) -> u64 {
        self.last_done
    }

    /// The newest write that was sent to the drive.
    pub fn last_sent_to(&self, drive: DriveIx) -> u64 {
        self.last_sent[drive]
    }

    pub fn len(&self) -> usize {
        self.writes.len()
    }

    pub fn unfinished_bytes(&self) -> usize {
        self.unfinished_bytes
    }

    pub fn take_finished_extents(&mut self) -> Option<(usize, Span)> {
        self.finished_extents.take()
    }

    pub fn is_drained(&self) -> bool {
        self.writes.iter().all(|write| write.done)
    }

    /// Whether all writes of this generation and older ones are done.
    pub fn is_drained_up_to(&self, generation: Generation) -> bool {
        self.writes.iter().all(|write| write.done || write.record.generation > generation)
    }

    pub fn waits_for_space(&self) -> bool {
        self.waits_for_space
    }

    /// Whether a chunk has writes in flight but fewer than `min_in_sync` replicas.
    pub fn waits_for_replicas(&self, cx: &Context) -> bool {
        let degraded = cx.members.degraded();
        let waits = |chunk: ChunkIndex| cx.is_below_minimum(chunk) && degraded.contains(&chunk);
        !degraded.is_empty() && self.iter().any(|(_, write)| write.live && waits(write.chunk()))
    }

    pub fn has_live(&self, chunk: ChunkIndex) -> bool {
        self.live_per_chunk[chunk] > 0
    }

    fn first_seq(&self) -> u64 {
        self.last_seq + 1 - self.writes.len() as u64
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &Write)> {
        (self.first_seq()..).zip(&self.writes)
    }

    /// The live writes of a chunk.
    pub fn live(&self, chunk: ChunkIndex) -> impl Iterator<Item = (u64, &Write)> {
        // The count saves the scan for a chunk without any.
        let to_scan = if self.has_live(chunk) { self.writes.len() } else { 0 };
        self.iter().take(to_scan).filter(move |(_, write)| write.live && write.chunk() == chunk)
    }

    fn live_mut(&mut self, chunk: ChunkIndex) -> impl Iterator<Item = (u64, &mut Write)> {
        let writes = (self.first_seq()..).zip(&mut self.writes);
        writes.filter(move |(_, write)| write.live && write.chunk() == chunk)
    }

    fn get_mut(&mut self, seq: u64) -> Option<&mut Write> {
        let index = usize::try_from(seq.checked_sub(self.first_seq())?).ok()?;
        self.writes.get_mut(index)
    }

    /// Assigns the next version to a write and sends it to all replicas.
    ///
    /// `op` is the operation that waits for the write, or `None` for reconciliation. `credited` has the
    /// replicas on which space is reserved for it.
    pub fn send(&mut self, cx: &mut Context, op: Option<OpId>, new: NewWrite, credited: SlotSet) {
        assert!(op.is_some() || !cx.is_serving(), "a write without an operation would bypass `min_in_sync`");

        // The volume counts as changed from now on, because even a write that fails may reach a replica.
        if !new.is_zero() || !Bug::IdleMissesDiscard.fires() {
            self.newest_written = self.newest_written.max(new.generation);
        }

        self.last_seq += 1;
        self.live_per_chunk[new.chunk] += 1;
        let chunk = new.chunk;
        let sent = cx.members[new.chunk].fanout;
        assert!(sent.is_superset(cx.members[chunk].required), "a write must go to every required replica");
        let record = new.record(cx, self.version(self.last_seq), Incarnation(0));
        let (payload, staged) = match new.contents {
            Contents::Staged(staged) => (Some(staged.payload.clone()), Some(staged)),
            contents => (contents.into_payload(), None),
        };
        let write = Write {
            live: true,
            done: false,
            op,
            sent,
            acked: SlotSet::EMPTY,
            credited,
            refused: SlotSet::EMPTY,
            retried: SlotSet::EMPTY,
            sent_at: cx.now,
            data_sent_at: staged.as_ref().map_or(cx.now, |staged| staged.since),
            record,
            payload,
        };

        for slot in sent.iter() {
            // This includes unreachable drives, which must not count as flushed while they lack the write.
            let drive = cx.members[chunk][slot].drive;
            self.last_sent[drive] = self.last_seq;
            let token = staged.as_ref().and_then(|staged| staged.token_on(cx, drive));
            write.transmit_with(cx, slot, token);
        }
        self.unfinished_bytes += write.bytes();
        self.writes.push_back(write);
    }

    /// Sends all writes that a drive has not acknowledged again, after it has become reachable.
    pub fn resend(&mut self, cx: &mut Context, drive: DriveIx) {
        for write in &mut self.writes {
            let Some(slot) = write.unacknowledged_on(cx, drive) else { continue };
            // Only the response to this transmission counts. The drive may have space by now.
            write.refused.remove(slot);

            // A damaged payload would make the receiver close the connection, which other volumes share,
            // after every retransmission.
            let intact =
                write.payload.as_ref().is_none_or(|payload| write.record.matches(cx.cluster, payload));
            assert!(intact, "a write's payload changed while it was in flight; test this machine's memory");
            write.transmit(cx, slot);
        }
    }

    /// Finds the chunk and slot that a drive's response to a write refers to. Ignores stale and duplicate
    /// responses.
    pub fn awaited(&mut self, cx: &Context, drive: DriveIx, version: Version) -> Option<(ChunkIndex, Slot)> {
        // Every session numbers its writes from 1, so a response to a predecessor could match one of ours.
        if version.epoch != cx.epoch {
            return None;
        }

        let write = self.get_mut(version.seq)?;
        let slot = cx.members[write.chunk()].slot_of(drive)?;
        (write.sent - write.acked).contains(slot).then_some((write.chunk(), slot))
    }

    /// Records an acknowledgement that [`awaited`](Self::awaited) has validated.
    pub fn acknowledge(&mut self, seq: u64, slot: Slot) -> &Write {
        let write = self.get_mut(seq).expect("an awaited write is in the window");
        assert!(write.sent.contains(slot), "a replica would count as having a write that it was never sent");
        write.acked.insert(slot);
        write.refused.remove(slot);
        write
    }

    /// Records a refusal for lack of space that [`awaited`](Self::awaited) has validated.
    pub fn refuse(&mut self, seq: u64, slot: Slot) {
        let write = self.get_mut(seq).expect("an awaited write is in the window");
        assert!(!write.acked.contains(slot), "a replica that has the write would be dropped for refusing it");
        write.refused.insert(slot);
        write.retried.remove(slot);
    }

    /// Updates a write's `done` and `live` states after its acknowledgements or its chunk's sets have
    /// changed.
    pub fn settle(&mut self, cx: &Context, seq: u64) -> Settled {
        let Some(write) = self.get_mut(seq) else { return Settled::Gone };
        let index = write.chunk();
        let chunk = &cx.members[write.chunk()];

        // The current set decides, not the one at the time of sending. That is how a committed drop releases
        // the writes that were waiting for the dropped replica.
        let all_required = write.live && !write.done && write.acked.is_superset(chunk.required);
        if all_required && write.op.is_some() && fails_writes(cx, index) {
            return Settled::TooFewReplicas(index);
        }

        // `min_in_sync` does not apply to reconciliation, whose writes are not acknowledged to a guest.
        let counted = chunk.counted();
        let now_done = all_required && (write.op.is_none() || cx.meets_minimum(index, write.acked & counted));
        write.done |= now_done;
        // A write is settled many times, but its operation must end only once.
        let op = if now_done { write.op } else { None };

        // The guest does not wait for a resync target that is still copying. The write stays live until that
        // target has it too, because the promotion must know which writes the target lacks.
        let bytes = write.bytes();
        let latency = cx.now.since(write.data_sent_at);
        let retired = write.live && write.done && write.acked.is_superset(write.sent);
        if retired {
            write.live = false;
            write.payload = None;
            self.live_per_chunk[index] -= 1;
        }
        if now_done {
            self.last_done = self.last_done.max(seq);
            self.unfinished_bytes -= bytes;
        }
        // Smaller writes take a shorter path through the store, so their latencies are not comparable.
        if now_done && bytes == EXTENT {
            self.count_finished_extent(latency);
        }

        if now_done || retired { Settled::Progressed(op) } else { Settled::Unchanged }
    }

    fn count_finished_extent(&mut self, latency: Span) {
        let (total, shortest) = self.finished_extents.unwrap_or((0, latency));
        self.finished_extents = Some((total + EXTENT, shortest.min(latency)));
    }

    /// Advances `committed` and its watermark, and drops the writes that are no longer needed.
    pub fn advance(&mut self, cx: &mut Context) {
        // Writes finish in any order. The watermark must stop at the first gap, because the next session
        // takes the replicas to be identical below it.
        while self.get_mut(self.committed + 1).is_some_and(|write| write.done) {
            self.committed += 1;
        }

        // A write's position gives its sequence number, so writes can leave only at the front.
        while self.writes.front().is_some_and(|write| !write.live) {
            self.writes.pop_front();
        }
        self.raise_committed(cx);
    }

    fn raise_committed(&self, cx: &mut Context) {
        // A watermark of this epoch covers all older epochs. During recovery, it would hide the extents that
        // are not reconciled yet from the next session.
        if cx.is_serving() {
            cx.raise_watermarks(Watermarks {
                committed: self.version(self.committed),
                durable: Version::ZERO,
            });
        }
    }

    /// Takes the operations of the chunk's writes that all required replicas have, if the chunk fails writes
    /// because those replicas are too few. Returns `None` if it does not.
    pub fn take_failed(&mut self, cx: &Context, chunk: ChunkIndex) -> Option<Vec<OpId>> {
        if !fails_writes(cx, chunk) || !self.has_live(chunk) {
            return None;
        }

        // A write fails only once the remaining replicas all have it, so that they stay identical. Without
        // its operation it is exempt from `min_in_sync`, and the next `settle` finishes it.
        let required = cx.members[chunk].required;
        let mut failed = Vec::new();
        for (_, write) in self.live_mut(chunk) {
            if !write.done && write.acked.is_superset(required) {
                failed.extend(write.op.take());
            }
        }
        Some(failed)
    }

    /// Stops waiting for the replicas outside `keep`. Returns true if the write has refusals left to resolve.
    pub fn restrict(&mut self, seq: u64, keep: SlotSet) -> bool {
        let Some(write) = self.get_mut(seq) else { return false };
        write.sent = write.sent & keep;
        write.acked = write.acked & keep;
        write.refused = write.refused & keep;
        !write.refused.is_empty() && !write.done
    }

    /// Forgets everything about slots that a configuration change has vacated or given to a new replica.
    pub fn forget_slots(&mut self, chunk: ChunkIndex, slots: SlotSet) {
        for (_, write) in self.live_mut(chunk) {
            for set in [&mut write.sent, &mut write.acked, &mut write.credited, &mut write.refused] {
                *set = *set - slots;
            }
        }
    }

    /// Decides what happens to a write that replicas have refused for lack of space
    /// (`docs/internals/consistency.md#full-drives`).
    ///
    /// If all required replicas refused it, nothing was applied and the write fails. Otherwise the replicas
    /// now differ, so the full ones must be dropped. If that would leave fewer than `min_in_sync`, the write
    /// waits for space instead.
    pub fn resolve_refusals(&mut self, cx: &mut Context, seq: u64) -> Refused {
        let Some(write) = self.get_mut(seq) else { return Refused::Waiting };
        let index = write.chunk();
        let chunk = &cx.members[write.chunk()];
        // A refusal by a replica that is no longer required does not matter.
        let refused = write.refused & chunk.required;
        if refused.is_empty() {
            return Refused::Waiting;
        }

        let sound = chunk.select(chunk.intersection, |replica| !replica.deficient);
        // A replica in doubt could not justify dropping the full ones, which may have writes that it has
        // lost.
        let can_justify_drop = chunk
            .replicas(sound - refused)
            .any(|replica| cx.attached.loss_accepted || !cx.peers.is_in_doubt(replica));

        // A rewrite may carry acknowledged data, so it can neither fail nor leave too few copies of that
        // data.
        let reconciling = cx.phase == Phase::Reconciling;
        if reconciling && !(cx.meets_minimum(index, sound - refused) && can_justify_drop) {
            back_off(cx, index, refused);
            return Refused::DuringRecovery;
        }

        // A replica with a retry in flight may still apply the write, so its earlier refusal does not count.
        if refused - write.retried == chunk.required {
            // The required replicas agree without the write. This lets it retire, and `committed` pass it.
            write.acked = write.sent;
            return Refused::Everywhere(index, write.op.take());
        }

        // The outstanding responses may all be refusals too, and then no replica needs to be dropped.
        if write.acked.is_empty() {
            return Refused::Waiting;
        }

        // A replica has applied the write, which cannot be undone. The full ones must either leave or catch
        // up.
        if reconciling || cx.meets_minimum(index, sound & write.acked) {
            for slot in refused.iter() {
                cx.members.mark_out_of_space(index, slot);
            }
            cx.dirty = true;
        } else {
            back_off(cx, index, refused);
            self.waits_for_space = true;
        }
        Refused::Waiting
    }

    /// Sends the writes that wait for space to their full replicas again.
    pub fn retry_refused(&mut self, cx: &mut Context) {
        if !self.waits_for_space {
            return;
        }
        // The loop below sets the flag again if a write still waits.
        self.waits_for_space = false;

        // This is decided in advance, because the first retry renews the drive's backoff and would hold back
        // its other writes.
        let due: Vec<DriveIx> =
            cx.peers.drives().filter(|&drive| cx.peers[drive].retry_after <= cx.now).collect();
        for write in self.writes.iter_mut().filter(|write| write.waits_for_space()) {
            self.waits_for_space = true;
            for slot in (write.refused - write.retried).iter() {
                let drive = cx.members[write.chunk()][slot].drive;
                if due.contains(&drive) && cx.peers.is_reachable(drive) {
                    cx.peers.back_off(drive, cx.now + NO_SPACE_RETRY);
                    write.retried.insert(slot);
                    write.transmit(cx, slot);
                }
            }
        }
    }

    /// The chunks in which a write waits for space on the drive. No flush of the drive can cover such a
    /// write.
    pub fn starved_chunks(&self, cx: &Context, drive: DriveIx) -> impl Iterator<Item = ChunkIndex> {
        // The flag saves the scan while no drive is full.
        let to_scan = if self.waits_for_space { self.writes.len() } else { 0 };
        let waiting = self.writes.iter().take(to_scan).filter(|write| write.waits_for_space());
        let refused_here = move |write: &&Write| {
            cx.members[write.chunk()].slot_of(drive).is_some_and(|slot| write.refused.contains(slot))
        };
        waiting.filter(refused_here).map(Write::chunk)
    }

    /// Sends the chunk's unfinished zero writes to a resync target that has just become ready.
    ///
    /// A source that has applied such a write has nothing left to list there. The target would then hold no
    /// trace of the write, and a later session could not tell that the target is newer than a replica that
    /// missed it.
    pub fn send_zeroes_to(&mut self, cx: &mut Context, chunk: ChunkIndex, target: Slot) {
        for (_, write) in self.live_mut(chunk) {
            // Without an operation, the write has no lock, and could land on top of a newer one. The resync
            // waits for such a write instead.
            if write.is_zero() && !write.done && write.op.is_some() {
                write.sent.insert(target);
                write.transmit(cx, target);
            }
        }
    }

    /// Counts a target's finished copy as its acknowledgement of the writes before `first_seq` that it was
    /// not sent.
    pub fn acknowledge_copied(&mut self, chunk: ChunkIndex, target: Slot, first_seq: u64) {
        // The source had acknowledged these writes before it was listed, so the copy contains them. The
        // target is about to be required, and they would otherwise wait for it forever.
        for (seq, write) in self.live_mut(chunk) {
            if seq < first_seq && !write.sent.contains(target) {
                write.sent.insert(target);
                write.acked.insert(target);
            }
        }
    }

    /// Treats all writes of reconciliation as committed, when the session begins to serve.
    pub fn begin_serving(&mut self, cx: &mut Context) {
        assert!(cx.is_serving(), "the committed watermark would stay in the previous epoch");
        assert!(self.is_drained(), "reconciliation must finish before the session serves");

        self.committed = self.last_seq;
        self.last_done = self.last_seq;
        self.raise_committed(cx);
    }

    /// Forgets all writes, when the session ends.
    pub fn clear(&mut self) {
        self.writes.clear();
        self.unfinished_bytes = 0;
    }

    /// Forgets all writes, when recovery restarts. Sequence numbers continue.
    pub fn restart(&mut self) {
        self.clear();
        self.committed = self.last_seq;
        self.live_per_chunk = Table::default();
    }

    /// Asserts the module's invariants.
    pub fn check(&self, cx: &Context) {
        assert!(self.committed.max(self.last_done) <= self.last_seq, "a write is done that was never sent");
        assert!(
            !self.writes.is_empty() || self.unfinished_bytes == 0,
            "an empty window has unfinished bytes"
        );
        if cx.is_serving() {
            let Watermarks { committed, durable } = cx.watermarks();
            assert!(durable <= committed, "the durable watermark exceeds the committed one");
            assert!(committed <= self.version(self.last_seq), "a write is committed that was never sent");
        }
    }
}

/// Delays the next write to the drives of these `full` replicas.
fn back_off(cx: &mut Context, chunk: ChunkIndex, full: SlotSet) {
    for replica in cx.members[chunk].replicas(full) {
        cx.peers.back_off(replica.drive, cx.now + NO_SPACE_RETRY);
    }
}

/// Whether a write must wait until the replica is dropped or the session ends.
fn must_not_be_written(cx: &Context, index: ChunkIndex, replica: &Replica) -> bool {
    !receives_writes(cx.peers.standing(replica))
        && cx.is_serving()
        && cx.members[index].in_sync.contains(replica.slot)
}

/// Whether writes to the chunk fail, as opposed to waiting, because too few replicas are in sync.
fn fails_writes(cx: &Context, chunk: ChunkIndex) -> bool {
    !cx.attached.settings.wait_when_degraded
        && cx.members[chunk].proposal.is_none()
        && cx.is_below_minimum(chunk)
}
