//! The waiting area for admitted operations that are not yet part of a *batch*, one write to the journal.
//! Admission and background work add operations, and the group commit takes them.
//!
//! An operation waits in one of three places:
//!
//! - In the *queue* for the next batch. Its position there is its position in the journal.
//! - As a *large write*, which replaces a whole 64 KiB extent, until a batch has room for it.
//! - *Blocked*, behind an extent lock or until the journal has the *epoch* of its new session. Large writes
//!   and the garbage collector's merges and drops take such locks. They replace or free a *layer* (one
//!   generation's blocks in the extent) that other operations would use.
//!
//! An operation is *applied* when its batch is written and the table shows it. Until then, it counts as a
//! *pending write* to its layer, which keeps background work away from that layer.
//!
//! Operations are also counted by *admission period*. A flush request ends the current period, and the flush
//! starts once every operation of that period has been applied or cancelled.
//!
//! # Invariants
//!
//! - The queue is in journal order.
//! - The queue has at most [`LARGE_WRITES_MAX`] large writes. Other operations overtake the remaining ones.
//! - An operation never overtakes a lock holder, or an earlier blocked request, on the same extent.

use crate::event::{FetchedExtent, Source};
use crate::format::entry::version_of;
use crate::ids::{LayerId, LockId, ReplicaIndex};
use crate::write::op::{Completion, Op, ReplyTo, reply_address};
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::RequestFrame;
use proto::work::{Unit, step_size};
use proto::{BranchId, Epoch, Generation, Map, Span, Time, Version};
use std::collections::VecDeque;

/// The times without a batch after which guests count as paused, and as idle.
const GUEST_PAUSE: Span = Span::millis(5);
const IDLE_DELAY: Span = Span::secs(2);

/// The most large writes in a batch (2 MiB). A small write may wait for the batches in flight and for its
/// own, so this bounds its delay behind a stream or a rebuild.
const LARGE_WRITES_MAX: usize = 32;

/// The reason why the first queued entry cannot be sealed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stall {
    /// The ring or the round is full.
    Checkpoint,
    /// All free space is taken by shadows, or awaits its release.
    Pages,
    /// The block map is full.
    Map,
}

/// A large write that has no position in the journal yet.
pub(crate) struct LargeWrite {
    pub op: Op,
    /// The branch's epoch at admission.
    pub epoch: Epoch,
}

/// A range of logical extents of one replica, to be locked or checked against the locks.
#[derive(Clone, Copy)]
pub(crate) struct ExtentRange {
    pub replica: ReplicaIndex,
    pub first: u32,
    /// Exclusive.
    pub end: u32,
    /// For a drop, the generation that it frees. Drops of different generations do not conflict.
    pub dropped_generation: Option<Generation>,
}

impl ExtentRange {
    pub fn single(replica: ReplicaIndex, extent: u32) -> ExtentRange {
        ExtentRange { replica, first: extent, end: extent + 1, dropped_generation: None }
    }

    /// Returns the smallest range that contains all `extents`, of which there must be at least one.
    pub fn spanning(replica: ReplicaIndex, extents: &[u32]) -> ExtentRange {
        let (first, last) = extents.iter().min().zip(extents.iter().max()).expect("the list is not empty");
        ExtentRange { replica, first: *first, end: last + 1, dropped_generation: None }
    }

    fn conflicts_with(&self, other: &ExtentRange) -> bool {
        if let (Some(own), Some(others)) = (self.dropped_generation, other.dropped_generation)
            && own != others
        {
            return false;
        }
        self.replica == other.replica && self.first < other.end && other.first < self.end
    }
}

/// A request that will be admitted again once its extents are unlocked.
pub(crate) enum BlockedRequest {
    Write(Source, Box<RequestFrame>),
    Fetch(FetchedExtent),
}

/// The reason why a request cannot be admitted yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The record with the request's epoch has no place in the journal yet.
    NewEpoch,
    /// A lock holder or an earlier blocked request needs one of its extents.
    Conflict,
}

/// A blocked request, with the extents that it needs and its admission period.
pub(crate) struct Blocked {
    pub request: BlockedRequest,
    pub range: ExtentRange,
    pub period: u64,
    /// True until the record with the request's epoch has been queued.
    awaits_epoch: bool,
}

impl Blocked {
    pub fn branch(&self) -> BranchId {
        match &self.request {
            BlockedRequest::Write(_, frame) => frame.scope.branch,
            BlockedRequest::Fetch(fetched) => fetched.branch,
        }
    }

    pub fn source(&self) -> Source {
        match &self.request {
            BlockedRequest::Write(source, _) => *source,
            BlockedRequest::Fetch(fetched) => fetched.source,
        }
    }
}

/// The operations between admission and the journal.
#[derive(Default)]
pub(crate) struct Intake {
    last_batch: Time,
    queue: VecDeque<Op>,
    /// The number of slot entries in `queue`.
    queued_records: usize,
    /// The number of large writes in `queue`.
    queued_large: usize,
    /// The large writes that wait for room in `queue`, in the order of their admission.
    large_writes: VecDeque<LargeWrite>,
    /// The number of large writes that have been admitted, and neither applied nor cancelled.
    unapplied_large: usize,
    locks: Vec<(LockId, ExtentRange)>,
    last_lock: u64,
    blocked: VecDeque<Blocked>,
    /// True if a blocked request may have become admissible.
    retry_blocked: bool,
    /// True if the queue should be sealed into batches after the current event.
    seal_requested: bool,
    stall: Option<Stall>,
    /// For each layer, the number of unapplied operations that will write to it.
    pending_writes: Map<LayerId, u32>,
    /// For each layer, the blocks with an unapplied repair. Each also counts in `pending_writes`.
    pending_repairs: Map<LayerId, u16>,
    /// The number of unfinished operations in each period from `first_period` on. The last one is current.
    periods: VecDeque<u32>,
    first_period: u64,
}

impl Intake {
    /// Returns the number of operations that are queued, blocked or waiting for room in a batch.
    pub fn len(&self) -> usize {
        self.queue.len() + self.large_writes.len() + self.blocked.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns true if an operation waits only for a batch.
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty() || !self.large_writes.is_empty()
    }

    /// Returns the queued operations in journal order.
    pub fn queued(&self) -> impl Iterator<Item = &Op> {
        self.queue.iter().inspect(|_| Unit::Item.count(1))
    }

    pub fn queued_records(&self) -> usize {
        self.queued_records
    }

    /// Appends an operation, which fixes its position in the journal.
    pub fn push(&mut self, op: Op) {
        Unit::Item.count(1);
        self.queued_records += usize::from(op.slot.is_some());
        self.queued_large += usize::from(op.is_large());
        self.queue.push_back(op);
    }

    /// Implements the seeded bug `check_before_queue`: moves the newest operation to the front.
    pub fn overtake_queue(&mut self) {
        self.queue.rotate_right(1);
    }

    /// Removes the first `count` operations of the queue, which become the next batch.
    pub fn take_batch(&mut self, count: usize, now: Time) -> Vec<Op> {
        self.last_batch = now;
        Unit::Item.count(count);
        let ops: Vec<Op> = self.queue.drain(..count).collect();
        self.queued_records -= ops.iter().filter(|op| op.slot.is_some()).count();
        self.queued_large -= ops.iter().filter(|op| op.is_large()).count();
        ops
    }

    /// Removes and returns the queued data operations that match.
    pub fn remove_queued(&mut self, matches: impl Fn(&Op) -> bool) -> Vec<Op> {
        Unit::Item.count(self.queue.len());
        let (removed, rest): (Vec<Op>, Vec<Op>) =
            self.queue.drain(..).partition(|op| op.is_data() && matches(op));
        self.queue = rest.into();
        self.queued_large -= removed.iter().filter(|op| op.is_large()).count();
        removed
    }

    pub fn request_seal(&mut self) {
        self.seal_requested = true;
    }

    pub fn take_seal_request(&mut self) -> bool {
        std::mem::take(&mut self.seal_requested)
    }

    pub fn is_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// Sets or clears the stall, and returns the previous one.
    pub fn set_stall(&mut self, stall: Option<Stall>) -> Option<Stall> {
        std::mem::replace(&mut self.stall, stall)
    }

    pub fn lacks_pages(&self) -> bool {
        self.stall == Some(Stall::Pages)
    }

    /// Returns true if no batch has been sealed recently, so that background work delays no guest.
    pub fn guests_paused(&self, now: Time) -> bool {
        self.last_batch + GUEST_PAUSE <= now
    }

    /// Returns when guests count as idle, unless another batch is sealed first.
    pub fn idle_at(&self) -> Time {
        self.last_batch + IDLE_DELAY
    }

    /// Counts a new operation in the current admission period, and returns that period.
    pub fn enter_period(&mut self) -> u64 {
        match self.periods.back_mut() {
            Some(count) => *count += 1,
            None => self.periods.push_back(1),
        }
        self.first_period + self.periods.len() as u64 - 1
    }

    /// Records that an operation of `period` has been applied or cancelled.
    pub fn leave_period(&mut self, period: u64) {
        let index = usize::try_from(period - self.first_period).expect("the period is open");
        assert!(self.periods[index] > 0, "leaving a period twice would make flush requests wait forever");
        self.periods[index] -= 1;
    }

    /// Ends the current admission period and returns its number.
    pub fn close_period(&mut self) -> u64 {
        // Before the first operation, the current period has no counter yet.
        if self.periods.is_empty() {
            self.periods.push_back(0);
        }
        self.periods.push_back(0);
        self.first_period + self.periods.len() as u64 - 2
    }

    /// Returns the oldest period that is current or has unfinished operations.
    pub fn oldest_open_period(&mut self) -> u64 {
        while self.periods.len() > 1 && self.periods[0] == 0 {
            self.periods.pop_front();
            self.first_period += 1;
        }
        self.first_period
    }

    /// Returns true if an admitted operation has yet to write to the layer, whose content may thus change.
    pub fn has_pending_write(&self, layer: LayerId) -> bool {
        self.pending_writes.contains_key(&layer)
    }

    /// Returns true if the only pending writes to a layer are repairs of other blocks than `block` (0 to 15).
    pub fn allows_repair(&self, layer: LayerId, block: u32) -> bool {
        let repairs = self.pending_repairs.get(&layer).copied().unwrap_or(0);
        let writes = self.pending_writes.get(&layer).copied().unwrap_or(0);
        writes == repairs.count_ones() && repairs >> block & 1 == 0
    }

    /// Records that a pending write to a layer is the repair of `block` (0 to 15).
    pub fn add_pending_repair(&mut self, layer: LayerId, block: u32) {
        *self.pending_repairs.entry(layer).or_insert(0) |= 1 << block;
    }

    pub fn add_pending_write(&mut self, layer: LayerId) {
        *self.pending_writes.entry(layer).or_insert(0) += 1;
    }

    /// Records that an operation no longer needs the layer, and returns true if it was the last one.
    pub fn remove_pending_write(&mut self, layer: LayerId) -> bool {
        let count = self.pending_writes.get_mut(&layer).expect("the extent has a pending write");
        *count -= 1;
        let last = *count == 0;
        if last {
            self.pending_writes.remove(&layer);
        }
        last
    }

    /// Returns true if an operation on these extents must wait for a lock or a blocked request.
    pub fn conflicts(&self, range: &ExtentRange) -> bool {
        self.conflicts_before(range, usize::MAX)
    }

    /// Like [`Intake::conflicts`], but considers only the first `count` blocked requests.
    fn conflicts_before(&self, range: &ExtentRange, count: usize) -> bool {
        // Blocked requests count like locks. Otherwise a write could overtake a blocked discard that covers
        // its extent but waits for another one.
        self.locks.iter().any(|(_, locked)| locked.conflicts_with(range))
            || self.blocked.iter().take(count).any(|blocked| blocked.range.conflicts_with(range))
    }

    /// Locks extents. It does not wait, so the caller must have checked [`Intake::conflicts`].
    pub fn lock(&mut self, range: ExtentRange) -> LockId {
        self.last_lock += 1;
        self.locks.push((LockId(self.last_lock), range));
        LockId(self.last_lock)
    }

    pub fn unlock(&mut self, lock: Option<LockId>) {
        if let Some(lock) = lock {
            self.locks.retain(|(id, _)| *id != lock);
            self.retry_blocked = !self.blocked.is_empty();
        }
    }

    /// Parks a request until `range` has no conflicts, and for a new epoch also until
    /// [`Intake::end_epoch_wait`].
    pub fn block(&mut self, request: BlockedRequest, range: ExtentRange, obstacle: Obstacle) {
        let period = self.enter_period();
        let awaits_epoch = obstacle == Obstacle::NewEpoch;
        self.blocked.push_back(Blocked { request, range, period, awaits_epoch });
    }

    /// Lets the blocked requests of a branch follow the record with its new epoch.
    pub fn end_epoch_wait(&mut self, branch: BranchId) {
        Unit::Item.count(self.blocked.len());
        for blocked in self.blocked.iter_mut().filter(|blocked| blocked.branch() == branch) {
            blocked.awaits_epoch = false;
            self.retry_blocked = true;
        }
    }

    /// Returns true, once, if a blocked request may have become admissible.
    pub fn take_retry_request(&mut self) -> bool {
        std::mem::take(&mut self.retry_blocked)
    }

    /// Takes the first admissible blocked request at or after `cursor`, together with all requests behind it.
    ///
    /// Those later requests must not block the admissible one a second time. The caller returns them with
    /// [`Intake::restore_blocked`] after admitting it.
    pub fn take_unblocked(&mut self, cursor: &mut usize) -> Option<(Blocked, VecDeque<Blocked>)> {
        while self.blocked.get(*cursor)?.awaits_epoch
            || self.conflicts_before(&self.blocked[*cursor].range, *cursor)
        {
            *cursor += 1;
        }

        let unblocked = self.blocked.remove(*cursor)?;
        let behind = self.blocked.split_off(*cursor);
        Some((unblocked, behind))
    }

    pub fn restore_blocked(&mut self, behind: VecDeque<Blocked>) {
        self.blocked.extend(behind);
    }

    /// Removes and returns the blocked requests that match.
    pub fn remove_blocked(&mut self, matches: impl Fn(&Blocked) -> bool) -> Vec<Blocked> {
        let (removed, rest): (Vec<_>, Vec<_>) = self.blocked.drain(..).partition(matches);
        self.blocked = rest.into();
        // A removed request may have been the only obstacle for a later one.
        self.retry_blocked = !self.blocked.is_empty();
        for blocked in &removed {
            self.leave_period(blocked.period);
        }
        removed
    }

    /// Adds a large write behind those that wait for room in a batch.
    pub fn add_large(&mut self, op: Op, epoch: Epoch) {
        self.unapplied_large += 1;
        self.large_writes.push_back(LargeWrite { op, epoch });
    }

    /// Takes the oldest waiting large write, if the queue has room for it.
    pub fn take_large(&mut self) -> Option<Op> {
        if self.queued_large >= step_size(LARGE_WRITES_MAX) {
            return None;
        }
        self.large_writes.pop_front().map(|large| large.op)
    }

    /// Removes and returns the waiting large writes that match.
    pub fn remove_large(&mut self, matches: impl Fn(&LargeWrite) -> bool) -> Vec<LargeWrite> {
        let (removed, rest): (Vec<_>, Vec<_>) = self.large_writes.drain(..).partition(matches);
        self.large_writes = rest.into();
        removed
    }

    /// Returns the number of large writes that hold a reserved home.
    pub fn large_count(&self) -> usize {
        self.unapplied_large
    }

    /// Records that an admitted operation has been applied or cancelled.
    pub fn on_ended(&mut self, op: &Op) {
        self.unapplied_large -= usize::from(op.is_large());
        if matches!(op.completion, Completion::Repaired { .. })
            && let Some(repairs) = self.pending_repairs.get_mut(&op.layer)
        {
            *repairs &= !(1 << (op.raw.first.get() % BLOCKS_PER_EXTENT));
            if *repairs == 0 {
                self.pending_repairs.remove(&op.layer);
            }
        }
    }

    /// Empties the intake when the drive fails, and returns the writes that must be refused.
    pub fn abandon(&mut self) -> Vec<(ReplyTo, Version)> {
        let mut writes = Vec::new();
        for blocked in self.blocked.drain(..) {
            if let BlockedRequest::Write(source, frame) = blocked.request {
                writes.push(reply_address(source, &frame));
            }
        }

        // Locks, periods and reservations are not released, because a failed store admits nothing again.
        self.queued_records = 0;
        self.queued_large = 0;
        let ops = self.queue.drain(..).chain(self.large_writes.drain(..).map(|large| large.op));
        writes.extend(ops.filter(Op::is_data).map(|op| (op.reply_to(0), version_of(&op.raw))));
        writes
    }

    /// Asserts that waiting operations are counted as pending writes, and that only slot entries defer their
    /// response.
    pub fn check(&self) {
        let records = self.queue.iter().filter(|op| op.slot.is_some()).count();
        assert_eq!(records, self.queued_records, "the queued records are miscounted");
        let large = self.queue.iter().filter(|op| op.is_large()).count();
        assert_eq!(large, self.queued_large, "the queued large writes are miscounted");
        let ops = self.queue.iter().chain(self.large_writes.iter().map(|large| &large.op));
        let counted: usize = self.pending_writes.values().map(|count| *count as usize).sum();
        assert!(ops.filter(|op| op.layer.is_some()).count() <= counted, "a pending write is not counted");
        assert!(
            self.queue
                .iter()
                .all(|op| !matches!(op.completion, Completion::AfterFlush(_)) || op.slot.is_some())
        );
    }
}
