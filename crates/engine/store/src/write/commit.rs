//! Group commit: seals queued operations into journal batches, and acknowledges them.
//!
//! A *batch* is one write to the journal: a header with one entry per operation, followed by payload blocks.
//! Entries are measured in *units* of 128 bytes. Two kinds of entry matter here:
//!
//! - A *watermark entry* records up to which version a branch's writes are acknowledged by, and flushed on,
//!   all in-sync replicas. These entries come first in a batch and belong to no operation.
//! - A *large write* covers a whole extent. Its data is already in the data zone, so its entry has no
//!   payload.
//!
//! Batch writes may complete in any order, but batches are applied and acknowledged strictly in sequence.
//! Recovery stops at the first missing batch, so a batch that was acknowledged ahead of its predecessor could
//! be lost when the process crashes.
//!
//! An acknowledgement does not mean that a write is durable. The write survives a crash of the process, but
//! may be lost in a power failure until the drive has been flushed. A write-through drive is the exception, and
//! marks its acknowledgements as durable.

use crate::context::{Context, Job, Phase};
use crate::event::{Effect, IoOp, Notice, Source};
use crate::format::entry::{self, ExtentKey, KIND_WATERMARKS, version_of};
use crate::format::header::{Header, UNITS_MAX, header_pages};
use crate::format::superblock::DROPPED_MAX;
use crate::journal::Batch;
use crate::replica::admin;
use crate::state::Disk;
use crate::store::Store;
use crate::write::op::{Completion, Deferred, Op, ReplyTo};
use proto::BranchId;
use proto::bugs::Bug;
use proto::limits::{BLOCK, EXTENT};
use proto::message::{Ack, Reply};
use proto::record::{RECORD_BYTES, RawRecord};

/// Maximum payload blocks in one batch (512 KiB).
const MAX_PAYLOAD_BLOCKS: usize = 128;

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

impl BatchSize {
    fn pages(self) -> u64 {
        (header_pages(self.units) + self.blocks) as u64
    }

    /// Returns the size of the longest prefix of the queue that fits in a batch, behind `units` watermark
    /// entries.
    fn fit(cx: &Context, units: usize) -> BatchSize {
        let disk = cx.disk();
        // A power failure may keep a large write's entry but lose its data. The next mount then lists the
        // entry in `Superblock::dropped`, so that list needs room for every unflushed large write on top of
        // its current contents. Filling at most half of the list leaves a safety margin.
        let mut droppable =
            disk.superblock.current().dropped.len() + disk.journal.unflushed_large_writes() as usize;
        let mut size = BatchSize { ops: 0, units, blocks: 0 };
        for op in cx.intake.queued() {
            let next = BatchSize {
                ops: size.ops + 1,
                units: size.units + op.units(),
                blocks: size.blocks + op.blocks(),
            };
            droppable += usize::from(op.is_large());
            if next.units > UNITS_MAX
                || next.blocks > MAX_PAYLOAD_BLOCKS
                || next.pages() > u64::from(disk.layout.batch_pages)
                || (op.is_large() && droppable > DROPPED_MAX / 2)
            {
                break;
            }
            size = next;
        }
        size
    }
}

impl Store {
    /// Returns true if it is worth waking up to call [`Store::seal_batches`]: another batch may be in flight,
    /// and the last attempt did not stall. The caller checks for work and for the throttle.
    pub(crate) fn can_seal(&self) -> bool {
        self.cx.disk().journal.can_write() && !self.cx.intake.is_stalled()
    }

    /// Seals queued operations into batches, as far as the journal and the throttle allow.
    ///
    /// Unlike [`Store::can_seal`], this ignores an earlier stall. The attempt just fails again if the cause
    /// remains.
    pub(crate) fn seal_batches(&mut self) {
        loop {
            let cx = &self.cx;
            let throttled = cx.intake.throttle.next_batch_at() > cx.now && cx.phase == Phase::Running;
            let has_work = cx.intake.has_queued() || self.watermarks.deadline() <= cx.now;
            if !cx.disk().journal.can_write() || throttled || !has_work || !self.seal_batch() {
                break;
            }
        }
    }

    /// Seals and submits one batch. Returns false if the batch would be empty or the journal has no room.
    fn seal_batch(&mut self) -> bool {
        let (now, cx) = (self.cx.now, &mut self.cx);
        let watermarks = self.watermarks.take_entries(&mut cx.disk_mut().records);
        let size = BatchSize::fit(cx, watermarks.len());
        if size.ops == 0 && cx.intake.has_queued() {
            // Any single operation fits the size limits of a batch, so the first one is a large write for
            // which `Superblock::dropped` has no room. A flush frees the room reserved for unflushed large
            // writes. Entries that are already listed leave only when a checkpoint moves the journal's tail
            // past them.
            cx.flusher.request();
            cx.intake.stall();
        }
        let Some(position) = cx.disk().journal.next_position(size.pages()).filter(|_| size.units > 0) else {
            self.watermarks.put_back(&mut cx.disk_mut().records, &watermarks);
            // The journal also refuses batches when too many are missing from its index (the compact copy of
            // the headers that a mount reads). Only flushed batches can be indexed.
            cx.flusher.request_if(cx.disk().journal.index_lags());
            // `stall` returns true only at the start of a stall, so each stall is reported once.
            if size.units > 0 && cx.intake.stall() {
                cx.notice(Notice::JournalFull);
            }
            return false;
        };
        self.watermarks.on_sealed(cx.disk_mut(), now, &watermarks);
        self.write_batch(position, &watermarks, size);
        true
    }

    fn write_batch(&mut self, position: u64, watermarks: &[RawRecord], size: BatchSize) {
        let cx = &mut self.cx;
        let mut ops = cx.intake.take_batch(size.ops);
        let fua = replaces_flush(cx, &ops);
        let Disk { journal, index, superblock, layout, drive, .. } =
            cx.disk.as_mut().expect("the drive is mounted");
        let (seq, pages) = (journal.next_seq(), size.pages());
        let header = Header {
            seq,
            mount_count: superblock.current().mount_count,
            position,
            prev: journal.crc(),
            flushed: cx.durability.synced(journal),
            payload_blocks: u32::try_from(size.blocks).expect("at most MAX_PAYLOAD_BLOCKS"),
        };
        let (header, crc) =
            header.encode(*drive, size.units, |bytes| encode_entries(bytes, watermarks, &ops));
        // The index gets the header without its padding: one unit of fixed fields, then the entries.
        index.add(seq, &header.bytes()[..(size.units + 1) * RECORD_BYTES]);
        let batch = Batch::new(position, pages, header.blocks() as u64, crc);
        let mut pieces = Vec::with_capacity(1 + ops.len());
        pieces.push(header);
        pieces.extend(ops.iter_mut().filter_map(|op| op.payload.take()));
        let large_writes = ops.iter().map(|op| u32::from(op.is_large())).sum();
        journal.push(Batch { blocks: Vec::with_capacity(size.blocks), ops, large_writes, ..batch });
        self.data_bytes += (size.blocks * BLOCK) as u64 + u64::from(large_writes) * EXTENT as u64;
        // A large write dirties up to two table pages: those of its new and its old physical extent.
        let work = pages + 2 * u64::from(large_writes);
        self.checkpointer.on_batch_sealed(cx.now, work, journal.capacity(), journal.used());
        if journal.is_nearly_full() {
            cx.intake.throttle.on_batch_sealed(cx.now, pages, journal.capacity() - journal.used());
        }
        let offset = layout.journal(position);
        cx.flusher.add_dirty_bytes(pages * BLOCK as u64);
        if fua {
            cx.durability.on_fua_submitted(cx.now, seq);
        }
        cx.submit(Job::Batch(seq), IoOp::Write { offset, pieces, fua });
        if Bug::AckBeforeJournal.fires() {
            self.acknowledge_early(seq);
        }
    }

    /// Applies and acknowledges every written batch that no longer waits for an earlier one.
    pub(crate) fn on_batch_written(&mut self, seq: u64) {
        self.cx.disk_mut().journal.on_written(seq);
        self.cx.durability.on_batch_written(self.cx.now, seq);
        if Bug::AckWithoutPrefix.fires_if(|| seq > self.cx.disk().journal.applied() + 1) {
            self.acknowledge_early(seq);
        }
        while let Some((seq, batch)) = self.cx.disk_mut().journal.apply_next() {
            let mut position = batch.position + batch.header_pages;
            let mut ops = std::mem::take(&mut batch.ops);
            for op in &mut ops {
                self.apply(op, seq, position);
                position += op.blocks() as u64;
            }
            self.complete_ops(ops, seq);
            // The next batch may not be durable.
            self.cx.complete_durable_requests();
            // Try sealing again: a smaller batch may fit, or the attempt may request a flush that is needed.
            self.cx.intake.clear_stall();
        }
    }

    /// Runs the completion actions of an applied batch. Each connection gets one frame of acknowledgements.
    fn complete_ops(&mut self, ops: Vec<Op>, seq: u64) {
        let mut acks: Vec<(Source, Vec<Ack>)> = Vec::new();
        let (drive, durable, count) = (self.cx.drive(), self.cx.durability.is_write_through(), ops.len());
        for op in ops {
            let ExtentKey { branch, chunk, .. } = entry::key_of(&op.raw);
            match op.completion {
                Completion::None => {}
                Completion::Ack { extents, admitted_at } => {
                    let service_micros =
                        u32::try_from(self.cx.now.since(admitted_at).0 / 1000).unwrap_or(u32::MAX);
                    let ack = Ack {
                        branch,
                        drive,
                        version: version_of(&op.raw),
                        chunk,
                        new_extents: extents,
                        service_micros,
                        durable: durable || Bug::DurableAckFromCache.fires(),
                    };
                    match acks.iter_mut().find(|(source, _)| *source == op.source) {
                        Some((_, list)) => list.push(ack),
                        None => {
                            // Usually one connection has sent the whole batch.
                            let mut list = Vec::with_capacity(if acks.is_empty() { count } else { 1 });
                            list.push(ack);
                            acks.push((op.source, list));
                        }
                    }
                }
                Completion::Done { token } => self.cx.reply(op.reply_to(token), Reply::Done),
                Completion::Repaired { token } => {
                    self.reporter.on_repaired();
                    // A merge of this extent's generations may have been waiting for this block.
                    self.recheck_with_older(op.physical);
                    self.cx.notice(Notice::Repaired { branch, chunk, block: op.raw.first.get() });
                    self.cx.reply(op.reply_to(token), Reply::Done);
                }
                Completion::Fetched { token, written } => {
                    self.cx.emit(Effect::FetchApplied { token, result: Ok(written) })
                }
                // Garbage collection has freed extents. Its *drop* entries are unrelated to
                // `Superblock::dropped`.
                Completion::Collected => self.collector.on_drop_applied(),
                Completion::Merged => self.collector.on_merge_applied(seq),
                Completion::AfterFlush(response) => {
                    if matches!(*response, Deferred::Report { .. }) && Bug::EpochUnflushed.fires() {
                        admin::respond(&mut self.cx, *response);
                    } else {
                        self.cx.flusher.defer(seq, *response);
                    }
                }
            }
        }
        for (source, acks) in acks {
            self.cx.reply(ReplyTo { source, token: 0, branch: BranchId(0) }, Reply::Acks(acks));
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
        self.complete_ops(early, seq);
    }
}

/// Returns true if a session waits to have one of `ops` flushed, and writing them as the next batch with FUA makes
/// that flush unnecessary.
fn replaces_flush(cx: &Context, ops: &[Op]) -> bool {
    cx.durability.benefits_from_fua()
        && ops.iter().any(|op| cx.flusher.is_awaited(op.period))
        // The data of a large write is outside the batch, and needs a flush anyway.
        && cx.intake.large_count() == 0
&& (!ops.iter().any(Op::is_large) || Bug::FuaForLargeWrite.fires())
&& (cx.durability.covers_sealed(&cx.disk().journal) || Bug::FuaWithoutPrefix.fires())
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
