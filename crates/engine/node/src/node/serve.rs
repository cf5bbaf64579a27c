//! Routes requests to the local replicas, and the effects of their stores.
//!
//! A *store* is the state machine of one drive. It keeps *replicas*, which are copies of chunks of a *branch* (a
//! volume's data). Requests come from other nodes, and from this node's own sessions, snapshot readers and resyncs.
//! Each sender has a [`Source`], to which the replies go.
//!
//! Most requests go straight to a store. The main exception is a *fence*. A branch has one writer, its *session*, and
//! each new session has a higher *epoch*. Its fence makes the drive refuse the older epochs. An older session may still
//! hold a *lease*, this node's promise not to accept a newer one, and serve reads on the strength of it. The fence
//! therefore waits until that lease has ended. Requests about leases, resyncs and live migration go to the part that
//! owns that state.

use super::{Node, Shutdown};
use crate::event::{Effect, Notice};
use crate::outbox::Task;
use crate::peer::{Endpoint, Endpoints, Fence};
use crate::replica::{DriveIndex, ReadBackOutput, ResyncOutput};
use crate::token;
use proto::control::MetaRequest;
use proto::message::{Reply, ReplyFrame, Request, RequestFrame, Scope};
use proto::{BranchId, DriveId, NodeId, Refusal, Time, Version};
use store::Source;

impl Node {
    /// Handles a request that `node` has sent through `source`.
    pub(super) fn serve(&mut self, now: Time, source: Source, node: NodeId, frame: Box<RequestFrame>) {
        self.outbox.needs_maintenance |= !is_routine(&frame.request);
        let token = frame.token;
        let scope = frame.scope;
        match &frame.request {
            Request::Lease { epochs } => {
                let reply = self.leases.grant(now, node, epochs);
                self.reply(now, source, token, Scope::default(), reply);
            }
            Request::LeaseReturn { branches } => {
                self.leases.on_returned(node, branches);
                self.release_fences(now);
            }
            Request::Ping => self.reply(now, source, token, Scope::default(), Reply::Done),

            Request::Stage(stage) => self.on_stage(now, token, scope, stage.clone()),
            Request::StagedWrite { .. } => self.on_staged_write(now, source, node, frame),

            // Live migration.
            &Request::GuestRead { offset, len } => {
                let result = self.with_attachments(now, |attachments, cx| {
                    attachments.on_remote_read(cx, source, node, &frame, offset, len)
                });
                if let Err(refusal) = result {
                    self.refuse(now, source, &frame, refusal);
                }
            }
            Request::HandOver | Request::HandOverWhenIdle => {
                let result = self.with_attachments(now, |attachments, cx| {
                    attachments.on_handover_request(cx, source, node, &frame)
                });
                if let Err(refusal) = result {
                    self.refuse(now, source, &frame, refusal);
                }
            }

            // A fence does not wait for the leases of its own holder, so a node must not name another as the holder.
            Request::Fence { holder, .. } if *holder != node => {
                self.refuse(now, source, &frame, Refusal::Invalid)
            }
            Request::Fence { .. } => self.on_fence(now, source, node, frame),

            request if self.is_for_another_process(request) => {
                self.refuse(now, source, &frame, Refusal::ResyncAborted);
            }
            Request::ResyncBegin { attempt } => {
                self.resyncs.begin(source, scope.branch, attempt.clone());
                self.submit_with_holder(now, source, node, frame);
            }
            Request::Create { .. } | Request::Survey { .. } => {
                self.submit_with_holder(now, source, node, frame)
            }
            Request::ResyncFetch { number } => {
                let store = self.drives.serving_store(scope.drive);
                let start = store.and_then(|store| store.resync_start(scope.branch, scope.chunk));
                self.resyncs.compare(source, &scope, *number, token, start);
            }
            Request::ResyncEnd { number } => {
                self.resyncs.end(source, scope.branch, *number);
                self.submit_to_store(now, source, frame);
            }
            Request::MarkCompared => {
                self.metad.expedite_heartbeat(now);
                self.submit_to_store(now, source, frame);
            }

            Request::Write { .. } | Request::Read { source_process: None, .. } => {
                self.serve_guest_io(now, source, node, frame);
            }
            // Serve another node's resync read, but ask it to slow down.
            Request::Read { .. } if source != Endpoints::RESYNC && self.resyncs.serves_guests(now) => {
                self.reply(now, source, token, scope, Reply::Busy);
                self.submit_to_store(now, source, frame);
            }
            _ => self.submit_to_store(now, source, frame),
        }
    }

    /// Returns whether the request belongs to a resync attempt that began under another process of this node.
    ///
    /// An attempt does not survive a restart of its source or its target, because either may have lost writes that it
    /// had acknowledged.
    fn is_for_another_process(&self, request: &Request) -> bool {
        let expected = match request {
            Request::ResyncBegin { attempt } => Some(attempt.target_process),
            Request::Read { source_process, .. } => *source_process,
            Request::Manifest(query) => query.source_process,
            _ => None,
        };
        expected.is_some_and(|process| process != self.params.process)
    }

    /// Serves a guest's read or write. A session behind a link is asked to slow down if it is crowding out others.
    fn serve_guest_io(&mut self, now: Time, source: Source, node: NodeId, frame: Box<RequestFrame>) {
        self.resyncs.on_guest_io(now);
        let is_sibling =
            || self.params.shard.count > 1 && matches!(self.endpoints.get(source), Some(Endpoint::Link(_)));
        if (node != self.params.node || is_sibling()) && self.stream_limiter.observe(now, &frame) {
            self.reply(now, source, 0, frame.scope, Reply::Busy);
        }
        self.submit_to_store(now, source, frame);
    }

    /// Serves the reads that their links have held back and now have room for.
    pub(super) fn serve_held_reads(&mut self, now: Time) {
        while let Some((source, node, frame)) = self.links.release_read(now) {
            self.serve(now, source, node, frame);
            self.run_tasks(now);
        }
    }

    fn submit_to_store(&mut self, now: Time, source: Source, frame: Box<RequestFrame>) {
        match self.drives.admit(&frame) {
            Ok(drive) => {
                // Like a fence, these requests store the session's epoch, which entitles it to a lease.
                if matches!(
                    frame.request,
                    Request::ResyncBegin { .. } | Request::Create { .. } | Request::Survey { .. }
                ) {
                    self.leases.record_epoch(frame.scope.branch, frame.scope.epoch);
                }
                drive.submit(&mut self.outbox, source, frame);
            }
            Err(refusal) => self.refuse(now, source, &frame, refusal),
        }
    }

    /// Submits a request that can store a new epoch, and has the drive record that `holder` runs the session.
    fn submit_with_holder(&mut self, now: Time, source: Source, holder: NodeId, frame: Box<RequestFrame>) {
        let fence = match self.drives.admit(&frame) {
            Ok(drive) => drive.holder_fence(holder, &frame),
            Err(_) => None,
        };
        self.submit_to_store(now, source, frame);
        if let Some(fence) = fence {
            // No resync has the fence's token, so its report is discarded.
            self.submit_to_store(now, Endpoints::RESYNC, fence.into());
        }
    }

    /// Revokes the leases of older sessions and holds the fence until they have ended. See
    /// `docs/internals/consistency.md#session-recovery`.
    fn on_fence(&mut self, now: Time, source: Source, holder: NodeId, frame: Box<RequestFrame>) {
        let Scope { branch, epoch, .. } = frame.scope;
        let stored = match self.drives.admit(&frame) {
            Ok(drive) => drive.stored_epoch(branch),
            Err(refusal) => {
                self.refuse(now, source, &frame, refusal);
                return;
            }
        };
        // The newer epoch may be known only from another drive of this node, or from a fence that is still held.
        if self.leases.is_outdated(branch, epoch) {
            self.refuse(now, source, &frame, Refusal::OldEpoch);
            return;
        }

        let fence = Fence { branch, epoch, holder, stored };
        self.leases.hold_fence(now, &mut self.links, source, fence, frame);
        // An older local session must stop before the store sees the new epoch.
        self.attachments.revoke(&mut self.outbox, self.params.node, branch, epoch);
        self.release_fences(now);
    }

    /// Passes the fences that no lease blocks any more to their stores.
    pub(super) fn release_fences(&mut self, now: Time) {
        for (source, frame) in self.leases.take_cleared_fences(now) {
            self.submit_to_store(now, source, frame);
        }
    }

    fn refuse(&mut self, now: Time, source: Source, frame: &RequestFrame, refusal: Refusal) {
        // A session identifies a write by its version.
        let version = match &frame.request {
            Request::Write { record, .. } => record.version,
            _ => Version::ZERO,
        };
        self.reply(now, source, frame.token, frame.scope, Reply::Refused { refusal, version });
    }

    fn reply(&mut self, now: Time, source: Source, token: u64, scope: Scope, reply: Reply) {
        self.deliver(now, source, ReplyFrame { token, branch: scope.branch, drive: scope.drive, reply });
    }

    /// Delivers a reply to `source`, or drops it if the source has closed.
    pub(super) fn deliver(&mut self, now: Time, source: Source, frame: ReplyFrame) {
        match self.endpoints.get(source) {
            Some(Endpoint::Link(link)) => self.links.reply(now, link, frame),
            // Each local session is a source of its own, and so gets its own copy of these broadcasts.
            Some(Endpoint::Attachment(id, instance))
                if matches!(frame.reply, Reply::FlushBegun { .. } | Reply::FlushDone { .. }) =>
            {
                let session = self.attachments.running_session(id, instance);
                if session.is_some_and(|(session, ..)| session.follows_flushes()) {
                    let event = replication::Event::Reply { node: self.params.node, frame };
                    self.outbox.defer(Task::Session(id, instance, event));
                }
            }
            Some(Endpoint::Attachment(id, instance))
                if self.attachments.instance_of(id) == Some(instance) =>
            {
                self.on_reply(now, self.params.node, frame);
            }
            Some(Endpoint::Resync) if frame.token >= token::APPRAISAL_BASE => {
                if let Some(report) = self.appraisals.on_reply(frame.token, frame.reply) {
                    self.metad.notify(&mut self.outbox, report);
                }
            }
            Some(Endpoint::Resync) if frame.token >= token::EXAMINATION_BASE => {
                if let Some(report) = self.examinations.on_reply(frame.token, frame.reply) {
                    self.metad.notify(&mut self.outbox, report);
                }
            }
            Some(Endpoint::Resync) if frame.token >= token::READ_BACK_BASE => {
                self.on_read_back_reply(now, frame.token, frame.reply)
            }
            Some(Endpoint::Resync) => self.resyncs.on_reply(now, frame.token, frame.reply),
            Some(Endpoint::Attachment(..)) | None => {}
        }
    }

    /// Routes a message of a resync whose target replica is on this shard.
    pub(super) fn route_resync_output(&mut self, now: Time, output: ResyncOutput) {
        let me = self.params.node;
        match output {
            ResyncOutput::Source { node, frame }
                if node != me || self.links.is_on_sibling(frame.scope.drive) =>
            {
                let is_connected = self.links.request(now, node, frame.into());
                if !is_connected {
                    self.resyncs.on_source_lost(node);
                }
            }
            ResyncOutput::Source { frame, .. } | ResyncOutput::Target(frame) => {
                self.serve(now, Endpoints::RESYNC, me, frame.into());
            }
            ResyncOutput::Apply { drive, fetched } => match self.drives.mounted(drive) {
                Some(drive) => drive.send(&mut self.outbox, store::Event::ResyncFetch(*fetched)),
                None => self.resyncs.on_applied(now, fetched.token, Err(Refusal::NoDrive)),
            },
            ResyncOutput::Reply { source, frame } => self.deliver(now, source, frame),
        }
    }

    /// Routes a message of a read-back, which checks a replica before metad erases another one of its chunk.
    pub(super) fn route_read_back_output(&mut self, now: Time, output: ReadBackOutput) {
        let me = self.params.node;
        match output {
            ReadBackOutput::Store { drive, event } => match self.drives.readable(drive) {
                Some(drive) => drive.send(&mut self.outbox, event),
                None => self.read_backs.forget_drive(drive),
            },
            ReadBackOutput::Local(mut frame) => {
                // A repair and a flush change no content, so they are valid under any session.
                let store = self.drives.serving_store(frame.scope.drive);
                if let Some(branch) = store.and_then(|store| store.branch(frame.scope.branch)) {
                    frame.scope.epoch = branch.epoch;
                }
                self.serve(now, Endpoints::RESYNC, me, frame.into());
            }
            ReadBackOutput::Donor { node, frame }
                if node != me || self.links.is_on_sibling(frame.scope.drive) =>
            {
                let is_connected = self.links.request(now, node, frame.into());
                if !is_connected {
                    self.read_backs.on_node_lost(now, node);
                    self.outbox.needs_maintenance = true;
                }
            }
            ReadBackOutput::Donor { frame, .. } => self.serve(now, Endpoints::RESYNC, me, frame.into()),
            ReadBackOutput::Report { drive, results } => {
                self.metad.notify(&mut self.outbox, MetaRequest::ReadBack { drive, results })
            }
        }
    }

    pub(super) fn on_read_back_reply(&mut self, now: Time, token: u64, reply: Reply) {
        // The reply may have set the timer of the next step.
        self.outbox.needs_maintenance = true;
        self.read_backs.on_reply(now, token, reply);
    }

    /// Handles all pending effects of a drive's store.
    pub(super) fn drain_store(&mut self, now: Time, index: DriveIndex) {
        use store::Effect::*;
        while let Some(effect) = self.drives[index].poll() {
            self.outbox.needs_maintenance |=
                !matches!(effect, Io { .. } | Reply { .. } | Broadcast { .. } | FetchApplied { .. });
            let drive = &mut self.drives[index];
            match effect {
                Io { io, op } => self.outbox.emit(Effect::Io { handle: drive.handle(), io, op }),
                Reply { source, frame } => self.deliver(now, source, frame),
                Broadcast { frame } => {
                    for source in drive.sources() {
                        self.deliver(now, source, frame.clone());
                    }
                }
                FetchApplied { token, result } => self.resyncs.on_applied(now, token, result),
                ReadBack { token, result } => self.read_backs.on_step(now, token, result),
                Mounted(mount) => self.on_drive_mounted(now, index, *mount),
                Paused(damage) => {
                    drive.on_paused(damage);
                    self.announce_drives(now);
                }
                Failed(failure) => {
                    drive.on_failed(now, &mut self.outbox, failure);
                    self.forget_background_work(index);
                    self.metad.expedite_heartbeat(now);
                }
                Grown(result) => {
                    drive.on_grown(&mut self.outbox, result);
                    self.metad.expedite_heartbeat(now);
                }
                Closed => drive.on_closed(now),
                Deleted { replicas } => drive.on_replicas_deleted(now, replicas),
                RetentionApplied { branch, index } => drive.on_retention_stored(now, branch, index),
                Notice(notice) => self.on_store_notice(now, index, notice),
            }
        }
    }

    /// Drops the resyncs and read-backs of a drive that has failed or was mounted again. The drive may have lost the
    /// unflushed blocks that they have written.
    fn forget_background_work(&mut self, index: DriveIndex) {
        let drive = self.drives[index].known_id().unwrap_or(DriveId(0));
        self.resyncs.forget_drive(drive);
        self.read_backs.forget_drive(drive);
        self.examinations.forget_drive(drive);
        self.appraisals.forget_drive(drive);
    }

    fn on_store_notice(&mut self, now: Time, index: DriveIndex, notice: store::event::Notice) {
        let drive = self.drives[index].id();
        if let Some(drive) = drive {
            self.corruption.on_store_notice(now, drive, &notice);
        }
        self.outbox.notice(Notice::Store { drive, notice });
    }

    fn on_drive_mounted(&mut self, now: Time, index: DriveIndex, mount: store::event::MountInfo) {
        let is_in_service = self.drives.on_mounted(now, index, mount, &mut self.leases, &mut self.outbox);
        if !is_in_service {
            return;
        }
        self.forget_background_work(index);

        if self.shutdown.is_some_and(Shutdown::has_reached_drives) {
            self.drives[index].send(&mut self.outbox, store::Event::Close);
            return;
        }
        self.announce_drives(now);
    }

    /// Tells the sessions, the other nodes and metad that this shard has another drive.
    fn announce_drives(&mut self, now: Time) {
        // Sessions learn a node's drives only from the handshake, so all of them have to reconnect. For
        // the local ones, that is a real reconnect only if the links to the siblings are replaced too.
        for link in self.links.incoming().into_iter().chain(self.links.link_to_siblings()) {
            self.close_link(now, link);
        }
        self.with_attachments(now, |attachments, cx| attachments.on_drives_changed(cx));
        self.metad.expedite_heartbeat(now);
    }

    /// Notifies all connected sessions that a drive has been confirmed and is serving.
    pub(super) fn announce_serving(&mut self, now: Time, index: DriveIndex) {
        let Some(drive) = self.drives[index].id() else { return };
        let reply =
            Reply::DriveState { drive, failed: false, in_doubt: self.drives[index].store().in_doubt() };
        let frame = ReplyFrame { token: 0, branch: BranchId(0), drive, reply };
        for source in self.endpoints.connections() {
            self.deliver(now, source, frame.clone());
        }
    }
}

/// Returns whether a request is so frequent that it must not cause a maintenance pass, and never needs one.
fn is_routine(request: &Request) -> bool {
    use Request::*;
    matches!(
        request,
        Write { .. }
            | Stage(_)
            | StagedWrite { .. }
            | Read { .. }
            | Flush
            | Watermarks
            | Credit { .. }
            | Ping
    )
}
