//! Routes messages from nodes and from metad to the parts that wait for them.
//!
//! A *session* is the only writer of a volume, and runs on the guest's node. It consists of parts with their own state,
//! such as the flusher and the reconciler, which share the context `cx`. A part sets `cx.dirty` to have the session
//! advance all parts before it returns. A *slot* is a replica's position in its chunk's list of replicas.
//!
//! Each request of the session carries a *token*, under which the table of outstanding *calls* remembers its
//! [`Purpose`]. A call to a drive ends in one of three ways: it succeeds, it is refused, or it is lost. Each
//! has one function here that dispatches on the purpose. Writes are no calls: they are acknowledged or
//! refused by their version.
//!
//! A clone reads its parents through a *chain*, which has tokens of its own. Any message that reveals a
//! higher *epoch*, the number of a newer session, ends this session as *fenced*.
//!
//! # The work that the calls belong to
//!
//! | Work | Meaning |
//! | --- | --- |
//! | Recovery | A new session *fences* each drive against older sessions, and gets a report of its recent writes. It then *reconciles* the replicas, by making them identical where writes were unfinished |
//! | Doubt | A drive is *in doubt* if it may have lost unflushed writes. It refuses reads until a session has repaired it |
//! | Comparison | After a crash, the replicas' *fingerprints*, hashes of their contents, reveal a drive that has lost flushed writes |
//! | Resync | An *attempt* copies the differences to a stale replica, its *target*. A *survey* first finds the empty replicas of many chunks at once |
//! | Credits | A *credit* reserves space on a drive for one write. Without one, a *probe* asks whether the write needs space |
//! | Presence | A clone remembers which extents it has itself, so that other reads go straight to its parent |
//! | Flatten | A job copies the parent's data into a clone, and then *relinks* the clone's replicas, so that they no longer name that parent |
//! | Views | The readable states of the volume: its snapshots and its current contents. A *seal* ends the writes to a new snapshot |

use super::Session;
use crate::clone::chain::is_chain_token;
use crate::context::Phase;
use crate::event::CloseReason;
use crate::index::{DriveIx, Slot};
use crate::io::credits::ProbeResponse;
use crate::io::parts::ReadData;
use crate::io::verify::Hashes;
use crate::recovery::repair::RepairOutcome;
use crate::request::GuestError;
use crate::rpc::{Call, MetaPurpose, Purpose, Segment, Token};
use proto::control::{MetaRefusal, MetaResponse};
use proto::message::{FenceReport, Reply, ReplyFrame, Run};
use proto::{BranchId, ChunkIndex, Configuration, Epoch, NodeId, Refusal};

impl Session {
    /// Handles a message from a node.
    pub(super) fn node_replied(&mut self, node: NodeId, frame: ReplyFrame) {
        let token = Token(frame.token);
        let now = self.cx.now;
        if is_chain_token(token) {
            self.with_chain(|chain| chain.node_replied(now, node, token, frame.reply));
            return;
        }

        // A faulty node must not be able to respond in the place of another.
        if self.is_expected_from_another(node, &frame) {
            return;
        }

        // Messages about a whole drive carry branch 0.
        let cx = &mut self.cx;
        if !cx.peers.is_connected(node) || (frame.branch != cx.branch && frame.branch != BranchId(0)) {
            return;
        }

        match frame.reply {
            Reply::Acks(acks) => self.writes_acknowledged(node, &acks),
            Reply::Staged { is_held } => self.stage_replied(node, token, is_held),
            Reply::FlushBegun { drive, flush } if let Some(drive) = cx.peers.find_drive(node, drive) => {
                self.flush_begun(drive, flush)
            }
            Reply::FlushDone { drive, flush } if let Some(drive) = cx.peers.find_drive(node, drive) => {
                self.flush_done(drive, flush)
            }

            Reply::DriveState { drive, failed, in_doubt }
                if let Some(drive) = cx.peers.find_drive(node, drive) =>
            {
                self.drive_state_changed(drive, failed, in_doubt.contains(&self.cx.branch));
            }
            Reply::BadBlocks { chunk, incarnation, blocks }
                if let Some(drive) = cx.peers.find_drive(node, frame.drive) =>
            {
                let has_new_work = self.repairs.reported(cx, drive, chunk, incarnation, &blocks);
                if has_new_work {
                    self.start_repairs();
                }
            }

            Reply::Revoke { branches }
                if branches.iter().any(|&(branch, epoch)| branch == cx.branch && epoch > cx.epoch) =>
            {
                self.end(CloseReason::Fenced);
            }
            // The message concerns an unknown drive, or leases, which the node manages.
            Reply::FlushBegun { .. } | Reply::FlushDone { .. } | Reply::DriveState { .. } => {}
            Reply::BadBlocks { .. } | Reply::Revoke { .. } | Reply::Leased { .. } => {}

            // The drive is busy but alive, so the wait must not count as a timeout.
            Reply::Queued => cx.rpc.restart_timeout(now, token),
            Reply::ResyncProgress { number, bytes_left, bytes_moved, .. } => {
                self.resync.progress(now, number, bytes_left, bytes_moved)
            }
            Reply::ResyncFetched { number, bytes_moved } => {
                cx.rpc.take(token);
                if let Some(chunk) = self.resync.copied(&mut self.window, number, bytes_moved) {
                    self.recompute(chunk);
                }
            }
            Reply::ResyncFailed { number, refusal } => {
                cx.rpc.take(token);
                self.fail_attempt(number, refusal);
            }

            Reply::Refused { refusal: Refusal::OldEpoch, .. } => self.end(CloseReason::Fenced),
            Reply::Refused { refusal, version } => {
                // A refusal without a call concerns a write.
                match (cx.rpc.take(token), cx.peers.find_drive(node, frame.drive)) {
                    (Some(call), _) => self.call_refused(call, token, refusal),
                    (None, Some(drive)) => self.write_refused(drive, version, refusal),
                    (None, None) => {}
                }
            }
            reply if let Some(call) = cx.rpc.take(token) => self.call_succeeded(call, token, reply),
            _ => {}
        }
    }

    /// Returns whether `frame` responds to a request or a resync attempt that was given to another node than
    /// `node`.
    fn is_expected_from_another(&self, node: NodeId, frame: &ReplyFrame) -> bool {
        let callee = self.cx.rpc.drive_of(Token(frame.token)).map(|drive| self.cx.peers.node_of(drive).id);
        let target = match frame.reply {
            Reply::ResyncProgress { number, .. }
            | Reply::ResyncFetched { number, .. }
            | Reply::ResyncFailed { number, .. } => {
                let attempt = self.resync.attempts().find(|attempt| attempt.id.number == number);
                attempt.map(|attempt| attempt.location.node)
            }
            _ => None,
        };
        callee.is_some_and(|callee| callee != node) || target.is_some_and(|target| target != node)
    }

    /// Passes a drive's response to the part that has made the call.
    fn call_succeeded(&mut self, call: Call, token: Token, reply: Reply) {
        let cx = &mut self.cx;
        let drive = call.drive;
        // These small responses also get through on a path that loses large frames. If they counted, the failure
        // detector would never drop a replica behind such a path, and writes would hang.
        if !matches!(call.purpose, Purpose::Ping | Purpose::Credits | Purpose::Probe(_)) {
            self.detector.responded(drive);
        }

        match (call.purpose, reply) {
            (Purpose::Fetch(segment, slot), Reply::ReadDone { runs, checksums, payload }) => {
                self.read_succeeded(call, segment, slot, &ReadData { runs, checksums, payload })
            }
            (Purpose::Reconcile(key, slot), Reply::ReadDone { runs, checksums, payload }) => {
                let data = ReadData { runs, checksums, payload };
                self.reconciler.received(cx, &mut self.window, &mut self.recovery, key, slot, &data);
            }
            (Purpose::Flush, Reply::Flushed) => self.flusher.responded(cx, drive, token),
            (Purpose::Credits, Reply::Credit { granted, .. }) => self.refilled(drive, granted),
            (Purpose::Probe(op), Reply::Credit { granted, allocated }) => {
                self.probe_responded(op, drive, ProbeResponse::Credits { granted, allocated });
            }

            // Creation and recovery.
            (Purpose::Fence, Reply::FenceReport(report)) => self.fence_reported(call, token, report),
            (Purpose::Create, Reply::Done) => self.provisioner.batch_created(cx, drive),
            (Purpose::Size(size), Reply::Done) => {
                cx.peers.record_size(drive, size);
                cx.dirty = true;
            }
            (Purpose::ConfirmReport, _) => self.recovery.report_confirmed(cx, drive),
            (Purpose::EndDoubt, Reply::Done) => {
                cx.peers.end_doubt(drive);
                cx.dirty = true;
            }

            // Comparison and resync. During recovery, only the survivors of a power failure are compared.
            (Purpose::Compare(round, slot), Reply::Fingerprint(fingerprint)) if cx.is_recovering() => {
                self.recovery.survivors.received(round.chunk, slot, fingerprint.hash)
            }
            (Purpose::Compare(round, slot), Reply::Fingerprint(fingerprint)) => {
                self.comparer.received(cx, round, slot, fingerprint)
            }
            (Purpose::Examine(chunk), Reply::Examined(lost)) => {
                self.recovery.survivors.examined(cx, chunk, lost.count > 0)
            }
            (Purpose::MarkCompared, Reply::Done) => cx.peers.set_uncompared(drive, false),
            (Purpose::Survey(size), Reply::Surveyed(findings)) => {
                cx.peers.record_size(drive, size);
                self.surveyor.received(cx, token, findings.into_iter());
            }
            (Purpose::CreateTargets, Reply::Done) => self.surveyor.created(cx, token),
            (Purpose::BeginResync(attempt), Reply::Done) => self.target_ready(attempt),
            (Purpose::CreateTarget(attempt), Reply::Done) => {
                self.resync.send_begin(cx, attempt, &self.provisioner)
            }

            // Block status, jobs, verification and repair.
            (Purpose::Map(op, _), Reply::Map { runs }) => self.map_received(op, runs),
            (
                Purpose::Presence(_) | Purpose::FindAbsent(..) | Purpose::FindWritten(..),
                Reply::Map { runs },
            ) => self.scan_ended(call, Some(&runs)),
            (Purpose::CheckAbsence(round), Reply::Absence { any }) => self.absence_checked(round, Some(any)),
            (Purpose::Relink(round), Reply::Done) => {
                cx.dirty = true;
                if let Some(flatten) = self.jobs.flatten() {
                    flatten.relink_recorded(round, drive);
                }
            }
            (Purpose::Verify(op, _, slot), Reply::Verified { extents, bad, next_stored }) => {
                self.hashes_received(op, Some(Hashes { slot, extents, bad_blocks: bad, next_stored }));
            }
            (Purpose::Repair(op, ..), Reply::Done) => self.repair_ended(op, RepairOutcome::Repaired),

            (Purpose::Ping, _) => self.drive_serves_again(drive),
            (Purpose::Abandoned, _) => {}
            // A response of the wrong kind is a protocol violation by the drive.
            _ => {
                cx.peers.set_failed(drive, true);
                self.call_lost(call);
            }
        }

        // Recovery and a close can make progress with any response.
        self.cx.dirty |= self.cx.phase != Phase::Serving;
    }

    /// Records the drive's latency, by which replicas are chosen for reads, and passes on the data.
    fn read_succeeded(&mut self, call: Call, segment: Segment, slot: Slot, data: &ReadData) {
        let load = self.cx.peers.reads_mut(call.drive);
        load.end();
        load.measure(self.cx.now, call.since, segment.depth);

        let fetch = self.reads.received(&mut self.cx, self.parents.as_mut(), segment, slot, data);
        self.deliver(fetch);
    }

    /// Handles one message of a drive's report of its recent writes, with which it responds to the fence.
    fn fence_reported(&mut self, call: Call, token: Token, report: FenceReport) {
        // A long report arrives in several messages, so its call stays outstanding.
        if report.more {
            self.cx.rpc.restore(token, call);
            self.cx.rpc.restart_timeout(self.cx.now, token);
        }

        // A drive that is fenced forgets the space that it has reserved for the session.
        let is_complete = self.recovery.add_report(&mut self.cx, call.drive, report);
        if is_complete {
            self.credits.invalidate(call.drive);
        }
    }

    /// Notes what a refusal says about the drive, and passes it to the part that has made the call.
    fn call_refused(&mut self, call: Call, token: Token, refusal: Refusal) {
        let cx = &mut self.cx;
        let drive = call.drive;
        match refusal {
            Refusal::DriveNotConfirmed | Refusal::ShuttingDown => cx.peers.set_serving(cx.now, drive, false),
            Refusal::DriveFailed => cx.peers.set_failed(drive, true),
            _ => {}
        }
        cx.dirty = true;

        match call.purpose {
            Purpose::Fetch(segment, slot) => self.read_refused(drive, segment, slot, refusal),
            Purpose::Flush => self.flusher.refused(cx, drive, token),
            Purpose::Fence => self.recovery.fence_refused(cx, drive, refusal),
            Purpose::Create => self.provisioner.batch_refused(drive),
            Purpose::BeginResync(attempt) | Purpose::CreateTarget(attempt) | Purpose::Copy(attempt) => {
                self.attempt_refused(attempt, refusal);
            }
            Purpose::Survey(_) | Purpose::CreateTargets if is_unavailable(refusal) => self.call_lost(call),
            Purpose::Survey(_) | Purpose::CreateTargets => {
                self.surveyor.refused(cx, token, call.purpose, refusal)
            }
            Purpose::Reconcile(key, slot) => self.reconciler.read_refused(cx, key, slot),
            Purpose::Probe(op) => self.probe_responded(op, drive, ProbeResponse::Refused(refusal)),
            Purpose::Credits => self.refilled(drive, 0),

            // These refusals cannot change, so a retry would never end.
            Purpose::Map(op, _) if matches!(refusal, Refusal::BaseViewDeleted | Refusal::Invalid) => {
                self.end_op(op, Err(GuestError::Io))
            }
            Purpose::Repair(op, ..) => {
                if refusal == Refusal::UnknownView {
                    self.seal.refresh_views(cx);
                }
                self.repair_ended(op, RepairOutcome::Failed);
            }
            Purpose::Map(_, chunk)
            | Purpose::Verify(_, chunk, _)
            | Purpose::FindAbsent(chunk, _)
            | Purpose::FindWritten(chunk, _) => {
                self.query_refused(call, token, refusal, Some(chunk));
            }
            Purpose::Presence(section) => self.query_refused(call, token, refusal, Some(section.chunk)),
            Purpose::Compare(round, _) => self.query_refused(call, token, refusal, Some(round.chunk)),
            // A replica that was never created has no writes to show.
            Purpose::Examine(chunk) if refusal == Refusal::UnknownReplica => {
                self.recovery.survivors.examined(cx, chunk, false)
            }
            Purpose::Examine(_) => self.query_refused(call, token, refusal, None),

            // The drive has erased its replicas since it reported them.
            Purpose::EndDoubt if refusal == Refusal::UnknownReplica && cx.is_recovering() => {
                self.restart_recovery()
            }
            Purpose::CheckAbsence(_) | Purpose::MarkCompared | Purpose::EndDoubt => {
                self.query_refused(call, token, refusal, None)
            }
            Purpose::ConfirmReport => self.recovery.report_confirmed(cx, drive),

            // Any other refusal comes from the drive itself, which shows that it serves.
            Purpose::Ping if !is_unavailable(refusal) => self.drive_serves_again(drive),
            Purpose::Ping | Purpose::Abandoned | Purpose::Size(_) | Purpose::Relink(_) => {}
        }
    }

    /// Repeats a refused read on another replica.
    fn read_refused(&mut self, drive: DriveIx, segment: Segment, slot: Slot, refusal: Refusal) {
        self.cx.peers.reads_mut(drive).end();
        // Each of these refusals makes the replica unreadable, so the retry goes to another one.
        match refusal {
            Refusal::NoDrive => self.cx.peers.set_serving(self.cx.now, drive, false),
            Refusal::InDoubt => self.drive_fell_into_doubt(drive),
            // The drive lacks a replica that it should have. The mark has the failure detector drop that replica.
            Refusal::UnknownReplica => self.cx.mark_deficient(segment.chunk, slot),
            _ if is_unavailable(refusal) => {}
            _ => {
                let fetch = self.reads.refused(&mut self.cx, segment, slot);
                self.deliver(fetch);
                return;
            }
        }
        let fetch = self.reads.retry(&mut self.cx, segment);
        self.deliver(fetch);
    }

    /// Handles the refusal of a request for block status or hashes.
    fn query_refused(&mut self, call: Call, token: Token, refusal: Refusal, chunk: Option<ChunkIndex>) {
        let replica = chunk.and_then(|chunk| Some((chunk, self.cx.members[chunk].slot_of(call.drive)?)));
        match (refusal, replica) {
            (Refusal::UnknownView, _) => self.seal.refresh_views(&mut self.cx),
            (Refusal::InDoubt, _) => self.drive_fell_into_doubt(call.drive),
            (Refusal::UnknownReplica, Some((chunk, slot))) => self.cx.mark_deficient(chunk, slot),
            _ => {}
        }
        // An immediate retry would be refused again. With a local drive, that loop would starve everything
        // else. The call therefore stays outstanding, and counts as lost at the next tick.
        self.cx.rpc.restore(token, Call { refused: true, ..call });
    }

    /// Treats the matching outstanding requests as lost.
    pub(super) fn fail_calls(&mut self, matches: impl Fn(&Call) -> bool) {
        for token in self.cx.rpc.tokens(matches) {
            if let Some(call) = self.cx.rpc.take(token) {
                self.call_lost(call);
            }
        }
    }

    /// Notifies the sender of a request that no response will arrive.
    pub(super) fn call_lost(&mut self, call: Call) {
        match call.purpose {
            Purpose::Fetch(segment, _) => {
                self.cx.peers.reads_mut(call.drive).end();
                self.reads.stall(&mut self.cx, segment);
            }
            Purpose::Probe(op) => self.probe_responded(op, call.drive, ProbeResponse::Lost),
            Purpose::Map(op, _) => self.requests.stall(op),
            Purpose::Presence(_) | Purpose::FindAbsent(..) | Purpose::FindWritten(..) => {
                self.scan_ended(call, None)
            }
            Purpose::CheckAbsence(round) => self.absence_checked(round, None),
            Purpose::Verify(op, ..) => self.hashes_received(op, None),
            Purpose::Compare(round, _) => self.comparer.round_failed(round),
            Purpose::Survey(_) | Purpose::CreateTargets => self.surveyor.drive_lost(self.cx.now, call.drive),
            Purpose::MarkCompared => self.comparer.mark_failed(),
            Purpose::Repair(op, ..) => self.repair_ended(op, RepairOutcome::Failed),
            Purpose::Reconcile(key, _) => self.reconciler.requeue(self.cx.now, key),
            Purpose::Create => self.provisioner.batch_lost(call.drive),
            // The senders of these requests notice by themselves that they need to repeat them.
            Purpose::Flush | Purpose::Fence | Purpose::Size(_) | Purpose::EndDoubt | Purpose::Credits => {}
            Purpose::BeginResync(_) | Purpose::CreateTarget(_) | Purpose::Copy(_) | Purpose::Examine(_) => {}
            Purpose::Relink(_) | Purpose::Ping | Purpose::Abandoned | Purpose::ConfirmReport => {}
        }
    }

    /// Adds the credits that a drive has granted, and resumes the writes that wait for them.
    fn refilled(&mut self, drive: DriveIx, granted: u32) {
        self.credits.refilled(&mut self.cx, drive, granted);
        self.retry_credit_waiters();
    }

    /// Routes a block status that the presence cache or a job has requested. The requester may be gone by
    /// now.
    fn scan_ended(&mut self, call: Call, runs: Option<&[Run]>) {
        self.cx.dirty |= !matches!(call.purpose, Purpose::Presence(_));
        match (call.purpose, &mut self.parents, self.jobs.flatten()) {
            (Purpose::Presence(section), Some(parents), _) => {
                parents.presence_received(&self.cx, call.drive, section, runs)
            }
            (Purpose::FindAbsent(chunk, range), _, Some(flatten)) => {
                flatten.scanned(&self.cx, (chunk, range), runs)
            }
            (Purpose::FindWritten(chunk, range), ..) => self.shrink_scanned(chunk, range, runs),
            _ => {}
        }
    }

    /// Tells a flatten whether the clone still lacks blocks of its parent. `None` means that the call was lost.
    fn absence_checked(&mut self, round: u64, any_absent: Option<bool>) {
        self.cx.dirty = true;
        if let Some(flatten) = self.jobs.flatten() {
            flatten.absence_checked(&self.cx, round, any_absent);
        }
    }

    /// Applies the contents of metad's response, and then notifies the sender of the request.
    pub(super) fn metad_responded(&mut self, token: Token, response: MetaResponse) {
        let now = self.cx.now;
        if is_chain_token(token) {
            self.with_chain(|chain| chain.metad_responded(now, token, &response));
            return;
        }
        let Some(purpose) = self.cx.rpc.take_metad(token) else { return };
        self.cx.dirty = true;

        // The contents of such a response describe the state of a newer session.
        if shows_other_epoch(&response, self.cx.epoch) {
            self.end(CloseReason::Fenced);
            return;
        }

        let kind = ResponseKind::of(&response);
        match response {
            MetaResponse::Configurations { chunks, down, loss_accepted, settings, unexamined, .. } => {
                self.cx.attached.loss_accepted |= loss_accepted;
                self.cx.peers.set_down(now, &down);
                if unexamined.is_some() {
                    self.cx.unexamined.mark_supported();
                }
                self.reconfigure(settings, chunks, &unexamined.unwrap_or_default());
            }
            MetaResponse::Created { configurations, placement } if self.provisioner.is_report(token) => {
                self.placement_decided(configurations, placement);
                return;
            }
            MetaResponse::Views { views, .. } => self.views_received(views),
            MetaResponse::Job { index, job, geometry, placement, .. } => {
                self.provisioner.resize(&mut self.cx, index, geometry, placement);
                self.update_job(index, job);
            }
            _ => {}
        }
        self.metad_request_ended(purpose, token, kind);
    }

    /// Notifies the part that has sent a request to metad. The contents of the response have already been
    /// applied.
    fn metad_request_ended(&mut self, purpose: MetaPurpose, token: Token, kind: ResponseKind) {
        let now = self.cx.now;
        let is_ok = kind == ResponseKind::Ok;
        let unavailable = kind == ResponseKind::Unavailable;
        let has_views = kind == ResponseKind::Views;
        let has_configurations = kind == ResponseKind::Configurations;
        let granted = if unavailable { None } else { Some(is_ok) };

        self.surveyor.lookup_ended(&mut self.cx, token, has_configurations, &self.provisioner);
        match purpose {
            MetaPurpose::Proposal(chunks) => self.proposal_request_ended(chunks, token),
            // metad announces each change only once, so a failed lookup must be repeated.
            MetaPurpose::Chunks(chunks) if unavailable => self.cx.members.queue_lookup(chunks),
            MetaPurpose::Chunks(chunks) if has_configurations => {
                for chunk in chunks {
                    self.resync.confirmed(&mut self.cx, chunk, token, &self.provisioner);
                }
            }
            // A refusal confirms no location. The volume may have been deleted.
            MetaPurpose::Chunks(_) => {}

            MetaPurpose::Created => self.provisioner.report_failed(now, token),
            MetaPurpose::Detach if is_ok && self.cx.phase == Phase::Detaching => self.end(CloseReason::Clean),
            MetaPurpose::Detach => self.closer.detach_failed(now),
            MetaPurpose::Views(reported) if has_views => self.seal.request_ended(now, reported),
            // Only a response with views shows that metad has recorded the report.
            MetaPurpose::Views(_) => self.seal.request_ended(now, None),

            MetaPurpose::Space(round) => {
                if let Some(flatten) = self.jobs.flatten() {
                    flatten.space_decided(now, round, granted);
                }
            }
            MetaPurpose::NeedSpace(drives) => self.credits.shortage_decided(now, &drives, granted),
            // The report says that the volume is unchanged since a rewind point. If it was lost, metad requests a seal.
            MetaPurpose::IdleReport => {}
            // The report is repeated anyway.
            MetaPurpose::ComparisonUndecided => {}
            MetaPurpose::DetachParent(job) => self.jobs.detach_request_ended(job, has_views),
            MetaPurpose::Shrunk => {
                if let Some(shrink) = self.jobs.shrink() {
                    shrink.report_ended(now);
                }
            }
            MetaPurpose::AbsentReplicas => self.recovery.survivors.answered(&self.cx, token, is_ok),
            MetaPurpose::DataLoss => self.recovery.loss_report_ended(now, is_ok),
        }
    }

    /// Adopts the configurations of new chunks, which a session creates some at a time. metad has either committed
    /// them, or moved them to other drives because the creation failed.
    fn placement_decided(&mut self, chunks: Vec<(ChunkIndex, Configuration)>, placement: Option<u32>) {
        for (chunk, configuration) in chunks {
            // Adopting a committed configuration a second time would discard the chunk's attempt or proposal.
            let is_new = match self.cx.members.get(chunk) {
                Some(known) => !known.is_created() || configuration.number > known.number,
                None => chunk == self.cx.members.end(),
            };
            if is_new {
                self.adopt(chunk, &configuration);
            }
        }
        self.provisioner.decided(&mut self.cx, placement);
    }
}

/// A response from metad, without its contents.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResponseKind {
    Ok,
    /// The request may or may not have taken effect.
    Unavailable,
    Views,
    Configurations,
    Other,
}

impl ResponseKind {
    fn of(response: &MetaResponse) -> ResponseKind {
        match response {
            MetaResponse::Ok => ResponseKind::Ok,
            MetaResponse::Unavailable => ResponseKind::Unavailable,
            MetaResponse::Views { .. } => ResponseKind::Views,
            MetaResponse::Configurations { .. } => ResponseKind::Configurations,
            _ => ResponseKind::Other,
        }
    }
}

/// Whether the response shows that metad has replaced the session with the epoch `own`.
fn shows_other_epoch(response: &MetaResponse, own: Epoch) -> bool {
    match response {
        MetaResponse::Configurations { epoch, .. }
        | MetaResponse::Views { epoch, .. }
        | MetaResponse::Job { epoch, .. } => *epoch != own,
        MetaResponse::Refused(MetaRefusal::OldEpoch { .. }) => true,
        _ => false,
    }
}

/// Whether a refusal means that the drive as a whole does not serve.
fn is_unavailable(refusal: Refusal) -> bool {
    matches!(
        refusal,
        Refusal::DriveNotConfirmed | Refusal::NoDrive | Refusal::DriveFailed | Refusal::ShuttingDown
    )
}
