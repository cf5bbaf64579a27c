//! Compares the replicas on a drive with their peers after an unclean mount, because the drive may have lost
//! writes that it had reported as flushed (`docs/internals/consistency.md#lost-flushed-writes`).
//!
//! Such replicas are *uncompared*, and their drive stores a *mark* that says so. The session serves
//! meanwhile. It compares one chunk after another in the background, and a chunk that a request waits for at
//! once.
//!
//! In a *round*, every sound replica of the chunk returns a [`Fingerprint`]: a hash of its contents in the
//! volume and in all snapshots. A replica is *sound* if it is in-sync, and neither in doubt about unflushed
//! writes nor known to lack data. Replicas that differ from the best one are *outdated*. They are dropped
//! from the in-sync set, and an ordinary resync overwrites them. [`rules::judge`] makes that choice.
//!
//! If the replicas differ and none wins, the chunk is *undecided* for the rest of the session. It is neither read nor
//! written, none of its replicas is dropped, and metad asks an administrator.
//!
//! Invariants:
//!
//! - A round begins only when its replicas have acknowledged the same writes.
//! - A round counts only if no write was sent during it. A drive may compute its fingerprint long after the
//!   request has arrived, so some replicas would include the write and others would not.
//! - A write waits until its chunk has been compared and the outdated replicas have been dropped. Otherwise
//!   it would give outdated blocks of its extent a new version.
//! - A drive is sent no *durable watermark*, the version up to which all replicas have flushed, until its
//!   in-sync replicas have been compared. After a second crash, it would otherwise claim the writes that it
//!   has lost.
//! - A drive's mark is cleared only when all its replicas are in-sync and compared.
//! - A drive's chunks are queued in steps, but count as pending from the start. Another mount restarts the
//!   steps, and a chunk that moves to the drive meanwhile is queued by its change of configuration.

use super::survey::Surveyor;
use crate::context::{Context, Phase};
use crate::event::Notice;
use crate::index::{DriveIx, OpId, Slot, SlotSet};
use crate::io::window::WriteWindow;
use crate::rpc::{MetaPurpose, Purpose, RoundId};
use crate::rules::compare::{self as rules, Candidate, Verdict};
use proto::control::MetaRequest;
use proto::message::{Fingerprint, Request};
use proto::work::Unit;
use proto::{ChunkIndex, Span, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The number of extents that background rounds may hash per tick: 4 GiB of data. A drive hashes on the
/// thread that serves its guests.
const EXTENTS_PER_TICK: u64 = 65_536;
/// The cost of a round itself, in extents.
const ROUND_COST: u64 = 256;
/// The most pending chunks examined at once.
const SCAN_LIMIT: usize = 256;
/// The most chunks queued in one step.
const QUEUED_PER_STEP: usize = 1024;
/// The interval at which the report of undecided chunks is repeated, in case it was lost.
const REPORT_INTERVAL: Span = Span::secs(5);

/// The outstanding comparison of one chunk.
#[derive(Clone, Debug)]
struct Round {
    id: RoundId,
    queried: SlotSet,
    fingerprints: BTreeMap<Slot, Fingerprint>,
    /// A write was sent after the requests. The responses are still awaited, so that requests do not pile up.
    overtaken: bool,
}

/// Schedules the rounds, and holds the writes that wait for them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Comparer {
    /// The chunks that may have an uncompared in-sync replica.
    pending: BTreeSet<ChunkIndex>,
    /// The pending chunks whose comparison has had no winner.
    undecided: BTreeSet<ChunkIndex>,
    report_after: Time,
    /// For each drive, the first of its chunks that have yet to be added to `pending`.
    unqueued: BTreeMap<DriveIx, ChunkIndex>,
    rounds: BTreeMap<ChunkIndex, Round>,
    last_number: u64,
    /// The operations whose writes wait for their chunk, in order.
    paused: BTreeMap<ChunkIndex, Vec<OpId>>,
    /// Where the round-robin scan of the pending chunks continues.
    scan_from: ChunkIndex,
    /// The extents hashed since the last tick.
    hashed: u64,
    /// The drives' marks need to be examined once no chunk is pending.
    marks_due: bool,
}

impl Comparer {
    pub fn has_work(&self) -> bool {
        let can_clear_marks = self.marks_due && self.undecided.is_empty();
        self.pending.len() > self.undecided.len()
            || !self.unqueued.is_empty()
            || self.has_paused()
            || can_clear_marks
    }

    pub fn undecided(&self) -> &BTreeSet<ChunkIndex> {
        &self.undecided
    }

    /// Tells metad from time to time that the branch has undecided chunks.
    pub fn report_undecided(&mut self, cx: &mut Context) {
        if !self.undecided.is_empty() && cx.now >= self.report_after {
            self.report_after = cx.now + REPORT_INTERVAL;
            let request = MetaRequest::ComparisonUndecided { branch: cx.branch, epoch: cx.epoch };
            cx.call_metad(MetaPurpose::ComparisonUndecided, request);
        }
    }

    pub fn pending(&self) -> &BTreeSet<ChunkIndex> {
        &self.pending
    }

    /// Begins to queue the chunks on a drive that has become available, if it is uncompared.
    pub fn add_drive(&mut self, cx: &Context, drive: DriveIx) {
        if cx.peers[drive].uncompared {
            let chunks = cx.members.chunks_on(drive);
            self.unqueued.insert(drive, ChunkIndex(0));
            // A fingerprint from before the drive's new mount may describe data that it has lost since.
            self.rounds.retain(|chunk, _| !chunks.contains(chunk));
            self.marks_due = true;
        }
    }

    /// Whether a later step will add the chunk to `pending`.
    fn is_unqueued(&self, cx: &Context, chunk: ChunkIndex) -> bool {
        self.unqueued
            .iter()
            .any(|(&drive, &from)| from <= chunk && cx.members.chunks_on(drive).contains(&chunk))
    }

    /// Adds as many chunks to `pending` as the current step allows.
    fn queue_chunks(&mut self, cx: &mut Context) {
        while let Some((drive, from)) = self.unqueued.pop_first() {
            for &chunk in cx.members.chunks_on(drive).range(from..) {
                if !cx.steps.take_one_of(cx.now, QUEUED_PER_STEP) {
                    self.unqueued.insert(drive, chunk);
                    return;
                }
                Unit::Chunk.count(1);
                self.pending.insert(chunk);
            }
        }
    }

    /// Starts the chunk's comparison again after its configuration has changed.
    pub fn configuration_changed(&mut self, cx: &Context, chunk: ChunkIndex) {
        self.rounds.remove(&chunk);
        if cx.members[chunk].members().any(|replica| cx.peers.is_uncompared(replica)) {
            self.pending.insert(chunk);
        }
        // The replica that left may have been the last one that kept its drive marked.
        self.marks_due |= cx.peers.drives().any(|drive| cx.peers[drive].uncompared);
    }

    /// Whether a write to the chunk must wait. Nothing waits while a drive is full, because a round may then
    /// depend on a discard that frees space.
    pub fn pauses_writes(&self, cx: &Context, window: &WriteWindow, chunk: ChunkIndex) -> bool {
        let is_pending = self.pending.contains(&chunk) || self.is_unqueued(cx, chunk);
        (is_pending && !cx.is_settled(chunk) && !window.waits_for_space()) || self.undecided.contains(&chunk)
    }

    /// Holds back a write for which [`pauses_writes`](Self::pauses_writes) has returned true.
    pub fn pause(&mut self, cx: &mut Context, chunk: ChunkIndex, op: OpId) {
        debug_assert!(
            self.pending.contains(&chunk) || self.is_unqueued(cx, chunk),
            "no round would begin for the write that waits"
        );
        self.paused.entry(chunk).or_default().push(op);
        cx.dirty = true;
    }

    /// Discards the result of the chunk's current round, because a write that did not wait may overtake it.
    pub fn write_sent(&mut self, chunk: ChunkIndex) {
        if let Some(round) = self.rounds.get_mut(&chunk) {
            round.overtaken = true;
        }
    }

    pub fn has_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    /// Takes the operations that need not wait any longer. The caller must send them.
    pub fn take_resumed(&mut self, cx: &Context, window: &WriteWindow) -> Vec<OpId> {
        let mut resumed = Vec::new();
        for (chunk, ops) in std::mem::take(&mut self.paused) {
            if self.pauses_writes(cx, window, chunk) {
                self.paused.insert(chunk, ops);
            } else {
                resumed.extend(ops);
            }
        }
        resumed
    }

    /// Records a replica's response to a round.
    pub fn received(&mut self, cx: &mut Context, id: RoundId, slot: Slot, fingerprint: Fingerprint) {
        if let Some(round) = self.rounds.get_mut(&id.chunk)
            && round.id == id
        {
            round.fingerprints.insert(slot, fingerprint);
            cx.dirty = true;
        }
    }

    /// Gives up a round, because a response will not arrive.
    pub fn round_failed(&mut self, id: RoundId) {
        if self.rounds.get(&id.chunk).is_some_and(|round| round.id == id) {
            self.rounds.remove(&id.chunk);
        }
    }

    /// Repeats the request to clear a drive's mark.
    pub fn mark_failed(&mut self) {
        self.marks_due = true;
    }

    /// Ends the complete rounds, and returns the chunks in which a replica has lost flushed writes.
    pub fn end_rounds(&mut self, cx: &mut Context) -> Vec<ChunkIndex> {
        let mut outdated = vec![];
        for (chunk, mut round) in std::mem::take(&mut self.rounds) {
            // A replica that is being dropped is not waited for.
            let sound = cx.sound_replicas(chunk);
            round.fingerprints.retain(|&slot, _| sound.contains(slot));

            // The round is void if nothing is left to compare, or if a replica has become sound without being
            // asked. The chunk stays pending.
            if sound.len() < 2 || !round.queried.is_superset(sound) {
                continue;
            }
            if !sound.iter().all(|slot| round.fingerprints.contains_key(&slot)) {
                self.rounds.insert(chunk, round);
                continue;
            }

            // An overtaken round has cost the drives as much as any other, so it is charged too.
            let extents = round.fingerprints.values().map(|fingerprint| fingerprint.extents).max();
            self.hashed = self.hashed.saturating_add(extents.unwrap_or(0).saturating_add(ROUND_COST));
            if round.overtaken {
                continue;
            }

            let candidates = candidates(cx, chunk, &round.fingerprints);
            let judge = if cx.unexamined.is_supported() { rules::judge } else { rules::judge_at_level_14 };
            match judge(&candidates) {
                Verdict::Winner(hash) => {
                    let any_outdated = mark_replicas(cx, chunk, sound.iter().zip(candidates), hash);
                    if any_outdated {
                        outdated.push(chunk);
                    }
                }
                Verdict::Undecided => {
                    self.undecided.insert(chunk);
                    cx.notice(Notice::ComparisonUndecided { chunk });
                }
            }
        }
        outdated
    }

    /// Begins rounds for the chunks that writes or the `awaited` requests wait for, and for one more in the
    /// background. Clears the drives' marks when no chunk is left.
    pub fn advance(
        &mut self,
        cx: &mut Context,
        window: &WriteWindow,
        surveyor: &Surveyor,
        awaited: impl Iterator<Item = ChunkIndex>,
        tick: bool,
    ) {
        if tick {
            self.hashed = 0;
        }
        self.queue_chunks(cx);

        // A guest is waiting for these chunks, so the budget does not apply.
        for chunk in self.paused.keys().copied().chain(awaited).collect::<BTreeSet<_>>() {
            if self.is_unqueued(cx, chunk) {
                self.pending.insert(chunk);
            }
            self.examine(cx, window, chunk);
        }

        // A close does not wait for the rest. The drives keep their marks, and the next session compares
        // them.
        if cx.phase != Phase::Serving {
            return;
        }
        self.scan_in_background(cx, window, surveyor);

        if self.marks_due && self.pending.is_empty() && self.unqueued.is_empty() {
            self.marks_due = false;
            clear_marks(cx);
        }
    }

    /// Examines the pending chunks in turn, until a round has begun.
    fn scan_in_background(&mut self, cx: &mut Context, window: &WriteWindow, surveyor: &Surveyor) {
        for _ in 0..SCAN_LIMIT.min(self.pending.len()) {
            // Hashing delays the drives' guests, so background rounds run one at a time and within the
            // budget.
            if !self.rounds.is_empty() || self.hashed >= EXTENTS_PER_TICK {
                break;
            }
            let next = self.pending.range(self.scan_from..).next().or(self.pending.first());
            let Some(&chunk) = next else { break };

            // A survey compares empty chunks far more cheaply.
            if surveyor.is_excluded(chunk) || !cx.awaits_comparison(chunk) {
                self.examine(cx, window, chunk);
            }
            // The scan returns to a chunk after its round, to remove it.
            self.scan_from = if self.rounds.is_empty() { ChunkIndex(chunk.0 + 1) } else { chunk };
        }
    }

    /// Begins a round for a pending chunk if that is possible, or removes the chunk if it needs none.
    fn examine(&mut self, cx: &mut Context, window: &WriteWindow, chunk: ChunkIndex) {
        if !self.pending.contains(&chunk)
            || self.rounds.contains_key(&chunk)
            || self.undecided.contains(&chunk)
        {
            return;
        }

        let members = &cx.members[chunk];
        let uncompared = members.select(members.in_sync, |replica| cx.peers.is_uncompared(replica));
        if uncompared.is_empty() || members.in_sync.len() == 1 {
            // The last replica of several stays uncompared, so that the health warning stays too.
            if cx.attached.settings.copies == 1 {
                for slot in uncompared.iter() {
                    cx.members.mark_compared(&cx.peers, chunk, slot);
                }
            }
            self.pending.remove(&chunk);
            self.marks_due = true;
            return;
        }

        // A write that only some replicas have applied would make a healthy one differ, and be dropped.
        let queried = cx.sound_replicas(chunk);
        let ready = cx.awaits_comparison(chunk)
            && members.replicas(queried).all(|replica| cx.peers.is_reachable(replica.drive))
            && window.live(chunk).all(|(_, write)| write.acked.is_superset(queried & write.sent));
        if !ready {
            return;
        }

        self.last_number += 1;
        let id = RoundId { chunk, number: self.last_number };
        self.rounds.insert(chunk, Round { id, queried, fingerprints: BTreeMap::new(), overtaken: false });
        let request = fingerprint_request(cx, Vec::new());
        for slot in queried.iter() {
            cx.call_replica(chunk, slot, Purpose::Compare(id, slot), request.clone());
        }
    }
}

/// The request for a fingerprint of all views, except for the unsealed views of the `unflushed` extents.
pub(super) fn fingerprint_request(cx: &Context, unflushed: Vec<Range<u32>>) -> Request {
    let views = &cx.attached.views;
    Request::Fingerprint {
        views: views.retained.below(cx.generation),
        include_head: views.has_volume,
        first_unsealed: views.first_unsealed(),
        unflushed,
    }
}

/// Describes the replicas of a complete round, in the order of their slots.
fn candidates(cx: &Context, chunk: ChunkIndex, fingerprints: &BTreeMap<Slot, Fingerprint>) -> Vec<Candidate> {
    assert!(fingerprints.len() >= 2, "a replica would count as compared with itself");

    let candidate = |(&slot, &fingerprint)| {
        let replica = &cx.members[chunk][slot];
        let is_compared = !cx.peers.is_uncompared(replica);
        Candidate { incarnation: replica.location.incarnation, is_compared, fingerprint }
    };
    fingerprints.iter().map(candidate).collect()
}

/// Marks the replicas with the `winner`'s hash as compared. The others are outdated: they are no longer read, and the
/// failure detector drops them. Returns true if there is such a replica.
fn mark_replicas(
    cx: &mut Context,
    chunk: ChunkIndex,
    candidates: impl Iterator<Item = (Slot, Candidate)>,
    winner: u64,
) -> bool {
    let mut any_outdated = false;
    for (slot, candidate) in candidates {
        if candidate.fingerprint.hash == winner {
            cx.members.mark_compared(&cx.peers, chunk, slot);
            continue;
        }

        if candidate.is_to_blame_for_losing() {
            cx.members.mark_lost_durable(chunk, slot);
            cx.notice(Notice::Outdated { chunk, drive: cx.members[chunk][slot].location.drive });
        } else {
            cx.members.mark_differing(chunk, slot);
        }
        cx.dirty = true;
        any_outdated = true;
    }
    any_outdated
}

/// Resumes sending the durable watermark, and clears the marks of the drives whose replicas are all compared.
/// A stale replica keeps its drive marked, because it still serves snapshots.
fn clear_marks(cx: &mut Context) {
    for drive in cx.peers.drives() {
        cx.peers.release_watermark(drive);

        let chunks = cx.members.chunks_on(drive);
        let due = cx.peers[drive].uncompared
            && !chunks.is_empty()
            && cx.members.census().compared(&cx.peers, drive) == chunks.len();
        let sent = || cx.rpc.is_pending(drive, |purpose| matches!(purpose, Purpose::MarkCompared));
        if due && cx.peers.is_reachable(drive) && !sent() {
            cx.call_drive(drive, Purpose::MarkCompared, Request::MarkCompared);
        }
    }
}
