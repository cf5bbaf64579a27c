//! Brings a stale or new replica into the in-sync set while the guest keeps writing
//! (`docs/internals/consistency.md#resync`).
//!
//! A *stale* replica may lack acknowledged writes. This is the session's side of an *attempt* to resync one.
//! The *target* replica does the comparing and copying itself: it gets a listing of the extents of an in-sync
//! *source*, and overwrites its own where they differ. The session sends the target all writes from a certain
//! point on, and leads the attempt through the stages of [`Step`]. The last is the *promotion*, in which
//! metad records the target as in-sync.
//!
//! A replica is *required* if no write completes without its acknowledgement. A *leaving* replica is in-sync,
//! but is removed once its replacement is. A drive is *in doubt* if it may have lost unflushed writes, and
//! *uncompared* if it may have lost flushed ones. A *lease* is a node's promise not to accept a newer session
//! for a few seconds.
//!
//! Invariants:
//!
//! - A chunk has at most one attempt. It is aborted if the chunk's configuration changes, if a snapshot is
//!   taken before the copy is complete, or if either side restarts or falls into doubt. The target decides
//!   where the next attempt continues.
//! - Every write reaches the target, either directly or through the source's listing.
//! - The target is required, leased and flushed before the session proposes it as in-sync. Otherwise Raft
//!   could list a replica that lacks acknowledged writes. After the proposal, only metad's decision ends the
//!   attempt.
//!
//! Methods that change [`Resync::target_sets`] return that fact, and the session then recomputes the chunk's
//! sets.

use crate::context::Context;
use crate::event::{Leases, Notice};
use crate::index::{DriveIx, Slot, SlotSet};
use crate::io::flush::{BegunFlush, Flusher};
use crate::io::window::WriteWindow;
use crate::lifecycle::provision::Provisioner;
use crate::membership::chunk::Replica;
use crate::membership::failure_detector::FailureDetector;
use crate::membership::{Change, METAD_BATCH};
use crate::rpc::{AttemptId, Purpose, Token};
use proto::bugs::Bug;
use proto::control::ChangeCause;
use proto::limits::LEASE_HOLDER_VALIDITY;
use proto::message::{self, ChunkRecord, Request};
use proto::{
    ChunkIndex, ConfigNumber, MemberState, ProcessNumber, Refusal, ReplicaLocation, Span, Time, Version,
};
use std::collections::BTreeMap;

/// The most attempts that compare or copy at once. Their targets pace the copying, so guest requests do not
/// lower this.
const MAX_COPYING: usize = 8;
/// Finished attempts wait this long for others, so that one Raft command promotes them all.
const GATHER_FOR: Span = Span::millis(250);
/// This many attempts do not wait for further ones, and no more begin until they are promoted.
const GATHER_MAX: usize = METAD_BATCH / 2;
/// The most degraded chunks with the same number of copies that are examined per round.
const SCAN_LIMIT: usize = 256;
/// No further scan begins at an instant at which this many chunks have been examined. A local drive responds within the
/// same event, so one event can have dozens of rounds, and their scans would stall the other guests of the thread.
const SCANNED_PER_INSTANT: usize = 4 * SCAN_LIMIT;
/// The delays before the next attempt on a target: after an abort, after a failure, and after running out of
/// space.
const RETRY_ABORTED: Span = Span::millis(200);
const RETRY_FAILED: Span = Span::secs(1);
const RETRY_FULL: Span = Span::secs(5);
/// After this many consecutive attempts have failed on a bad block, repair has had its chance, and the next
/// attempt copies the block as bad. Otherwise one lost block would keep the whole chunk from getting another
/// copy.
const MAX_BAD_BLOCK_FAILURES: u8 = 5;
/// A chunk that is only being moved has all its copies, so it also waits this long for a read error to pass.
/// Guests cannot read a block that was copied as bad until it has been repaired from the old replica.
const MOVE_READ_ERROR_WAIT: Span = Span::secs(20);
/// An attempt fails if its target sends nothing for this long. Its first report follows the digests and a
/// manifest, for each of which a drive may have to read many checksums.
const TARGET_TIMEOUT: Span = Span::secs(60);

/// The stages of an attempt, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Step {
    /// Waiting for the target to store the session's epoch.
    Begun,
    /// The target is sent every new write. Waiting for the source to acknowledge all older ones.
    Ready,
    /// The target lists the source and copies the differences.
    Copying,
    /// The copy is complete, and new writes need the target's acknowledgement. Waiting for the target to
    /// acknowledge the writes that completed without it.
    Copied,
    /// The target has every completed write. Waiting for the flushes and the target's lease.
    Flushing,
    /// The promotion has been proposed to metad.
    Proposed,
}

/// The resync of one replica.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub id: AttemptId,
    pub step: Step,
    pub target: Slot,
    pub source: Slot,
    /// A survey has found both replicas empty. The attempt began at [`Step::Copied`], and its target does not
    /// know of it.
    is_empty: bool,
    /// When the target began to receive writes.
    pub ready_at: Time,
    /// The target's location, the source's process and the chunk's configuration when the attempt began.
    pub location: ReplicaLocation,
    pub source_process: ProcessNumber,
    configuration: ConfigNumber,
    /// The target's episode of doubt when the attempt began. Each power loss begins another.
    doubt_episode: u64,
    /// The target's episode of being uncompared, which the promotion ends. `None` if the source is uncompared
    /// too.
    uncompared_episode: Option<u64>,
    /// The first write that is sent to the target directly.
    first_seq: u64,
    /// The writes up to this one must be flushed before the promotion.
    flush_up_to: u64,
    /// A flush that the target began during `Flushing`, and the coverage of the last such flush to complete.
    flush: Option<BegunFlush>,
    flushed: Option<u64>,
    bytes_moved: u64,
    bytes_left: Option<u64>,
    last_message: Time,
    /// The target has no replica record. A response from metad to a request after this token confirms that it
    /// should have one.
    confirm_after: Option<Token>,
}

impl Attempt {
    pub fn target_drive(&self, cx: &Context) -> DriveIx {
        cx.members[self.id.chunk][self.target].drive
    }

    pub fn source_drive(&self, cx: &Context) -> DriveIx {
        cx.members[self.id.chunk][self.source].drive
    }

    fn awaits_flush(&self) -> bool {
        self.step == Step::Flushing && self.flushed.is_none_or(|flushed| flushed < self.flush_up_to)
    }

    /// The drives of the other required replicas.
    fn other_drives(&self, cx: &Context) -> impl Iterator<Item = DriveIx> {
        let chunk = &cx.members[self.id.chunk];
        chunk.replicas(chunk.required - SlotSet::of(self.target)).map(|replica| replica.drive)
    }

    /// Whether the other replicas have flushed far enough for the promotion.
    ///
    /// Suppose they have applied a discard but not flushed it. The target holds no trace of the discarded
    /// range. If a power loss brought the old data back on the others, nothing would show which side is
    /// right.
    ///
    /// Once one of them has flushed, two kinds of drive are not waited for, because they may in turn wait for
    /// this promotion. One is an unresponsive drive, which only the target may be able to outvote. The other
    /// is a full drive that a write waits for. A full drive may stay in the set, so the replica that has
    /// flushed must be one that stays too.
    fn others_have_flushed(&self, cx: &Context, window: &WriteWindow, flusher: &Flusher) -> bool {
        let flushed = |drive| flusher.has_flushed(window, drive, self.flush_up_to);
        let staying_flushed =
            cx.members[self.id.chunk].in_state(MemberState::InSync).any(|r| flushed(r.drive));
        let full = |drive| window.starved_chunks(cx, drive).next().is_some();
        let excused = |drive| !cx.peers.is_responsive(drive) || (staying_flushed && full(drive));
        self.other_drives(cx).any(flushed)
            && self.other_drives(cx).all(|drive| flushed(drive) || excused(drive))
    }

    /// Whether the source's listing will contain every write that the target is not sent. Other replicas are
    /// not waited for, because dropping a silent one may first need the target in the in-sync set.
    fn source_is_current(&self, window: &WriteWindow) -> bool {
        let older_writes = window.live(self.id.chunk).take_while(|(seq, _)| *seq < self.first_seq);
        for (_, write) in older_writes {
            // The write could reach the source after the listing, and would then never reach the target.
            if !write.acked.contains(self.source) {
                return false;
            }
            // A zero write leaves nothing to list. See `WriteWindow::send_zeroes_to`.
            if write.is_zero() && !write.done && !write.sent.contains(self.target) {
                return false;
            }
        }
        true
    }

    /// Enters [`Step::Flushing`] if the target has every completed write.
    fn flush_if_caught_up(&mut self, cx: &mut Context, window: &WriteWindow) {
        debug_assert!(self.step == Step::Copied, "the flush would not cover the copied data");

        // Unfinished writes now wait for the target by themselves. Only those that completed before it was
        // required can be missing there.
        if window.live(self.id.chunk).all(|(_, write)| !write.done || write.acked.contains(self.target)) {
            self.step = Step::Flushing;
            self.flush_up_to = window.last_seq();
            cx.flush_dirty = true;
        }
    }

    /// Whether the target on `drive` is flushed and leased, and so as safe to read as an in-sync replica.
    fn is_target_safe(
        &self,
        cx: &Context,
        drive: DriveIx,
        window: &WriteWindow,
        flusher: &Flusher,
        leases: &dyn Leases,
    ) -> bool {
        if !cx.peers.is_reachable(drive) {
            return false;
        }
        // A power loss would leave an in-sync replica without the copied data.
        if self.awaits_flush() && !Bug::FlushMissesTarget.fires() {
            return false;
        }
        if !self.others_have_flushed(cx, window, flusher) {
            return false;
        }
        // A read completes only under the leases of all required replicas.
        cx.holds_lease(drive, leases)
    }

    /// Enters [`Step::Proposed`], and returns the change that makes the target in-sync.
    fn propose_promotion(&mut self) -> Action {
        self.step = Step::Proposed;
        let state = Some(MemberState::InSync);
        let cause = ChangeCause::Promoted(self.id.number);
        Action::Propose(Change { slot: self.target, state, cause, only_if_down: vec![] })
    }
}

/// A chunk's resync target, as additions to the chunk's replica sets. Each set has at most one member.
pub(crate) struct TargetSets {
    /// The target, once writes need its acknowledgement.
    pub required: SlotSet,
    /// The target, once it is sent writes.
    pub sent: SlotSet,
}

/// The outcome of [`Resync::refused`].
pub(crate) enum AfterRefusal {
    /// The attempt had already ended.
    Obsolete,
    /// The attempt waits for metad to confirm that the target should have a record.
    Confirming,
    /// The caller must fail the attempt.
    Failed,
}

/// The session's follow-up to [`Resync::advance`].
pub(crate) enum Action {
    Abort,
    Fail(AttemptId),
    Propose(Change),
}

/// All attempts of a session, and the scan for chunks that need one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resync {
    /// The latest expiry of a lease that was requested before the settings last changed.
    old_leases_end: Time,
    attempts: BTreeMap<ChunkIndex, Attempt>,
    last_number: u64,
    promoted_at: Version,
    /// Whether finished attempts are promoted in this round, and when their wait for others ends.
    is_promoting: bool,
    gather_until: Option<Time>,
    /// The current scan may begin attempts until there are this many.
    attempt_limit: usize,
    /// For each number of in-sync copies, where the round-robin scan of the degraded chunks continues.
    scan_from: BTreeMap<u32, ChunkIndex>,
    /// The time of the last scan, and the number of chunks that the scans have examined at that time.
    scanned_at: Time,
    scanned: usize,
    /// The number of consecutive attempts per chunk that failed on a bad block, and when the first one did.
    bad_block_failures: BTreeMap<ChunkIndex, (u8, Time)>,
    /// Bytes moved by the attempts that have ended.
    bytes_moved: u64,
    /// The copy rate in bytes per second, and the time and byte count of its last measurement.
    rate: u64,
    measured_at: Time,
    measured_bytes: u64,
}

impl Resync {
    pub fn attempt(&self, chunk: ChunkIndex) -> Option<&Attempt> {
        self.attempts.get(&chunk)
    }

    pub fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.attempts.values()
    }

    /// The durable watermark at the time of the latest promotion, or `ZERO`.
    pub fn promoted_at(&self) -> Version {
        self.promoted_at
    }

    pub fn is_active(&self) -> bool {
        !self.attempts.is_empty()
    }

    /// The matching attempts, in chunk order.
    pub fn select(&self, matches: impl Fn(&Attempt) -> bool) -> Vec<AttemptId> {
        self.attempts().filter(|attempt| matches(attempt)).map(|attempt| attempt.id).collect()
    }

    /// The sets to which the chunk's attempt adds its target.
    pub fn target_sets(&self, chunk: ChunkIndex) -> TargetSets {
        let target_from = |step| match self.attempt(chunk) {
            Some(attempt) if attempt.step >= step => SlotSet::of(attempt.target),
            _ => SlotSet::EMPTY,
        };
        let required =
            if Bug::PromoteEarly.is_enabled() { SlotSet::EMPTY } else { target_from(Step::Copied) };
        TargetSets { required, sent: target_from(Step::Ready) }
    }

    /// Whether so many attempts await their promotion that no more may begin.
    pub fn is_full(&self) -> bool {
        self.attempts.len() >= GATHER_MAX
    }

    fn copying(&self) -> usize {
        self.attempts().filter(|attempt| attempt.step < Step::Copied).count()
    }

    /// Decides whether the following calls of [`advance`](Self::advance) propose promotions.
    pub fn begin_round(&mut self, now: Time) {
        let is_flushing =
            self.attempts().any(|attempt| attempt.step == Step::Copied || attempt.awaits_flush())
                && !Bug::FlushMissesTarget.is_enabled();
        let others_follow = is_flushing || (self.copying() > 0 && !self.is_full());

        // The deadline runs from the first attempt that waited, so a stream of later ones cannot postpone it.
        let until = self.gather_until.unwrap_or(now + GATHER_FOR);
        self.is_promoting = !others_follow || now >= until;
        let is_gathering =
            !self.is_promoting && self.attempts().any(|attempt| attempt.step == Step::Flushing);
        self.gather_until = is_gathering.then_some(until);
    }

    /// Takes the chunk's attempt to its next step, if the conditions for that are met.
    pub fn advance(
        &mut self,
        cx: &mut Context,
        chunk: ChunkIndex,
        window: &WriteWindow,
        flusher: &Flusher,
        provisioner: &mut Provisioner,
        leases: &dyn Leases,
    ) -> Option<Action> {
        let attempt = self.attempts.get_mut(&chunk)?;
        let id = attempt.id;
        let target = attempt.target;
        let drive = attempt.target_drive(cx);

        match attempt.step {
            // The target's messages end these two steps.
            Step::Begun | Step::Copying if cx.now.since(attempt.last_message) > TARGET_TIMEOUT => {
                Some(Action::Fail(id))
            }
            Step::Begun | Step::Copying => None,

            Step::Ready if attempt.source_is_current(window) || Bug::ListEarly.fires() => {
                attempt.step = Step::Copying;
                attempt.last_message = cx.now;
                cx.call_replica(chunk, target, Purpose::Copy(id), Request::ResyncFetch { number: id.number });
                None
            }
            // A full source may never acknowledge the older writes. The next attempt chooses another one.
            Step::Ready if is_starved(cx, window, chunk, attempt.source_drive(cx)) => Some(Action::Abort),
            Step::Ready => None,

            Step::Copied if Bug::PromoteEarly.fires() => Some(attempt.propose_promotion()),
            Step::Copied => {
                attempt.flush_if_caught_up(cx, window);
                None
            }

            Step::Flushing => {
                // A chunk below its minimum does not wait for other attempts, because a guest may be waiting
                // for it.
                if !self.is_promoting && !cx.is_below_minimum(chunk) {
                    return None;
                }

                // metad may commit the proposal at any moment, so the target must already be as good as an
                // in-sync replica. That includes the volume's size, which a restore of lost metadata takes
                // from the drives.
                if !attempt.is_target_safe(cx, drive, window, flusher, leases) {
                    return None;
                }
                let knows_size = provisioner.ensure_size_recorded(cx, drive);
                if !knows_size {
                    return None;
                }

                // A chunk has one undecided change at a time.
                if cx.members[chunk].proposal.is_some() {
                    return None;
                }
                Some(attempt.propose_promotion())
            }
            Step::Proposed => None,
        }
    }

    /// Begins a scan. Returns the degraded chunks to examine with their numbers of in-sync copies, the fewest
    /// first.
    pub fn begin_scan(&mut self, cx: &Context) -> Vec<(u32, ChunkIndex)> {
        self.attempt_limit = GATHER_MAX.min(self.attempts.len() + MAX_COPYING.saturating_sub(self.copying()));
        let has_room = self.attempts.len() < self.attempt_limit && cx.members.undecided().len() < METAD_BATCH;
        let is_reachable = |drive| cx.peers.is_reachable(drive);
        if !has_room || !cx.members.can_heal(cx.attached.settings.copies, is_reachable) {
            return Vec::new();
        }

        if self.scanned_at != cx.now {
            self.scanned_at = cx.now;
            self.scanned = 0;
        }
        if self.scanned >= SCANNED_PER_INSTANT {
            return Vec::new();
        }

        // A chunk that is only being moved has all its copies, and so comes after those that have lost one.
        let mut to_examine = Vec::new();
        for (&copies, chunks) in cx.members.degraded_by_copies() {
            // Each group is scanned round-robin, so that chunks without a usable target cannot hide the
            // others.
            let from = self.scan_from.get(&copies).copied().unwrap_or_default();
            let chunks = chunks.range(from..).chain(chunks.range(..from));
            to_examine.extend(chunks.take(SCAN_LIMIT).map(|&chunk| (copies, chunk)));
        }
        to_examine
    }

    /// Moves the scan past one of its chunks. Returns false if the scan must stop before that chunk, because
    /// no further attempt may begin.
    pub fn scan_to(&mut self, copies: u32, chunk: ChunkIndex) -> bool {
        let has_room = self.attempts.len() < self.attempt_limit;
        if has_room {
            self.scan_from.insert(copies, ChunkIndex(chunk.0.wrapping_add(1)));
            self.scanned += 1;
        }
        has_room
    }

    /// Notes that the number of copies may have changed. No replica is removed until those that stay have
    /// renewed their leases, because a node that has just lost power still looks connected.
    pub fn settings_changed(&mut self, now: Time) {
        self.old_leases_end = now + LEASE_HOLDER_VALIDITY;
    }

    /// Whether the chunk has an attempt or an undecided change.
    pub fn is_changing(&self, cx: &Context, chunk: ChunkIndex) -> bool {
        cx.members[chunk].proposal.is_some() || self.attempts.contains_key(&chunk)
    }

    /// Returns the change that removes a leaving replica of a fully replicated chunk, if that is safe.
    pub fn remove_leaving(&self, cx: &Context, chunk: ChunkIndex, leases: &dyn Leases) -> Option<Change> {
        let slot = cx.members[chunk].in_state(MemberState::Leaving).next()?.slot;

        // If the node of the new replica has just died, the leaving one may be the only good copy.
        let is_alive = |drive| cx.lease_until(drive, leases) > cx.now.max(self.old_leases_end);
        if !cx.can_remove_leaving(chunk, is_alive) {
            return None;
        }
        Some(Change { slot, state: None, cause: ChangeCause::Removed, only_if_down: vec![] })
    }

    /// Begins an attempt for a chunk that needs another copy, unless it `awaits_survey`.
    pub fn heal(
        &mut self,
        cx: &mut Context,
        chunk: ChunkIndex,
        awaits_survey: bool,
        window: &WriteWindow,
        detector: &FailureDetector,
        provisioner: &Provisioner,
    ) {
        if let Some(target) = choose_target(cx, chunk, detector) {
            if !awaits_survey && let Some(source) = self.choose_source(cx, window, chunk) {
                let id = self.begin(cx, chunk, target, source).id;
                self.send_begin(cx, id, provisioner);
                cx.notice(Notice::ResyncStarted { chunk, target: target.location.drive });
            }
            return;
        }

        let members = &cx.members[chunk];
        // A response from metad can be older than a notification that overtook it. If it wrongly lists a
        // reachable drive as down, nothing but a new request corrects that.
        let reachable_but_down =
            |replica: &Replica| cx.peers.is_reachable(replica.drive) && cx.peers.is_down(replica.drive);
        if members.in_state(MemberState::Stale).any(reachable_but_down) && cx.peers.expire_down_list(cx.now) {
            cx.members.queue_lookup([chunk]);
        }

        // metad examines a replica as soon as its drive serves, and the notification of the result may be lost.
        let awaits_result = |replica: &Replica| {
            cx.peers.is_reachable(replica.drive) && cx.unexamined.contains(chunk, replica.location.drive)
        };
        if cx.members[chunk].in_state(MemberState::Stale).any(awaits_result)
            && cx.now >= cx.members.look_up_after
        {
            cx.members.queue_lookup([chunk]);
        }
    }

    /// Begins an attempt that has nothing to copy, so that its target is required at once.
    pub fn begin_empty(&mut self, cx: &Context, chunk: ChunkIndex, target: Replica, source: Replica) {
        let attempt = self.begin(cx, chunk, target, source);
        attempt.is_empty = true;
        attempt.step = Step::Copied;
        attempt.bytes_left = Some(0);
    }

    /// Chooses a source. The choice varies between attempts, to spread the load and because the target may be
    /// unable to reach a particular source.
    fn choose_source(&self, cx: &Context, window: &WriteWindow, chunk: ChunkIndex) -> Option<Replica> {
        let members = &cx.members[chunk];
        let usable = members.select(members.intersection, |replica| {
            cx.is_readable(chunk, replica) && !is_starved(cx, window, chunk, replica.drive)
        });

        // Attempts of neighbouring chunks alternate, so the low bits of the number alone would not vary per
        // chunk.
        let spread = self.last_number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
        let position = usize::try_from(spread.checked_rem(usable.len().into())?).ok()?;
        members.replicas(usable).nth(position).copied()
    }

    /// Adds an attempt at [`Step::Begun`]. Nothing is sent yet.
    fn begin(&mut self, cx: &Context, chunk: ChunkIndex, target: Replica, source: Replica) -> &mut Attempt {
        assert!(target.slot != source.slot, "a stale replica would be promoted as a copy of itself");
        debug_assert!(
            !self.attempts.contains_key(&chunk),
            "the running attempt would be taken for the new one"
        );

        let source_process = cx.peers.node_of(source.drive).process.expect("the source is connected");
        // A copy of an uncompared source may lack the same flushed writes, so its target stays uncompared.
        let uncompared_episode = if cx.peers.is_uncompared(&source) {
            None
        } else {
            Some(cx.peers[target.drive].uncompared_episode)
        };

        self.last_number += 1;
        let id = AttemptId { chunk, number: self.last_number };
        let attempt = Attempt {
            id,
            step: Step::Begun,
            target: target.slot,
            source: source.slot,
            is_empty: false,
            ready_at: cx.now,
            location: target.location,
            source_process,
            configuration: cx.members[chunk].number,
            // The promotion resolves only this episode. A later power loss may cost the target the copied
            // data.
            doubt_episode: cx.peers[target.drive].doubt_episode,
            uncompared_episode,
            first_seq: 0,
            flush_up_to: 0,
            flush: None,
            flushed: None,
            bytes_moved: 0,
            bytes_left: None,
            last_message: cx.now,
            confirm_after: None,
        };
        self.attempts.entry(chunk).or_insert(attempt)
    }

    /// Sends the attempt's parameters to the target. This is repeated if its replica record had to be
    /// created.
    pub fn send_begin(&mut self, cx: &mut Context, id: AttemptId, provisioner: &Provisioner) {
        let AttemptId { chunk, number } = id;
        let accept_bad_blocks = self.accepts_bad_blocks(cx, chunk);
        let Some(attempt) = self.touch(cx.now, id) else { return };
        let drive = attempt.target_drive(cx);
        let Some(target_process) = cx.peers.node_of(drive).process else { return };

        let parameters = message::ResyncAttempt {
            number,
            epoch: cx.epoch,
            chunk,
            configuration: cx.members[chunk].number,
            generation: cx.generation,
            views: cx.attached.views.retained.below(cx.generation),
            include_head: cx.attached.views.has_volume,
            source: cx.members[chunk][attempt.source].location,
            source_process: attempt.source_process,
            target: attempt.location,
            target_process,
            accept_bad_blocks,
            // A replica that has lost flushed writes may claim sealed views that it no longer has in full.
            compare_all: cx.attached.has_outdated || cx.members[chunk][attempt.target].differs,
            size: provisioner.geometry_to_record(cx).size,
        };

        // A new size counts as recorded only once the drive has confirmed it.
        if provisioner.committed_growth(cx).is_none() {
            cx.peers.record_size(drive, parameters.size);
        }
        // The target may not know that it was dropped. Its record must say so until it has all the data.
        cx.send_configuration(chunk, attempt.target);
        let request = Request::ResyncBegin { attempt: parameters };
        cx.call_replica(chunk, attempt.target, Purpose::BeginResync(id), request);
    }

    /// Whether the chunk's next attempt copies the source's bad blocks as bad, instead of failing on them.
    /// That loses nothing, because metad erases no replica that may still have such a block.
    fn accepts_bad_blocks(&self, cx: &Context, chunk: ChunkIndex) -> bool {
        let Some(&(failures, since)) = self.bad_block_failures.get(&chunk) else { return false };
        let members = &cx.members[chunk];
        let lacks_copies = members.node_count(members.in_sync) < u32::from(cx.attached.settings.copies);
        failures >= MAX_BAD_BLOCK_FAILURES && (lacks_copies || cx.now.since(since) >= MOVE_READ_ERROR_WAIT)
    }

    /// Finds an attempt that is still running, and restarts its timeout.
    fn touch(&mut self, now: Time, id: AttemptId) -> Option<&mut Attempt> {
        let attempt = self.attempts.get_mut(&id.chunk).filter(|attempt| attempt.id == id)?;
        attempt.last_message = now;
        Some(attempt)
    }

    /// Handles the target's confirmation that it has stored the epoch. Returns the target if it is now sent
    /// writes.
    pub fn target_ready(&mut self, now: Time, id: AttemptId, window: &WriteWindow) -> Option<Slot> {
        let attempt = self.touch(now, id)?;
        if attempt.step != Step::Begun {
            return None;
        }

        attempt.step = Step::Ready;
        // This splits the writes: older ones reach the target through the source, and all others directly.
        attempt.first_seq = window.last_seq() + 1;
        attempt.ready_at = now;
        Some(attempt.target)
    }

    /// Handles a refusal by the target.
    ///
    /// A target without a replica record is usually new. But the replica may also have been deleted, perhaps
    /// with its volume, and a record created now would never be erased. So metad must confirm the location
    /// first. The target's process learns of any later deletion and then refuses the record. A new process
    /// ends the attempt.
    pub fn refused(&mut self, cx: &mut Context, id: AttemptId, refusal: Refusal) -> AfterRefusal {
        let Some(attempt) = self.touch(cx.now, id) else { return AfterRefusal::Obsolete };
        let needs_record = refusal == Refusal::UnknownReplica && attempt.step == Step::Begun;
        if !needs_record {
            return AfterRefusal::Failed;
        }

        attempt.confirm_after = Some(cx.rpc.last_token());
        cx.look_up_chunks(vec![id.chunk]);
        AfterRefusal::Confirming
    }

    /// Creates the target's replica record if the attempt was waiting for the lookup `by`, which has left the
    /// chunk's configuration unchanged.
    pub fn confirmed(&mut self, cx: &mut Context, chunk: ChunkIndex, by: Token, provisioner: &Provisioner) {
        let Some(attempt) = self.attempts.get_mut(&chunk) else { return };
        // A lookup that was sent before the refusal may have been answered before the replica was deleted.
        let Some(refused_at) = attempt.confirm_after else { return };
        if by <= refused_at {
            return;
        }
        attempt.confirm_after = None;
        if attempt.step != Step::Begun {
            return;
        }

        attempt.last_message = cx.now;
        let drive = attempt.target_drive(cx);
        let record = empty_record(cx, chunk, attempt.target);
        let request = Request::Create { info: provisioner.branch_info(cx), chunks: vec![record] };
        cx.call_drive(drive, Purpose::CreateTarget(attempt.id), request);
    }

    fn by_number(&mut self, number: u64) -> Option<&mut Attempt> {
        self.attempts.values_mut().find(|attempt| attempt.id.number == number)
    }

    /// Records a progress report from the target of the attempt with this number.
    pub fn progress(&mut self, now: Time, number: u64, bytes_left: u64, bytes_moved: u64) {
        if let Some(attempt) = self.by_number(number) {
            attempt.bytes_left = Some(bytes_left);
            attempt.bytes_moved = bytes_moved;
            attempt.last_message = now;
        }
    }

    /// Handles the end of the target's copy. Returns the chunk if its target is now required.
    pub fn copied(&mut self, window: &mut WriteWindow, number: u64, bytes_moved: u64) -> Option<ChunkIndex> {
        let attempt = self.by_number(number)?;
        if attempt.step != Step::Copying {
            return None;
        }

        attempt.step = Step::Copied;
        attempt.bytes_moved = bytes_moved;
        attempt.bytes_left = Some(0);

        let chunk = attempt.id.chunk;
        if !Bug::PromoteEarly.is_enabled() {
            window.acknowledge_copied(chunk, attempt.target, attempt.first_seq);
        }
        self.bad_block_failures.remove(&chunk);
        Some(chunk)
    }

    /// Declares the flushes that promotions wait for.
    pub fn demand_flushes(&self, cx: &Context, window: &WriteWindow, flusher: &mut Flusher) {
        for attempt in self.attempts().filter(|attempt| attempt.step == Step::Flushing) {
            if attempt.awaits_flush() && !Bug::FlushMissesTarget.fires() {
                // The copied data has no sequence numbers, so the target may look flushed although it is not.
                flusher.force(attempt.target_drive(cx), attempt.flush_up_to);
            }
            flusher.demand(window, attempt.other_drives(cx), attempt.flush_up_to);
        }
    }

    /// Tracks a flush of a target. The drive's general flush position is no proof for a promotion, because it
    /// does not account for the copied data.
    pub fn flush_begun(&mut self, cx: &Context, drive: DriveIx, flush: BegunFlush) {
        for attempt in self.attempts.values_mut() {
            // The oldest flush is kept. On a busy drive, each newer one could be replaced before it
            // completes.
            if attempt.awaits_flush() && attempt.target_drive(cx) == drive && attempt.flush.is_none() {
                attempt.flush = Some(flush);
            }
        }
    }

    /// Handles the end of a drive's flush. An older flush whose end was never announced proves nothing, and
    /// is forgotten.
    pub fn flush_done(&mut self, cx: &Context, drive: DriveIx, number: u64) {
        for attempt in self.attempts.values_mut().filter(|attempt| attempt.target_drive(cx) == drive) {
            if let Some(flush) = attempt.flush.take_if(|flush| flush.number <= number)
                && flush.number == number
            {
                attempt.flushed = Some(flush.covers);
            }
        }
    }

    /// Ends the chunk's attempt unless its promotion has been proposed. Returns true if it ended.
    pub fn abort(&mut self, cx: &mut Context, chunk: ChunkIndex) -> bool {
        let Some(attempt) = self.attempt(chunk) else { return false };
        // metad may still commit a proposed promotion, so only a new configuration ends such an attempt.
        if attempt.step == Step::Proposed && !Bug::TakeErrorAsUnchanged.is_enabled() {
            return false;
        }

        let attempt = self.end(cx, chunk).expect("checked above");
        // The target does not respond to the copy request of an attempt that has ended.
        cx.rpc.cancel(|call| matches!(call.purpose, Purpose::Copy(id) if id == attempt.id));
        cx.members.defer_resync(chunk, attempt.target, cx.now + RETRY_ABORTED);
        true
    }

    /// Records why an aborted attempt failed, and delays the next one accordingly.
    pub fn record_failure(&mut self, cx: &mut Context, chunk: ChunkIndex, target: Slot, refusal: Refusal) {
        if refusal == Refusal::BadBlock {
            let (failures, _) = self.bad_block_failures.entry(chunk).or_insert((0, cx.now));
            *failures = failures.saturating_add(1);
        }
        let delay = if refusal == Refusal::NoSpace { RETRY_FULL } else { RETRY_FAILED };
        cx.members.defer_resync(chunk, target, cx.now + delay);
    }

    /// Removes the chunk's attempt, and notifies its target if that is still a member.
    fn end(&mut self, cx: &mut Context, chunk: ChunkIndex) -> Option<Attempt> {
        let attempt = self.attempts.remove(&chunk)?;
        self.bytes_moved += attempt.bytes_moved;

        // A new configuration may have given the slot to another replica, which knows nothing of the attempt.
        let replica = &cx.members[chunk][attempt.target];
        if !attempt.is_empty && !replica.vacant && replica.location == attempt.location {
            cx.send_to_replica(chunk, attempt.target, Request::ResyncEnd { number: attempt.id.number });
        }
        Some(attempt)
    }

    /// Clears the doubt of a drive if only metad's decisions keep its replicas stale.
    ///
    /// Such replicas are complete and get every write. If the session ended just after the promotion, its successor would
    /// otherwise find them in doubt, and could undo an acknowledged write that one of them cannot read.
    pub fn end_doubt_if_proposed(&self, cx: &mut Context, drive: DriveIx) {
        let census = cx.members.census();
        if !cx.peers[drive].in_doubt || census.has_in_doubt(&cx.peers, drive) {
            return;
        }

        // An attempt from before the drive's latest loss of power proves nothing.
        let is_complete = |attempt: &&Attempt| {
            attempt.step == Step::Proposed
                && attempt.target_drive(cx) == drive
                && attempt.doubt_episode == cx.peers[drive].doubt_episode
        };
        if self.attempts().filter(is_complete).count() == census.stale_on(drive) {
            cx.call_drive(drive, Purpose::EndDoubt, Request::ClearDoubt);
        }
    }

    /// Ends the chunk's attempt because a new configuration has been adopted, which may be its promotion.
    pub fn configuration_changed(&mut self, cx: &mut Context, chunk: ChunkIndex) {
        let Some(attempt) = self.end(cx, chunk) else { return };
        assert!(attempt.configuration < cx.members[chunk].number, "configuration numbers only increase");

        // Another change may have won against the proposal. Only the target's new state shows which one was
        // committed.
        let Replica { vacant, location, state, drive, .. } = cx.members[chunk][attempt.target];
        let is_still_member = !vacant && location == attempt.location;
        let is_promoted = attempt.step == Step::Proposed && is_still_member && state != MemberState::Stale;
        if !is_promoted {
            cx.members.defer_resync(chunk, attempt.target, cx.now + RETRY_ABORTED);
            return;
        }

        self.promoted_at = cx.watermarks().durable;
        cx.members.mark_resynced(chunk, attempt.target, attempt.doubt_episode);
        // The resync has compared everything. Another comparison would only pause the chunk's writes.
        if attempt.uncompared_episode == Some(cx.peers[drive].uncompared_episode) {
            cx.members.mark_compared(&cx.peers, chunk, attempt.target);
        }

        if !attempt.is_empty {
            cx.notice(Notice::Promoted { chunk, target: location.drive, bytes_moved: attempt.bytes_moved });
        }
        end_doubt_if_resynced(cx, drive);
    }

    /// Forgets all attempts without notifying their targets, when the session ends.
    pub fn clear(&mut self) {
        self.attempts.clear();
    }

    /// Updates the copy rate, at most once a second. Targets copy in bursts, so the rate is a moving average.
    pub fn measure_rate(&mut self, now: Time) {
        let elapsed = now.since(self.measured_at);
        if elapsed >= Span::secs(1) {
            let moved = u128::from(self.bytes_moved().saturating_sub(self.measured_bytes));
            let latest = u64::try_from(moved * 1_000_000_000 / u128::from(elapsed.0)).unwrap_or(u64::MAX);
            let is_running = self.rate > 0 && latest > 0;
            self.rate = if is_running { self.rate / 4 * 3 + latest / 4 } else { latest };
            self.measured_at = now;
            self.measured_bytes = self.bytes_moved();
        }
    }

    /// The current copy rate in bytes per second.
    pub fn rate(&self) -> u64 {
        if self.is_active() { self.rate } else { 0 }
    }

    pub fn bytes_moved(&self) -> u64 {
        self.bytes_moved + self.attempts().map(|attempt| attempt.bytes_moved).sum::<u64>()
    }

    /// An estimate of the bytes still to compare or copy. A chunk without a progress report counts in full.
    pub fn bytes_left(&self, cx: &Context) -> u64 {
        let chunk_bytes = cx.geometry.chunk_bytes().min(cx.geometry.size);
        let waiting =
            u64::from(cx.members.census().chunks_with_stale()).saturating_sub(self.attempts.len() as u64);
        waiting * chunk_bytes + self.attempts().map(|a| a.bytes_left.unwrap_or(chunk_bytes)).sum::<u64>()
    }
}

/// Chooses the stale replica to resync next.
pub(super) fn choose_target(cx: &Context, chunk: ChunkIndex, detector: &FailureDetector) -> Option<Replica> {
    let members = &cx.members[chunk];
    // A drive that is down, overdue or recently slow may fail again. It is used only if writes wait for it.
    let urgent = !cx.meets_minimum(chunk, members.in_sync);
    let stable = |drive: DriveIx| {
        !cx.peers[drive].overdue && detector.holdoff_until(drive) <= cx.now && !cx.peers.is_down(drive)
    };
    // An unexamined replica may have the only copy of a flushed write, so not even waiting writes justify its resync.
    let available = |replica: &Replica| {
        cx.peers.is_reachable(replica.drive)
            && replica.resync_after <= cx.now
            && !cx.unexamined.contains(chunk, replica.location.drive)
    };
    members
        .resync_candidates()
        .copied()
        .find(|replica| available(replica) && (urgent || stable(replica.drive)))
}

/// Whether the drive lacks a write of the chunk because it is full. It cannot be a source then.
fn is_starved(cx: &Context, window: &WriteWindow, chunk: ChunkIndex, drive: DriveIx) -> bool {
    window.starved_chunks(cx, drive).any(|starved| starved == chunk)
}

/// Clears a drive's in-doubt flag once all its replicas have been resynced. A chunk that is still being
/// created has no writes to lose, and needs no resync.
pub(crate) fn end_doubt_if_resynced(cx: &mut Context, drive: DriveIx) {
    let census = cx.members.census();
    let all_resynced = !census.has_stale(drive) && !census.has_in_doubt(&cx.peers, drive);
    if cx.peers[drive].in_doubt && cx.is_serving() && all_resynced {
        cx.call_drive(drive, Purpose::EndDoubt, Request::ClearDoubt);
    }
}

/// Returns the record that creates a missing stale replica.
pub(super) fn empty_record(cx: &Context, chunk: ChunkIndex, slot: Slot) -> ChunkRecord {
    let members = &cx.members[chunk];
    assert!(
        members[slot].state == MemberState::Stale,
        "an empty record must never be created for an in-sync replica"
    );
    ChunkRecord {
        chunk,
        incarnation: members[slot].location.incarnation,
        configuration: members.configuration(),
    }
}
