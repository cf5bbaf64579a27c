//! Lets recovery go on without a replica that stays absent after all others have lost power
//! (`docs/internals/consistency.md#a-host-that-stays-off`).
//!
//! Suppose A and B return from a power failure, and C stays off. A and B are *in doubt*, because they may
//! have lost unflushed writes, so their word is normally not enough to drop C from the in-sync set. The
//! volume would wait forever.
//!
//! The *survivors* of a chunk are its in-sync replicas that respond. A replica is *absent* if it does not,
//! and metad considers its drive down too. While a new session fences the replicas, it asks metad whether C
//! has been awaited for long enough. It then looks for a sign that a survivor has lost flushed data. Several
//! survivors are compared by *fingerprints*, which are hashes of their flushed data, and each reachable stale
//! replica is [examined](proto::holdings) for flushed writes that they lack. If nothing is found, the failure
//! detector may drop C, even for a single survivor. C is examined in the same way when it returns.
//!
//! Invariants:
//!
//! - Nothing is written before the drop, so a replica that returns finds the survivors as the power failure
//!   left them.
//! - The findings rest on the current fence reports, and are discarded with them.
//! - After the first difference, no agreement counts. A drive has then lost flushed data, and the absent
//!   replica may be the only complete one.

use super::baselines::Baselines;
use super::compare::fingerprint_request;
use super::fence::Fenced;
use crate::context::{Context, Phase};
use crate::index::{DriveIx, Slot, SlotSet, Table};
use crate::membership::chunk::{Chunk, Replica};
use crate::rpc::{MetaPurpose, Purpose, RoundId, Token};
use proto::bugs::Bug;
use proto::control::MetaRequest;
use proto::control::examination::Obstacle;
use proto::message::Request;
use proto::work::Unit;
use proto::{ChunkIndex, DriveId, MemberState, Span, Time};
use std::collections::BTreeMap;
use std::ops::Range;

/// The most chunks that are compared at once. The drops of each batch are committed right away, and so
/// outlast the session, which ends after a few seconds if its client gives up.
const BATCH: usize = 32;
/// The most comparisons that one step begins.
const BEGUN_PER_STEP: usize = 64;
/// The interval at which metad is asked whether the wait is over.
const ASK_INTERVAL: Span = Span::secs(1);

/// The requests about one chunk.
#[derive(Clone, Debug, Default)]
struct Inquiry {
    survivors: SlotSet,
    /// The hash of each survivor once it has arrived. A single survivor needs none.
    hashes: BTreeMap<Slot, Option<u64>>,
    /// The number of stale replicas that have yet to respond.
    unanswered: u32,
    /// The drives that a stale replica would show to have lost flushed data, and whether one has.
    described: Vec<DriveId>,
    is_disproved: bool,
}

/// The progress of the comparison, for the current fence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survivors {
    /// The outstanding question to metad.
    question: Option<Token>,
    ask_after: Time,
    /// According to metad's latest response, the wait is over.
    permitted: bool,
    /// The next chunk to examine.
    next: ChunkIndex,
    /// The chunks that are being compared.
    batch: BTreeMap<ChunkIndex, Inquiry>,
    /// The replicas that were found to have the same flushed data.
    agreed: BTreeMap<ChunkIndex, SlotSet>,
    /// The survivors of some chunk differ, so a drive has lost flushed data.
    differ: bool,
    /// Any other finding that ends the drops.
    obstacle: Option<Obstacle>,
}

impl Survivors {
    /// Whether metad lets the session go on without the absent replicas.
    pub fn is_permitted(&self) -> bool {
        self.permitted
    }

    /// Whether enough of the chunk's survivors agree to drop its absent replicas.
    pub fn agree(&self, cx: &Context, index: ChunkIndex) -> bool {
        let Some(&agreed) = self.agreed.get(&index) else { return false };
        let chunk = &cx.members[index];
        cx.phase == Phase::Fencing
            && self.permitted
            && !self.has_objection()
            && suffice(cx, chunk, agreed & survivors_of(cx, chunk))
    }

    fn has_objection(&self) -> bool {
        self.differ || self.obstacle.is_some()
    }

    /// Asks metad and compares, if recovery waits only for absent drives.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        drives: &Table<DriveIx, Fenced>,
        baselines: &Baselines,
    ) {
        let has_reported = |drive: DriveIx| drives[drive].report.is_some() && cx.peers.is_responsive(drive);
        let is_blocked = has_absent_and_doubt(cx)
            && cx.members.required_drives().all(|drive| has_reported(drive) || cx.peers.is_absent(drive));
        if !is_blocked {
            // A drive that returns and fails again gets a new wait.
            self.permitted = false;
            self.question = None;
            return;
        }

        if self.question.is_none() && cx.now >= self.ask_after {
            let request = MetaRequest::AbsentReplicas {
                branch: cx.branch,
                epoch: cx.epoch,
                survivors_differ: self.differ,
                obstacle: self.obstacle.clone(),
            };
            self.question = Some(cx.call_metad(MetaPurpose::AbsentReplicas, request));
        }
        if !self.permitted || self.has_objection() {
            return;
        }

        let all_requested = self.fill_batch(cx, drives, baselines);
        let is_inquiry = |purpose| matches!(purpose, Purpose::Compare(..) | Purpose::Examine(_));
        if all_requested && !cx.rpc.calls().any(|(_, call)| is_inquiry(call.purpose)) {
            self.end_batch(cx);
        }
    }

    /// Handles metad's response to the question.
    pub fn answered(&mut self, cx: &Context, token: Token, permitted: bool) {
        if self.question != Some(token) {
            return;
        }

        self.question = None;
        self.permitted = permitted;
        self.ask_after = cx.now + ASK_INTERVAL;
        // A chunk that the last pass has skipped may have other survivors by now.
        if self.batch.is_empty() && self.next == cx.members.end() {
            self.next = ChunkIndex(0);
        }
    }

    /// Records the hash of a survivor's fingerprint.
    pub fn received(&mut self, chunk: ChunkIndex, slot: Slot, hash: u64) {
        if let Some(inquiry) = self.batch.get_mut(&chunk) {
            inquiry.hashes.insert(slot, Some(hash));
        }
    }

    /// Records whether a stale replica has flushed writes that the survivors lack.
    pub fn examined(&mut self, cx: &mut Context, chunk: ChunkIndex, proves_loss: bool) {
        if let Some(inquiry) = self.batch.get_mut(&chunk) {
            inquiry.unanswered = inquiry.unanswered.saturating_sub(1);
            inquiry.is_disproved |= proves_loss && !Bug::IgnoreStaleWitness.fires();
            cx.dirty = true;
        }
    }

    /// Requests the fingerprints of further chunks. Returns false if this needs another step.
    fn fill_batch(
        &mut self,
        cx: &mut Context,
        drives: &Table<DriveIx, Fenced>,
        baselines: &Baselines,
    ) -> bool {
        while self.batch.len() < BATCH && self.next < cx.members.end() {
            let index = self.next;
            if !cx.steps.take(cx.now, 4) {
                return false;
            }

            let chunk = &cx.members[index];
            let survivors = survivors_of(cx, chunk);
            let is_due = chunk.replicas(chunk.in_sync).any(|replica| cx.peers.is_absent(replica.drive))
                && chunk.replicas(survivors).all(|replica| cx.peers.is_in_doubt(replica))
                && suffice(cx, chunk, survivors)
                && !self.agree(cx, index);
            if is_due {
                // The target of a resync stores watermarks before the copied data. If its drive has lost that data,
                // neither a stale replica nor the absent one could show it.
                let is_unpromoted = |replica: &Replica| baselines.is_unpromoted(replica.drive, index);
                if cx.unexamined.is_supported() && chunk.replicas(survivors).all(is_unpromoted) {
                    self.obstacle = Some(Obstacle::Unpromoted);
                    self.ask_after = cx.now;
                    return false;
                }
                if !cx.steps.take_one_of(cx.now, BEGUN_PER_STEP) {
                    return false;
                }

                self.batch.insert(index, Inquiry { survivors, ..Inquiry::default() });
                if survivors.len() > 1 {
                    self.compare(cx, drives, index, survivors);
                }
                self.examine_stale(cx, baselines, index, survivors);
            }
            self.next.0 += 1;
        }
        true
    }

    /// Requests the survivors' fingerprints without the extents that any of them has written above the
    /// durable watermark. Even correct drives may differ in those.
    fn compare(
        &mut self,
        cx: &mut Context,
        drives: &Table<DriveIx, Fenced>,
        chunk: ChunkIndex,
        survivors: SlotSet,
    ) {
        let reports =
            Vec::from_iter(cx.members[chunk].replicas(survivors).map(|replica| &drives[replica.drive]));
        // A drive that has lost flushed writes has an old watermark too, so the highest one counts.
        let watermarks = reports.iter().filter_map(|fenced| fenced.report.as_ref());
        let durable = watermarks.map(|report| report.watermarks.durable).max().unwrap_or_default();

        let mut unflushed = Vec::new();
        for fenced in reports {
            let runs = fenced.runs_of(chunk);
            Unit::Item.count(runs.len());
            // The next chunk waits for another step if this one has many runs.
            cx.steps.take(cx.now, u32::try_from(runs.len()).unwrap_or(u32::MAX));
            let recent = runs.iter().filter(|run| run.version > durable);
            unflushed.extend(recent.map(|run| run.first..run.first.saturating_add(run.count)));
        }

        let request = fingerprint_request(cx, merge(unflushed));
        // A serving session numbers its rounds from 1, so it ignores a late response to this one.
        let round = RoundId { chunk, number: 0 };
        for slot in survivors.iter() {
            cx.call_replica(chunk, slot, Purpose::Compare(round, slot), request.clone());
        }
        self.batch.entry(chunk).or_default().hashes = survivors.iter().map(|slot| (slot, None)).collect();
    }

    /// Asks each reachable stale replica for flushed writes that the survivors lack.
    fn examine_stale(
        &mut self,
        cx: &mut Context,
        baselines: &Baselines,
        chunk: ChunkIndex,
        survivors: SlotSet,
    ) {
        let Some(baseline) = baselines.of(cx, chunk, survivors) else { return };
        let stale = cx.members[chunk].in_state(MemberState::Stale);
        let reachable = stale.filter(|replica| cx.peers.is_reachable(replica.drive));
        let slots = Vec::from_iter(reachable.map(|replica| replica.slot));

        let inquiry = self.batch.entry(chunk).or_default();
        inquiry.described.clone_from(&baseline.drives);
        for slot in slots {
            let request = Request::Examine { baseline: Box::new(baseline.clone()), was_in_sync: false };
            cx.call_replica(chunk, slot, Purpose::Examine(chunk), request);
            inquiry.unanswered += 1;
        }
    }

    /// Judges the batch after all its requests have ended, or repeats it if one of them has failed.
    fn end_batch(&mut self, cx: &mut Context) {
        let batch = std::mem::take(&mut self.batch);
        let Some(&first) = batch.keys().next() else { return };
        cx.dirty = true;

        // The next question tells metad, which then remembers these drives.
        if let Some(inquiry) = batch.values().find(|inquiry| inquiry.is_disproved) {
            self.obstacle = Some(Obstacle::Disproved(inquiry.described.clone()));
            self.ask_after = cx.now;
            return;
        }

        let is_incomplete =
            |inquiry: &Inquiry| inquiry.unanswered > 0 || inquiry.hashes.values().any(Option::is_none);
        if batch.values().any(is_incomplete) {
            self.next = first;
            return;
        }

        // Correct drives always agree on flushed data. The next question reports the difference to metad.
        let any_differ =
            batch.values().any(|Inquiry { hashes, .. }| hashes.values().min() != hashes.values().max());
        if any_differ && !Bug::IgnoreSurvivorsDiffer.fires() {
            self.differ = true;
            self.ask_after = cx.now;
            return;
        }

        for (chunk, inquiry) in batch {
            self.agreed.insert(chunk, inquiry.survivors);
        }
    }
}

/// Whether a required drive is absent while another one responds and is in doubt.
pub(crate) fn has_absent_and_doubt(cx: &Context) -> bool {
    cx.members.required_drives().any(|drive| cx.peers.is_absent(drive))
        && cx.members.required_drives().any(|drive| cx.peers.is_responsive(drive) && cx.peers[drive].in_doubt)
}

fn survivors_of(cx: &Context, chunk: &Chunk) -> SlotSet {
    chunk.select(chunk.intersection, |replica| cx.peers.is_responsive(replica.drive) && !replica.deficient)
}

/// Whether there are enough survivors to go on. One is enough, because every in-sync replica has confirmed every
/// completed flush, and the absent replica is not overwritten before its examination.
fn suffice(cx: &Context, chunk: &Chunk, survivors: SlotSet) -> bool {
    if cx.unexamined.is_supported() {
        return !survivors.is_empty();
    }
    let nodes = |slots: SlotSet| chunk.node_count(slots) as usize;
    proto::level14::survivors_suffice(cx.attached.settings, nodes(survivors), nodes(chunk.in_sync))
}

/// Sorts the ranges, and joins those that overlap or touch.
fn merge(mut ranges: Vec<Range<u32>>) -> Vec<Range<u32>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runs_of_several_reports_become_disjoint_ranges() {
        assert_eq!(merge(vec![0..5, 9..10, 1..2, 5..7, 9..10]), [0..7, 9..10]);
    }
}
