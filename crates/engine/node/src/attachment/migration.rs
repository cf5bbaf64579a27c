//! Live migration: a volume that is open on two nodes, with one session that moves between them.
//!
//! A *session* is the only writer of a *branch* (a volume's data). It runs on one node, the *holder*, and metad, the
//! metadata service, gives each new session a higher *epoch*. An *attachment* is a volume's state on one node, and an
//! *export* is a local client's handle on it. `Node` calls this module for the migration requests of other nodes, and
//! for their replies.
//!
//! The target's hypervisor opens the volume and reads from it long before the guest moves:
//!
//! 1. metad lets the target open the volume as a [`Remote`] attachment. Its reads are forwarded to the node that
//!    holds the session.
//! 2. The first write on the target requests the session. The holder drains, flushes and detaches in favour of the
//!    target, which then attaches.
//! 3. The two nodes have swapped roles. The source's exports stay open and forward their reads, and a write there
//!    requests the session back.
//!
//! Whichever guest continues therefore gets the volume, and neither sees an error. If the holder's guests leave
//! before any write on the other side, the remote attachment inherits the session.
//!
//! The two nodes form a pair. Until the target writes, metad keeps that pair across restarts of either node. If any
//! other guest takes the volume, for example by force, the remote side's exports break. See
//! `docs/internals/consistency.md#live-migration`.
//!
//! A volume that Kubernetes has published to a node is opened with a *ticket*, which identifies that node's device. It
//! moves only one way, and metad decides by the ticket whether a guest may continue.
//! See `docs/design/kubernetes.md#live-migration`.

use super::attach::Attaching;
use super::handover::Claim;
use super::remote::{Departure, Remote};
use super::requests::{PendingRequest, Requester};
use super::session::LocalSession;
use super::{Attachment, Attachments, Context, Phase};
use crate::event::{ExportInfo, ResumePoint};
use crate::ids::AttachmentId;
use crate::metad::Purpose;
use proto::bugs::Bug;
use proto::control::{MetaRequest, MetaResponse, RemoteSession, SessionKind, VolumeRef};
use proto::limits::BLOCK;
use proto::message::{Reply, ReplyFrame, Request, RequestFrame};
use proto::{Epoch, NodeId, Refusal, Ticket};
use replication::GuestOp;
use store::Source;

/// Whether metad has confirmed the session's epoch since the latest new client joined the attachment.
///
/// A forced migration to the holder ends its epoch, and the new guest can open the volume before the holder learns of
/// that. The displaced guest on the other node must not read the new guest's data meanwhile. Its writes need no such
/// check, because metad commits every handover.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EpochCheck {
    Passed,
    /// The next forwarded read makes the holder ask metad.
    Needed,
    /// The holder waits for metad's response to the request with this token.
    Requested(u64),
}

impl LocalSession {
    /// Returns whether a remote attachment on `node` with the given epoch belongs to this session. It does if it was
    /// opened during this session, or if it handed the session over.
    ///
    /// Suppose a hung guest is replaced by force, and then wakes up and requests the session. Without this check, two
    /// guests would write one disk.
    fn is_paired_with(&self, node: NodeId, epoch: Epoch) -> bool {
        self.epoch == epoch
            || self
                .migration_peer
                .is_some_and(|(peer, handover_epoch)| peer == node && epoch >= handover_epoch)
            || Bug::ShareWithOutdatedPeer.fires()
    }
}

impl Attachment {
    /// Returns whether the guest that a migration would move is still on this node, or is reconnecting to it.
    ///
    /// A client that presents the attachment's ticket is the same device, even if it does not resume.
    pub(super) fn has_source_guest(&self) -> bool {
        match self.ticket() {
            Some(_) => !self.exports.is_empty(),
            None => self.has_continuing_exports(),
        }
    }

    /// Returns whether new clients must wait for the session to close, because its guest may have moved to a target.
    ///
    /// A new client that joined the session would be paired with that target, and the two would write in turn. After
    /// the close, either the target has the session or metad decides about the new client. That also holds for an
    /// expired standby request, whose sender may only be cut off from this node.
    pub(super) fn yields_to_target(&self) -> bool {
        self.handover.has_standby() && !self.has_source_guest()
    }

    /// Records that a client has joined without an attach request of its own.
    pub(super) fn require_epoch_check(&mut self) {
        // metad refuses a forced migration of a volume that needs a ticket.
        if self.ticket().is_none() {
            self.epoch_check = EpochCheck::Needed;
        }
    }

    /// Starts serving the exports through the holder.
    pub(super) fn become_remote(&mut self, cx: &mut Context, mut remote: Remote) {
        remote.ticket_accepted_at = if self.ticket().is_some() { Some(cx.now) } else { None };
        self.phase = Phase::Remote(remote);
        self.is_provisional = false;
        self.idle_since = None;
        cx.outbox.needs_maintenance = true;
        self.start_serving(cx);
    }

    /// Keeps the open exports working after their session has been handed over to `holder`.
    pub(super) fn follow_handover(&mut self, cx: &mut Context, holder: NodeId, info: ExportInfo) {
        self.requeue_requests(cx);
        self.become_remote(cx, Remote::after_handover(holder, info));
    }

    pub(super) fn maintain_remote(&mut self, cx: &mut Context) {
        let epoch = self.last_session.map_or(Epoch::default(), |(_, epoch)| epoch);
        if let Phase::Remote(remote) = &mut self.phase
            && let Some(departure) = remote.maintain(cx, epoch, &self.requests)
        {
            self.leave_remote(cx, departure);
        }
    }

    /// Stops forwarding and asks metad for the session.
    fn leave_remote(&mut self, cx: &mut Context, departure: Departure) {
        let previous = std::mem::replace(&mut self.phase, Phase::Attaching(Attaching::resuming(cx)));
        let (Phase::Remote(remote), Phase::Attaching(attaching)) = (previous, &mut self.phase) else {
            unreachable!("only a remote attachment leaves its holder");
        };
        attaching.continue_from(remote, departure);
        // The forwarded reads go first, because the queued writes arrived after them.
        let requests = self.requests.take_all();
        self.requests.prepend(requests);
        cx.outbox.needs_maintenance = true;
    }
}

impl Attachments {
    // The node without the session.

    /// Opens a volume whose session is on another node, as metad has permitted.
    pub(super) fn start_remote(&mut self, cx: &mut Context, id: AttachmentId, session: RemoteSession) {
        let RemoteSession { volume, branch, name, geometry, node, epoch, .. } = session;
        let has_joined = self.join_remote(cx, id, node, epoch);
        if has_joined {
            return;
        }
        let Some(attachment) = self.all.get_mut(&id) else { return };

        // A guest that continues keeps its epoch. The holder's new session may yet find that writes were lost, which
        // supersedes only the guests of older epochs.
        let continues = attachment.has_continuing_exports() && attachment.ticket().is_none();
        let kept_epoch = match attachment.last_session {
            Some((previous_branch, previous_epoch)) if continues && previous_branch == branch => {
                Some(previous_epoch)
            }
            _ => None,
        };
        let own_epoch = kept_epoch.unwrap_or(epoch);
        attachment.last_session = Some((branch, own_epoch));

        let point = ResumePoint::Volume { branch, epoch: own_epoch };
        let info = ExportInfo { volume, name, branch, geometry, read_only: false, point };
        let mut remote = Remote::new(node, info);
        if kept_epoch.is_some() {
            remote.follow(cx.now, epoch);
        }
        attachment.become_remote(cx, remote);
    }

    /// Merges the attachment `id` into an existing remote attachment for the same volume, holder and epoch. Returns
    /// `false` if there is none.
    pub(super) fn join_remote(
        &mut self,
        cx: &mut Context,
        id: AttachmentId,
        holder: NodeId,
        epoch: Epoch,
    ) -> bool {
        let Some(VolumeRef::Name(name)) = self.all.get(&id).map(|attachment| &attachment.volume) else {
            return false;
        };
        let joinable = |other: &Attachment| {
            let Phase::Remote(remote) = &other.phase else { return false };
            other.last_session.is_some_and(|(_, shared)| shared == epoch)
                && remote.accepts_new_exports()
                && remote.holder() == holder
                && remote.export_info().name == *name
        };
        let Some((&other, _)) = self.all.iter().find(|(_, other)| joinable(other)) else { return false };

        let mut joining = self.all.remove(&id).expect("the joining attachment exists");
        let joined = self.add_exports(other, joining.exports);
        joined.idle_since = None;
        joined.open_waiting_exports(cx.outbox);
        for request in joining.requests.take_queued() {
            joined.submit(cx, request);
        }
        true
    }

    /// Passes a reply to the remote attachment that is waiting for it, if any.
    pub fn on_remote_reply(&mut self, cx: &mut Context, node: NodeId, frame: &ReplyFrame) {
        self.reset_timers();
        for attachment in self.all.values_mut() {
            if let Phase::Remote(remote) = &mut attachment.phase
                && remote.holder() == node
                && let Some(departure) =
                    remote.on_reply(cx, &mut attachment.requests, &attachment.keys.ring, frame)
            {
                attachment.leave_remote(cx, departure);
            }
        }
    }

    // The node with the session.

    /// Submits a read forwarded by a remote attachment on `node`, as if a local guest had sent it.
    pub fn on_remote_read(
        &mut self,
        cx: &mut Context,
        source: Source,
        node: NodeId,
        frame: &RequestFrame,
        offset: u64,
        len: u32,
    ) -> Result<(), Refusal> {
        let branch = frame.scope.branch;
        let attachment = self.by_branch.get(&branch).and_then(|id| self.all.get_mut(id));
        let attachment = attachment
            .filter(|attachment| attachment.kind == SessionKind::Guest)
            .ok_or(Refusal::ShuttingDown)?;
        let local = attachment.session().filter(|local| local.is_serving()).ok_or(Refusal::ShuttingDown)?;
        if !local.is_paired_with(node, frame.scope.epoch) {
            return Err(Refusal::OldEpoch);
        }

        match attachment.epoch_check {
            EpochCheck::Passed => {}
            // The peer repeats a read that is refused in this way.
            EpochCheck::Requested(_) => return Err(Refusal::ShuttingDown),
            EpochCheck::Needed => {
                let request = MetaRequest::Views { branch, epoch: local.epoch };
                let token = cx.metad.request(cx.outbox, Purpose::CheckEpoch(local.attachment), request);
                attachment.epoch_check = EpochCheck::Requested(token);
                return Err(Refusal::ShuttingDown);
            }
        }

        // The peer requests whole blocks, but the volume may end within its last one. The reply is padded with zeroes.
        let size = local.geometry.size;
        if offset >= size || offset + u64::from(len) > size.next_multiple_of(BLOCK as u64) {
            return Err(Refusal::Invalid);
        }
        let len = u32::try_from(size - offset).map_or(len, |rest| rest.min(len));

        let requester = Requester::Peer(source, branch);
        let ticket = Ticket(frame.token);
        let request =
            PendingRequest { requester, ticket, op: GuestOp::Read { offset, len }, arrived: cx.now };
        attachment.submit(cx, request);
        Ok(())
    }

    /// Handles metad's response to the [`EpochCheck`] of the attachment `id`.
    pub fn on_epoch_checked(&mut self, id: AttachmentId, token: u64, response: &MetaResponse) {
        let Some(attachment) = self.all.get_mut(&id) else { return };
        // The response proves nothing about a client that has joined after the request.
        if attachment.epoch_check != EpochCheck::Requested(token) {
            return;
        }
        attachment.epoch_check = match (response, attachment.session()) {
            (MetaResponse::Views { epoch, .. }, Some(local)) if *epoch == local.epoch => EpochCheck::Passed,
            _ => EpochCheck::Needed,
        };
    }

    /// Handles a `HandOver` or `HandOverWhenIdle` request from a remote attachment on `node`.
    pub fn on_handover_request(
        &mut self,
        cx: &mut Context,
        source: Source,
        node: NodeId,
        frame: &RequestFrame,
    ) -> Result<(), Refusal> {
        let branch = frame.scope.branch;
        let immediate = frame.request == Request::HandOver;
        let Some(attachment) = self.by_branch.get(&branch).and_then(|id| self.all.get_mut(id)) else {
            // If a local attachment is between sessions, the peer must ask again once it has one. A peer that is not
            // writing must wait too, because the local guest may be about to reconnect.
            let reattaching = self.all.values().any(|attachment| {
                matches!(attachment.phase, Phase::Attaching(_))
                    && attachment.last_session.is_some_and(|(previous, _)| previous == branch)
            });
            if !immediate || reattaching {
                return Err(Refusal::ShuttingDown);
            }

            // This node has no session to hand over, so the peer may ask metad for one.
            cx.reply_to_peer(source, frame.token, branch, Reply::Done);
            return Ok(());
        };

        let local = attachment.session().filter(|local| local.recovered).ok_or(Refusal::ShuttingDown)?;
        if !local.is_paired_with(node, frame.scope.epoch) {
            return Err(Refusal::OldEpoch);
        }

        let claim = Claim { node, source, token: frame.token };
        if immediate {
            attachment.handover.set_target(claim);
            attachment.close_session(cx);
        } else {
            attachment.handover.set_standby(cx.now, claim);
        }
        Ok(())
    }
}
