//! Group commit: seals queued operations into journal batches, and acknowledges them. The store calls
//! [`Store::seal_batches`] at the end of each iteration of the event loop, and [`Store::on_batch_written`]
//! when a write completes.
//!
//! To *seal* a batch is to fix its contents and submit its writes. To *apply* it is to enter its changes into
//! the table in memory. Each block of a small write then takes an entry of the *block map*, so sealing
//! *stalls* when that map, the free pages or the journal run out.
//!
//! A *batch* is a header in the journal with one entry per operation, and their data in free pages of the
//! data zone. Entries are measured in *units* of 128 bytes. Two kinds of entry matter here:
//!
//! - A *watermark entry* records up to which version a branch's writes are acknowledged by, and flushed on,
//!   all in-sync replicas. These entries come first in a batch and belong to no operation.
//! - A *large write* covers a whole extent. Its entry names the new home that gets its data, so it takes none
//!   of the batch's pages.
//!
//! Batch writes may complete in any order, but batches are applied and acknowledged strictly in sequence.
//! Recovery stops at the first missing batch, so a batch that was acknowledged ahead of its predecessor could
//! be lost when the process crashes.
//!
//! An acknowledgement does not mean that a write is durable. The write survives a crash of the process, but
//! may be lost in a power failure until the drive has been flushed. A write-through drive is the exception,
//! and marks its acknowledgements as durable.

use crate::context::{Context, Fua, Job, Phase};
use crate::event::{Effect, IoOp, Notice, Source};
use crate::format::entry::{self, ExtentKey, KIND_WATERMARKS, version_of};
use crate::format::header::{Header, PAYLOAD_BLOCKS_MAX, UNITS_MAX};
use crate::format::layout::Pages;
use crate::journal::{Batch, JournalPoint};
use crate::replica::admin;
use crate::space::free::Stream;
use crate::state::Disk;
use crate::store::Store;
use crate::write::intake::Stall;
use crate::write::op::{Completion, Deferred, Op, ReplyTo};
use proto::bugs::Bug;
use proto::limits::{BLOCK, EXTENT};
use proto::message::{Ack, Reply};
use proto::record::{RECORD_BYTES, RawRecord};
use proto::{BranchId, Time};

/// A batch ends once its entries affect this many layers, which bounds the time to apply it.
const AFFECTED_LAYERS_MAX: u64 = 128;

/// The size of a batch that is about to be sealed.
#[derive(Clone, Copy)]
struct BatchSize {
    /// The number of operations taken from the queue.
    ops: usize,
    /// Entry units in the header.
    units: usize,
    /// Payload blocks.
    blocks: usize,
}

/// Returns the number of existing layers that a drop, a merge or a discard will change. A write counts as 0.
fn affected_layers(op: &Op) -> u64 {
    if matches!(op.raw.kind, entry::KIND_DROP | entry::KIND_MERGE) {
        entry::selected_extents(&op.raw).count() as u64
    } else {
        op.zeroed.as_ref().map_or(0, |layers| layers.len() as u64)
    }
}

impl BatchSize {
    /// Returns the size of the longest prefix of the queue that fits in a batch, behind `units` watermark
    /// entries. If `is_map_full`, it ends before the first entry that would add to the block map.
    fn fit(cx: &Context, units: usize, is_map_full: bool) -> BatchSize {
        let disk = cx.disk();
        let mut size = BatchSize { ops: 0, units, blocks: 0 };
        let mut affected = 0;
        for op in cx.intake.queued() {
            let next = BatchSize {
                ops: size.ops + 1,
                units: size.units + op.units(),
                blocks: size.blocks + op.blocks(),
            };

            // An operation that does not fit ends the batch. Skipping it would change the journal order.
            if next.units > UNITS_MAX
                || next.blocks > PAYLOAD_BLOCKS_MAX
                || next.blocks as u64 > disk.space.free_pages()
                || affected >= AFFECTED_LAYERS_MAX
                || (is_map_full && op.raw.flags == entry::FLAG_LAYER)
            {
                break;
            }

            // Counting after the check lets an operation through that exceeds the limit on its own.
            affected += affected_layers(op);
            size = next;
        }
        size
    }
}

impl Store {
    /// Returns true if it is worth waking up to call [`Store::seal_batches`]: another batch may be in flight,
    /// and the last attempt did not stall. The caller checks for work.
    pub(crate) fn can_seal(&self) -> bool {
        self.cx.disk().journal.can_write()
            && !self.cx.intake.is_stalled()
            && self.cx.phase != Phase::MarkingClean
    }

    /// Seals queued operations into batches, until something is short.
    pub(crate) fn seal_batches(&mut self) {
        self.cx.advance_backlog();

        // A mount does not read the journal of a clean drive, so no batch may follow the last checkpoint.
        while self.cx.disk().journal.can_write() && self.cx.phase != Phase::MarkingClean {
            let has_work = self.cx.intake.has_queued() || self.watermarks.deadline() <= self.cx.now;
            let stall = if has_work { self.shortage() } else { None };

            // The checkpointer and the cleaner hurry while a stall is set. Sealing is retried on each pass,
            // so only the beginning of a stall is reported.
            let previous = self.cx.intake.set_stall(stall);
            if previous != stall && stall == Some(Stall::Checkpoint) {
                self.cx.notice(Notice::JournalFull);
            }
            if !has_work || stall.is_some() {
                break;
            }

            self.cx.queue_large_writes();
            let watermarks = self.watermarks.take_entries(&mut self.cx);
            let is_map_full = self.cleaner.holds_back_writes(&self.cx, &self.allocator);
            let size = BatchSize::fit(&self.cx, watermarks.len(), is_map_full);

            // The batch is empty if the only work was the watermarks of branches that have been deleted.
            if size.units > 0 {
                self.write_batch(&watermarks, size);
            }
        }
    }

    /// Returns the reason why the first queued operation cannot be sealed now.
    fn shortage(&self) -> Option<Stall> {
        let disk = self.cx.disk();
        if disk.awaits_checkpoint() {
            return Some(Stall::Checkpoint);
        }

        // Watermarks alone need neither pages nor room in the map.
        let first = self.cx.intake.queued().next()?;
        if first.blocks() as u64 > disk.space.free_pages() {
            return Some(Stall::Pages);
        }

        // Large writes, drops and records add nothing to the map, so they pass even if it is full.
        if first.raw.flags == entry::FLAG_LAYER && self.cleaner.holds_back_writes(&self.cx, &self.allocator) {
            return Some(Stall::Map);
        }
        None
    }

    /// Seals the first `size.ops` queued operations into the next batch, and submits its writes.
    fn write_batch(&mut self, watermarks: &[RawRecord], size: BatchSize) {
        let cx = &mut self.cx;

        assert!(cx.disk().journal.has_room(), "the header could overwrite one that a mount still needs");

        let mut ops = cx.intake.take_batch(size.ops, cx.now);
        let fua = if replaces_flush(cx, &ops) { Fua::Yes } else { Fua::No };

        // The data goes to free pages, so a torn batch damages no block that it was meant to replace.
        let Disk { journal, superblock, layout, drive, space, table, .. } =
            cx.disk.as_mut().expect("the drive is mounted");
        let JournalPoint { position, seq, prev } = journal.head();
        let position = layout.batch_start(position);
        let payload = space.take_pages(Stream::Loose, size.blocks, table.census().loose_blocks());

        // Recovery does not verify the batches up to `flushed`. The field therefore counts only flushes and
        // FUA, and never a claim that the drive is write-through.
        let header = Header {
            seq,
            mount_count: superblock.mount_count,
            position,
            prev,
            flushed: cx.durability.synced(journal),
        };
        let (header, crc) =
            header.encode(*drive, size.units, &payload, |bytes| encode_entries(bytes, watermarks, &ops));
        let end = JournalPoint { position: position + header.blocks() as u64, seq: seq + 1, prev: crc };
        let offset = layout.journal(position);

        let data_bytes = size.blocks * BLOCK + ops.iter().filter(|op| op.is_large()).count() * EXTENT;
        self.data_bytes += data_bytes as u64;
        cx.flusher.add_dirty_bytes((header.len() + data_bytes) as u64);
        if fua == Fua::Yes {
            cx.durability.on_fua_submitted(cx.now, seq);
        }

        // The data and the header are written concurrently. If only the header survives a crash, its block
        // checksums show recovery that the batch is incomplete.
        let data_writes = write_loose_blocks(cx, seq, &mut ops, &payload, fua);
        cx.submit(Job::Batch(seq), IoOp::Write { offset, pieces: [header].into(), fua: fua == Fua::Yes });

        let large_writes = write_large_data(cx, seq, &mut ops, fua);

        let writes_in_flight = 1 + data_writes + large_writes;
        let batch = Batch { submitted_at: cx.now, ops, payload, writes_in_flight, end };
        cx.disk_mut().journal.push(batch);
        if Bug::AckBeforeJournal.fires() {
            self.acknowledge_early(seq);
        }
    }

    /// Applies and acknowledges every written batch that no longer waits for an earlier one.
    pub(crate) fn on_batch_written(&mut self, seq: u64) {
        let batch = self.cx.disk_mut().journal.get_mut(seq);
        assert!(batch.writes_in_flight > 0, "batch {seq} counted as written before its last write completed");
        batch.writes_in_flight -= 1;
        if batch.writes_in_flight > 0 {
            return;
        }

        let submitted_at = batch.submitted_at;
        self.service_times.on_batch_written(self.cx.now, submitted_at);
        if !self.cx.backlog.is_empty() || !self.deleter.is_idle() || self.collector.is_freeing() {
            self.service_times.on_bulk_work(self.cx.now);
        }
        self.cx.durability.on_batch_written(self.cx.now, seq);
        if Bug::AckWithoutPrefix.fires_if(|| seq > self.cx.disk().journal.applied() + 1) {
            self.acknowledge_early(seq);
        }

        // If this batch has overtaken its predecessor, it waits here, and the predecessor's completion
        // applies both.
        while let Some((seq, Batch { mut ops, payload, .. })) = self.cx.disk_mut().journal.apply_next() {
            let mut pages = payload.iter().flat_map(|pages| pages.iter());
            for op in &mut ops {
                self.apply(op, seq, &mut pages);
                self.cx.intake.on_ended(op);
            }
            let unused = pages.next();
            assert!(unused.is_none(), "batch {seq} has a page that no layer owns, and that would leak");

            self.complete_ops(&mut ops, seq);
            // The next batch may not be durable, so flush requests must be answered before it is applied.
            self.cx.complete_durable_requests();
        }
    }

    /// Runs the completion actions of an applied batch. Each connection gets one frame of acknowledgements.
    fn complete_ops(&mut self, ops: &mut [Op], seq: u64) {
        let mut acks: Vec<(Source, Vec<Ack>)> = Vec::new();
        for op in ops {
            match std::mem::replace(&mut op.completion, Completion::None) {
                Completion::None => {}
                Completion::Ack { extents, admitted_at } => {
                    let ack = self.ack_for(op, extents, admitted_at);
                    match acks.iter_mut().find(|(source, _)| *source == op.source) {
                        Some((_, list)) => list.push(ack),
                        None => acks.push((op.source, [ack].into())),
                    }
                }
                Completion::Done { token } => self.cx.reply(op.reply_to(token), Reply::Done),
                Completion::Repaired { token } => self.complete_repair(op, token),
                Completion::Fetched { token, written } => self.complete_fetch(op, token, written),
                Completion::Collected => self.collector.on_drop_applied(),
                Completion::Merged => {
                    self.expedite(op);
                    self.collector.on_merge_applied(seq)
                }
                Completion::AfterFlush(responses) => self.respond_after_flush(seq, responses),
            }
        }

        // One frame may serve several branches, so each acknowledgement names its own.
        for (source, acks) in acks {
            self.cx.reply(ReplyTo { source, token: 0, branch: BranchId(0) }, Reply::Acks(acks));
        }
    }

    /// Returns the acknowledgement of an applied write that has used `new_extents` of its session's credits.
    fn ack_for(&self, op: &Op, new_extents: u32, admitted_at: Time) -> Ack {
        let ExtentKey { branch, chunk, .. } = entry::key_of(&op.raw);
        Ack {
            branch,
            drive: self.cx.drive(),
            version: version_of(&op.raw),
            chunk,
            new_extents,
            // This time excludes the network, so a session can tell a slow drive from a busy link.
            service_micros: self.service_times.micros(self.cx.now, admitted_at),
            // The session skips the flush for a durable write, so a write in a volatile cache must not claim
            // this.
            durable: self.cx.durability.is_write_through() || Bug::DurableAckFromCache.fires(),
        }
    }

    fn complete_repair(&mut self, op: &Op, token: u64) {
        self.reporter.on_repaired(self.cx.now);

        // A merge of this extent's generations may have been waiting for this block.
        self.recheck(op.layer);

        let ExtentKey { branch, chunk, .. } = entry::key_of(&op.raw);
        self.cx.notice(Notice::Repaired { branch, chunk, block: op.raw.first.get() });
        self.cx.reply(op.reply_to(token), Reply::Done);
    }

    /// Reports that a resync has stored `written` blocks.
    fn complete_fetch(&mut self, op: &Op, token: u64, written: u32) {
        if let Some(replica) = self.cx.disk_mut().records.try_replica_mut(op.replica) {
            replica.applied_fetches += 1;
        }
        self.service_times.on_bulk_work(self.cx.now);

        // A rebuild must not need more space than its source, whose data is compressed already.
        self.expedite(op);
        self.cx.emit(Effect::FetchApplied { token, result: Ok(written) });
    }

    /// Holds these responses back until batch `seq` is flushed.
    fn respond_after_flush(&mut self, seq: u64, responses: Vec<Deferred>) {
        for response in responses {
            if matches!(response, Deferred::Report { .. }) && Bug::EpochUnflushed.fires() {
                admin::respond(&mut self.cx, &mut self.fence_reports, response);
            } else {
                self.cx.flusher.defer(seq, response);
            }
        }
    }

    /// Lets the packer examine the layer that an operation has written, if any, without waiting for it to
    /// age.
    fn expedite(&mut self, op: &Op) {
        if op.layer.is_some() {
            self.cx.disk_mut().expedite(op.layer);
        }
    }

    /// Acknowledges the writes of a batch that has not been applied. Only seeded bugs call this: deliberate
    /// faults that prove that the simulator detects the resulting data loss.
    fn acknowledge_early(&mut self, seq: u64) {
        let mut early = Vec::new();
        for op in &mut self.cx.disk_mut().journal.get_mut(seq).ops {
            if matches!(op.completion, Completion::Ack { .. }) {
                let completion = std::mem::replace(&mut op.completion, Completion::None);
                early.push(Op { completion, source: op.source, ..Op::new(op.raw, 0) });
            }
        }
        self.complete_ops(&mut early, seq);
    }
}

/// Takes the data of the small writes in batch `seq`, and writes it to `pages` in order. Returns the number
/// of writes.
fn write_loose_blocks(cx: &mut Context, seq: u64, ops: &mut [Op], pages: &[Pages], fua: Fua) -> usize {
    let payloads = ops.iter_mut().filter(|op| !op.is_large()).filter_map(|op| op.payload.take());
    let blocks = payloads.flat_map(|data| (0..data.blocks()).map(move |block| data.slice(block, 1)));
    let pages = pages.iter().flat_map(|pages| pages.iter());
    cx.write_pages(pages.zip(blocks), || Job::Batch(seq), fua)
}

/// Takes the remaining data of batch `seq`, which is that of its large writes, and writes it to their homes.
/// Returns the number of writes.
fn write_large_data(cx: &mut Context, seq: u64, ops: &mut [Op], mut fua: Fua) -> usize {
    // If only the header had FUA, a power loss could keep a durable entry without its data.
    if fua == Fua::Yes && Bug::FuaForLargeWrite.fires_if(|| ops.iter().any(Op::is_large)) {
        fua = Fua::No;
    }

    // The extents of a stream are mostly adjacent on the drive, and then share one write.
    let extents = ops.iter_mut().filter_map(|op| op.payload.take().map(|data| (op.layer.page(0), data)));
    cx.write_pages(extents, || Job::Batch(seq), fua)
}

/// Returns true if a session waits to have one of `ops` flushed, and writing them as the next batch with FUA
/// (force unit access) makes that flush unnecessary.
fn replaces_flush(cx: &Context, ops: &[Op]) -> bool {
    if !cx.durability.benefits_from_fua() || !ops.iter().any(|op| cx.flusher.is_awaited(op.period)) {
        return false;
    }

    // Recovery stops at the first missing batch, so this one is durable only if all earlier ones are.
    cx.durability.covers_sealed(&cx.disk().journal) || Bug::FuaWithoutPrefix.fires()
}

/// Writes the entry units of a batch header.
fn encode_entries(bytes: &mut [u8], watermarks: &[RawRecord], ops: &[Op]) {
    let mut offset = 0;
    let mut append = |unit: &[u8]| {
        bytes[offset..offset + unit.len()].copy_from_slice(unit);
        offset += unit.len();
    };
    for raw in watermarks {
        debug_assert_eq!(raw.kind, KIND_WATERMARKS);
        append(&raw.to_bytes());
    }
    for op in ops {
        append(&op.raw.to_bytes());
        if let Some(image) = &op.slot {
            append(&image[..]);
        }
    }
    debug_assert!(offset.is_multiple_of(RECORD_BYTES));
}
