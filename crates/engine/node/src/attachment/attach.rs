//! The `Attaching` phase: asking metad for a session, or for the location of a snapshot.
//!
//! A *session* is the only writer of a *branch*, the data to which a volume's name currently points. metad, the
//! metadata service, grants each session under a new *epoch*. An *attachment* is a volume's state on this node, and its
//! *exports* are the handles of local clients. The node's timer pass sends the requests, and metad's responses come
//! back here.
//!
//! A request is resent with the same request id until metad responds, and metad gives every copy the same
//! response. Refusals are cached too, so a retry after a refusal needs a new id.
//!
//! An attachment with open or resuming exports asks for its previous branch and names its previous epoch. It therefore
//! never gets another volume of the same name, and metad refuses it if another guest has attached in between. A volume
//! that Kubernetes has published is opened with a *ticket*. Such an attachment first presents the ticket in place of
//! the branch, because only the ticket tells the two devices of a live migration apart.

use super::remote::{Departure, Remote};
use super::{Attachment, Attachments, Context, Phase};
use crate::event::ExportError;
use crate::ids::AttachmentId;
use crate::metad::{Purpose, RESEND_INTERVAL, RETRY_INTERVAL};
use crate::status::{PendingAttachment, describe_refusal};
use proto::bugs::Bug;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse, SessionKind, VolumeRef};
use proto::keys::BranchKeys;
use proto::limits::{DISCONNECT_NOTICE_DELAY, EXPORT_OPEN_TIMEOUT};
use proto::{BranchId, Epoch, NodeId, RequestId, ShardId, Span, Time};

/// The retry interval while a live session on another node may be closing, because its last client has just
/// disconnected.
const HOLDER_POLL_INTERVAL: Span = Span::millis(40);
/// The longest that an export waits if the session's holder may be dead. That takes longer than other opens if the holder also
/// ran the leader. Proxmox VE gives a starting VM 30 seconds.
const TAKEOVER_TIMEOUT: Span = Span::secs(20);

/// The state of an attachment that is waiting for metad.
#[derive(Debug)]
pub(super) struct Attaching {
    request_id: RequestId,
    /// The volume and previous epoch sent under `request_id`. Resends must repeat them unchanged.
    target: Option<(VolumeRef, Option<Epoch>)>,
    /// When `target` was first sent.
    first_sent: Time,
    /// The token of the latest unanswered request.
    token: Option<u64>,
    send_at: Time,
    since: Time,
    /// Whether guests were already using the volume. They wait without a deadline, but give up at once if another
    /// guest has the session.
    resuming: bool,
    /// Whether to take the session from its holder, or from the source of a migration, because a guest is writing.
    force: bool,
    /// Whether the attachment was remote.
    was_remote: bool,
    /// Whether metad does not know the attachment's ticket. After a metadata restore, the guest may still continue.
    is_ticket_unknown: bool,
    /// The node that has handed the session over. It may ask for it back.
    handed_over_by: Option<NodeId>,
    /// The remote attachment to return to if metad reports that the session is still held.
    fallback: Option<Box<Remote>>,
    /// metad's latest refusal.
    refusal: Option<MetaRefusal>,
}

/// The next step for an attachment that metad has refused.
enum AfterRefusal {
    Retry,
    ReturnToRemote(Box<Remote>),
    /// The volume has changed since the open exports used it.
    BreakExports,
    GiveUp,
}

impl Attaching {
    /// Begins to wait for a session.
    pub fn new(cx: &mut Context) -> Attaching {
        Attaching {
            request_id: cx.metad.new_request_id(),
            target: None,
            first_sent: cx.now,
            token: None,
            send_at: cx.now,
            since: cx.now,
            resuming: false,
            force: false,
            was_remote: false,
            is_ticket_unknown: false,
            handed_over_by: None,
            fallback: None,
            refusal: None,
        }
    }

    /// Begins to wait for the next session of guests that are already using the volume.
    pub fn resuming(cx: &mut Context) -> Attaching {
        Attaching { resuming: true, ..Attaching::new(cx) }
    }

    pub fn next_wake(&self) -> Time {
        self.send_at
    }

    pub fn handed_over_by(&self) -> Option<NodeId> {
        self.handed_over_by
    }

    /// Continues from a remote attachment. Only a guest that is writing takes the session by force.
    pub fn continue_from(&mut self, remote: Remote, departure: Departure) {
        self.was_remote = true;
        let is_lost = departure == Departure::HolderLost;
        // A source that gets the session back has nothing to announce, but a target announces its first write.
        self.force = remote.needs_session() && (is_lost || remote.accepts_new_exports());
        self.handed_over_by = (departure == Departure::HandedOver).then_some(remote.holder());

        // A guest that takes the session from a lost holder has no holder to return to.
        let takes_over = is_lost && self.force;
        self.fallback = if takes_over { None } else { Some(Box::new(remote)) };
    }

    /// Starts over as a first attach, after the open exports were broken.
    pub fn restart(&mut self, now: Time) {
        self.resuming = false;
        self.since = now;
        self.force = false;
        self.handed_over_by = None;
        self.fallback = None;
        if self.token.is_none() {
            self.send_at = now;
        }
    }

    /// Abandons the current request, and sends a new one at the time `at`.
    pub fn start_over_at(&mut self, cx: &mut Context, at: Time) {
        self.request_id = cx.metad.new_request_id();
        self.target = None;
        self.send_at = at;
    }

    /// Schedules the next request after an attempt to get keys has ended, possibly with a `failure`.
    pub fn on_keys_response(&mut self, retry_at: Time, failure: Option<MetaRefusal>) {
        self.refusal = failure;
        if self.token.is_none() {
            self.send_at = retry_at;
        }
    }

    /// Returns the error for an export that has timed out in this phase.
    pub fn timeout_error(&self) -> ExportError {
        self.refusal.as_ref().map_or(ExportError::MetadUnavailable, ExportError::from_refusal)
    }

    /// Returns whether a heartbeat that was `age` old when the current request was sent describes the time after this
    /// attachment began to wait.
    fn was_waiting_by(&self, age: Span) -> bool {
        self.since + DISCONNECT_NOTICE_DELAY + age <= self.first_sent
    }

    /// Records a refusal, and decides whether to ask again.
    fn on_refused(&mut self, cx: &mut Context, refusal: &MetaRefusal) -> AfterRefusal {
        self.request_id = cx.metad.new_request_id();
        self.refusal = Some(refusal.clone());
        if matches!(refusal, MetaRefusal::AttachedElsewhere { .. })
            && let Some(remote) = self.fallback.take()
        {
            return AfterRefusal::ReturnToRemote(remote);
        }

        let target = self.target.take();
        let resumes_by_ticket = matches!(target, Some((VolumeRef::Name(_), Some(_))));
        let by_branch = matches!(target, Some((VolumeRef::Branch(_), _)));
        match refusal {
            // The guest would continue on a disk that has changed since its last session.
            MetaRefusal::Superseded { .. } => AfterRefusal::BreakExports,
            MetaRefusal::NoSuchVolume if resumes_by_ticket => {
                self.is_ticket_unknown = true;
                AfterRefusal::Retry
            }
            // The volume was deleted. Another one may have its name by now, which the guest must not write to.
            MetaRefusal::NoSuchVolume if by_branch => AfterRefusal::BreakExports,
            MetaRefusal::AttachedElsewhere { .. } if self.resuming => AfterRefusal::GiveUp,
            // The holder's last client may have just left. Only a newer heartbeat shows that the volume is still in use.
            MetaRefusal::AttachedElsewhere { live: true, in_use_ms_ago, .. }
                if !in_use_ms_ago.is_some_and(|age| self.was_waiting_by(Span::millis(age))) =>
            {
                self.send_at = cx.now + HOLDER_POLL_INTERVAL;
                AfterRefusal::Retry
            }
            MetaRefusal::AttachedElsewhere { live: true, node, .. }
                if cx.links.reachable_peers().contains(node) =>
            {
                AfterRefusal::GiveUp
            }
            // A holder that metad or this node cannot reach may be dead, in which case metad will grant the session.
            MetaRefusal::AttachedElsewhere { .. } => AfterRefusal::Retry,
            // These conditions are temporary.
            MetaRefusal::NotReady
            | MetaRefusal::Shrinking { .. }
            | MetaRefusal::UnknownNode
            | MetaRefusal::KeysNeeded { .. }
            | MetaRefusal::OtherShard { .. }
            | MetaRefusal::Frozen => AfterRefusal::Retry,
            // The epoch granted to this request ended before the response arrived. A new request gets either a new
            // epoch or the real reason.
            MetaRefusal::OldEpoch { .. } => AfterRefusal::Retry,
            _ => AfterRefusal::GiveUp,
        }
    }
}

impl Attachment {
    /// Sends or resends the request to metad if it is due.
    pub(super) fn request_attach(&mut self, cx: &mut Context, id: AttachmentId) {
        let snapshot = self.snapshot_name();
        let has_ticket = self.ticket().is_some();
        let resumed = self.resumed_session();
        let Phase::Attaching(attaching) = &mut self.phase else { return };
        if attaching.send_at > cx.now {
            return;
        }

        let request = if let Some((volume, snapshot)) = snapshot {
            let view = self.exports.values().find_map(|export| export.resumed_view());
            MetaRequest::Snapshot { volume, snapshot, view }
        } else {
            let by_ticket = has_ticket && !attaching.is_ticket_unknown;
            if has_ticket {
                // metad takes this as the target's first write, which fences the source of the migration.
                attaching.force = by_ticket && attaching.was_remote && self.requests.has_queued_write();
            } else if self.is_provisional {
                // The previous session was not allowed to write until metad had learned that the guest runs here.
                attaching.force = self.requests.has_queued_write();
            }

            if attaching.target.is_none() {
                attaching.first_sent = cx.now;
            }
            let target = attaching.target.get_or_insert_with(|| match resumed {
                Some((_, epoch)) if by_ticket => (self.volume.clone(), Some(epoch)),
                Some((branch, epoch)) => (VolumeRef::Branch(branch), Some(epoch)),
                None => (self.volume.clone(), None),
            });
            let (volume, resume_epoch) = target.clone();

            let keys = self.keys.ring.held();
            let names_shard = cx.params.shard.count > 1 && !Bug::AttachOnAnyShard.is_enabled();
            MetaRequest::Attach {
                request: attaching.request_id,
                volume,
                node: cx.params.node,
                process: cx.params.process,
                kind: self.kind,
                force: attaching.force && resume_epoch.is_some(),
                resume_epoch,
                keys: (!keys.is_empty()).then_some(keys),
                shard: names_shard.then_some(cx.params.shard),
            }
        };

        // Earlier copies stay outstanding, and the first response to arrive is used.
        attaching.token =
            Some(cx.metad.request(cx.outbox, Purpose::Attach(id, attaching.request_id), request));
        attaching.send_at = cx.now + RESEND_INTERVAL;
    }

    /// Describes the attachment if it is waiting for metad.
    pub(super) fn pending_view(&self) -> Option<PendingAttachment> {
        let Phase::Attaching(attaching) = &self.phase else { return None };
        Some(PendingAttachment {
            volume: match &self.volume {
                VolumeRef::Name(name) => name.clone(),
                VolumeRef::Branch(branch) => branch.to_string(),
            },
            kind: self.kind,
            since: attaching.since,
            reason: attaching
                .refusal
                .as_ref()
                .map_or_else(|| "the cluster has not responded".into(), describe_refusal),
            exports: self.exports.len(),
            queued_requests: self.requests.queued(),
        })
    }
}

/// Returns whether the refusal names another node that may be dead. A new leader still calls such a node live.
fn has_unreachable_holder(cx: &Context, refusal: &MetaRefusal) -> bool {
    let MetaRefusal::AttachedElsewhere { node, .. } = refusal else { return false };
    // A volume that is only published has no holder, for which metad sends the ID 0.
    ![NodeId(0), cx.params.node].contains(node) && !cx.links.reachable_peers().contains(node)
}

/// Returns the branch to which metad has resolved the name in an attach request or snapshot lookup.
///
/// metad checks the shard before it commits an attach, but the name may pass to another volume in between.
fn branch_of(response: &MetaResponse) -> Option<BranchId> {
    match response {
        MetaResponse::Refused(MetaRefusal::OtherShard { branch }) => Some(*branch),
        MetaResponse::Attached(attached) => Some(attached.branch),
        MetaResponse::RemoteSession(session) => Some(session.branch),
        MetaResponse::Snapshot(snapshot) => snapshot.levels.first().map(|level| level.branch),
        _ => None,
    }
}

/// Returns the keys of an encrypted volume that the attachment must have before it acts on a response.
fn keys_needed_by(response: &MetaResponse) -> Option<&BranchKeys> {
    match response {
        MetaResponse::Refused(MetaRefusal::KeysNeeded { keys }) => Some(keys),
        // The attachment can lack these keys if the name has passed to another volume since metad checked them.
        MetaResponse::Attached(new) if new.kind == SessionKind::Guest => new.keys.as_ref(),
        MetaResponse::RemoteSession(session) => session.keys.as_ref(),
        MetaResponse::Snapshot(snapshot) => snapshot.keys.as_ref(),
        _ => None,
    }
}

impl Attachments {
    /// Handles metad's response to an attach request or snapshot lookup.
    pub fn on_attach_response(
        &mut self,
        cx: &mut Context,
        id: AttachmentId,
        request_id: RequestId,
        token: u64,
        response: MetaResponse,
    ) {
        let attaching = match self.all.get_mut(&id).map(|attachment| &mut attachment.phase) {
            Some(Phase::Attaching(attaching)) if attaching.request_id == request_id => attaching,
            _ => {
                self.release_unused_epoch(cx, &response);
                return;
            }
        };

        // The timeout of an earlier copy is irrelevant while a later one is outstanding.
        if matches!(response, MetaResponse::Unavailable)
            && attaching.token.is_some_and(|latest| latest != token)
        {
            return;
        }
        attaching.token = None;
        attaching.send_at = cx.now + RETRY_INTERVAL;

        // Only the shard that owns a branch may attach it. Otherwise two shards could fence each other in turn. A
        // resuming client is already on the shard of the branch that it knows, and is broken if it gets another one.
        let is_new = !self.all[&id].has_continuing_exports();
        if is_new
            && let Some(branch) = branch_of(&response)
            && !cx.params.shard.owns(branch)
            && !Bug::AttachOnAnyShard.fires()
        {
            let error = ExportError::OtherShard(ShardId::index_of(branch, cx.params.shard.count));
            self.release_unused_epoch(cx, &response);
            self.refuse_exports(cx, id, Time::NEVER, &error);
            self.remove(cx, id);
            return;
        }

        if let Some(needed) = keys_needed_by(&response) {
            let attachment = self.all.get_mut(&id).expect("the attachment was found above");
            let has_keys = attachment.require_keys(cx, id, needed);
            if !has_keys {
                self.release_unused_epoch(cx, &response);
                return;
            }
        }

        match response {
            MetaResponse::Attached(attached) => self.start_session(cx, id, *attached),
            MetaResponse::RemoteSession(session) => self.start_remote(cx, id, *session),
            MetaResponse::Snapshot(snapshot) => self.start_reader(cx, id, *snapshot),
            MetaResponse::Refused(refusal) => self.on_attach_refused(cx, id, &refusal),
            // The request may have been committed, so retry with the same id.
            _ => {}
        }
    }

    /// Releases an epoch that was granted after its attachment stopped waiting. A late duplicate of the response
    /// that started a running session is ignored.
    fn release_unused_epoch(&self, cx: &mut Context, response: &MetaResponse) {
        if let MetaResponse::Attached(attached) = response
            && self.local_session(attached.branch).is_none_or(|local| local.epoch < attached.epoch)
        {
            cx.metad.release_epoch(cx.now, attached.branch, attached.epoch);
        }
    }

    fn on_attach_refused(&mut self, cx: &mut Context, id: AttachmentId, refusal: &MetaRefusal) {
        // This node may already forward another client's requests to that session, as the target of a live migration.
        if let MetaRefusal::AttachedElsewhere { node, epoch, .. } = refusal {
            let has_joined = self.join_remote(cx, id, *node, *epoch);
            if has_joined {
                return;
            }
        }

        let Some(attachment) = self.all.get_mut(&id) else { return };
        let Phase::Attaching(attaching) = &mut attachment.phase else { return };
        if has_unreachable_holder(cx, refusal) {
            // The usual time for an open begins only when the holder has gone.
            let deadline = (cx.now + EXPORT_OPEN_TIMEOUT).min(attaching.since + TAKEOVER_TIMEOUT);
            for export in attachment.exports.values_mut() {
                export.wait_until(deadline);
            }
        }

        match attaching.on_refused(cx, refusal) {
            AfterRefusal::ReturnToRemote(mut remote) => {
                remote.resume(cx.now);
                attachment.become_remote(cx, *remote);
            }
            _ if attachment.kind == SessionKind::Maintenance => self.retry_maintenance_later(cx, id),
            AfterRefusal::Retry => {}
            AfterRefusal::BreakExports => self.break_open_exports(cx, id),
            AfterRefusal::GiveUp => {
                self.refuse_exports(cx, id, Time::NEVER, &ExportError::from_refusal(refusal));
                self.remove(cx, id);
            }
        }
    }

    /// Removes a maintenance attachment. A new one is created after a delay if the branch is still assigned.
    pub(super) fn retry_maintenance_later(&mut self, cx: &mut Context, id: AttachmentId) {
        if let Some(branch) = self.all.get(&id).and_then(Attachment::maintained_branch) {
            self.assignments.retry_later(cx.now, branch);
        }
        self.remove(cx, id);
    }
}
