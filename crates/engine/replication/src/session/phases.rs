//! Leads the session through its phases, from creation and recovery to the close, and through seals.
//!
//! A session first *recovers*. It fences the replicas, so that they refuse older sessions, *reconciles* the
//! writes that only some of them have, and flushes the result. It then clears the flag of the drives that
//! were *in doubt* after a power loss, and serves the guest. A close drains the writes, flushes them and
//! detaches. [`Phase`] lists these stages.
//!
//! Each write belongs to a *generation*. A *seal* ends the current one for a snapshot.
//!
//! Each stage is the work of one part. This module starts the next stage, and informs the other parts.

use super::Session;
use crate::context::{Context, Phase};
use crate::event::{CloseReason, Effect, Notice};
use crate::lifecycle::close::{CloseAction, Closer};
use crate::lifecycle::seal;
use crate::recovery::fence::DoubtOutcome;
use crate::recovery::flushed::FlushProof;
use crate::recovery::reconcile::Reconciler;
use crate::recovery::resync::Step;
use crate::rpc::MetaPurpose;
use proto::bugs::Bug;
use proto::control::MetaRequest;
use proto::{Generation, Version};

impl Session {
    /// Advances recovery or the close through as many phases as possible.
    pub(super) fn advance_phase(&mut self) {
        loop {
            let phase = self.cx.phase;
            self.advance_current_phase();
            if self.cx.phase == phase {
                return;
            }
        }
    }

    /// Lets the part that is responsible for the current phase work, and enters the next phase if it has
    /// finished.
    fn advance_current_phase(&mut self) {
        let Session { cx, window, flusher, recovery, .. } = self;
        match cx.phase {
            Phase::Creating => self.provisioner.advance_creation(cx),
            Phase::Fencing => {
                let all_reported = recovery.advance_fencing(cx);
                if all_reported {
                    self.reconciler = Reconciler::begin(cx, recovery, self.parents.is_some());
                    // After a restart of recovery, a drive's earlier position may predate a power loss.
                    flusher.assume_flushed(cx, Version::ZERO);
                }
            }
            Phase::Reconciling => {
                let all_rewritten = self.reconciler.advance(cx, window);
                if all_rewritten {
                    self.end_reconciliation();
                }
            }
            Phase::Flushing => {
                if flusher.all_flushed(cx, window, window.last_seq()) {
                    cx.enter(Phase::EndingDoubt);
                }
            }
            Phase::EndingDoubt => match recovery.end_doubt(cx) {
                DoubtOutcome::Waiting => {}
                DoubtOutcome::Ended => self.begin_serving(),
                DoubtOutcome::GuestLostWrites => self.end(CloseReason::PossibleDataLoss),
            },
            Phase::Draining | Phase::Detaching => {
                let action = self.closer.advance(cx, window, flusher, self.requests.is_drained());
                self.follow_closer(action);
            }
            Phase::Serving | Phase::Closed => {}
        }
    }

    fn end_reconciliation(&mut self) {
        self.recovery.set_out_of_space(false);

        // Without the flush, the guest could read the chosen data, and the next session choose differently
        // after a power loss.
        let must_flush = self.reconciler.rewritten() > 0 || self.reconciler.is_sealing();
        if must_flush && !Bug::ServeBeforeFlush.fires() {
            self.cx.flush_dirty = true;
            self.cx.enter(Phase::Flushing);
        } else {
            self.cx.enter(Phase::EndingDoubt);
        }
    }

    /// Fences all replicas again, because a report is outdated or reconciliation cannot continue.
    pub(super) fn restart_recovery(&mut self) {
        let had_progress = self.recovery.restart(&mut self.cx);
        if !had_progress {
            return;
        }

        self.window.restart();
        for drive in self.cx.peers.drives() {
            self.flusher.forget_in_flight(drive);
        }
        self.reconciler = Reconciler::default();
    }

    /// Ends recovery, and tells the node that the volume is open.
    fn begin_serving(&mut self) {
        let cx = &mut self.cx;
        // The previous session may have left unflushed writes on any drive.
        self.flusher.assume_flushed(cx, Version::ZERO);
        for drive in cx.peers.drives() {
            self.flusher.forget_begun(drive);
            self.comparer.add_drive(cx, drive);
        }
        self.recovery.discard_reports();

        let reconciler = std::mem::take(&mut self.reconciler);
        self.seal.begin_serving(cx, &self.window, reconciler.is_sealing());
        if reconciler.rewritten() > 0 {
            cx.notice(Notice::Reconciled { extents: reconciler.rewritten() });
        }
        if self.recovery.has_spared_guests {
            cx.notice(Notice::GuestsSpared);
        }

        // Configurations and watermarks are announced only while serving, so the phase changes first.
        cx.enter(Phase::Serving);
        // The previous session may have ended before it announced a membership change.
        cx.members.announce_degraded();
        cx.announce_inherited();
        self.window.begin_serving(cx);
        cx.emit(Effect::Opened { geometry: cx.geometry });
    }

    /// Advances the seal, and makes the requests to metad that it needs.
    pub(super) fn advance_seal(&mut self) {
        if self.cx.is_serving() {
            self.follow_generation();
            self.run_seal();
            self.seal.check_undrained(&mut self.cx, &self.window, &self.flusher);
        }
        self.seal.contact_metad(&mut self.cx);
    }

    /// Moves to the generation that metad expects, and ends a seal that metad has completed or aborted.
    fn follow_generation(&mut self) {
        // The generation changes before a pause ends, so that the paused writes stay out of a group's
        // snapshot.
        if self.cx.expected_generation() > self.cx.generation {
            self.abort_attempts_for_seal();
            self.seal.catch_up(&mut self.cx, &self.window);
        }
        self.seal.end_if_obsolete(&mut self.cx);

        // These writes are released before the next seal can begin another pause.
        self.send_resumed_writes();
    }

    /// Takes the seal that metad has requested as far as it can go now.
    fn run_seal(&mut self) {
        self.seal.begin_if_requested(&mut self.cx, &self.window);
        while let Some(action) = self.seal.advance(&mut self.cx, &self.window, &self.flusher) {
            match action {
                seal::Action::AbortResyncs => self.abort_attempts_for_seal(),
                seal::Action::Finish => {
                    // A group's generation changes later, when metad has seen all its volumes drained.
                    if !self.seal.is_group() {
                        self.abort_attempts_for_seal();
                    }
                    self.seal.finish(&mut self.cx, &self.window);
                }
            }
        }
        self.send_resumed_writes();
    }

    /// No attempt may copy across a change of generation, because it would put blocks into the wrong one. A
    /// target whose copy is complete is required, so it takes part in the seal like an in-sync replica.
    fn abort_attempts_for_seal(&mut self) {
        self.abort_attempts(|_, attempt| attempt.step < Step::Copied && !Bug::SealLeavesAttempt.fires());
    }

    /// Tells metad whether the volume still equals a rewind point. No drive takes part.
    ///
    /// A write that is still queued does not count: no replica has it, and its guest has no result yet.
    pub(super) fn report_idleness(&mut self, minute_ms: u64, point: Generation) {
        let cx = &mut self.cx;
        let is_unchanged = cx.phase == Phase::Serving && !self.window.may_have_changed_since(point);
        let report =
            MetaRequest::IdleReport { branch: cx.branch, epoch: cx.epoch, minute_ms, point, is_unchanged };
        cx.call_metad(MetaPurpose::IdleReport, report);
    }

    fn send_resumed_writes(&mut self) {
        for id in self.seal.take_resumed() {
            self.send_op(id);
        }
    }

    /// Runs one step of the closer, and carries out the follow-up that it returns.
    pub(super) fn run_closer(&mut self, step: impl FnOnce(&mut Closer, &mut Context) -> Option<CloseAction>) {
        let action = step(&mut self.closer, &mut self.cx);
        self.follow_closer(action);
    }

    fn follow_closer(&mut self, action: Option<CloseAction>) {
        match action {
            Some(CloseAction::AbortResyncs) => {
                self.surveyor.abandon(self.cx.now);
                self.abort_attempts(|_, _| true);
            }
            Some(CloseAction::GiveUp) => self.end(CloseReason::Aborted),
            None => {}
        }
    }

    /// Closes a maintenance session that has nothing left to do.
    pub(super) fn close_if_idle(&mut self) {
        if self.cx.is_maintenance() && self.cx.phase == Phase::Serving {
            let busy =
                self.has_work() || self.repairs.has_work(&self.cx) || !self.cx.members.deficient().is_empty();
            self.run_closer(|closer, cx| closer.close_if_idle(cx, busy));
        }
    }

    /// Ends the session at once. Every open request fails, and all work in progress is forgotten.
    pub(super) fn end(&mut self, reason: CloseReason) {
        if self.cx.phase == Phase::Closed {
            return;
        }

        // The proof that no write is unflushed needs the state that is cleared below.
        let inherited = self.recovery.proof.take();
        let proof = FlushProof::at_end(&self.cx, &self.window, &self.resync, inherited).map(Box::new);

        self.requests.fail_all(&mut self.cx);
        self.reads = Default::default();
        self.partial_blocks = Default::default();
        self.backlog.clear();
        self.relay = Default::default();
        self.credits.clear();
        if let Some(parents) = &mut self.parents {
            *parents = Default::default();
        }
        self.seal.clear();
        self.resync.clear();
        self.comparer = Default::default();
        self.window.clear();
        self.wait_state.clear();
        self.cx.rpc.clear();

        self.cx.enter(Phase::Closed);
        self.cx.emit(Effect::Closed { reason, proof });
    }
}
