//! A simulated drive: a `Medium` that holds the bytes, a latency model, and the state of injected drive
//! faults.

use crate::cluster::bad_sectors::BadSectors;
use crate::counts::Fault;
use crate::faults::lying::Liar;
use crate::rng::Rng;
use fake_drive::Medium;
use proto::limits::{BLOCK, EXTENT};
use proto::record::Checksum;
use proto::{BranchId, ChunkIndex, DriveId, MountId, Payload, Span, Time};
use std::collections::BTreeSet;
use store::view::{BlockView, ReadPage};
use store::{IoId, IoOp};

/// The latency model of a drive. Reads use the mean latency of writes.
#[derive(Debug, Clone, Copy)]
pub struct DiskLatency {
    pub write: Span,
    pub flush: Span,
    /// The probability, per mille, that a write of an extent or more stalls. Flushes stall a third as often.
    pub stalls: u64,
}

/// Writes of at least this many blocks can stall.
const LARGE_WRITE_BLOCKS: u64 = (EXTENT / BLOCK) as u64;
/// The longest stall, in microseconds.
const STALL_MAX_US: u64 = 300_000;

/// A drive's first handle in a process is its index. Each retry adds this to it.
pub const HANDLE_STRIDE: u32 = 10;

/// Returns the index of the drive that was mounted under `handle`.
pub fn disk_index(handle: u32) -> usize {
    (handle % HANDLE_STRIDE) as usize
}

/// A corrupted block of a replica, with its correct and its corrupt contents.
#[derive(Debug)]
pub struct CorruptBlock {
    pub chunk_key: (BranchId, ChunkIndex),
    /// The byte offset on the drive.
    pub at: u64,
    /// `None` if the drive has lost the page's contents by ignoring flushes.
    pub correct: Option<Payload>,
    pub corrupt: Payload,
}

/// A lost or misdirected write that is being injected.
#[derive(Debug)]
pub enum WriteFault {
    /// The cleaner's next write into a home will be affected. `cleaned_bytes` is the store's counter at its last write.
    Armed { kind: Fault, cleaned_bytes: u64 },
    /// Write `io` is in flight. When it completes, the block at offset `at` reverts to `before`.
    InFlight { kind: Fault, io: IoId, at: u64, before: Payload },
}

pub struct Disk {
    pub id: DriveId,
    pub medium: Medium,
    pub latency: DiskLatency,
    /// Until the given time, each I/O takes up to the given duration longer.
    pub slow: Option<(Time, Span)>,
    /// No flush completes before this time.
    pub flushes_from: Time,
    /// No read completes before this time.
    pub reads_from: Time,
    /// Each read of the data zone that starts before this time fails.
    pub reads_fail_until: Time,
    /// The reads in flight that will fail for this reason, and when the last one did.
    pub failing_reads: BTreeSet<IoId>,
    pub last_failed_read: Time,
    /// Each write of an extent or more that starts before this time takes a second longer.
    pub large_writes_stall_until: Time,
    pub mount_id: MountId,
    /// The handle of the latest mount.
    pub handle: u32,
    /// All I/O fails until the process restarts.
    pub failing: bool,
    /// A retry ends `failing` too, so no operator comes to repair the drive.
    pub fault_passes: bool,
    /// The store reported a failure, so unflushed data is lost. The I/O layer remembers this until the drive
    /// is mounted again.
    pub failed: bool,
    /// Blocks whose contents differ from the data written to them.
    pub corrupt_blocks: Vec<CorruptBlock>,
    pub write_fault: Option<WriteFault>,
    /// All its I/O has failed at some time.
    pub has_failed: bool,
    /// Set if the drive ignores flushes.
    pub liar: Option<Liar>,
    /// The drive has at some time lost writes that it had reported as flushed.
    pub has_lost_flushed: bool,
    /// It has not been mounted since, so `corrupt_blocks` is out of date.
    pub needs_scan: bool,
    /// The faults may have left its metadata unreadable or contradictory, so the store may refuse it.
    pub may_be_refused: bool,
    /// The drive no longer serves. The properties ignore it until it is replaced or rescued.
    pub is_unusable: bool,
    /// The drive is unusable because its store has refused it, and the operator keeps it for a rescue.
    pub awaits_rescue: bool,
    /// An earlier copy of the medium, to which a fault can roll the drive back.
    pub image: Option<Medium>,
    /// The capacity in bytes that the store has reported after its latest growth, or 0.
    pub grown_to: u64,
    pub bad_sectors: BadSectors,
}

impl Disk {
    pub fn new(id: DriveId, medium: Medium, latency: DiskLatency) -> Disk {
        Disk {
            id,
            medium,
            latency,
            slow: None,
            flushes_from: Time::ZERO,
            reads_from: Time::ZERO,
            reads_fail_until: Time::ZERO,
            failing_reads: BTreeSet::new(),
            last_failed_read: Time::ZERO,
            large_writes_stall_until: Time::ZERO,
            mount_id: MountId(0),
            handle: 0,
            failing: false,
            fault_passes: false,
            failed: false,
            corrupt_blocks: vec![],
            write_fault: None,
            has_failed: false,
            liar: None,
            has_lost_flushed: false,
            needs_scan: false,
            may_be_refused: false,
            is_unusable: false,
            awaits_rescue: false,
            image: None,
            grown_to: 0,
            bad_sectors: BadSectors::default(),
        }
    }

    /// Silently overwrites the block at offset `at`. Returns false if the contents are identical or a write
    /// to the block is in flight.
    pub fn corrupt_block(&mut self, chunk_key: (BranchId, ChunkIndex), at: u64, corrupt: &Payload) -> bool {
        let correct = self.uncorrupted_block(at);
        let done = correct.as_ref() != Some(corrupt) && self.medium.replace(at, corrupt);
        if done {
            self.corrupt_blocks.retain(|r| r.at != at);
            self.corrupt_blocks.push(CorruptBlock { chunk_key, at, correct, corrupt: corrupt.clone() });
        }
        done
    }
    /// Returns the block at offset `at` as it would be without injected corruption, if that is known.
    pub fn uncorrupted_block(&self, at: u64) -> Option<Payload> {
        let stored = self.medium.get(at, 1);
        let corrupt_blocks = self.corrupt_blocks.iter().find(|r| r.at == at && r.corrupt == stored);
        corrupt_blocks.map_or(Some(stored), |r| r.correct.clone())
    }

    /// Forgets corruption that `op` overwrites with the very same bytes, since those bytes are then correct.
    fn forget_rewritten(&mut self, op: &IoOp) {
        let IoOp::Write { offset, pieces, .. } = op else { return };
        if self.corrupt_blocks.is_empty() {
            return;
        }
        let pages = pieces.iter().flat_map(|p| p.bytes().as_chunks::<BLOCK>().0);
        for (at, page) in (*offset..).step_by(BLOCK).zip(pages) {
            self.corrupt_blocks.retain(|r| r.at != at || r.corrupt.bytes() != page);
        }
    }

    /// Starts an I/O and returns its completion time. I/Os can complete in any order.
    pub fn submit(&mut self, now: Time, io: IoId, op: IoOp, rng: &mut Rng) -> Time {
        let (mean, blocks) = match &op {
            IoOp::Read { blocks, .. } => (self.latency.write.0, u64::from(*blocks)),
            IoOp::Write { pieces, .. } => {
                (self.latency.write.0, pieces.iter().map(|p| p.blocks() as u64).sum())
            }
            IoOp::Flush | IoOp::Discard { .. } => (self.latency.flush.0, 0),
        };
        let large = matches!(op, IoOp::Write { .. }) && blocks >= LARGE_WRITE_BLOCKS;
        let flushes = matches!(op, IoOp::Flush);
        let reads = matches!(op, IoOp::Read { .. });
        self.forget_rewritten(&op);
        self.bad_sectors.on_submit(&self.medium, io, &op);
        self.medium.submit(io, op);
        let slow = match self.slow {
            Some((until, by)) if until > now => rng.within(by.0 / 4, by.0),
            _ => 0,
        };
        let stall_permille = if large { self.latency.stalls } else { self.latency.stalls / 3 };
        let stalls = (large || flushes) && stall_permille > 0 && rng.permille(stall_permille);
        let slow = if stalls { slow + Span::micros(rng.below(STALL_MAX_US)).0 } else { slow };
        let at = now + Span(1 + rng.around(mean) + blocks * 500 + slow);
        match (flushes, large) {
            (true, _) => at.max(self.flushes_from),
            (_, true) if now < self.large_writes_stall_until => at + Span::secs(1),
            _ if reads => at.max(self.reads_from),
            _ => at,
        }
    }
}

/// A drive as it would be without injected corruption.
pub struct Uncorrupted<'a>(pub &'a Disk);

impl ReadPage for Uncorrupted<'_> {
    fn read_page(&self, offset: u64) -> Option<Payload> {
        self.0.uncorrupted_block(offset)
    }
}

/// A replica's contents of one block. In a branch that never had a parent, absent blocks count as `Zero`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Block {
    Data(Checksum),
    Zero,
    /// The block is inherited from the parent view.
    Absent,
}

impl Block {
    pub(crate) fn of(view: BlockView, has_parent: bool) -> Block {
        match view {
            BlockView::Data(sum) => Block::Data(sum),
            BlockView::Absent if has_parent => Block::Absent,
            BlockView::Zero | BlockView::Absent => Block::Zero,
        }
    }
}
