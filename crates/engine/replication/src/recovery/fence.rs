//! Session recovery: fencing the replicas, and ending their doubt once they have been reconciled
//! (`docs/internals/consistency.md#session-recovery`).
//!
//! Every session begins here. A *fence* makes a drive refuse all older *epochs*, which are the numbers of the
//! sessions. The drive responds with a *report*: the *watermarks* up to which it knows writes to be
//! acknowledged and flushed everywhere, and the runs of extents written above them.
//! [`reconcile`](super::reconcile) works from these reports.
//!
//! A drive is *in doubt* if it may have lost acknowledged writes that were not flushed, as after a power
//! loss. It stores that flag until [`Recovery::end_doubt`] clears it. The *required* replicas are those that
//! a write must reach, which includes all that metad lists as in-sync.
//!
//! Invariant: the session serves nothing until every in-sync replica has either responded to the current
//! fence or been committed as stale under the new epoch. If a drive restarts or falls into doubt before then,
//! its report is outdated, and all drives are fenced again under a new fence number.

use super::baselines::Baselines;
use super::flushed::FlushProof;
use super::survivors::Survivors;
use crate::context::{Context, Phase};
use crate::index::{DriveIx, Table};
use crate::membership::chunk::Replica;
use crate::rpc::{MetaPurpose, Purpose, backoff};
use crate::rules::membership as rules;
use proto::bugs::Bug;
use proto::control::MetaRequest;
use proto::message::{FenceReport, ReportedRun, Request};
use proto::work::Unit;
use proto::{ChunkIndex, Incarnation, Refusal, Span, Time};
use std::collections::BTreeSet;

/// The delay after a drive has refused a fence.
const REFUSED_RETRY: Span = Span::millis(200);
/// The age at which the report of a chunk's only in-sync replica must be confirmed before the session serves.
const CONFIRM_AFTER: Span = Span::millis(100);

/// One drive's response to the current fence, as far as it has arrived.
#[derive(Clone, Debug, Default)]
pub(super) struct Fenced {
    /// The drive's complete response to the current fence. Its runs are kept in `runs`.
    pub report: Option<FenceReport>,
    /// The runs received so far. A long report arrives in several messages.
    runs: Vec<ReportedRun>,
    /// The chunks received so far whose replicas are [unpromoted](FenceReport::unpromoted).
    unpromoted: BTreeSet<ChunkIndex>,
    /// The replicas that the drive has, in order.
    present: BTreeSet<(ChunkIndex, Incarnation)>,
    /// The replicas received so far. They become `present` only when the report is complete.
    listed: BTreeSet<(ChunkIndex, Incarnation)>,
    /// The next chunk to look for in `present`, until all have been checked.
    check_from: Option<ChunkIndex>,
    /// When the report becomes old enough to need a confirmation. `None` once it has been confirmed.
    confirm_at: Option<Time>,
}

impl Fenced {
    /// The runs of one chunk. A drive reports its chunks in order.
    pub fn runs_of(&self, chunk: ChunkIndex) -> &[ReportedRun] {
        let rest = &self.runs[self.runs.partition_point(|run| run.chunk < chunk)..];
        &rest[..rest.partition_point(|run| run.chunk == chunk)]
    }
}

/// The outcome of [`Recovery::end_doubt`].
pub(crate) enum DoubtOutcome {
    Waiting,
    /// No required drive is in doubt, so the session can serve.
    Ended,
    /// Writes that a running guest saw acknowledged may be lost, so that guest must get errors.
    GuestLostWrites,
}

/// The state of fencing, and of the decision whether acknowledged writes may be lost.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recovery {
    /// How often recovery has restarted. The current fence has this number plus one.
    restarts: u32,
    drives: Table<DriveIx, Fenced>,
    pub survivors: Survivors,
    pub baselines: Baselines,
    /// According to the current reports, no replica of an earlier chunk is outvoted.
    outvoted_from: ChunkIndex,
    /// For each drive, the chunks in which a bad block keeps reconciliation from making its replica equal to
    /// the others.
    unverifiable: Table<DriveIx, BTreeSet<ChunkIndex>>,
    /// The guests had the volume open under the previous session.
    guests_continue: bool,
    /// Present if the previous session has left no unflushed write, and nothing has called that into
    /// question.
    pub proof: Option<FlushProof>,
    /// The guests continue only because of the proof.
    pub has_spared_guests: bool,
    /// metad has recorded that unflushed writes may be lost.
    loss_recorded: bool,
    report_loss_after: Time,
    /// Recovery restarted because drives had no space for the writes of reconciliation.
    out_of_space: bool,
}

impl Recovery {
    pub fn mark_guests_continuing(&mut self) {
        self.guests_continue = true;
    }

    pub fn report(&self, drive: DriveIx) -> Option<&FenceReport> {
        self.drives[drive].report.as_ref()
    }

    /// Takes the runs of the drive's report.
    pub fn take_runs(&mut self, drive: DriveIx) -> Vec<ReportedRun> {
        std::mem::take(&mut self.drives[drive].runs)
    }

    /// Takes the chunks whose replicas the drive has reported as [unpromoted](FenceReport::unpromoted).
    pub fn take_unpromoted(&mut self, drive: DriveIx) -> BTreeSet<ChunkIndex> {
        std::mem::take(&mut self.drives[drive].unpromoted)
    }

    /// Whether the drive has reported that it is not in doubt.
    pub fn reported_sound(&self, drive: DriveIx) -> bool {
        self.report(drive).is_some_and(|report| !report.in_doubt)
    }

    /// Sends the current fence to a required drive, unless it has been sent or responded to.
    pub fn send_fence(&mut self, cx: &mut Context, drive: DriveIx) {
        let needed = cx.members.is_required(drive) && self.report(drive).is_none();
        let possible = cx.peers.is_reachable(drive) && cx.now >= cx.peers[drive].retry_after;
        if needed && possible && !cx.rpc.is_pending(drive, |purpose| matches!(purpose, Purpose::Fence)) {
            // A lost connection may have left the first part of a report here. The drive sends all of it
            // again.
            self.drives[drive].runs.clear();
            self.drives[drive].listed.clear();
            self.drives[drive].unpromoted.clear();
            self.baselines.forget_report(drive);

            let number = self.restarts + 1;
            let holder = cx.local_node;
            let size = cx.geometry.size;
            cx.peers.record_size(drive, size);
            cx.call_drive(drive, Purpose::Fence, Request::Fence { number, holder, size });
        }
    }

    /// Handles one message of a drive's report. Returns true if that completes the report.
    pub fn add_report(&mut self, cx: &mut Context, drive: DriveIx, mut report: FenceReport) -> bool {
        // A report for an earlier fence lacks the extents that reconciliation has rewritten since.
        if cx.phase != Phase::Fencing || report.fence != self.restarts + 1 {
            return false;
        }

        self.baselines.add_report(drive, &report);
        self.drives[drive].runs.append(&mut report.runs);
        Unit::Chunk.count(report.chunks.len());
        self.drives[drive].listed.extend(std::mem::take(&mut report.chunks));
        self.drives[drive].unpromoted.extend(std::mem::take(&mut report.unpromoted));
        if report.more {
            return false;
        }

        // A drive that lacks the proof's watermark has ignored a flush, so the running guest could read old
        // data.
        if let Some(proof) = &self.proof
            && !proof.holds_for(&report)
        {
            self.proof = None;
        }

        let present = std::mem::take(&mut self.drives[drive].listed);
        self.check_replicas(drive, present);

        // The report overrides the handshake. A doubt that is already known must not begin another episode.
        if !report.in_doubt {
            cx.peers.end_doubt(drive);
        } else if !cx.peers[drive].in_doubt {
            cx.peers.begin_doubt(drive);
        }
        cx.peers.set_uncompared(drive, report.uncompared);

        self.drives[drive].report = Some(report);
        self.drives[drive].confirm_at = Some(cx.now + CONFIRM_AFTER);
        cx.dirty = true;
        true
    }

    /// Handles a drive's refusal of the fence.
    pub fn fence_refused(&mut self, cx: &mut Context, drive: DriveIx, refusal: Refusal) {
        match refusal {
            // The drive has no record of the branch. An emptied drive must never be read as zeroes.
            Refusal::UnknownReplica => self.check_replicas(drive, BTreeSet::new()),
            Refusal::NoDrive => cx.peers.set_serving(cx.now, drive, false),
            _ => {}
        }
        cx.peers.back_off(drive, cx.now + REFUSED_RETRY);
    }

    /// Schedules [`find_missing_replicas`](Self::find_missing_replicas) for a drive that has the replicas
    /// `present`.
    fn check_replicas(&mut self, drive: DriveIx, present: BTreeSet<(ChunkIndex, Incarnation)>) {
        self.drives[drive].present = present;
        self.drives[drive].check_from = Some(ChunkIndex(0));
    }

    /// Marks the in-sync replicas that their drives have not reported as lost. Their creation was flushed, so
    /// the drive has lost durable data, and waiting for it would not help the other replicas out of their
    /// doubt.
    ///
    /// Returns false if this needs another step.
    pub fn find_missing_replicas(&mut self, cx: &mut Context) -> bool {
        for drive in cx.peers.drives() {
            let Some(from) = self.drives[drive].check_from else { continue };
            let fenced = &mut self.drives[drive];
            fenced.check_from = None;

            let mut missing = Vec::new();
            for &chunk in cx.members.chunks_on(drive).range(from..) {
                if !cx.steps.take(cx.now, 1) {
                    fenced.check_from = Some(chunk);
                    break;
                }
                // A record of another incarnation is the leftover of an earlier replica, and does not count.
                if let Some(replica) = cx.members[chunk].in_sync_on(drive)
                    && !fenced.present.contains(&(chunk, replica.location.incarnation))
                {
                    missing.push((chunk, replica.slot));
                }
            }

            for (chunk, slot) in missing {
                cx.dirty |= cx.members.mark_lost_durable(chunk, slot);
            }
            if fenced.check_from.is_some() {
                return false;
            }
        }
        true
    }

    /// Sends the outstanding fences. Returns true once all required replicas have reported, and none of them
    /// remains to be dropped.
    pub fn advance_fencing(&mut self, cx: &mut Context) -> bool {
        debug_assert!(
            self.drives.values().all(|fenced| fenced.check_from.is_none()),
            "a replica that its drive has lost would take part in reconciliation"
        );

        // A majority is not enough: a skipped replica may hold a write that the others lack, and be read
        // later.
        for drive in cx.peers.drives() {
            self.send_fence(cx, drive);
        }
        self.survivors.advance(cx, &self.drives, &self.baselines);

        // Giving up a replica that may be the only complete one always counts as a possible loss.
        if self.survivors.is_permitted() || cx.attached.loss_accepted {
            self.proof = None;
        }
        if cx.members.required_drives().any(|drive| self.report(drive).is_none()) {
            return false;
        }

        // Reconciliation reads and writes all required replicas, so metad must first commit the drop of those
        // that are missing data.
        let mut deficient = cx.members.deficient().iter().map(|&chunk| &cx.members[chunk]);
        if deficient.any(|chunk| chunk.replicas(chunk.required).any(|replica| replica.deficient)) {
            return false;
        }

        // The same holds for outvoted replicas. Only a drive in doubt has any, which normally saves the scan.
        if !cx.members.required_drives().any(|drive| cx.peers[drive].in_doubt) {
            return true;
        }
        self.scan_for_outvoted(cx)
    }

    /// Returns true once no chunk has an [outvoted](Self::is_outvoted) replica. The scan stops at a chunk
    /// that has one, until the failure detector has dropped it.
    fn scan_for_outvoted(&mut self, cx: &mut Context) -> bool {
        // All reports are in, so a chunk can only lose sound replicas, and need not be examined twice.
        while let Some(chunk) = cx.members.get(self.outvoted_from) {
            if !cx.steps.take(cx.now, 2) {
                return false;
            }
            for replica in chunk.replicas(chunk.in_sync) {
                if cx.peers[replica.drive].in_doubt && self.is_outvoted(cx, self.outvoted_from, replica) {
                    return false;
                }
            }
            self.outvoted_from.0 += 1;
        }
        true
    }

    /// Whether the replica is in doubt while a majority of the copies is not. It is then dropped and resynced.
    ///
    /// This uses the current reports. If the others lose power before the drop, the replica is needed again.
    pub fn is_outvoted(&self, cx: &Context, chunk: ChunkIndex, replica: &Replica) -> bool {
        let chunk = &cx.members[chunk];
        let is_certain = |report: &FenceReport| !report.in_doubt && !report.uncompared;
        let sound = chunk.select(chunk.required, |other| {
            self.report(other.drive).is_some_and(is_certain) && !other.deficient
        });
        self.report(replica.drive).is_some_and(|report| report.in_doubt)
            && rules::is_outvoted(chunk.node_count(sound), cx.attached.settings.copies)
    }

    /// Has the failure detector drop a replica that cannot be reconciled.
    ///
    /// The mark ends with the current reports. If the others lose power before the drop, the replica is
    /// needed again.
    pub fn mark_unverifiable(&mut self, chunk: ChunkIndex, drive: DriveIx) {
        self.unverifiable[drive].insert(chunk);
    }

    pub fn has_unverifiable(&self, drive: DriveIx) -> bool {
        !self.unverifiable[drive].is_empty()
    }

    pub fn is_unverifiable(&self, chunk: ChunkIndex, replica: &Replica) -> bool {
        self.unverifiable[replica.drive].contains(&chunk)
    }

    /// Discards all reports and returns to fencing. Returns false if there was no progress to discard.
    pub fn restart(&mut self, cx: &mut Context) -> bool {
        assert!(cx.is_recovering(), "a restart of recovery would discard the guest's writes in flight");

        let has_reports = self.drives.values().any(|drive| drive.report.is_some());
        if cx.phase < Phase::Fencing || (cx.phase == Phase::Fencing && !has_reports) {
            return false;
        }

        // Reconciliation works from all reports together, so one outdated report invalidates it. Late
        // responses must not advance the next reconciliation.
        self.restarts += 1;
        self.discard_reports();
        self.baselines = Baselines::default();
        use Purpose::{Compare, ConfirmReport, EndDoubt, Examine, Fence, Flush, Reconcile};
        cx.rpc.cancel(|call| {
            matches!(
                call.purpose,
                Fence | Compare(..) | Examine(_) | Reconcile(..) | Flush | EndDoubt | ConfirmReport
            )
        });

        cx.members.forgive_out_of_space();
        cx.enter(Phase::Fencing);
        true
    }

    pub fn discard_reports(&mut self) {
        self.drives = Table::default();
        self.survivors = Survivors::default();
        self.outvoted_from = ChunkIndex(0);
        self.unverifiable = Table::default();
    }

    pub fn set_out_of_space(&mut self, out_of_space: bool) {
        self.out_of_space = out_of_space;
    }

    /// Whether lack of space is the only obstacle to recovery.
    pub fn waits_for_space(&self, cx: &Context) -> bool {
        self.out_of_space && cx.members.required_drives().all(|drive| cx.peers.is_responsive(drive))
    }

    /// Whether at least one required drive has reported, and all that have are in doubt.
    pub fn only_doubt_reported(&self, cx: &Context) -> bool {
        let mut reported =
            cx.members.required_drives().filter(|&drive| self.report(drive).is_some()).peekable();
        reported.peek().is_some() && reported.all(|drive| cx.peers[drive].in_doubt)
    }

    /// Clears the in-doubt flags of the reconciled drives.
    ///
    /// If all in-sync replicas of some chunk are in doubt, acknowledged writes may be lost, unless all were
    /// flushed. metad must record that first, because no trace of it remains once the flags are cleared.
    pub fn end_doubt(&mut self, cx: &mut Context) -> DoubtOutcome {
        assert!(cx.phase == Phase::EndingDoubt, "doubt would be cleared on replicas that may still differ");

        let in_doubt: Vec<DriveIx> =
            cx.members.required_drives().filter(|&drive| cx.peers[drive].in_doubt).collect();
        if in_doubt.is_empty() {
            return self.confirm_reports(cx);
        }

        // A loss is never recorded under guests that continue.
        let is_proven = self.proof.is_some() && !cx.attached.loss_accepted;
        let needs_proof = !self.loss_recorded && cx.members.census().has_chunk_wholly_in_doubt(&cx.peers);
        let may_have_lost = needs_proof && !is_proven && !Bug::LossUnrecorded.fires();
        self.has_spared_guests |= needs_proof && is_proven;

        // A running guest believes that its writes exist, and its next flush would confirm that. A new guest
        // merely sees a disk after a power loss.
        if may_have_lost && self.guests_continue {
            return DoubtOutcome::GuestLostWrites;
        }
        if may_have_lost {
            self.report_loss(cx);
            return DoubtOutcome::Waiting;
        }

        // Either every chunk was reconciled with a replica that has all acknowledged writes, or metad knows
        // of the loss.
        for drive in in_doubt {
            let pending = cx.rpc.is_pending(drive, |purpose| matches!(purpose, Purpose::EndDoubt));
            if cx.peers.is_reachable(drive) && !pending {
                cx.call_drive(drive, Purpose::EndDoubt, Request::ClearDoubt);
            }
        }
        DoubtOutcome::Waiting
    }

    /// Asks metad to record that acknowledged writes may be lost, unless such a request is outstanding or has
    /// just ended.
    fn report_loss(&self, cx: &mut Context) {
        let reporting = cx.rpc.metad_calls().any(|purpose| matches!(purpose, MetaPurpose::DataLoss));
        if !reporting && cx.now >= self.report_loss_after {
            let request = MetaRequest::WritesLost { branch: cx.branch, epoch: cx.epoch };
            cx.call_metad(MetaPurpose::DataLoss, request);
        }
    }

    /// Waits for a response from each drive that has an old report and holds the only in-sync replica of a
    /// chunk.
    ///
    /// The drive may have lost power while recovery was waiting for the other replicas. A guest that started
    /// now would be fenced as soon as the drive returned.
    fn confirm_reports(&self, cx: &mut Context) -> DoubtOutcome {
        let mut outcome = DoubtOutcome::Ended;
        for drive in cx.peers.drives() {
            let is_old = self.drives[drive].confirm_at.is_some_and(|at| at <= cx.now);
            if cx.is_maintenance() || !is_old || !cx.members.census().has_only_copy(drive) {
                continue;
            }

            outcome = DoubtOutcome::Waiting;
            let pending = cx.rpc.is_pending(drive, |purpose| matches!(purpose, Purpose::ConfirmReport));
            if cx.peers.is_reachable(drive) && !pending {
                // A request for no credits serves as a ping.
                cx.call_drive(drive, Purpose::ConfirmReport, Request::Credit { wanted: 0, probe: None });
            }
        }
        outcome
    }

    /// Handles any response to the request of [`confirm_reports`](Self::confirm_reports). A new process would
    /// have restarted recovery with its handshake.
    pub fn report_confirmed(&mut self, cx: &mut Context, drive: DriveIx) {
        self.drives[drive].confirm_at = None;
        cx.dirty = true;
    }

    /// Handles metad's response to the report of a possible loss.
    pub fn loss_report_ended(&mut self, now: Time, recorded: bool) {
        self.loss_recorded |= recorded;
        self.report_loss_after = now + backoff(2);
    }
}
