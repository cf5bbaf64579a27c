//! The policy for handing out free space, which is counted in extents of 64 KiB. Admission asks it before
//! every operation that takes new space.
//!
//! A *session* sends each write of a volume to all replicas. A replica that refuses a write which the others
//! have accepted becomes stale. Sessions therefore secure space before they send: a *credit* guarantees up to
//! one extent of new space for a write, and a *reservation* guarantees the extents and record slots for one
//! particular discard. A session without a credit sends a *probe*, which describes its write or discard. If
//! the write needs no new space, the probe *clears* it to proceed without one.
//!
//! Part of the drive is withheld from guests. The *headroom* lies above the configured fill level. Within it,
//! a small *emergency reserve* is withheld from resyncs too, for writes that must not fail.
//!
//! The first write after a snapshot needs new space even if the snapshot is already deleted, in which case
//! the old data is freed as soon as the old and new *layers* of the extent are merged. On a full drive such a
//! write may borrow from the headroom, so that creating and deleting a snapshot does not make overwrites
//! fail. Other credit requests wait for borrowed extents to return. If extents are still being freed when
//! that wait times out, the request is refused with `SpacePending` and the session retries.
//!
//! An overwrite of *packed* (compressed) data needs new space too. It may borrow half of the headroom, so
//! that a guest on a full drive can still delete files.
//!
//! See `docs/internals/consistency.md#full-drives`.

use crate::context::Context;
use crate::event::{Notice, Source};
use crate::format::states::mask_of;
use crate::ids::{LayerId, ReplicaIndex};
use crate::replica::records::Branch;
use crate::space::markers::ZeroNeeds;
use crate::state::Disk;
use crate::write::op::ReplyTo;
use proto::bugs::Bug;
use proto::limits::BLOCKS_PER_EXTENT;
use proto::message::{Reply, Scope, SpaceProbe};
use proto::{BlockRange, Generation, Refusal, Set, Span, Time, Version};
use std::ops::Range;

/// When space is short, the credits of a session that has not requested any for this long are revoked,
/// because the session may have ended. If it has not, its writes are still admitted while any space remains.
const CREDIT_IDLE_TIMEOUT: Span = Span::secs(10);
/// How long a credit request waits for extents to be freed. It is shorter than the time after which a session
/// considers a replica unresponsive.
const CREDIT_WAIT: Span = Span::millis(500);
/// How long a reservation lasts. A session sends the discard immediately or not at all.
const RESERVATION_TIMEOUT: Span = Span::secs(10);

/// The part of the free space that an allocation may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Budget {
    /// One of the branch's credits. Treated as `Emergency` if the credits have been revoked.
    Credit,

    /// All space that is not promised to others, including the emergency reserve.
    Emergency,
    /// Space outside the emergency reserve, for allocations that may fail: resyncs and large overwrites.
    Spare,
}

impl Budget {
    /// Returns the budget for a write or discard without a credit. The emergency reserve is for replicas that
    /// must accept every write. A resync target does not need it, because its attempt can be aborted.
    pub fn without_credit(disk: &Disk, replica: ReplicaIndex) -> Budget {
        if disk.records.replica(replica).attempt.is_some() { Budget::Spare } else { Budget::Emergency }
    }
}

/// A session's request for credits, optionally with a probe that describes a write or discard it has ready.
#[derive(Clone, Copy)]
pub(crate) struct CreditRequest {
    to: ReplyTo,
    scope: Scope,
    wanted: u32,
    probe: Option<SpaceProbe>,
    /// The time after which the request no longer waits for space.
    deadline: Time,
}

impl CreditRequest {
    pub fn new(
        to: ReplyTo,
        scope: Scope,
        wanted: u32,
        probe: Option<SpaceProbe>,
        now: Time,
    ) -> CreditRequest {
        CreditRequest { to, scope, wanted, probe, deadline: now + CREDIT_WAIT }
    }
}

/// Space set aside for a discard that a session is about to send.
struct Reservation {
    source: Source,
    replica: ReplicaIndex,
    generation: Generation,
    range: BlockRange,
    extents: u64,
    slots: usize,
    expires: Time,
}

/// The space that a write or discard needs, according to its probe.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Demand {
    /// It can proceed without a credit.
    Nothing,
    /// It needs space, but a merge will then free as much.
    UntilMerge,
    /// It overwrites packed data, and so needs more space than it frees.
    OverPacked,
    NewSpace,
}

/// The decision on a credit for a write that a guest is waiting for.
enum Grant {
    Granted,
    Denied,
    /// Space is expected soon, so the request has been queued.
    Queued,
}

/// Accounts for credits and reservations, and decides which allocations may proceed.
#[derive(Default)]
pub(crate) struct Allocator {
    /// The sum of all branches' credits.
    credits: u64,
    reservations: Vec<Reservation>,
    /// The logical extents in which a probe has cleared a write without a credit: those of the period that
    /// ends at `cleared_until`, and those of the period before. Each period is as long as a reservation
    /// lasts.
    cleared: [Set<(ReplicaIndex, u32)>; 2],
    cleared_until: Time,
    /// Credit requests that are waiting for extents to be freed.
    waiting: Vec<CreditRequest>,
    /// Until this time, extents borrowed from the headroom are expected to return.
    borrowed_until: Time,
    /// True from a `SpaceLow` notice until space has recovered.
    space_low: bool,
    /// The fill level in percent at which guests get no new space.
    full_percent: u8,
    /// See the fields of [`Usage`](crate::view::Usage) with these names.
    pub unpromised_writes: u64,
    pub refused_fetches: u64,
}

/// Returns the number of free extents that only writes which must not fail may take.
fn emergency_reserve(disk: &Disk) -> u64 {
    u64::from(disk.layout.extents / 128).clamp(2, 1024)
}

/// Returns true if a merge with the extent's previous layer would free the space that a write takes,
/// because no retained view lies between the two.
fn write_frees_older(
    disk: &Disk,
    replica: ReplicaIndex,
    extent: u32,
    SpaceProbe { generation, range, .. }: SpaceProbe,
) -> bool {
    let branch = disk.records.branch_of(replica);
    let list = branch.record.retention;
    let older = disk
        .walk_from(replica, extent, generation)
        .find(|(_, entry)| entry.generation < generation)
        .map(|(layer, _)| layer);

    // A retention list that predates `generation` may also lack a snapshot before it.
    if !list.has_volume || generation > list.head {
        return false;
    }

    // The merge frees as much as the write takes only if the older layer has room for these blocks.
    let Some(older) = older else { return false };
    if !disk.has_room_in(Some(older), mask_of(extent, range)) {
        return false;
    }

    // The collector merges only a sealed generation, and never into the head of a resync target.
    let old = disk.table.get(older).generation;
    old < list.first_unsealed
        && !branch.has_view_between(old, generation)
        && disk.records.replica(replica).attempt.is_none()
}

/// Returns true if a write replaces data of a packed layer that no retained view keeps.
fn overwrites_packed(disk: &Disk, replica: ReplicaIndex, extent: u32, probe: SpaceProbe) -> bool {
    let branch = disk.records.branch_of(replica);
    let mut chain = disk.walk_from(replica, extent, probe.generation).take(2);
    chain.any(|(layer, entry)| {
        layer.is_packed()
            && mask_of(extent, probe.range) & !entry.states.data_mask() == 0
            && !branch.has_view_between(entry.generation, probe.generation)
    })
}

/// Returns the space that the probed write needs in these logical extents.
fn demand_of(disk: &Disk, replica: ReplicaIndex, mut extents: Range<u32>, probe: SpaceProbe) -> Demand {
    let has_room =
        |extent| disk.has_room_in(disk.find(replica, extent, probe.generation), mask_of(extent, probe.range));
    if extents.clone().all(has_room) {
        Demand::Nothing
    } else if extents.clone().all(|extent| write_frees_older(disk, replica, extent, probe)) {
        Demand::UntilMerge
    } else if extents.all(|extent| overwrites_packed(disk, replica, extent, probe)) {
        Demand::OverPacked
    } else {
        Demand::NewSpace
    }
}

/// Returns the number of extents that are free, or that the overwrites in flight may return.
fn returning_extents(cx: &Context) -> u64 {
    let disk = cx.disk();
    disk.free_extents() + disk.promised_pages.div_ceil(16) + cx.intake.large_count() as u64
}

impl Allocator {
    pub fn new() -> Allocator {
        Allocator { full_percent: proto::limits::FULL_PERCENT_DEFAULT, ..Allocator::default() }
    }

    pub fn set_full_percent(&mut self, percent: u8) {
        self.full_percent = percent.min(100);
    }

    pub fn credits(&self) -> u64 {
        self.credits
    }

    /// Returns the number of free extents for which guests get no credits.
    pub fn headroom(&self, disk: &Disk) -> u64 {
        emergency_reserve(disk)
            .max(u64::from(disk.layout.usable_extents()) * u64::from(100 - self.full_percent) / 100)
    }

    /// Returns the number of free extents that are promised as credits or reservations.
    pub fn committed(&self, now: Time) -> u64 {
        self.credits + self.reserved_extents(now)
    }

    fn active_reservations(&self, now: Time) -> impl Iterator<Item = &Reservation> {
        self.reservations.iter().filter(move |reservation| reservation.expires > now)
    }

    fn reserved_extents(&self, now: Time) -> u64 {
        self.active_reservations(now).map(|reservation| reservation.extents).sum()
    }

    /// Returns the number of free extents that are neither promised nor withheld from guests.
    pub fn available_to_guests(&self, cx: &Context) -> u64 {
        cx.disk().free_extents().saturating_sub(self.committed(cx.now) + self.headroom(cx.disk()))
    }

    /// Returns true if guests have at most as much space left as the headroom.
    pub fn is_short(&self, cx: &Context) -> bool {
        // Credits come and go with every burst of writes, so they do not count.
        cx.disk().free_extents() <= 2 * self.headroom(cx.disk())
    }

    /// Returns true if a write to this logical extent may be on its way without a credit, because a probe has
    /// found that it needs no space. That must stay true until the write arrives.
    pub fn has_cleared(&self, now: Time, replica: ReplicaIndex, extent: u32) -> bool {
        let [current, previous] = self.cleared.each_ref().map(|set| set.contains(&(replica, extent)));
        (current && now < self.cleared_until + RESERVATION_TIMEOUT) || (previous && now < self.cleared_until)
    }

    /// Remembers that a probe has cleared a write to `range`, for one to two periods.
    fn note_cleared(&mut self, now: Time, replica: ReplicaIndex, range: BlockRange) {
        if now >= self.cleared_until {
            self.cleared.swap(0, 1);
            self.cleared[0].clear();
            if now >= self.cleared_until + RESERVATION_TIMEOUT {
                self.cleared[1].clear();
            }
            self.cleared_until = now + RESERVATION_TIMEOUT;
        }
        let extents = range.extent()..range.end().div_ceil(BLOCKS_PER_EXTENT);
        self.cleared[0].extend(extents.map(|extent| (replica, extent)));
    }

    /// Returns true if an extent is free that is neither promised nor part of the emergency reserve.
    pub fn has_spare(&self, cx: &Context) -> bool {
        cx.disk().free_extents() > self.committed(cx.now) + emergency_reserve(cx.disk())
    }

    /// Takes back as many idle credits as one fetch needs, unless the drive is full for guests too.
    ///
    /// On a small drive, credits can exceed the headroom. They would then stop a rebuild for which `df` has
    /// shown room.
    pub fn make_room_for_fetch(&mut self, cx: &mut Context) {
        let free = cx.disk().free_extents();
        let mut lacking = (self.committed(cx.now) + emergency_reserve(cx.disk()) + 1).saturating_sub(free);
        if lacking == 0 || free <= self.headroom(cx.disk()) {
            return;
        }
        let now = cx.now;
        for branch in cx.disk_mut().records.branches_mut() {
            if now.since(branch.last_credit_request) > CREDIT_IDLE_TIMEOUT {
                let revoked = branch.credits.min(lacking);
                branch.credits -= revoked;
                self.credits -= revoked;
                lacking -= revoked;
            }
        }
    }

    /// Returns true if the budget lets an operation take up to one extent of space. A credit is then spent.
    pub fn admit(&mut self, cx: &mut Context, replica: ReplicaIndex, budget: Budget) -> bool {
        self.unpromised_writes += u64::from(budget == Budget::Emergency);
        match budget {
            Budget::Credit if cx.disk().records.branch_of(replica).credits > 0 => {
                self.credits -= 1;
                cx.disk_mut().records.branch_of_mut(replica).credits -= 1;
                true
            }
            Budget::Credit | Budget::Emergency => cx.disk().free_extents() > self.committed(cx.now),
            Budget::Spare => self.has_spare(cx),
        }
    }

    /// Reserves a home for a large write, if a whole extent is free and the budget allows it.
    pub fn reserve_home(
        &mut self,
        cx: &mut Context,
        replica: ReplicaIndex,
        extent: u32,
        generation: Generation,
        budget: Budget,
    ) -> Option<LayerId> {
        if !cx.disk().space.has_whole() || !self.admit(cx, replica, budget) {
            return None;
        }
        Some(cx.disk_mut().reserve_home(replica, extent, generation))
    }

    /// Responds to a credit request, or queues it if space is about to be freed. `is_freeing` is true if the
    /// garbage collector, a deletion or the packer is working on space that it will free.
    pub fn request_credits(
        &mut self,
        cx: &mut Context,
        request: CreditRequest,
        is_freeing: bool,
    ) -> Result<(), Refusal> {
        let CreditRequest { to, scope, wanted, probe, .. } = request;
        let now = cx.now;
        cx.disk().check_epoch(&scope)?;

        if let Some(probe) = probe
            && !probe.zero
            && wanted == 0
        {
            let replica = cx.disk().check_replica(&scope)?;
            if probe.range.end() > cx.disk().chunk_blocks(replica) {
                return Err(Refusal::Invalid);
            }
            if !is_freeing && !self.fits(cx, replica, probe) {
                return Err(Refusal::NoSpace);
            }
            cx.reply(to, Reply::Credit { granted: 0, allocated: false });
            return Ok(());
        }

        let demand = match probe {
            Some(probe) => self.evaluate_probe(cx, to.source, &scope, probe)?,
            None => Demand::NewSpace,
        };
        let allocated = demand == Demand::Nothing;
        self.revoke_unused_credits(cx, &request);

        let free = cx.disk().free_extents();
        let available = self.available_to_guests(cx);
        let granted = if allocated {
            // An overwrite needs no credit, but having one saves its session the next probe. Half of the free
            // space stays available for writes that do need one.
            u32::from(wanted > 0 && available > 0 && self.credits < free / 2)
        } else if probe.is_some() {
            match self.grant_for_write(cx, request, demand, is_freeing)? {
                Grant::Granted => 1,
                Grant::Denied => 0,
                Grant::Queued => return Ok(()),
            }
        } else {
            // Credits in advance. Other sessions and resyncs need space too, so one request gets at most a
            // quarter of what is available, and all unspent credits stay below a quarter of the free space.
            let limit = available.div_ceil(4).min((free / 4).saturating_sub(self.credits));
            u32::try_from(limit).unwrap_or(u32::MAX).min(wanted)
        };

        // The write will arrive without a credit. If the packer compressed its extent first, it would need
        // one.
        if allocated
            && granted == 0
            && let Some(probe) = probe
            && !probe.zero
        {
            self.note_cleared(now, cx.disk().check_replica(&scope)?, probe.range);
        }

        self.credits += u64::from(granted);
        let branch = cx.disk_mut().records.branch_mut(scope.branch).ok_or(Refusal::UnknownReplica)?;
        branch.credits += u64::from(granted);
        branch.credit_holder = (to.source, scope.epoch);
        branch.last_credit_request = now;

        // The two thresholds differ, so that a drive near one of them does not repeat the notice.
        let headroom = self.headroom(cx.disk());
        let was_limited = granted < wanted && !allocated;
        if free > 3 * headroom {
            self.space_low = false;
        } else if free < 2 * headroom && was_limited && !self.space_low {
            self.space_low = true;
            cx.notice(Notice::SpaceLow { free_extents: free });
        }

        cx.reply(to, Reply::Credit { granted, allocated });
        Ok(())
    }

    /// Returns false if a write of several extents would run out of space before its end.
    fn fits(&self, cx: &Context, replica: ReplicaIndex, probe: SpaceProbe) -> bool {
        let disk = cx.disk();
        let room = returning_extents(cx).saturating_sub(self.reserved_extents(cx.now) + self.headroom(disk));
        let room = room.max(disk.records.branch_of(replica).credits);

        // The other kinds of demand borrow from the headroom, and return what they take.
        let extents = probe.range.extent()..probe.range.end().div_ceil(BLOCKS_PER_EXTENT);
        let is_new = |&extent: &u32| demand_of(disk, replica, extent..extent + 1, probe) == Demand::NewSpace;
        extents.len() as u64 <= room
            || extents.filter(is_new).count() as u64 <= room
            || cx.now < self.borrowed_until
    }

    /// Takes back the branch's credits from an earlier session or connection. If space is short, it also
    /// takes back those of other branches whose sessions are idle.
    fn revoke_unused_credits(&mut self, cx: &mut Context, request: &CreditRequest) {
        let CreditRequest { to, scope, wanted, .. } = *request;
        let holder = (to.source, scope.epoch);
        self.revoke_credits(cx, |branch| {
            branch.record.branch == scope.branch && branch.credit_holder != holder
        });

        let now = cx.now;
        if self.available_to_guests(cx) < u64::from(wanted) * 4 {
            self.revoke_credits(cx, |branch| {
                branch.record.branch != scope.branch
                    && now.since(branch.last_credit_request) > CREDIT_IDLE_TIMEOUT
            });
        }
    }

    /// Returns what the probed operation needs. For a discard this makes the reservation.
    fn evaluate_probe(
        &mut self,
        cx: &Context,
        source: Source,
        scope: &Scope,
        probe: SpaceProbe,
    ) -> Result<Demand, Refusal> {
        let disk = cx.disk();
        let SpaceProbe { range, zero, .. } = probe;
        let replica = disk.check_replica(scope)?;
        if range.end() > disk.chunk_blocks(replica) {
            return Err(Refusal::Invalid);
        }

        if zero {
            let is_reserved = self.reserve_for_discard(cx, source, replica, probe);
            return Ok(if is_reserved { Demand::Nothing } else { Demand::NewSpace });
        }

        Ok(demand_of(disk, replica, range.extent()..range.end().div_ceil(BLOCKS_PER_EXTENT), probe))
    }

    /// Decides on one credit for a write that a guest is waiting for.
    ///
    /// A denial gives the guest ENOSPC. So the credit is denied only if the drive is full, not because others
    /// hold credits in advance or because space is about to be freed.
    fn grant_for_write(
        &mut self,
        cx: &Context,
        request: CreditRequest,
        demand: Demand,
        is_freeing: bool,
    ) -> Result<Grant, Refusal> {
        let disk = cx.disk();
        let frees_older = demand == Demand::UntilMerge;
        let withheld = match demand {
            Demand::Nothing | Demand::UntilMerge => 0,
            Demand::OverPacked if !Bug::RefusePackedOverwrite.fires() => self.headroom(disk) / 2,
            Demand::OverPacked | Demand::NewSpace => self.headroom(disk),
        };
        let full_at = self.reserved_extents(cx.now) + withheld;
        let promised = self.committed(cx.now) + emergency_reserve(disk);
        if request.wanted == 0 {
            return Ok(Grant::Denied);
        }

        if disk.free_extents() > full_at.max(promised) {
            if frees_older {
                self.borrowed_until = cx.now + CREDIT_WAIT;
            }
            return Ok(Grant::Granted);
        }

        // Credits return too, if their writes need no space or their session is idle.
        let returning = returning_extents(cx);
        let space_pending = cx.now < self.borrowed_until
            || is_freeing
            || (returning > full_at && returning + self.credits > promised);
        let expects_space = (frees_older || space_pending) && !Bug::RefuseFreed.fires();
        if expects_space && cx.now < request.deadline {
            self.waiting.push(request);
            Ok(Grant::Queued)
        } else if expects_space && space_pending {
            Err(Refusal::SpacePending)
        } else {
            Ok(Grant::Denied)
        }
    }

    pub fn deadline(&self) -> Time {
        self.waiting.iter().map(|request| request.deadline).min().unwrap_or(Time::NEVER)
    }

    /// Evaluates the waiting credit requests again, because space may be free or their time may be up.
    pub fn retry_waiting(&mut self, cx: &mut Context, is_freeing: bool) {
        if self.waiting.is_empty() {
            return;
        }

        // The reclaimer frees discarded extents only after a flush.
        if cx.disk().journal.applied() > cx.disk().journal.flushed() {
            cx.flusher.request();
        }

        for request in std::mem::take(&mut self.waiting) {
            if let Err(refusal) = self.request_credits(cx, request, is_freeing) {
                cx.refuse(request.to, refusal, Version::ZERO);
            }
        }
    }

    fn revoke_credits(&mut self, cx: &mut Context, matches: impl Fn(&Branch) -> bool) {
        for branch in cx.disk_mut().records.branches_mut().filter(|branch| matches(branch)) {
            self.revoke_branch_credits(branch);
        }
    }

    pub fn revoke_branch_credits(&mut self, branch: &mut Branch) {
        self.credits -= std::mem::take(&mut branch.credits);
    }

    pub fn cancel_reservations(&mut self, matches: impl Fn(ReplicaIndex) -> bool) {
        self.reservations.retain(|reservation| !matches(reservation.replica));
    }

    /// Revokes everything granted on a closed connection. Its session requests credits again after
    /// reconnecting.
    pub fn on_source_closed(&mut self, cx: &mut Context, source: Source) {
        self.revoke_credits(cx, |branch| branch.credit_holder.0 == source);
        self.reservations.retain(|reservation| reservation.source != source);
        self.waiting.retain(|request| request.to.source != source);
    }

    /// Returns true if there are enough record slots and memory to give these extents zero markers.
    pub fn can_add_markers(
        &self,
        cx: &Context,
        replica: ReplicaIndex,
        generation: Generation,
        extents: &[u32],
    ) -> bool {
        let records = &cx.disk().records;
        let reserved: usize = self.active_reservations(cx.now).map(|reservation| reservation.slots).sum();
        // A quarter of all slots stays available for branches, replicas and retention windows.
        let withheld = (records.slots() as usize / 4).max(records.spare_slots()) + reserved;
        cx.disk().marker_slots_needed(replica, generation, extents)
            <= records.free_slots().saturating_sub(withheld)
            && cx.disk().has_memory_for_markers(extents.len())
    }

    /// Reserves the space for a discard, replacing overlapping reservations. Returns false if there is not
    /// enough.
    fn reserve_for_discard(
        &mut self,
        cx: &Context,
        source: Source,
        replica: ReplicaIndex,
        SpaceProbe { generation, range, optional, .. }: SpaceProbe,
    ) -> bool {
        let disk = cx.disk();
        let now = cx.now;

        self.reservations
            .retain(|old| old.expires > now && !(old.replica == replica && old.range.overlaps(range)));

        let ZeroNeeds { partial, whole, .. } = disk.needs_of_zero(replica, generation, range);
        let (extents, slots) = if self.can_add_markers(cx, replica, generation, &whole) {
            (partial.len() as u64, disk.marker_slots_needed(replica, generation, &whole))
        } else if optional && !whole.is_empty() {
            // Layers in place of markers would let one large discard fill the map, and then the drive.
            return false;
        } else {
            ((partial.len() + whole.len()) as u64, 0)
        };

        // Half of the emergency reserve stays available for the rewrites of session recovery.
        let withheld = if optional { self.headroom(disk) } else { emergency_reserve(disk) / 2 };
        if extents > 0 {
            if disk.free_extents() < self.committed(now) + withheld + extents {
                return false;
            }

            // If the table log is too short for further layers without a home, they will need whole extents.
            if !disk.can_log_more() && !self.has_spare(cx) {
                return false;
            }
        }

        if extents > 0 || slots > 0 {
            let expires = now + RESERVATION_TIMEOUT;
            self.reservations.push(Reservation {
                source,
                replica,
                generation,
                range,
                extents,
                slots,
                expires,
            });
        }
        true
    }

    /// Removes the reservation for exactly this discard, and returns the number of extents that it held.
    pub fn redeem_reservation(
        &mut self,
        replica: ReplicaIndex,
        generation: Generation,
        range: BlockRange,
    ) -> u64 {
        let matches =
            |held: &Reservation| (held.replica, held.range, held.generation) == (replica, range, generation);
        match self.reservations.iter().position(matches) {
            Some(index) => self.reservations.swap_remove(index).extents,
            None => 0,
        }
    }
}
