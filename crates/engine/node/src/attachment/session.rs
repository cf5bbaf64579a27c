//! The `Session` and `Snapshot` phases: starting, driving and ending sessions and snapshot readers.
//!
//! A *session* is the state machine that replicates the writes of one *branch* (a volume's data), and is its only
//! writer. An *attachment* is the volume's state on this node, and its *exports* are the handles of local clients. This
//! module starts a session when metad, the metadata service, has granted an *epoch* for it, feeds it events, and
//! handles its effects.
//!
//! A session with a higher epoch *fences* the older one, whose requests the replicas then refuse. A guest session that
//! is fenced attaches again by itself, unless another guest has had the volume. In that case the exports are *broken*:
//! their requests fail. A maintenance session has no guest. It runs while metad assigns it to this node, and is
//! displaced by a guest session. A snapshot reader needs no epoch, because its data never changes.

use super::attach::Attaching;
use super::exports::{self, Export};
use super::requests::PendingRequest;
use super::{Attachment, Attachments, Context, Instance, Phase, Verifications};
use crate::event::{ExportInfo, Notice, ResumePoint};
use crate::ids::AttachmentId;
use crate::metad::Purpose;
use crate::outbox::{Outbox, Task};
use crate::peer::{Endpoint, Leases};
use proto::control::{
    Attached, MetaRequest, SessionKind, SessionState, SessionStatus, SnapshotInfo, VolumeRef,
};
use proto::handshake::Negotiated;
use proto::keys::BranchKeys;
use proto::message::{Reply, ReplyFrame};
use proto::{BranchId, Epoch, ExportId, Geometry, Level, NodeId, RequestId, Time, VolumeId};
use replication::event::WaitReason;
use replication::{CloseReason, ReaderEffect, ReaderEvent, Session, SnapshotReader};
use std::collections::{BTreeMap, VecDeque};
use store::Source;

/// A session running on this node.
pub(super) struct LocalSession {
    pub session: Session,
    pub attachment: AttachmentId,
    pub instance: Instance,
    pub volume: VolumeId,
    pub branch: BranchId,
    pub epoch: Epoch,
    pub name: String,
    pub geometry: Geometry,
    /// Identifies the session to the local stores. It changes whenever a drive is mounted.
    pub source: Source,
    /// Whether session recovery has finished.
    pub recovered: bool,
    /// Whether the session has been asked to close.
    pub closing: bool,
    pub wait_reason: Option<WaitReason>,
    /// The node that handed the session over and still has the volume open, and the epoch at the handover. A request
    /// from that node with an older epoch belongs to a different guest.
    pub migration_peer: Option<(NodeId, Epoch)>,
}

impl LocalSession {
    pub fn is_serving(&self) -> bool {
        self.recovered && !self.closing
    }

    /// Queues an event for the session.
    pub fn send(&self, outbox: &mut Outbox, event: replication::Event) {
        outbox.defer(Task::Session(self.attachment, self.instance, event));
    }

    pub fn export_info(&self) -> ExportInfo {
        let (branch, point) = (self.branch, ResumePoint::Volume { branch: self.branch, epoch: self.epoch });
        ExportInfo {
            volume: self.volume,
            name: self.name.clone(),
            branch,
            geometry: self.geometry,
            read_only: false,
            point,
        }
    }

    /// Announces all of this shard's connections to the session.
    fn connect(&mut self, cx: &mut Context) {
        self.reconnect_locally(cx);
        for handshake in cx.links.outgoing_handshakes() {
            self.send(cx.outbox, connected_event(handshake));
        }
    }

    /// Gives the session a new connection to its own node, from which it learns the current drives of all shards.
    fn reconnect_locally(&mut self, cx: &mut Context) {
        cx.close_source(self.source);
        self.source = cx.endpoints.open(Endpoint::Attachment(self.attachment, self.instance));
        let node = cx.params.node;
        let process = cx.params.process;
        let connection = cx.links.next_connection();
        let mut drives = cx.drives.hellos();
        drives.extend(cx.links.handshake_with(node).into_iter().flat_map(|siblings| siblings.drives));
        self.send(cx.outbox, replication::Event::Connected { node, connection, process, drives });
    }

    fn on_notice(&mut self, cx: &mut Context, notice: replication::Notice) {
        match notice {
            replication::Notice::Waiting { reason } => self.wait_reason = Some(reason),
            replication::Notice::WaitEnded { .. } => self.wait_reason = None,
            replication::Notice::BadOnAllReplicas { chunk, block } => {
                let offset = self.geometry.offset(chunk, block);
                cx.corruption.on_unrecoverable(cx.now, (self.branch, chunk, block), offset);
            }
            _ => {}
        }
        cx.outbox.notice(Notice::Volume { branch: self.branch, name: self.name.clone(), notice });
    }
}

/// A snapshot reader running on this node.
pub(super) struct LocalReader {
    pub reader: SnapshotReader,
    pub attachment: AttachmentId,
    pub instance: Instance,
    pub volume: VolumeId,
    /// The name in the form `volume@snapshot`.
    pub name: String,
    /// Identifies the view that the name denoted when the reader was started.
    pub point: ResumePoint,
    /// Identifies the reader to the local stores.
    pub source: Source,
}

impl LocalReader {
    /// Queues an event for the reader.
    pub fn send(&self, outbox: &mut Outbox, event: ReaderEvent) {
        outbox.defer(Task::Reader(self.attachment, self.instance, event));
    }

    pub fn export_info(&self) -> ExportInfo {
        let branch = self.reader.branch();
        let geometry = self.reader.geometry();
        ExportInfo {
            volume: self.volume,
            name: self.name.clone(),
            branch,
            geometry,
            read_only: true,
            point: self.point,
        }
    }
}

/// The state that a new session takes over from the local session that it displaces.
#[derive(Default)]
struct Displaced {
    exports: BTreeMap<ExportId, Export>,
    requests: VecDeque<PendingRequest>,
    migration_peer: Option<(NodeId, Epoch)>,
}

fn connected_event(handshake: Negotiated) -> replication::Event {
    let Negotiated { peer, connection, process, drives, .. } = handshake;
    replication::Event::Connected { node: peer, connection, process, drives }
}

impl Attachment {
    /// Asks the session, if there is one, to drain, flush and detach.
    pub(super) fn close_session(&mut self, cx: &mut Context) {
        let Some(local) = self.session_mut() else { return };
        if local.closing {
            return;
        }
        local.closing = true;
        local.send(cx.outbox, replication::Event::Close);
        cx.metad.expedite_heartbeat(cx.now);
    }

    /// Returns the node that has just handed the session over, and the epoch at the handover.
    fn migration_peer(&self) -> Option<(NodeId, Epoch)> {
        // A published volume never returns to the device that has handed it over.
        if self.ticket().is_some() {
            return None;
        }
        let Phase::Attaching(attaching) = &self.phase else { return None };
        // The previous holder is paired only with the guest that had the volume open at the time of the handover.
        let (_, epoch) = self.resumed_session()?;
        Some((attaching.handed_over_by()?, epoch))
    }

    /// Passes a new session the keys, and the previous session's proof that the guests' writes were flushed.
    fn prepare_session(&mut self, session: &mut Session, keys: Option<&BranchKeys>) {
        if self.has_continuing_exports() {
            session.mark_guests_continuing();
            if let Some(proof) = self.flush_proof.take() {
                session.inherit(*proof);
            }
        }
        self.keys.ring = self.keys.ring.for_branches(keys);
        session.unlock(&self.keys.ring);
    }

    /// Closes a session that no open export uses, once its idle delay has passed.
    ///
    /// If abandoned writes are still stuck then, the recovery of the next session decides their outcome. A running
    /// verification keeps the session open, so that its result comes from a single session.
    pub(super) fn close_if_idle(&mut self, cx: &mut Context, stopping: bool) {
        let Some(local) = self.session().filter(|local| !local.closing) else { return };
        if !stopping {
            let too_early = self.idle_deadline(cx.metad.has_leader()).is_some_and(|at| at > cx.now);
            if too_early || cx.verifications.is_running(local.branch) {
                return;
            }
            // The guest has left, so a migration's target that waits for the session may have it.
            if !self.has_source_guest() {
                self.handover.promote_standby(cx.now);
            }
        }
        self.close_session(cx);
    }
}

impl Attachments {
    // Lookup.

    pub(super) fn local_sessions(&self) -> impl Iterator<Item = &LocalSession> {
        self.all.values().filter_map(Attachment::session)
    }

    pub(super) fn local_session(&self, branch: BranchId) -> Option<&LocalSession> {
        self.all.get(self.by_branch.get(&branch)?)?.session()
    }

    pub(super) fn snapshots(&self) -> impl Iterator<Item = &LocalReader> {
        self.all.values().filter_map(|attachment| match &attachment.phase {
            Phase::Snapshot(snapshot) => Some(snapshot),
            _ => None,
        })
    }

    /// Describes all sessions, including those that are recovering or closing.
    pub fn statuses(&self) -> impl Iterator<Item = SessionStatus> {
        self.local_sessions().map(|local| local.session.status())
    }

    /// Returns the branch of each session, and the name that its volume had when the session began.
    pub fn session_names(&self) -> impl Iterator<Item = (BranchId, &str)> {
        self.local_sessions().map(|local| (local.branch, local.name.as_str()))
    }

    /// Describes the sessions for a heartbeat. A guest session without exports counts as closing already, so that
    /// metad delays the requests that it blocks instead of refusing them.
    pub fn heartbeat_statuses(&self, verifications: &Verifications) -> Vec<SessionStatus> {
        let status = |attachment: &Attachment| {
            let local = attachment.session()?;
            let mut status = local.session.status();
            let unused = attachment.kind == SessionKind::Guest && attachment.exports.is_empty();
            if unused && !verifications.is_running(local.branch) {
                status.state = SessionState::Closing;
            }
            Some(status)
        };
        self.all.values().filter_map(status).collect()
    }

    /// Returns the session of `branch` and the epoch that it was started with.
    pub fn session(&self, branch: BranchId) -> Option<(&Session, Epoch)> {
        self.local_session(branch).map(|local| (&local.session, local.epoch))
    }

    /// Returns the instance that currently serves an attachment.
    pub fn instance_of(&self, id: AttachmentId) -> Option<Instance> {
        match &self.all.get(&id)?.phase {
            Phase::Session(local) => Some(local.instance),
            Phase::Snapshot(snapshot) => Some(snapshot.instance),
            Phase::Attaching(_) | Phase::Remote(_) => None,
        }
    }

    /// Passes an event to a session, unless that instance has ended. Guest I/O is passed as one batch, together with the
    /// guest I/O that follows it in `outbox`.
    pub fn deliver(
        &mut self,
        now: Time,
        id: AttachmentId,
        instance: Instance,
        leases: &Leases,
        outbox: &mut Outbox,
        event: replication::Event,
    ) {
        let Some(local) = self.all.get_mut(&id).and_then(Attachment::session_mut) else { return };
        if local.instance != instance {
            return;
        }

        let leases = leases.for_session(local.epoch);
        if event.is_guest_io() {
            let rest = std::iter::from_fn(|| outbox.take_guest_io((id, instance)));
            local.session.handle_batch(now, &leases, std::iter::once(event).chain(rest));
        } else {
            local.session.handle(now, &leases, event);
        }
    }

    /// Returns a session and its source, unless that instance has ended.
    pub fn running_session(
        &mut self,
        id: AttachmentId,
        instance: Instance,
    ) -> Option<(&mut Session, Source)> {
        let local = self.all.get_mut(&id)?.session_mut().filter(|local| local.instance == instance)?;
        Some((&mut local.session, local.source))
    }

    /// Returns a snapshot reader and its source, unless that instance has ended.
    pub fn running_reader(
        &mut self,
        id: AttachmentId,
        instance: Instance,
    ) -> Option<(&mut SnapshotReader, Source)> {
        match &mut self.all.get_mut(&id)?.phase {
            Phase::Snapshot(snapshot) if snapshot.instance == instance => {
                Some((&mut snapshot.reader, snapshot.source))
            }
            _ => None,
        }
    }

    // Starting and ending.

    /// Starts the session that metad has granted to the attachment `id`.
    pub(super) fn start_session(&mut self, cx: &mut Context, id: AttachmentId, attached: Attached) {
        let branch = attached.branch;
        let epoch = attached.epoch;
        let attachment = &self.all[&id];
        let resumed = attachment.resumed_session();

        // The open exports were using another branch, so their guest would continue on a different disk.
        if let Some((previous_branch, _)) = resumed
            && previous_branch != branch
        {
            cx.metad.release_epoch(cx.now, branch, epoch);
            self.break_open_exports(cx, id);
            return;
        }

        let migration_peer = attachment.migration_peer();
        let displaced = match self.local_session(branch) {
            // The response is late, and a newer session is already running.
            Some(running) if running.epoch >= epoch => {
                self.remove(cx, id);
                return;
            }
            Some(running) => self.displace(cx, running.attachment, id, epoch),
            None => Displaced::default(),
        };

        let instance = self.instances.allocate(id);
        let keys = attached.keys.clone();
        let is_provisional = attached.is_provisional;
        let mut local = LocalSession {
            attachment: id,
            instance,
            volume: attached.volume,
            branch,
            epoch,
            name: attached.name.clone(),
            geometry: attached.geometry,
            source: cx.endpoints.open(Endpoint::Attachment(id, instance)),
            recovered: false,
            closing: false,
            wait_reason: None,
            migration_peer: migration_peer.or(displaced.migration_peer),
            session: Session::new(attached, cx.params.cluster, cx.params.node, cx.now),
        };
        local.connect(cx);
        for event in self.early_updates.for_branch(branch) {
            local.send(cx.outbox, event);
        }
        self.by_branch.insert(branch, id);

        let name = local.name.clone();
        let has_displaced_clients = !displaced.exports.is_empty();
        let attachment = self.add_exports(id, displaced.exports);
        if has_displaced_clients {
            attachment.require_epoch_check();
        }
        attachment.prepare_session(&mut local.session, keys.as_ref());
        attachment.requests.prepend(displaced.requests);

        attachment.phase = Phase::Session(local);
        attachment.last_session = Some((branch, epoch));
        attachment.is_provisional = is_provisional;
        self.follow_rename(cx, id, name);
    }

    /// Ends the session of the attachment `id` in favour of a local session with the newer `epoch`. This happens
    /// when a guest displaces a maintenance session, or opens a renamed volume under its new name.
    fn displace(
        &mut self,
        cx: &mut Context,
        id: AttachmentId,
        successor: AttachmentId,
        epoch: Epoch,
    ) -> Displaced {
        let has_same_ticket = self.all[&id].ticket() == self.all[&successor].ticket();
        let attachment = self.all.get_mut(&id).expect("the displaced attachment exists");
        let local = attachment.session().expect("the displaced attachment has a session");
        let branch = local.branch;
        let migration_peer = local.migration_peer;
        let consecutive = local.epoch.next() == Some(epoch);

        attachment.handover.refuse_all(cx, branch);
        self.end_session(cx, id, CloseReason::Fenced);
        let mut attachment = self.all.remove(&id).expect("ending a session keeps its attachment");
        attachment.requeue_requests(cx);
        let mut exports = attachment.exports;
        let requests = attachment.requests.take_queued();

        if consecutive && has_same_ticket {
            return Displaced { exports, requests, migration_peer };
        }
        // Another device has the volume now, or another session held it in between and may have written to it.
        self.break_exports(cx, exports::take_continuing(&mut exports), requests);
        Displaced { exports, ..Displaced::default() }
    }

    /// Updates the attachment's name if the volume was renamed. New exports that wait for the old name move to
    /// another attachment, because that name now refers to a different volume or to none.
    fn follow_rename(&mut self, cx: &mut Context, id: AttachmentId, name: String) {
        let Some(Attachment { volume: VolumeRef::Name(current), exports, .. }) = self.all.get_mut(&id) else {
            return;
        };
        // A published volume is opened as `NAME:TICKET`, and keeps its ticket when it is renamed.
        let name = match current.split_once(':') {
            Some((_, ticket)) => format!("{name}:{ticket}"),
            None => name,
        };
        if *current == name {
            return;
        }

        let old_name = std::mem::replace(current, name);
        let waiting: Vec<_> = exports.extract_if(.., |_, state| !state.has_seen_data()).collect();
        if !waiting.is_empty() {
            let other = self.find_or_create(cx, old_name);
            self.add_exports(other, waiting).open_waiting_exports(cx.outbox);
        }
    }

    /// Starts reading a snapshot that metad has located.
    pub(super) fn start_reader(&mut self, cx: &mut Context, id: AttachmentId, info: SnapshotInfo) {
        let Some(attachment) = self.all.get_mut(&id) else { return };
        let Some((volume, snapshot)) = attachment.snapshot_name() else { return };
        let Some(&Level { branch, generation, .. }) = info.levels.first() else { return };
        let point = ResumePoint::Snapshot { branch, generation, id: info.id };
        // A client that resumes must not read another snapshot that has since taken the name.
        if attachment.exports.values().any(|export| export.expects_other_than(point)) {
            self.break_open_exports(cx, id);
            return;
        }

        let instance = self.instances.allocate(id);
        let mut snapshot = LocalReader {
            attachment: id,
            instance,
            point,
            volume: info.volume,
            name: format!("{volume}@{snapshot}"),
            source: cx.endpoints.open(Endpoint::Attachment(id, instance)),
            reader: SnapshotReader::new(info, cx.params.cluster, cx.params.node, cx.now),
        };
        snapshot.reader.unlock(&attachment.keys.ring);
        for handshake in cx.links.outgoing_handshakes() {
            snapshot.send(cx.outbox, ReaderEvent::Connected { node: handshake.peer });
        }
        snapshot.send(cx.outbox, ReaderEvent::Wake);

        attachment.phase = Phase::Snapshot(snapshot);
        attachment.open_waiting_exports(cx.outbox);
    }

    /// Drops the session of an attachment, if it has one, and returns the attachment to `Attaching`.
    pub(super) fn end_session(&mut self, cx: &mut Context, id: AttachmentId, reason: CloseReason) {
        let Some(attachment) = self.all.get_mut(&id) else { return };
        let Some(&LocalSession { branch, instance, source, .. }) = attachment.session() else {
            return;
        };
        self.by_branch.remove(&branch);
        self.instances.remove(instance);
        cx.leases.release(cx.now, cx.links, branch);
        cx.close_source(source);
        cx.outbox.notice(Notice::SessionClosed { branch, reason });

        let attaching =
            if reason == CloseReason::Fenced { Attaching::resuming(cx) } else { Attaching::new(cx) };
        attachment.phase = Phase::Attaching(attaching);
        attachment.idle_since = None;
    }

    /// Decides what follows a session that has closed.
    fn on_session_closed(
        &mut self,
        cx: &mut Context,
        id: AttachmentId,
        info: ExportInfo,
        reason: CloseReason,
    ) {
        self.end_session(cx, id, reason);
        let needed = self.is_needed(id);
        let Some(attachment) = self.all.get_mut(&id) else { return };
        let new_holder = attachment.handover.finish(cx, info.branch, reason == CloseReason::Clean);
        match (new_holder, reason) {
            _ if !needed => self.remove(cx, id),
            (Some(holder), _) => attachment.follow_handover(cx, holder, info),
            _ if attachment.kind == SessionKind::Maintenance => self.retry_maintenance_later(cx, id),
            // Acknowledged writes may be lost, as when a disk is reset. The guest must not continue unaware.
            (None, CloseReason::PossibleDataLoss) => self.break_open_exports(cx, id),
            (None, CloseReason::Fenced | CloseReason::Clean | CloseReason::Aborted) => {
                attachment.requeue_requests(cx)
            }
        }
    }

    // Effects.

    /// Handles an effect of the session of the attachment `id`. The node routes `Send` itself.
    pub fn on_session_effect(&mut self, cx: &mut Context, id: AttachmentId, effect: replication::Effect) {
        let attachment = self.all.get_mut(&id).expect("a running session has an attachment");
        let local = attachment.session_mut().expect("only a running session is polled");
        match effect {
            replication::Effect::Complete { ticket, result } => attachment.on_completed(cx, ticket, result),
            replication::Effect::Meta { token, request } => {
                let purpose = Purpose::Session(id, local.instance, token);
                let request = self.prepare_detach(cx, id, *request);
                cx.metad.request(cx.outbox, purpose, request);
            }
            replication::Effect::Opened { geometry } => {
                local.recovered = true;
                local.geometry = geometry;
                attachment.start_serving(cx);
            }
            replication::Effect::Resized { geometry } => {
                local.geometry = geometry;
                attachment.resize_exports(cx.outbox, geometry);
            }
            replication::Effect::Closed { reason, proof } => {
                let info = local.export_info();
                attachment.flush_proof = proof;
                self.on_session_closed(cx, id, info, reason);
            }
            replication::Effect::Notice(notice) => local.on_notice(cx, notice),
            replication::Effect::Send { .. } => unreachable!("the host routes requests to copies"),
        }
    }

    /// Prepares for a session's `Detach`, and turns it into a `HandOver` if another node is to get the session. Any
    /// other request is returned unchanged.
    fn prepare_detach(&mut self, cx: &mut Context, id: AttachmentId, request: MetaRequest) -> MetaRequest {
        let MetaRequest::Detach { branch, epoch, clean } = request else { return request };
        // The session has stopped serving. Its leases are returned before the detach commits, so that the next
        // session does not wait for them.
        cx.leases.release(cx.now, cx.links, branch);
        // This is the last chance to report the session's resync statistics.
        cx.metad.expedite_heartbeat(cx.now);

        // Only a clean detach may hand the session over. Otherwise the target could serve writes that are not flushed.
        if !clean {
            return request;
        }
        let is_needed_locally = self.is_needed(id) && self.all[&id].has_source_guest();
        let Some(attachment) = self.all.get_mut(&id) else { return request };
        match attachment.handover.commit(cx, branch, is_needed_locally) {
            Some(to) => MetaRequest::HandOver { branch, epoch, to },
            None => request,
        }
    }

    /// Handles an effect of the snapshot reader of the attachment `id`. The node routes `Send` itself.
    pub fn on_reader_effect(
        &mut self,
        cx: &mut Context,
        id: AttachmentId,
        instance: Instance,
        effect: ReaderEffect,
    ) {
        match effect {
            ReaderEffect::Complete { ticket, result } => {
                let attachment = self.all.get_mut(&id).expect("a running reader has an attachment");
                attachment.on_completed(cx, ticket, result);
            }
            // The snapshot was deleted. Its exports break, and new ones look the name up again.
            ReaderEffect::SnapshotDeleted => self.remove(cx, id),
            ReaderEffect::Meta { token, request } => {
                cx.metad.request(cx.outbox, Purpose::Reader(id, instance, token), request);
            }
            ReaderEffect::Send { .. } => unreachable!("the host routes requests to copies"),
        }
    }

    // Input.

    /// Queues an event for every session.
    pub fn broadcast(&self, outbox: &mut Outbox, event: &replication::Event) {
        for local in self.local_sessions() {
            local.send(outbox, event.clone());
        }
    }

    /// Queues the notice of a drive's flush for the sessions that it may concern.
    pub fn announce_flush(&self, outbox: &mut Outbox, event: &replication::Event) {
        for local in self.local_sessions().filter(|local| local.session.follows_flushes()) {
            local.send(outbox, event.clone());
        }
    }

    /// Passes an update from metad to the session of `branch`, or to all sessions if `branch` is `None`.
    pub fn on_metad_update(
        &mut self,
        outbox: &mut Outbox,
        branch: Option<BranchId>,
        event: replication::Event,
    ) {
        // The update may have overtaken the response that will start a session, so it is kept for that session.
        if self.all.values().any(|attachment| matches!(attachment.phase, Phase::Attaching(_))) {
            self.early_updates.record(branch, &event);
        } else {
            self.early_updates.clear();
        }

        match branch {
            Some(branch) => self.send_to_branch(outbox, branch, event),
            None => self.broadcast(outbox, &event),
        }
    }

    /// Queues an event for the session of `branch`, if there is one.
    pub fn send_to_branch(&self, outbox: &mut Outbox, branch: BranchId, event: replication::Event) {
        if let Some(local) = self.local_session(branch) {
            local.send(outbox, event);
        }
    }

    /// Fences the session of `branch` if it is older than the epoch `newer`, which `node` has reported.
    pub fn revoke(&self, outbox: &mut Outbox, node: NodeId, branch: BranchId, newer: Epoch) {
        if let Some(local) = self.local_session(branch).filter(|local| local.epoch < newer) {
            local.send(outbox, replication::Event::Revoked { node, epoch: newer });
        }
    }

    /// Routes a reply from a replica on `node` to the session or reader that sent the request. An unsolicited reply
    /// goes to the session of its branch.
    pub fn route_reply(
        &self,
        now: Time,
        node: NodeId,
        mut frame: ReplyFrame,
        leases: &mut Leases,
        outbox: &mut Outbox,
    ) {
        let recipient = match frame.token {
            0 => self.by_branch.get(&frame.branch).map(|id| (*id, 0)),
            wire_token => self.instances.resolve(wire_token),
        };
        let Some((id, token)) = recipient else { return };
        frame.token = token;

        match self.all.get(&id).map(|attachment| &attachment.phase) {
            Some(Phase::Session(local)) => {
                if local.branch == frame.branch
                    && matches!(frame.reply, Reply::FenceReport(_) | Reply::Surveyed(_) | Reply::Done)
                {
                    // The replica has accepted the session's epoch, so its node can grant a lease.
                    outbox.needs_maintenance |=
                        leases.track(now, (node, frame.drive), local.branch, local.epoch);
                }
                local.send(outbox, replication::Event::Reply { node, frame });
            }
            Some(Phase::Snapshot(snapshot)) => snapshot.send(outbox, ReaderEvent::Reply { node, frame }),
            _ => {}
        }
    }

    /// Announces a new outgoing link to all snapshot readers and sessions.
    pub fn on_link_up(&self, outbox: &mut Outbox, handshake: Negotiated) {
        let node = handshake.peer;
        for snapshot in self.snapshots() {
            snapshot.send(outbox, ReaderEvent::Connected { node });
        }
        self.broadcast(outbox, &connected_event(handshake));
    }

    /// Announces the loss of the outgoing link to `node` to all attachments.
    pub fn on_link_down(&mut self, outbox: &mut Outbox, node: NodeId) {
        self.broadcast(outbox, &replication::Event::Disconnected { node });
        for snapshot in self.snapshots() {
            snapshot.send(outbox, ReaderEvent::Disconnected { node });
        }

        for attachment in self.all.values_mut() {
            if let Phase::Remote(remote) = &mut attachment.phase
                && remote.holder() == node
            {
                remote.forget_outstanding();
                outbox.needs_maintenance = true;
            }
        }
    }

    /// Makes every session learn the current set of local drives.
    pub fn on_drives_changed(&mut self, cx: &mut Context) {
        for local in self.all.values_mut().filter_map(Attachment::session_mut) {
            local.reconnect_locally(cx);
        }
    }

    /// Makes all sessions and snapshot readers give up on their requests to the other shards.
    pub fn on_siblings_lost(&mut self, cx: &mut Context) {
        self.on_drives_changed(cx);
        let node = cx.params.node;
        for snapshot in self.snapshots() {
            snapshot.send(cx.outbox, ReaderEvent::Disconnected { node });
            snapshot.send(cx.outbox, ReaderEvent::Connected { node });
        }
    }

    /// Starts a verification if `branch` has a session on this node, and reports its state if it is known.
    pub fn start_verification(&self, cx: &mut Context, branch: BranchId, id: RequestId, repair: bool) {
        if let Some(local) = self.local_session(branch) {
            cx.verifications.start(id, branch, local.geometry.size, repair);
        }
        cx.verifications.report(id, cx.metad, cx.outbox);
    }
}
