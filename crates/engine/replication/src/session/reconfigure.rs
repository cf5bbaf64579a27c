//! Coordinates changes to a chunk's replica sets: dropping failed replicas, resync attempts, proposals, and
//! the configurations that metad commits.
//!
//! A chunk's *configuration* lists its replicas, and says which are *in-sync*. Only metad changes it, when
//! the session *proposes* that. A proposal *drops* a replica that the failure detector has given up,
//! *promotes* the target of a resync *attempt*, or removes a *leaving* replica whose replacement is in-sync.
//! The detector searches the chunks in a *sweep*, one batch per tick. After a crash of a drive, a
//! *comparison* finds its outdated replicas, and a *survey* finds the empty chunks, which need neither that
//! nor any copying.
//!
//! The other parts decide, and this module carries their decisions out in a safe order. Every change ends in
//! [`Session::recompute`], which lets the writes in flight see the new sets.

use super::Session;
use crate::context::{Context, Phase};
use crate::event::{CloseReason, Leases, Notice};
use crate::index::DriveIx;
use crate::membership::failure_detector::{Verdict, abandon_call};
use crate::membership::{Change, MAX_UNDECIDED, METAD_BATCH};
use crate::recovery::resync::{Action, AfterRefusal, Attempt, Step, end_doubt_if_resynced};
use crate::recovery::survivors::has_absent_and_doubt;
use crate::rpc::{AttemptId, MetaPurpose, Token};
use proto::bugs::Bug;
use proto::control::examination::ChunkBaseline;
use proto::control::{ChangeCause, ChunkChange, MetaRequest, MetaResponse, SessionSettings};
use proto::{ChunkIndex, Configuration, DriveId, MemberState, Refusal, Span};
use std::collections::{BTreeMap, BTreeSet};

/// The pause between two rounds of one sweep. The guest waits for the sweep, and other guests need the
/// thread.
const SWEEP_PAUSE: Span = Span::millis(1);

/// The most promotions in one proposal. One event applies the whole response, and a promotion takes about
/// twice as much work there as a drop.
const PROMOTIONS_MAX: usize = METAD_BATCH / 2;
/// No baseline is proposed while this many changes are undecided. The event that brings a batch of new configurations
/// would otherwise also propose as many baselines, and stall the other guests of the thread.
const BASELINES_MAX: usize = METAD_BATCH / 8;

/// The number of replicas dropped in one round, by drive and by the rank of the cause.
type Dropped = BTreeMap<(DriveIx, Option<usize>), (u32, ChangeCause)>;

impl Session {
    /// Applies the settings and configurations of one response from metad, as far as they are new.
    pub(super) fn reconfigure(
        &mut self,
        settings: SessionSettings,
        chunks: Vec<(ChunkIndex, Configuration)>,
        unexamined: &[(ChunkIndex, DriveId)],
    ) {
        // The settings come first, so that no write completes on a smaller set under an outdated minimum.
        let settings_changed = settings.revision > self.cx.attached.settings.revision;
        if settings_changed {
            self.cx.attached.settings = settings;
            self.resync.settings_changed(self.cx.now);
        }

        // Responses can be late or repeated. Adopting a known number again would forget a proposal that is
        // still undecided.
        for (chunk, configuration) in chunks {
            let is_new = match self.cx.members.get(chunk) {
                Some(known) => configuration.number > known.number,
                None => chunk == self.cx.members.end(),
            };
            if is_new {
                self.cx.unexamined.replace(chunk, unexamined);
                self.note_decision(chunk, &configuration);
                self.adopt(chunk, &configuration);
            }
        }

        if settings_changed {
            // A lower minimum releases the writes that were waiting for replicas.
            let waiting: BTreeSet<ChunkIndex> = self.window.iter().map(|(_, write)| write.chunk()).collect();
            for chunk in waiting {
                self.settle_chunk(chunk);
            }
            self.unpark();
            self.cx.flush_dirty = true;
        }
    }

    /// Tells the baselines how the chunk's proposal has ended, before `configuration` replaces it.
    fn note_decision(&mut self, chunk: ChunkIndex, configuration: &Configuration) {
        let Some(proposal) = self.cx.members.get(chunk).and_then(|known| known.proposal.as_ref()) else {
            return;
        };
        if matches!(proposal.change.cause, ChangeCause::Promoted(_)) {
            self.recovery.baselines.mark_resynced(chunk);
        } else if configuration.members.iter().eq(&proposal.change.members) {
            self.recovery.baselines.mark_recorded(chunk);
        }
    }

    /// Switches to a configuration that metad has committed.
    pub(super) fn adopt(&mut self, chunk: ChunkIndex, configuration: &Configuration) {
        let cx = &mut self.cx;
        let in_doubt: Vec<DriveIx> = match cx.members.get(chunk) {
            Some(previous) => previous
                .members()
                .map(|replica| replica.drive)
                .filter(|&drive| cx.peers[drive].in_doubt)
                .collect(),
            None => Vec::new(),
        };

        let replaced = cx.members.adopt(&mut cx.peers, cx.now, chunk, configuration);
        if !replaced.is_empty() {
            // A new replica must not inherit the acknowledgements of its slot's previous owner.
            self.window.forget_slots(chunk, replaced);
            self.reads.forget_tried(chunk);
        }

        // The resync goes first: a promotion marks its target as compared, which saves the comparer a round.
        self.resync.configuration_changed(cx, chunk);
        self.comparer.configuration_changed(cx, chunk);
        self.provisioner.configuration_changed(cx, chunk);
        self.surveyor.configuration_changed(cx, chunk);

        // The announcement leaves before `recompute` completes any write under the new set.
        cx.announce_configuration(chunk);
        self.recompute(chunk);

        for drive in in_doubt {
            // The replica that left may have been the last one on its drive that was not resynced.
            let remaining = self.cx.members.chunks_on(drive);
            if !remaining.is_empty() && !remaining.contains(&chunk) {
                end_doubt_if_resynced(&mut self.cx, drive);
            }
        }
    }

    /// Derives the chunk's replica sets again, and applies them to the writes in flight.
    pub(super) fn recompute(&mut self, chunk: ChunkIndex) {
        let target = self.resync.target_sets(chunk);
        self.cx.members.recompute(chunk, target.required, target.sent);
        self.settle_chunk(chunk);
    }

    /// Records a change for the next request to metad. The session obeys both the old and the new set from
    /// now on.
    fn propose(&mut self, chunk: ChunkIndex, change: Change) {
        self.cx.members.propose(self.cx.now, chunk, change);
        self.recompute(chunk);
    }

    /// Sends the proposals that are due in one request.
    pub(super) fn send_proposals(&mut self) {
        for token in self.cx.rpc.timed_out_metad(self.cx.now) {
            self.metad_responded(token, MetaResponse::Unavailable);
        }

        let changes = self.revalidate_due_proposals();
        if changes.is_empty() {
            return;
        }

        let baselines = Vec::from_iter(changes.iter().filter_map(|change| self.baseline_for(change)));
        let baselines = (!baselines.is_empty()).then_some(baselines);

        let cx = &mut self.cx;
        let chunks: Vec<ChunkIndex> = changes.iter().map(|change| change.chunk).collect();
        let request = MetaRequest::Propose { branch: cx.branch, epoch: cx.epoch, changes, baselines };
        let token = cx.call_metad(MetaPurpose::Proposal(chunks.clone()), request);
        for chunk in chunks {
            cx.members.proposal_sent(chunk, token);
        }
    }

    /// Returns the baseline of the replicas that a change leaves in-sync, unless one of them is known to have all
    /// flushed writes.
    fn baseline_for(&self, change: &ChunkChange) -> Option<ChunkBaseline> {
        if matches!(change.cause, ChangeCause::Promoted(_) | ChangeCause::Removed) {
            return None;
        }

        let chunk = change.chunk;
        let members = &self.cx.members[chunk];
        let survivors = members.select(members.in_sync, |replica| {
            change.members.iter().any(|member| member.location == replica.location && member.in_sync())
        });
        Some(ChunkBaseline { chunk, baseline: self.recovery.baselines.of(&self.cx, chunk, survivors)? })
    }

    /// Returns the changes for the next request, after withdrawing the proposals that are no longer
    /// justified.
    fn revalidate_due_proposals(&mut self) -> Vec<ChunkChange> {
        let members = &self.cx.members;
        let is_due = |&chunk: &ChunkIndex| {
            members[chunk].proposal.as_ref().is_some_and(|proposal| proposal.is_due(self.cx.now))
        };
        // Further proposals follow with the response, or at the next tick.
        let due: Vec<ChunkIndex> =
            members.undecided().iter().copied().filter(is_due).take(METAD_BATCH).collect();

        let mut changes = vec![];
        let mut promotions = 0;
        for chunk in due {
            if self.detector.revalidate(&mut self.cx, &self.recovery, chunk) == Verdict::Withdraw {
                self.cx.members.withdraw(chunk);
                self.recompute(chunk);
            }
            if let Some(proposal) = &self.cx.members[chunk].proposal {
                promotions += usize::from(matches!(proposal.change.cause, ChangeCause::Promoted(_)));
                changes.push(proposal.change.clone());
            }
            if promotions == PROMOTIONS_MAX {
                break;
            }
        }
        changes
    }

    /// Schedules a retry for each proposal that this request has left undecided.
    pub(super) fn proposal_request_ended(&mut self, chunks: Vec<ChunkIndex>, token: Token) {
        if self.detector.is_sweeping() {
            self.next_tick = self.next_tick.min(self.cx.now + SWEEP_PAUSE);
        }
        for chunk in chunks {
            // An error does not mean that the proposal has failed. metad may still commit it, so it stays in
            // force.
            let is_undecided = self.cx.members.retry_proposal(self.cx.now, chunk, token);
            if is_undecided && Bug::TakeErrorAsUnchanged.fires() {
                self.cx.members.forget_proposal(chunk);
                self.abort_attempt(chunk);
                self.recompute(chunk);
            }
        }
    }

    /// Acts on the requests that were refused or have timed out. Runs on every tick.
    pub(super) fn handle_timeouts(&mut self) {
        // Refused flushes, queries and writes have no timers of their own, and are repeated from here.
        self.cx.flush_dirty = true;
        self.fail_calls(|call| call.refused);
        self.window.retry_refused(&mut self.cx);

        let timeouts = self.detector.find_timeouts(&mut self.cx, &self.window, &self.resync);
        for drive in timeouts.creations {
            self.provisioner.batch_timed_out(drive);
        }
        for attempt in timeouts.attempts {
            self.attempt_refused(attempt, Refusal::ShuttingDown);
        }

        // A required target delays every flush, so it is given up if it is unreachable or does not flush in
        // time. A slow flush does no harm while nothing waits for one.
        let flush_awaited = self.requests.has_flushes() || self.seal.is_active() || self.closer.is_flushing();
        let blocks_flushes = |drive| {
            !self.cx.peers.is_reachable(drive) || (flush_awaited && timeouts.flushes.contains(&drive))
        };
        for attempt in self.resync.select(|attempt| blocks_flushes(attempt.target_drive(&self.cx))) {
            self.fail_attempt(attempt.number, Refusal::ShuttingDown);
        }

        for token in timeouts.calls {
            if let Some(call) = abandon_call(&mut self.cx, token) {
                self.call_lost(call);
            }
        }
        self.detector.find_slow_drives(&self.cx, &self.window);
    }

    /// Proposes to drop the replicas against which there is cause and evidence, in the next batch of chunks.
    pub(super) fn drop_failed_replicas(&mut self) {
        let is_idle = self.cx.phase == Phase::Serving && !self.has_work();
        // All sessions lose a node at the same moment. Those for which no guest waits take one batch at a
        // time, so that the announcements of their drops do not crowd the links to the remaining nodes.
        let is_awaited = self.cx.phase != Phase::Serving || !self.requests.is_idle() || self.seal.is_active();
        let limit = if is_awaited { MAX_UNDECIDED } else { METAD_BATCH };
        let may_drop = self.detector.begin_round(&self.cx, is_idle);
        if !may_drop || self.cx.members.undecided().len() >= limit {
            return;
        }

        let mut dropped = Dropped::new();
        let is_suspect = |&drive: &DriveIx| self.detector.is_suspect(&self.cx, &self.recovery, drive);
        let suspects: Vec<DriveIx> = self.cx.peers.drives().filter(is_suspect).collect();
        for chunk in self.detector.continue_sweep(&self.cx, &suspects) {
            for &drive in &suspects {
                self.drop_if_failed(chunk, drive, &mut dropped);
            }
            for drive in self.cx.members.deficient_drives(chunk) {
                self.drop_if_failed(chunk, drive, &mut dropped);
            }
        }

        // One notice per drive and cause, because a failed drive can hold thousands of replicas.
        for ((drive, _), (chunks, cause)) in dropped {
            self.cx.notice(Notice::Dropping { drive: self.cx.peers[drive].id, chunks, cause });
        }

        if self.detector.is_sweeping() {
            self.next_tick = self.cx.now + SWEEP_PAUSE;
        } else {
            self.end_sweep();
        }
    }

    /// Acts on the cases in which a complete sweep has found that no drop can help.
    fn end_sweep(&mut self) {
        // A chunk has only replicas left that may have lost writes. The next session's recovery determines
        // whether anything is lost. More replicas may be back by then.
        let only_doubt_remains = self.detector.end_sweep(&self.cx);
        if only_doubt_remains {
            self.end(CloseReason::Aborted);
            return;
        }

        // A drive has gone down since its report. The others can be compared without it only from new
        // reports.
        let is_past_fencing = (Phase::Reconciling..Phase::Serving).contains(&self.cx.phase);
        if is_past_fencing && self.detector.lacks_evidence() && has_absent_and_doubt(&self.cx) {
            self.restart_recovery();
        }
    }

    /// Proposes to drop the drive's replica of the chunk if the detector allows it, and counts that in
    /// `dropped`.
    fn drop_if_failed(&mut self, chunk: ChunkIndex, drive: DriveIx, dropped: &mut Dropped) {
        use ChangeCause::{Absent, Differs, Disconnected, InDoubt, LostFlushed, Reported, Timeout, TooSlow};

        // The drop would decide the comparison in favour of whichever replicas are left.
        if self.comparer.undecided().contains(&chunk) {
            return;
        }
        let Some(change) = self.detector.evaluate(&mut self.cx, &self.recovery, chunk, drive) else { return };
        let cause = change.cause;

        // The new configuration would end the attempt anyway, and the failed replica may be its source.
        self.abort_attempt(chunk);
        self.propose(chunk, change);
        if cause == TooSlow {
            self.detector.begin_holdoff(self.cx.now, drive);
        }

        // The rank only orders the notices.
        let rank = [Disconnected, Timeout, Reported, InDoubt, LostFlushed, Differs, TooSlow, Absent]
            .iter()
            .position(|other| *other == cause);
        let (chunks, _) = dropped.entry((drive, rank)).or_insert((0, cause));
        *chunks += 1;
    }

    /// Advances the comparisons after an unclean mount, and sends the writes that have waited for them.
    pub(super) fn advance_comparisons(&mut self, tick: bool) {
        if !self.cx.is_serving() {
            return;
        }
        self.comparer.report_undecided(&mut self.cx);
        if !self.comparer.has_work() {
            return;
        }

        // An outdated replica may be the source of the chunk's resync.
        for chunk in self.comparer.end_rounds(&mut self.cx) {
            self.abort_attempt(chunk);
        }
        self.comparer.report_undecided(&mut self.cx);
        for id in self.comparer.take_resumed(&self.cx, &self.window) {
            self.send_op(id);
        }

        let awaited = self.reads.stalled_chunks().chain(self.requests.stalled_chunks());
        self.comparer.advance(&mut self.cx, &self.window, &self.surveyor, awaited, tick);
    }

    /// Advances the running attempts, begins new ones, and removes leaving replicas that have been replaced.
    pub(super) fn advance_resync(&mut self, leases: &dyn Leases) {
        if self.cx.phase != Phase::Serving {
            return;
        }

        self.resync.begin_round(self.cx.now);
        let mut targets = BTreeSet::new();
        for AttemptId { chunk, .. } in self.resync.select(|_| true) {
            let Session { cx, resync, window, flusher, provisioner, .. } = self;
            match resync.advance(cx, chunk, window, flusher, provisioner, leases) {
                Some(Action::Abort) => self.abort_attempt(chunk),
                Some(Action::Fail(attempt)) => self.fail_attempt(attempt.number, Refusal::ShuttingDown),
                Some(Action::Propose(change)) => {
                    targets.insert(self.cx.members[chunk][change.slot].drive);
                    self.propose(chunk, change);
                }
                None => {}
            }
        }
        // One round can propose hundreds of promotions, so each drive is examined only once.
        for drive in targets {
            self.resync.end_doubt_if_proposed(&mut self.cx, drive);
        }

        // The change of generation would abort an attempt that began during a seal.
        if !self.seal.blocks_resync() || Bug::SealLeavesAttempt.is_enabled() {
            self.heal_degraded_chunks(leases);
            self.advance_survey();
        }
        self.resync.measure_rate(self.cx.now);
    }

    /// Begins resyncs for chunks that lack a copy, and removes the leaving replicas of those that do not.
    fn heal_degraded_chunks(&mut self, leases: &dyn Leases) {
        if self.cx.members.degraded().is_empty() {
            // From now on, this session knows the cause of every drop.
            self.cx.attached.has_outdated = false;
        }

        for (copies, chunk) in self.resync.begin_scan(&self.cx) {
            if !self.resync.scan_to(copies, chunk) {
                return;
            }
            let Session { cx, resync, window, detector, provisioner, .. } = self;
            if resync.is_changing(cx, chunk) {
                continue;
            }

            // The only in-sync replica has crashed, so a stale one may have flushed writes that it has lost. A proposal
            // that changes no member gives metad the baseline, against which the stale one is then examined.
            let stale = cx.members[chunk].in_state(MemberState::Stale).next().map(|replica| replica.slot);
            if let Some(slot) = stale
                && self.recovery.baselines.is_due(cx, chunk)
            {
                if cx.members.undecided().len() >= BASELINES_MAX {
                    continue;
                }
                let state = Some(MemberState::Stale);
                self.propose(
                    chunk,
                    Change { slot, state, cause: ChangeCause::Withdrawn, only_if_down: vec![] },
                );
                continue;
            }

            // A move adds the new copy before it removes the leaving one, so it never lowers the redundancy.
            if !cx.members[chunk].is_fully_replicated(cx.attached.settings.copies) {
                // Writes that lack replicas must not also wait for the drives of other chunks.
                let is_awaited =
                    cx.is_below_minimum(chunk) && (self.requests.has_parked() || window.has_live(chunk));
                let awaits_survey = !self.surveyor.is_excluded(chunk) && !is_awaited;
                resync.heal(cx, chunk, awaits_survey, window, detector, provisioner);
            } else if let Some(change) = resync.remove_leaving(cx, chunk, leases) {
                self.propose(chunk, change);
            }
        }
    }

    fn advance_survey(&mut self) {
        for chunk in self.surveyor.advance(&mut self.cx, &mut self.resync) {
            self.recompute(chunk);
        }
        let Session { cx, comparer, window, detector, resync, provisioner, .. } = self;
        self.surveyor.begin(cx, comparer.pending(), window, detector, resync, provisioner);
    }

    /// Begins to send writes to a resync's target, which has confirmed the attempt.
    pub(super) fn target_ready(&mut self, attempt: AttemptId) {
        if let Some(target) = self.resync.target_ready(self.cx.now, attempt, &self.window) {
            self.recompute(attempt.chunk);
            self.window.send_zeroes_to(&mut self.cx, attempt.chunk, target);
        }
    }

    pub(super) fn attempt_refused(&mut self, attempt: AttemptId, refusal: Refusal) {
        match self.resync.refused(&mut self.cx, attempt, refusal) {
            AfterRefusal::Failed => self.fail_attempt(attempt.number, refusal),
            AfterRefusal::Obsolete | AfterRefusal::Confirming => {}
        }
    }

    /// Aborts the attempt with this number, unless its promotion has been proposed, and delays the next one.
    pub(super) fn fail_attempt(&mut self, number: u64, refusal: Refusal) {
        let Some(attempt) = self.resync.attempts().find(|attempt| attempt.id.number == number) else {
            return;
        };
        if attempt.step == Step::Proposed {
            return;
        }
        let chunk = attempt.id.chunk;
        let target = attempt.target;

        // The abort sets a short delay, which the longer one of the failure must overwrite.
        self.abort_attempt(chunk);
        self.resync.record_failure(&mut self.cx, chunk, target, refusal);

        // A snapshot may have been deleted. With the same list of views, the next attempt would fail too.
        if refusal == Refusal::UnknownView {
            self.seal.refresh_views(&mut self.cx);
        }
    }

    /// Ends the chunk's resync attempt, unless its promotion has been proposed. Writes stop waiting for its
    /// target.
    pub(super) fn abort_attempt(&mut self, chunk: ChunkIndex) {
        let has_ended = self.resync.abort(&mut self.cx, chunk);
        if has_ended {
            self.recompute(chunk);
        }
    }

    pub(super) fn abort_attempts(&mut self, matches: impl Fn(&Context, &Attempt) -> bool) {
        for attempt in self.resync.select(|attempt| matches(&self.cx, attempt)) {
            self.abort_attempt(attempt.chunk);
        }
    }
}
