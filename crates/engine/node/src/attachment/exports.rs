//! Opening and closing exports, and the path of a guest request through an attachment.
//!
//! An *export* is the I/O layer's handle on a volume or snapshot that clients have opened, for example over NBD. `Node`
//! passes its open, its requests and its close to this module. All exports of a volume share one *attachment*, the
//! volume's state on this node, and its *session*, which replicates the writes. Requests that arrive while there is no
//! serving session are queued, so the guest sees a pause rather than an error.
//!
//! A guest caches data, so it must not continue on a volume that has changed behind its back. Its export is then
//! *broken*: all its requests fail. A client that reconnects *resumes* from a [`ResumePoint`], which names the *branch*
//! (the volume's data) and the *epoch* (the session's number) that it last used. Its export waits like a new one, but
//! is checked and broken like an open one.
//!
//! A write is *abandoned* if its export has closed while it was in flight. No export opens until such writes have
//! ended.

use super::requests::{PendingRequest, Requester};
use super::{Attachment, Attachments, Context, Phase, remote};
use crate::event::{Effect, ExportError, ExportInfo, ResumePoint};
use crate::ids::AttachmentId;
use crate::outbox::Outbox;
use proto::compat::FeatureLevel;
use proto::control::{SessionKind, VolumeRef};
use proto::limits::EXPORT_OPEN_TIMEOUT;
use proto::{BranchId, Epoch, ExportId, Generation, Geometry, ShardId, Ticket, Time};
use replication::{GuestError, GuestOp, GuestReply, GuestRequest, ReaderEvent};
use std::collections::{BTreeMap, VecDeque};

/// The state of an export within its attachment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Export {
    /// The export is refused unless the volume can be served by `deadline`. `resumes` is set if its client has used
    /// the volume before.
    Waiting { deadline: Time, resumes: Option<ResumePoint> },
    /// The export is open. The volume size in bytes and the point are those that were last reported to it.
    Open { size: u64, point: ResumePoint },
}

impl Export {
    pub fn is_open(&self) -> bool {
        matches!(self, Export::Open { .. })
    }

    /// Makes a waiting export wait at least until `time`.
    pub fn wait_until(&mut self, time: Time) {
        if let Export::Waiting { deadline, .. } = self {
            *deadline = time.max(*deadline);
        }
    }

    /// Returns whether the client may have cached data of the volume, and must not continue if that has changed.
    pub fn has_seen_data(&self) -> bool {
        !matches!(self, Export::Waiting { resumes: None, .. })
    }

    /// Returns whether the client is resuming from anything other than `point`.
    pub fn expects_other_than(&self, point: ResumePoint) -> bool {
        let Export::Waiting { resumes: Some(expected), .. } = *self else { return false };
        expected != point
    }

    /// Returns the view of the snapshot that the client resumes.
    pub fn resumed_view(&self) -> Option<(BranchId, Generation)> {
        let Export::Waiting { resumes: Some(point), .. } = *self else { return None };
        let ResumePoint::Snapshot { branch, generation, .. } = point else { return None };
        Some((branch, generation))
    }

    pub fn deadline(&self) -> Time {
        if let Export::Waiting { deadline, .. } = self { *deadline } else { Time::NEVER }
    }
}

/// Removes the open exports from `exports` and returns their ids.
pub(super) fn take_open(exports: &mut BTreeMap<ExportId, Export>) -> Vec<ExportId> {
    exports.extract_if(.., |_, state| state.is_open()).map(|(export, _)| export).collect()
}

/// Removes the open and the resuming exports from `exports` and returns their ids.
pub(super) fn take_continuing(exports: &mut BTreeMap<ExportId, Export>) -> Vec<ExportId> {
    exports.extract_if(.., |_, state| state.has_seen_data()).map(|(export, _)| export).collect()
}

impl Attachment {
    /// Opens the waiting exports if the volume can be served. Also notifies the open exports of a new session, and
    /// if the volume has grown while they had none.
    pub(super) fn open_waiting_exports(&mut self, outbox: &mut Outbox) {
        // A killed guest restarts and checks its file system. A write of its previous life must not land after that.
        if self.requests.abandoned_writes() > 0 {
            return;
        }
        // The guest may have migrated to another node. A new client here would be a second writer.
        if self.yields_to_target() {
            return;
        }

        let info = match &self.phase {
            Phase::Session(local) if local.is_serving() => local.export_info(),
            Phase::Remote(remote) if remote.accepts_new_exports() => remote.export_info().clone(),
            Phase::Snapshot(snapshot) => snapshot.export_info(),
            _ => return,
        };

        let ExportInfo { geometry, point, .. } = info;
        for (&export, state) in &mut self.exports {
            let Export::Open { size, point: reported } = state else {
                outbox.emit(Effect::ExportOpened { export, info: info.clone() });
                *state = Export::Open { size: geometry.size, point };
                continue;
            };
            if *size < geometry.size {
                *size = geometry.size;
                outbox.emit(Effect::ExportResized { export, geometry });
            }
            if *reported != point {
                *reported = point;
                outbox.emit(Effect::ExportContinued { export, point });
            }
        }
    }

    /// Reports a new volume size to the open exports.
    pub(super) fn resize_exports(&mut self, outbox: &mut Outbox, geometry: Geometry) {
        for (&export, state) in &mut self.exports {
            if let Export::Open { size, .. } = state {
                *size = geometry.size;
                outbox.emit(Effect::ExportResized { export, geometry });
            }
        }
    }

    /// Passes a request to whatever serves the attachment, or queues it.
    pub(super) fn submit(&mut self, cx: &mut Context, request: PendingRequest) {
        match &mut self.phase {
            // The source of a live migration may still take the volume back from a provisional session, and would resume on
            // a changed disk. metad must first learn that the guest runs here, and the next attach request tells it.
            Phase::Session(local) if self.is_provisional && local.is_serving() && request.op.writes() => {
                self.requests.enqueue(request);
                self.close_session(cx);
                cx.outbox.needs_maintenance = true;
            }
            Phase::Session(local) if local.is_serving() => {
                local.send(cx.outbox, replication::Event::Guest(self.requests.start(request)));
            }
            Phase::Snapshot(snapshot) => {
                snapshot.send(cx.outbox, ReaderEvent::Guest(self.requests.start(request)))
            }
            Phase::Remote(remote) => remote.submit(cx, &mut self.requests, request),
            Phase::Session(_) | Phase::Attaching(_) => self.requests.enqueue(request),
        }
    }

    /// Opens the waiting exports and submits the queued requests, once the attachment can serve them.
    pub(super) fn start_serving(&mut self, cx: &mut Context) {
        self.open_waiting_exports(cx.outbox);
        for request in self.requests.take_queued() {
            self.submit(cx, request);
        }
    }

    /// Handles the result of a request from the session or snapshot reader.
    pub(super) fn on_completed(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        result: Result<GuestReply, GuestError>,
    ) {
        if matches!(result, Err(GuestError::SessionClosed)) && self.session().is_some() {
            // The session is closing. Its close reason decides whether the request fails or is resubmitted.
            assert!(self.requests.op(ticket).is_some(), "{ticket} is not in flight");
            return;
        }

        let had_abandoned_writes = self.requests.abandoned_writes() > 0;
        let request = self.requests.finish(ticket).expect("a ticket is completed only once");
        // The requester of a withdrawn write has disconnected, so the I/O layer needs no separate error for it.
        let result = match (result, request.requester, &request.op) {
            (Err(GuestError::Cancelled), ..) => Err(GuestError::SessionClosed),
            (Ok(reply), Requester::Peer(_, branch), GuestOp::Read { offset, .. }) => {
                Ok(remote::encrypt_reply(&self.keys.ring, branch, *offset, reply))
            }
            (result, ..) => result,
        };
        cx.complete(&request, result);

        // The last abandoned write has ended, so the next client may open the volume.
        if had_abandoned_writes && self.requests.abandoned_writes() == 0 {
            if !self.exports.is_empty() && !self.yields_to_target() {
                self.idle_since = None;
            }
            self.open_waiting_exports(cx.outbox);
        }
    }

    /// Queues the unfinished requests of open exports for the next session, and fails all others.
    ///
    /// Requests of closed exports must not be resubmitted, because another guest may write before the next session.
    /// Verifications and remote reads are retried by their requesters.
    pub(super) fn requeue_requests(&mut self, cx: &mut Context) {
        for request in self.requests.take_all() {
            match request.requester {
                Requester::Export(export) if self.exports.get(&export).is_some_and(Export::is_open) => {
                    self.requests.enqueue(request);
                }
                _ => cx.complete(&request, Err(GuestError::SessionClosed)),
            }
        }
    }

    /// Explains why a waiting export could not be opened in time.
    fn timeout_error(&self) -> ExportError {
        let local = match &self.phase {
            Phase::Attaching(attaching) => return attaching.timeout_error(),
            Phase::Snapshot(_) => return ExportError::MetadUnavailable,
            Phase::Remote(_) => {
                return ExportError::Timeout("it is now in use by a guest on another host".into());
            }
            Phase::Session(local) => local,
        };
        let cause = match (self.requests.abandoned_writes(), local.wait_reason) {
            (0, None) => "not all of its copies have responded".to_owned(),
            (0, Some(_)) => "its session is blocked".to_owned(),
            (1, _) => "1 write of a disconnected client is still in flight".to_owned(),
            (count, _) => format!("{count} writes of a disconnected client are still in flight"),
        };
        ExportError::Timeout(match local.wait_reason {
            Some(reason) => {
                format!("{cause} (wait reason {}, see docs/guides/troubleshooting.md)", reason.code())
            }
            None => cause,
        })
    }
}

impl Attachments {
    /// Adds an export of the named volume or snapshot. It is opened or refused now or later.
    pub fn open_export(&mut self, cx: &mut Context, export: ExportId, volume: String) {
        self.add_waiting_export(cx, export, volume, None);
    }

    /// Adds an export for a client that has seen the volume or snapshot at `from`. It is opened, refused or broken
    /// now or later.
    pub fn resume_export(&mut self, cx: &mut Context, export: ExportId, volume: String, from: ResumePoint) {
        self.add_waiting_export(cx, export, volume, Some(from));
    }

    fn add_waiting_export(
        &mut self,
        cx: &mut Context,
        export: ExportId,
        volume: String,
        resumes: Option<ResumePoint>,
    ) {
        assert!(!self.by_export.contains_key(&export), "{export} is opened twice");
        if self.stopping {
            cx.outbox.emit(Effect::ExportRefused { export, error: ExportError::ShuttingDown });
            return;
        }

        let id = match resumes {
            Some(ResumePoint::Fenced) => {
                self.break_exports(cx, vec![export], VecDeque::new());
                return;
            }
            // The I/O layer opens the export again on the shard (thread) that owns the branch.
            Some(ResumePoint::Volume { branch, .. } | ResumePoint::Snapshot { branch, .. })
                if !cx.params.shard.owns(branch) =>
            {
                let error = ExportError::OtherShard(ShardId::index_of(branch, cx.params.shard.count));
                cx.outbox.emit(Effect::ExportRefused { export, error });
                return;
            }
            // Snapshot attachments are not shared, because the name may refer to a different snapshot by now.
            _ if volume.contains('@') => self.create(cx, VolumeRef::Name(volume), SessionKind::Guest),
            Some(ResumePoint::Volume { branch, epoch }) => self.find_or_resume(cx, volume, (branch, epoch)),
            // The client has seen a snapshot, but now names a volume.
            Some(ResumePoint::Snapshot { .. }) => {
                self.break_exports(cx, vec![export], VecDeque::new());
                return;
            }
            None => self.find_or_create(cx, volume),
        };

        let deadline = cx.now + EXPORT_OPEN_TIMEOUT;
        let attachment = self.add_exports(id, [(export, Export::Waiting { deadline, resumes })]);
        // Heartbeats have reported the idle session as closing, which is no longer true.
        if attachment.idle_since.is_some() {
            cx.metad.expedite_heartbeat(cx.now);
        }
        if attachment.requests.abandoned_writes() == 0 && !attachment.yields_to_target() {
            attachment.idle_since = None;
        }
        attachment.open_waiting_exports(cx.outbox);
    }

    /// Returns the guest attachment that a new export of the volume `name` shares, creating it if necessary.
    /// Remote and provisional attachments are skipped: metad decides whether a new export may join one.
    pub(super) fn find_or_create(&mut self, cx: &mut Context, name: String) -> AttachmentId {
        let has_name = |attachment: &Attachment| match (&attachment.phase, &attachment.volume) {
            _ if attachment.is_provisional => false,
            // Only a client with the same ticket may share the session of a published volume.
            (Phase::Session(_), VolumeRef::Name(requested)) if requested.contains(':') => *requested == name,
            (Phase::Session(local), _) => local.name == name,
            (Phase::Remote(_), _) | (_, VolumeRef::Branch(_)) => false,
            (_, VolumeRef::Name(requested)) => *requested == name,
        };

        let mut guests = self.all.iter_mut().filter(|(_, attachment)| attachment.kind == SessionKind::Guest);
        match guests.find(|(_, attachment)| has_name(attachment)) {
            Some((id, attachment)) => {
                attachment.require_epoch_check();
                *id
            }
            None => self.create(cx, VolumeRef::Name(name), SessionKind::Guest),
        }
    }

    /// Returns the attachment that continues `session`, creating it if necessary.
    ///
    /// An attachment in a later session is not shared, because only a metad knows what happened in between. If metad
    /// lets the client resume, the new session displaces that one and takes over its exports.
    fn find_or_resume(&mut self, cx: &mut Context, name: String, session: (BranchId, Epoch)) -> AttachmentId {
        let ticket = name.split_once(':').map(|(_, ticket)| ticket);
        let continues = |attachment: &Attachment| {
            // An attachment that waits for metad has named its last session only if it has continuing exports.
            let checked = attachment.session().is_some() || attachment.has_continuing_exports();
            attachment.kind == SessionKind::Guest
                && attachment.last_session == Some(session)
                && checked
                && attachment.ticket() == ticket
        };
        if let Some((id, _)) = self.all.iter().find(|(_, attachment)| continues(attachment)) {
            return *id;
        }

        let id = self.create(cx, VolumeRef::Name(name), SessionKind::Guest);
        self.all.get_mut(&id).expect("the attachment was just created").last_session = Some(session);
        id
    }

    /// Adds exports to the attachment `id` and returns the attachment.
    pub(super) fn add_exports(
        &mut self,
        id: AttachmentId,
        exports: impl IntoIterator<Item = (ExportId, Export)>,
    ) -> &mut Attachment {
        let attachment = self.all.get_mut(&id).expect("exports are added to an existing attachment");
        for (export, state) in exports {
            attachment.exports.insert(export, state);
            self.by_export.insert(export, id);
        }
        attachment
    }

    /// Removes an export whose clients have disconnected. Its queued requests fail, and its writes that the session
    /// has not started are withdrawn.
    pub fn close_export(&mut self, cx: &mut Context, export: ExportId) {
        self.broken_exports.remove(&export);
        let Some(attachment) = self.by_export.remove(&export).and_then(|id| self.all.get_mut(&id)) else {
            return;
        };
        attachment.exports.remove(&export);
        if !attachment.has_open_exports() && attachment.kind == SessionKind::Guest {
            attachment.idle_since = Some(cx.now);
            cx.metad.expedite_heartbeat(cx.now);
        }

        for request in attachment.requests.take_queued_of(export) {
            cx.complete(&request, Err(GuestError::SessionClosed));
        }
        if let Phase::Session(local) = &attachment.phase {
            let tickets = attachment.requests.abandon_writes_of(export);
            if !tickets.is_empty() {
                local.send(cx.outbox, replication::Event::Cancel { tickets });
            }
        }
    }

    /// Handles a request from an export.
    pub fn on_guest_request(&mut self, cx: &mut Context, export: ExportId, request: GuestRequest) {
        let request = PendingRequest {
            requester: Requester::Export(export),
            ticket: request.ticket,
            op: request.op,
            arrived: cx.now,
        };
        let Some(&id) = self.by_export.get(&export) else {
            self.fail(cx, &request);
            return;
        };

        // An older node would close the link when it receives the record.
        if matches!(request.op, GuestOp::MarkLost { .. }) && cx.links.level() < FeatureLevel::V0_4 {
            cx.complete(&request, Err(GuestError::Unsupported));
            return;
        }

        self.touch(id);
        match self.all.get_mut(&id) {
            Some(attachment) => attachment.submit(cx, request),
            None => self.fail(cx, &request),
        }
    }

    /// Fails a request that no session will serve: with `Io` if its export is broken, and otherwise with `SessionClosed`.
    fn fail(&self, cx: &mut Context, request: &PendingRequest) {
        let broken =
            matches!(request.requester, Requester::Export(export) if self.broken_exports.contains(&export));
        cx.complete(request, Err(if broken { GuestError::Io } else { GuestError::SessionClosed }));
    }

    /// Asks the clients of a branch to reconnect, which is how NBD clients learn a new size.
    pub fn reconnect_exports(&self, outbox: &mut Outbox, branch: BranchId) {
        let Some(attachment) = self.by_branch.get(&branch).and_then(|id| self.all.get(id)) else { return };
        for (&export, _) in attachment.exports.iter().filter(|(_, state)| state.is_open()) {
            outbox.emit(Effect::ExportReconnect { export });
        }
    }

    /// Refuses the waiting exports that have timed out.
    pub(super) fn expire_exports(&mut self, cx: &mut Context, id: AttachmentId) {
        let Some(attachment) = self.all.get(&id) else { return };
        if attachment.exports.values().all(|state| state.deadline() > cx.now) {
            return;
        }
        self.refuse_exports(cx, id, cx.now, &attachment.timeout_error());
        let attachment = self.all.get_mut(&id).expect("refusing exports removes no attachment");
        if attachment.exports.is_empty() && attachment.session().is_some() {
            attachment.idle_since = Some(cx.now);
        }
    }

    /// Refuses the waiting exports whose deadline is at or before `due_by`.
    pub(super) fn refuse_exports(
        &mut self,
        cx: &mut Context,
        id: AttachmentId,
        due_by: Time,
        error: &ExportError,
    ) {
        let Some(attachment) = self.all.get_mut(&id) else { return };
        for (export, _) in
            attachment.exports.extract_if(.., |_, state| !state.is_open() && state.deadline() <= due_by)
        {
            self.by_export.remove(&export);
            cx.outbox.emit(Effect::ExportRefused { export, error: error.clone() });
        }
    }

    /// Breaks the open and resuming exports of an attachment, because the volume was used by another guest, was
    /// deleted, or has lost writes. The other exports have seen nothing of the volume yet, so they start over.
    pub(super) fn break_open_exports(&mut self, cx: &mut Context, id: AttachmentId) {
        let Some(attachment) = self.all.get_mut(&id) else { return };
        attachment.last_session = None;
        attachment.is_provisional = false;
        if let Phase::Attaching(attaching) = &mut attachment.phase {
            attaching.restart(cx.now);
        }

        // Waiting exports send no requests, so all requests can be failed.
        let broken = take_continuing(&mut attachment.exports);
        let requests = attachment.requests.take_all();
        let unused = attachment.exports.is_empty();
        self.break_exports(cx, broken, requests);
        if unused {
            self.remove(cx, id);
        }
    }

    /// Marks exports as broken and fails `requests`. Both have already been removed from their attachment.
    pub(super) fn break_exports(
        &mut self,
        cx: &mut Context,
        exports: Vec<ExportId>,
        requests: VecDeque<PendingRequest>,
    ) {
        for export in exports {
            self.by_export.remove(&export);
            self.broken_exports.insert(export);
            cx.outbox.emit(Effect::ExportBroken { export });
        }
        for request in &requests {
            self.fail(cx, request);
        }
    }

    /// Returns the branch that an export is attached to, locally or remotely.
    pub fn branch_of_export(&self, export: ExportId) -> Option<BranchId> {
        match &self.all.get(self.by_export.get(&export)?)?.phase {
            Phase::Session(local) => Some(local.branch),
            Phase::Remote(remote) => Some(remote.export_info().branch),
            Phase::Attaching(_) | Phase::Snapshot(_) => None,
        }
    }
}
