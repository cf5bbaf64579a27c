//! Admission: validates each request, routes it to its handler, and allocates the space for writes. Every
//! request of a *session*, the one process that may write a volume, enters the store here.
//!
//! Each new session has a higher *epoch*. It begins with a *fence*, which makes the store refuse older epochs
//! and *report* the recent writes. A write belongs to a *generation* (the writes between two snapshots), and
//! changes that generation's *layer* in a 64 KiB extent. A *large write* covers the whole extent, and gets a
//! new *home* on the drive. Smaller ones are stored as *loose* blocks in any free pages. A *credit* is space
//! that the store has promised to the session in advance.
//!
//! A small write's epoch is checked here and never again. That is safe because admission also fixes the
//! journal order: a write admitted before a fence precedes the fence in the journal, and so appears in the
//! fence's report. Large writes and blocked requests have no journal position yet, so a fence cancels them.

use crate::background::bad_blocks::LayerState;
use crate::context::{Context, Phase};
use crate::event::Source;
use crate::format::entry;
use crate::format::states::mask_of;
use crate::ids::{LayerId, ReplicaIndex};
use crate::read::ReadJob;
use crate::replica::waiting::Collected;
use crate::space::allocator::{Budget, CreditRequest};
use crate::space::markers::ZeroNeeds;
use crate::store::Store;
use crate::write::intake::{BlockedRequest, ExtentRange};
use crate::write::op::{Completion, MarkerOrigin, Op, ReplyTo, reply_address};
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Request, RequestFrame, Scope};
use proto::record::RawRecord;
use proto::{Generation, Payload, Record, RecordKind, Refusal, Version};

/// Validates a write, discard or repair, and returns the extents that it affects.
///
/// The checksums are not computed again here. Either a session of this shard has just computed them, or the
/// deframer has just verified them.
fn check_write(
    cx: &Context,
    scope: &Scope,
    record: &Record,
    payload: &Payload,
) -> Result<ExtentRange, Refusal> {
    let disk = cx.disk();
    disk.check_epoch(scope)?;
    let replica = disk.check_replica(scope)?;
    disk.check_range(replica, record.range)?;

    // The checks above used the scope, but the journal stores the record. If the two differed, a replay would
    // apply the write to another replica. A malformed entry would make the next mount fail.
    let valid = (record.branch, record.chunk, record.incarnation)
        == (scope.branch, scope.chunk, scope.incarnation)
        && record.generation >= Generation::FIRST
        && record.key.0 == 0
        && (record.kind == RecordKind::Zero || record.range.in_one_extent())
        && payload.blocks() == if record.kind == RecordKind::Write { record.range.count as usize } else { 0 };
    if !valid {
        return Err(Refusal::Invalid);
    }

    let end = record.range.end().div_ceil(BLOCKS_PER_EXTENT);
    Ok(ExtentRange { replica, first: record.range.extent(), end, dropped_generation: None })
}

impl Store {
    pub(crate) fn on_request(&mut self, source: Source, frame: Box<RequestFrame>) {
        self.cx.add_source(source);
        let (to, version) = reply_address(source, &frame);
        let only_inspects = matches!(frame.request, Request::Salvage { .. } | Request::Fingerprint { .. });
        let allowed = if only_inspects { self.check_readable() } else { self.check_serving() };
        if let Err(refusal) = allowed.and_then(|()| self.dispatch(to, frame)) {
            self.cx.refuse(to, refusal, version);
        }
    }

    /// Refuses requests unless the drive is running, and metad has confirmed that it is not an outdated copy.
    pub(crate) fn check_serving(&self) -> Result<(), Refusal> {
        match self.cx.phase {
            Phase::Failed => Err(Refusal::DriveFailed),
            Phase::Draining | Phase::MarkingClean | Phase::Closed => Err(Refusal::ShuttingDown),
            Phase::Running if self.trusted => Ok(()),
            Phase::Running | Phase::Mounting => Err(Refusal::DriveNotConfirmed),
        }
    }

    /// Like [`Store::check_serving`], for the requests that a paused mount answers too.
    pub(crate) fn check_readable(&self) -> Result<(), Refusal> {
        if self.is_paused() { Ok(()) } else { self.check_serving() }
    }

    /// Passes a request to its handler. The caller sends the refusal, if there is one.
    fn dispatch(&mut self, to: ReplyTo, frame: Box<RequestFrame>) -> Result<(), Refusal> {
        let scope = frame.scope;
        let cx = &mut self.cx;
        self.watermarks.observe(cx, &scope);
        if let Request::Write { record: Record { range, .. }, .. } | Request::Read { range, .. } =
            frame.request
        {
            self.collector.on_guest_io(cx.now);
            self.reader.on_guest_io(cx.now, range.count);
        }

        match frame.request {
            Request::Write { .. } => self.on_write(to.source, frame)?,
            // A repair may write into a snapshot, because it restores the existing content.
            Request::Repair { ref record, ref payload, expected_version } => {
                let range = check_write(cx, &scope, record, payload)?;
                if !record.matches(cx.cluster, payload) {
                    return Err(Refusal::BadChecksum);
                }
                self.admit_repair(to, &range, record, payload.clone(), expected_version)?;
            }
            Request::Flush => {
                cx.disk().check_epoch(&scope)?;

                // A session may send its flush right behind its writes. Closing the period makes the flush
                // wait for those, but not for later writes, which could delay it forever.
                cx.flusher.request_for_session(to, cx.intake.close_period());
            }
            Request::Watermarks => cx.disk().check_epoch(&scope)?,
            Request::Credit { wanted, probe } => {
                let request = CreditRequest::new(to, scope, wanted, probe, cx.now);
                let is_freeing = self.expects_space();
                self.allocator.request_credits(&mut self.cx, request, is_freeing)?;
            }
            Request::Read { .. } | Request::Verify { .. } => {
                let job = ReadJob::for_request(cx, to, &scope, &frame.request)?;
                self.cleaner.on_read_request(cx, &job);
                self.start_read(job);
            }
            Request::Salvage { view, range } => {
                let job = ReadJob::for_salvage(cx.disk(), to, &scope, view, range)?;
                self.start_read(job);
            }
            Request::Manifest(_)
            | Request::Fingerprint { .. }
            | Request::Examine { .. }
            | Request::Map { .. }
            | Request::Changes { .. }
            | Request::FindAbsent { .. } => self.describe(to, scope, frame.request),
            // These are addressed to the node, not to the store.
            Request::Lease { .. } | Request::LeaseReturn { .. } | Request::Ping => {
                return Err(Refusal::Invalid);
            }
            _ => self.on_record_request(to, &scope, frame.request)?,
        }
        Ok(())
    }

    /// Admits, blocks or refuses a guest's write or discard.
    fn on_write(&mut self, source: Source, frame: Box<RequestFrame>) -> Result<(), Refusal> {
        let Request::Write { ref record, ref payload, has_credit } = frame.request else {
            unreachable!("the request is a write")
        };
        let cx = &mut self.cx;
        let range = check_write(cx, &frame.scope, record, payload)?;

        // The write would change an existing snapshot, which a correct session never does.
        if cx.disk().records.branch_of(range.replica).is_immutable(record.generation) {
            return Err(Refusal::Invalid);
        }

        // A blocked request is validated again from the start, because the epoch may change while it waits.
        if let Some(obstacle) = cx.obstacle(frame.scope.branch, &range) {
            cx.intake.block(BlockedRequest::Write(source, frame), range, obstacle);
            return Ok(());
        }

        if record.kind == RecordKind::Zero {
            self.admit_zero(source, range, record)
        } else {
            self.admit_write(source, range.replica, record, payload.clone(), has_credit)
        }
    }

    /// Admits a write within one extent, or a record that marks blocks as lost. `has_credit` is true if the
    /// session spent a credit on it.
    fn admit_write(
        &mut self,
        source: Source,
        replica: ReplicaIndex,
        record: &Record,
        payload: Payload,
        has_credit: bool,
    ) -> Result<(), Refusal> {
        let Store { cx, allocator, .. } = self;
        let extent = record.range.extent();
        let generation = record.generation;
        let mut existing = cx.disk().find(replica, extent, generation);
        let newest = || {
            let newest = cx.disk().newest(replica, extent);
            if newest.is_none() || newest.is_marker() { None } else { Some(newest) }
        };
        if Bug::WriteIntoSealed.fires_if(|| newest() != existing) {
            existing = newest();
        }

        // An overwrite needs no further space once the pages that it replaces are freed. It therefore uses up
        // no credit, and is admitted even on a full drive.
        let budget = if has_credit { Budget::Credit } else { Budget::without_credit(cx.disk(), replica) };
        let mask = mask_of(extent, record.range);
        let is_overwrite = cx.disk().has_room_in(existing, mask);
        let completion =
            Completion::Ack { extents: u32::from(!is_overwrite && has_credit), admitted_at: cx.now };

        if record.kind == RecordKind::Write && record.range.count == BLOCKS_PER_EXTENT {
            // An overwrite can fall back to loose blocks, so it takes a second extent only from spare space.
            let budget = if is_overwrite { Budget::Spare } else { budget };
            if let Some(layer) = allocator.reserve_home(cx, replica, extent, generation, budget) {
                cx.add_large_write(source, layer, record, payload, completion);
                return Ok(());
            }
        }

        // This is the last chance to refuse. An admitted write may wait for its pages, but gets them.
        if !is_overwrite && !allocator.admit(cx, replica, budget) {
            return Err(Refusal::NoSpace);
        }

        // A new layer is linked at once, so that further writes to the extent share it. Reads do not see it,
        // because its blocks stay absent until the entry is applied.
        let layer = match existing {
            Some(layer) => layer,
            None => cx.disk_mut().find_or_reserve(replica, extent, generation),
        };
        let (raw, payload) = if record.kind == RecordKind::Lost {
            let key = cx.disk().extent_key(replica, extent, generation);
            (entry::mark_lost(&key, record.version, mask), None)
        } else {
            (RawRecord::from_record(record), Some(payload))
        };
        let mut op = cx.data_op(source, raw, payload, replica, layer);
        op.completion = completion;
        cx.queue_data(op);
        Ok(())
    }

    /// Admits a discard. Where the zeroes must hide older data, whole extents get a *zero marker*, which is
    /// one bit in a record, and partial ones get a layer. Whole extents also get a layer if there is no room
    /// for markers.
    fn admit_zero(&mut self, source: Source, affected: ExtentRange, record: &Record) -> Result<(), Refusal> {
        let Store { cx, allocator, .. } = self;
        let replica = affected.replica;
        let range = record.range;
        let generation = record.generation;

        let reserved = allocator.redeem_reservation(replica, generation, range);
        let ZeroNeeds { partial: mut to_allocate, whole: mut to_mark, marked } =
            cx.disk().needs_of_zero(replica, generation, range);
        if !allocator.can_add_markers(cx, replica, generation, &to_mark) {
            to_allocate.append(&mut to_mark);
        }

        // Existing markers need no room, but must take the new version so that a fence reports this discard.
        to_mark.extend(marked);

        // A new layer takes no page, but it needs a home if the map is full.
        let unreserved = (to_allocate.len() as u64).saturating_sub(reserved);
        if unreserved > 0 {
            let is_admitted = cx.disk().free_extents() >= unreserved
                && allocator.admit(cx, replica, Budget::without_credit(cx.disk(), replica));
            if !is_admitted {
                return Err(Refusal::NoSpace);
            }
        }

        // Nothing below can be refused, so a lack of space never leaves a part of the discard in the journal.
        cx.set_markers(replica, generation, &to_mark, record.version, MarkerOrigin::NewZeroes);

        // An entry can name only one layer, so each new layer needs an entry of its own.
        for extent in to_allocate {
            let layer = cx.disk_mut().find_or_reserve(replica, extent, generation);
            let first = range.first.max(extent * BLOCKS_PER_EXTENT);
            let end = range.end().min((extent + 1) * BLOCKS_PER_EXTENT);
            let raw = RawRecord {
                first: first.into(),
                count: (end - first).into(),
                ..RawRecord::from_record(record)
            };
            let op = cx.data_op(source, raw, None, replica, layer);
            cx.queue_data(op);
        }

        // Until the discard is applied, background work must not rely on the content of these layers.
        let chains = cx.disk().records.replica(replica).index.range(affected.first, affected.end);
        let zeroed: Box<[LayerId]> =
            chains.filter_map(|(extent, _)| cx.disk().find(replica, extent, generation)).collect();
        for layer in &zeroed {
            cx.intake.add_pending_write(*layer);
        }

        // The entry with the acknowledgement comes last, so all other parts are applied before it is sent.
        let op = cx.data_op(source, RawRecord::from_record(record), None, replica, LayerId::NONE);
        let completion = Completion::Ack { extents: 0, admitted_at: cx.now };
        cx.queue_data(Op { completion, zeroed: Some(zeroed), ..op });
        Ok(())
    }

    /// Admits the repair of one block, if it is still the block that was reported at version
    /// `expected_version` and no write to its layer is pending. Repairs of other blocks change no content, so
    /// they do not count. See `docs/internals/consistency.md#corruption-and-repair`.
    fn admit_repair(
        &mut self,
        to: ReplyTo,
        range: &ExtentRange,
        record: &Record,
        payload: Payload,
        expected_version: Version,
    ) -> Result<(), Refusal> {
        if record.kind != RecordKind::Write || record.range.count != 1 {
            return Err(Refusal::Invalid);
        }

        // The session holds no range lock for a repair, so a guest may have overwritten the block since the
        // good copy was read. The repair would then bring the old data back.
        let cx = &mut self.cx;
        let layer =
            cx.disk().find(range.replica, range.first, record.generation).ok_or(Refusal::BlockChanged)?;

        // A resync would take the repair for a new write of the guest, and keep it in place of the source's
        // block.
        let is_resync_target = cx.disk().records.replica(range.replica).attempt.is_some();
        let block = record.range.first % BLOCKS_PER_EXTENT;
        let is_unchanged = !is_resync_target
            && !cx.intake.conflicts(range)
            && cx.intake.allows_repair(layer, block)
            && cx.disk().version(layer) == expected_version;
        let state = if is_unchanged { LayerState::AsReported } else { LayerState::Changed };
        let accepted = self.reporter.accepts_repair(cx, layer, block, record.checksums[0], state);
        if !accepted && !Bug::RepairOverNewer.fires() {
            return Err(Refusal::BlockChanged);
        }

        // A repair restores the previous content, so the layer keeps its version.
        let version = if accepted { expected_version } else { record.version };
        let raw = RawRecord::from_record(&Record { version, ..record.clone() });
        let op = cx.data_op(to.source, raw, Some(payload), range.replica, layer);
        cx.intake.add_pending_repair(layer, block);
        cx.queue_data(Op { completion: Completion::Repaired { token: to.token }, ..op });
        Ok(())
    }

    /// Admits, in their original order, the blocked requests whose conflicts have ended.
    pub(crate) fn admit_unblocked(&mut self) {
        while self.cx.intake.take_retry_request() {
            let mut cursor = 0;
            while let Some((blocked, behind)) = self.cx.intake.take_unblocked(&mut cursor) {
                match blocked.request {
                    BlockedRequest::Write(source, frame) => self.on_request(source, frame),
                    BlockedRequest::Fetch(fetched) => self.on_fetch(fetched, Collected::default()),
                }

                self.cx.intake.restore_blocked(behind);
                self.cx.intake.leave_period(blocked.period);
            }
        }
    }

    /// Cancels everything from a closed connection that is not yet part of a batch, and revokes its credits,
    /// reservations and resync attempts.
    pub(crate) fn on_source_closed(&mut self, source: Source) {
        let cx = &mut self.cx;
        cx.remove_source(source);
        if cx.disk.is_none() || cx.phase == Phase::Mounting {
            return;
        }

        // The session sends its unacknowledged writes again on its next connection. An entry from this one
        // must not enter the journal after them, where it could hide newer data.
        cx.cancel_large(|large| large.op.source == source);
        for op in cx.intake.remove_queued(|op| op.source == source) {
            cx.cancel(&op);
        }
        cx.cancel_blocked(|blocked| blocked.source() == source);

        self.waiting.on_source_closed(source);
        self.describer.on_source_closed(source);
        self.fence_reports.on_source_closed(source);
        self.allocator.on_source_closed(cx, source);
        self.end_attempts(|_, attempt| attempt.source == source);
    }
}
