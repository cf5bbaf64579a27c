//! Finds the empty chunks among those that need a resync or a comparison
//! (`docs/internals/consistency.md#empty-chunks`).
//!
//! Most chunks of a large volume have never been written. A *survey* asks each drive about a whole batch of
//! replicas with one request. If all surveyed replicas of a chunk are empty, they are equal: the in-sync ones
//! count as compared, and a stale one skips the copying steps of its [resync](super::resync). Any other chunk
//! is *excluded*, and is then compared or resynced by itself.
//!
//! A replica needs a resync if it is *stale*, which means that it may lack acknowledged writes. It needs a
//! comparison if it is *uncompared*, because its drive was mounted after a crash. A stale replica that was
//! newly placed may have no *record* on its drive yet, and the survey then creates one. A serving session
//! runs one survey at a time.
//!
//! Invariants:
//!
//! - A chunk is in the survey only while it has no write in flight, and its configuration is unchanged. Its
//!   first write could otherwise reach the source just after the response, and never reach the stale replica.
//! - A survey ends without a result if one of its drives disconnects, fails or loses power. Such a drive can
//!   return with data that had been discarded.
//! - A missing record is created only for a stale replica, and only after metad has confirmed its location
//!   again. The record of a deleted volume would never be erased.

use super::resync::{Resync, choose_target, empty_record};
use crate::context::{Context, TICK};
use crate::event::Notice;
use crate::index::{DriveIx, Slot, SlotSet, Table};
use crate::io::window::WriteWindow;
use crate::lifecycle::provision::Provisioner;
use crate::membership::METAD_BATCH;
use crate::membership::failure_detector::FailureDetector;
use crate::rpc::{Purpose, Token};
use proto::bugs::Bug;
use proto::message::{Occupancy, Request};
use proto::{ChunkIndex, MemberState, Refusal, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// The delay after a survey has ended without a result.
const RETRY: Span = Span::millis(200);
/// A search that examines this many chunks without a result is repeated only at the next tick, and not after
/// every event.
const LONG_SEARCH: usize = 32;

/// The replicas of one chunk that are surveyed.
#[derive(Clone, Copy, Debug)]
enum Subject {
    /// The sound replicas, of which some are uncompared.
    Comparison(SlotSet),
    Resync {
        source: Slot,
        target: Slot,
    },
}

impl Subject {
    fn slots(self) -> SlotSet {
        match self {
            Subject::Comparison(slots) => slots,
            Subject::Resync { source, target } => SlotSet::of(source) | SlotSet::of(target),
        }
    }

    fn target(self) -> Option<Slot> {
        if let Subject::Resync { target, .. } = self { Some(target) } else { None }
    }
}

#[derive(Clone, Debug, Default)]
struct Survey {
    /// The chunks that may still turn out to be empty.
    chunks: BTreeMap<ChunkIndex, Subject>,
    drives: BTreeSet<DriveIx>,
    /// The outstanding requests to drives, each with the replicas that it lists.
    requests: BTreeMap<Token, Vec<(ChunkIndex, Slot)>>,
    /// The targets that have no record, and the lookup that confirms their locations.
    missing: BTreeMap<ChunkIndex, Slot>,
    lookup: Option<Token>,
    /// Implements the seeded bug `survey_ignores_writes`.
    ignores_writes: bool,
}

/// Runs the surveys, and remembers the chunks that they have excluded.
#[derive(Clone, Debug, Default)]
pub(crate) struct Surveyor {
    survey: Option<Survey>,
    excluded: Table<ChunkIndex, bool>,
    /// Where the round-robin searches of the uncompared and of the degraded chunks continue.
    uncompared_from: ChunkIndex,
    degraded_from: ChunkIndex,
    search_after: Time,
}

impl Surveyor {
    pub fn is_active(&self) -> bool {
        self.survey.is_some()
    }

    /// Whether the chunk must be compared or resynced by itself.
    pub fn is_excluded(&self, chunk: ChunkIndex) -> bool {
        self.excluded[chunk]
    }

    /// Begins a survey of `uncompared` chunks, or else of degraded ones, unless one is running.
    pub fn begin(
        &mut self,
        cx: &mut Context,
        uncompared: &BTreeSet<ChunkIndex>,
        window: &WriteWindow,
        detector: &FailureDetector,
        resync: &Resync,
        provisioner: &Provisioner,
    ) {
        if self.is_active() || cx.now < self.search_after {
            return;
        }

        // Comparisons go first: writes wait for them, and a replica that awaits one cannot be the source of a
        // resync.
        let batch = next_batch(uncompared, &mut self.uncompared_from);
        let mut searched = batch.len();
        let mut chunks = self.select(cx, window, batch, comparison_subject);

        let can_resync =
            cx.members.census().can_resync(cx.attached.settings.copies, |d| cx.peers.is_reachable(d));
        if chunks.is_empty() && can_resync && !resync.is_full() {
            let batch = next_batch(cx.members.degraded(), &mut self.degraded_from);
            searched += batch.len();
            chunks = self.select(cx, window, batch, |cx, chunk| resync_subject(cx, chunk, detector, resync));
        }

        if !chunks.is_empty() {
            self.survey = Some(Survey::send(cx, chunks, provisioner));
        } else if searched >= LONG_SEARCH {
            self.search_after = cx.now + TICK;
        }
    }

    /// Returns the chunks of `batch` that can be surveyed now.
    fn select(
        &mut self,
        cx: &mut Context,
        window: &WriteWindow,
        batch: Vec<ChunkIndex>,
        subject_of: impl Fn(&Context, ChunkIndex) -> Option<Subject>,
    ) -> BTreeMap<ChunkIndex, Subject> {
        let mut selected = BTreeMap::new();
        for chunk in batch {
            if self.excluded[chunk] {
                continue;
            }
            let Some(subject) = subject_of(cx, chunk) else { continue };

            // A drive that does not respond would hold up the whole batch.
            let responds =
                cx.members[chunk].replicas(subject.slots()).all(|r| cx.peers.is_responsive(r.drive));
            if window.has_live(chunk) {
                self.excluded[chunk] = true;
                cx.dirty = true;
            } else if responds {
                selected.insert(chunk, subject);
            }
        }
        selected
    }

    /// Takes a chunk out of the running survey, if it is part of it.
    fn exclude(&mut self, chunk: ChunkIndex) {
        let Some(survey) = &mut self.survey else { return };
        let was_surveyed = survey.chunks.remove(&chunk).is_some();
        if was_surveyed {
            self.excluded[chunk] = true;
        }
    }

    /// Notes a write, which the responses may not show, and which a stale replica does not receive.
    pub fn write_sent(&mut self, chunk: ChunkIndex, has_data: bool) {
        if self.survey.as_ref().is_some_and(|survey| survey.ignores_writes) {
            return;
        }
        // A later survey would only delay the resync. Zeroes prove nothing, because guests discard whole
        // disks.
        self.excluded[chunk] |= has_data;
        self.exclude(chunk);
    }

    /// Takes the chunk out of the survey, whose findings concern the replicas of the old configuration.
    pub fn configuration_changed(&mut self, cx: &Context, chunk: ChunkIndex) {
        if let Some(survey) = &mut self.survey {
            survey.chunks.remove(&chunk);
        }
        // The chunk may be empty by the next time that it needs a resync.
        if self.excluded[chunk] && !cx.members[chunk].has(MemberState::Stale) {
            self.excluded[chunk] = false;
        }
    }

    /// Ends the survey if it relies on the drive, whose responses may be lost or no longer true.
    pub fn drive_lost(&mut self, now: Time, drive: DriveIx) {
        if self.survey.as_ref().is_some_and(|survey| survey.drives.contains(&drive)) {
            self.abandon(now);
        }
    }

    /// Ends the survey without a result. Its chunks are surveyed again later.
    pub fn abandon(&mut self, now: Time) {
        self.survey = None;
        self.search_after = now + RETRY;
    }

    /// Handles a drive's response to [`Request::Survey`], with one finding for each listed replica.
    pub fn received(
        &mut self,
        cx: &mut Context,
        token: Token,
        mut findings: impl Iterator<Item = Occupancy>,
    ) {
        for (chunk, slot) in self.request_ended(cx, token) {
            let Some(survey) = &mut self.survey else { return };
            let is_target = survey.chunks.get(&chunk).is_some_and(|subject| subject.target() == Some(slot));
            match findings.next() {
                Some(Occupancy::Empty) => {}
                Some(Occupancy::Missing) if is_target => {
                    survey.missing.insert(chunk, slot);
                }
                _ if Bug::SurveyIgnoresSource.fires_if(|| !is_target) => {}
                // Besides data, this covers a short response and a missing in-sync replica. Neither proves
                // emptiness.
                _ => self.exclude(chunk),
            }
        }
    }

    /// Handles a drive's confirmation that it has created and flushed the missing records.
    pub fn created(&mut self, cx: &mut Context, token: Token) {
        self.request_ended(cx, token);
    }

    /// Handles a drive's refusal of a survey or of the creation of records.
    pub fn refused(&mut self, cx: &mut Context, token: Token, purpose: Purpose, refusal: Refusal) {
        if refusal == Refusal::UnknownReplica && matches!(purpose, Purpose::Survey(_)) {
            // The drive has no replica of the branch at all.
            self.received(cx, token, std::iter::repeat(Occupancy::Missing));
            return;
        }

        // The refusal may concern a single replica, which must not hold up the others.
        for (chunk, _) in self.request_ended(cx, token) {
            self.exclude(chunk);
        }
    }

    /// Returns the replicas that the request has listed, or none if its survey has been abandoned.
    fn request_ended(&mut self, cx: &mut Context, token: Token) -> Vec<(ChunkIndex, Slot)> {
        cx.dirty = true;
        self.survey.as_mut().and_then(|survey| survey.requests.remove(&token)).unwrap_or_default()
    }

    /// Handles the end of a request to metad, after its configurations have been adopted. If it is the
    /// survey's lookup, the chunks that are left have `confirmed` locations. [`Resync::refused`] explains why
    /// that is needed.
    pub fn lookup_ended(
        &mut self,
        cx: &mut Context,
        token: Token,
        confirmed: bool,
        provisioner: &Provisioner,
    ) {
        let Some(survey) = &mut self.survey else { return };
        if survey.lookup != Some(token) {
            return;
        }
        if !confirmed {
            self.abandon(cx.now);
            return;
        }

        survey.lookup = None;
        // A chunk whose configuration the response has changed has left the survey, and must get no record.
        let mut missing = std::mem::take(&mut survey.missing);
        missing.retain(|chunk, _| survey.chunks.contains_key(chunk));
        for (drive, replicas) in by_drive(cx, missing.into_iter()) {
            let chunks = replicas.iter().map(|&(chunk, slot)| empty_record(cx, chunk, slot)).collect();
            let request = Request::Create { info: provisioner.branch_info(cx), chunks };
            let token = cx.call_drive(drive, Purpose::CreateTargets, request);
            survey.requests.insert(token, replicas);
        }
    }

    /// Takes the survey to its next step. If that completes it, returns the chunks that have got a resync
    /// attempt. The caller must recompute their sets before it sends another write.
    pub fn advance(&mut self, cx: &mut Context, resync: &mut Resync) -> Vec<ChunkIndex> {
        let Some(survey) = &mut self.survey else { return Vec::new() };
        if !survey.drives.iter().all(|&drive| cx.peers.is_responsive(drive)) {
            self.abandon(cx.now);
            return Vec::new();
        }
        if !survey.requests.is_empty() || survey.lookup.is_some() {
            return Vec::new();
        }

        // All drives have responded. Targets without a record need two more steps: metad's confirmation, and
        // then the creation.
        survey.missing.retain(|chunk, _| survey.chunks.contains_key(chunk));
        if !survey.missing.is_empty() {
            cx.look_up_chunks(survey.missing.keys().copied().collect());
            survey.lookup = Some(cx.rpc.last_token());
            return Vec::new();
        }

        let empty = std::mem::take(&mut survey.chunks);
        self.survey = None;
        cx.dirty = true;
        accept_empty(cx, empty, resync)
    }
}

impl Survey {
    /// Begins a survey with one request to each drive.
    fn send(cx: &mut Context, chunks: BTreeMap<ChunkIndex, Subject>, provisioner: &Provisioner) -> Survey {
        assert!(chunks.len() <= METAD_BATCH, "the lookup of the missing targets would exceed one request");

        let size = provisioner.geometry_to_record(cx).size;
        let all =
            chunks.iter().flat_map(|(&chunk, subject)| subject.slots().iter().map(move |slot| (chunk, slot)));
        let lists = by_drive(cx, all);

        let mut survey =
            Survey { chunks, ignores_writes: Bug::SurveyIgnoresWrites.fires(), ..Survey::default() };
        for (drive, listed) in lists {
            let replicas = listed
                .iter()
                .map(|&(chunk, slot)| (chunk, cx.members[chunk][slot].location.incarnation))
                .collect();
            let token = cx.call_drive(drive, Purpose::Survey(size), Request::Survey { size, replicas });
            survey.drives.insert(drive);
            survey.requests.insert(token, listed);
        }
        survey
    }
}

/// Returns the next batch of `chunks` in round-robin order, and moves `from` past it.
fn next_batch(chunks: &BTreeSet<ChunkIndex>, from: &mut ChunkIndex) -> Vec<ChunkIndex> {
    let batch: Vec<ChunkIndex> =
        chunks.range(*from..).chain(chunks.range(..*from)).take(METAD_BATCH).copied().collect();
    *from = batch.last().map_or(ChunkIndex(0), |last| ChunkIndex(last.0 + 1));
    batch
}

fn by_drive(
    cx: &Context,
    replicas: impl Iterator<Item = (ChunkIndex, Slot)>,
) -> BTreeMap<DriveIx, Vec<(ChunkIndex, Slot)>> {
    let mut lists: BTreeMap<DriveIx, Vec<_>> = BTreeMap::new();
    for (chunk, slot) in replicas {
        lists.entry(cx.members[chunk][slot].drive).or_default().push((chunk, slot));
    }
    lists
}

/// The replicas whose emptiness would spare the chunk a comparison, if it needs one and all of them are
/// reachable.
fn comparison_subject(cx: &Context, chunk: ChunkIndex) -> Option<Subject> {
    let sound = cx.sound_replicas(chunk);
    let is_reachable = cx.members[chunk].replicas(sound).all(|replica| cx.peers.is_reachable(replica.drive));
    if is_reachable && cx.awaits_comparison(chunk) { Some(Subject::Comparison(sound)) } else { None }
}

/// The source and the target of the chunk's next resync, if one can begin now.
fn resync_subject(
    cx: &Context,
    chunk: ChunkIndex,
    detector: &FailureDetector,
    resync: &Resync,
) -> Option<Subject> {
    if resync.is_changing(cx, chunk) || cx.members[chunk].is_fully_replicated(cx.attached.settings.copies) {
        return None;
    }
    let target = choose_target(cx, chunk, detector)?.slot;
    Some(Subject::Resync { source: cx.choose_readable(chunk, SlotSet::EMPTY)?, target })
}

/// Acts on chunks whose surveyed replicas are all empty. Returns those that have got a resync attempt.
fn accept_empty(
    cx: &mut Context,
    chunks: BTreeMap<ChunkIndex, Subject>,
    resync: &mut Resync,
) -> Vec<ChunkIndex> {
    let mut begun = Vec::new();
    let mut by_target = BTreeMap::new();
    for (chunk, subject) in chunks {
        match subject {
            Subject::Comparison(slots) => {
                // The result says nothing about a replica that has become sound since, and must not rest on
                // one that no longer is.
                if slots == cx.sound_replicas(chunk) {
                    for slot in slots.iter() {
                        cx.members.mark_compared(&cx.peers, chunk, slot);
                    }
                }
            }
            Subject::Resync { source, target } => {
                let source = cx.members[chunk][source];
                let target = cx.members[chunk][target];
                // A drop or an ordinary attempt may have begun during the survey.
                if !resync.is_changing(cx, chunk) && cx.is_readable(chunk, &source) {
                    resync.begin_empty(cx, chunk, target, source);
                    begun.push(chunk);
                    *by_target.entry(target.location.drive).or_insert(0) += 1;
                }
            }
        }
    }

    for (target, chunks) in by_target {
        cx.notice(Notice::PromotingEmpty { target, chunks });
    }
    begun
}
