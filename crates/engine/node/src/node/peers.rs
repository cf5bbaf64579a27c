//! Routes input from links, completes handshakes, and passes replies from replicas to their requesters.
//!
//! A *link* is one TCP connection between two nodes. The node that dials sends requests on it, and the other one
//! replies. The I/O layer passes all received bytes to [`Node::receive`]. Requests continue in `serve`, and replies are
//! routed here.
//!
//! Most replies go to a *session*, the only writer of a *branch* (a volume's data), or to a snapshot reader. Others
//! concern *leases*: a replica's node promises a session not to accept a newer one for a few seconds, so that it may
//! serve reads.

use super::Node;
use crate::attachment::Attachments;
use crate::event::{LinkId, Notice};
use crate::outbox::Task;
use crate::peer::{ClosedLink, Endpoint, Incoming, NotGranted};
use crate::token;
use proto::message::{Ack, Reply, ReplyFrame, Request};
use proto::{BranchId, DriveId, Epoch, NodeId, Refusal, Span, Time};

impl Node {
    /// Processes bytes received on a link. They may end in the middle of a frame. The caller must then drain
    /// [`poll`](Node::poll).
    pub fn receive(&mut self, now: Time, link: LinkId, mut bytes: &[u8]) {
        self.cached_deadline = None;
        self.run_tasks(now);
        if let Some(node) = self.links.on_bytes_received(now, link) {
            self.attachments.broadcast(&mut self.outbox, &replication::Event::NodeBack { node });
        }

        // If a message closes the link, the remaining bytes are discarded.
        while let Some(incoming) = self.links.decode(now, link, &mut bytes, self.shutdown.is_some()) {
            self.outbox.needs_maintenance |= is_handshake_step(&incoming);
            if joins_batch(&incoming) {
                self.on_incoming(now, link, incoming);
            } else {
                // Other messages take effect in order: after the batch so far, and before the next message.
                self.run_tasks(now);
                self.on_incoming(now, link, incoming);
                self.run_tasks(now);
            }
        }
        self.finish_input(now);
    }

    fn on_incoming(&mut self, now: Time, link: LinkId, incoming: Incoming) {
        match incoming {
            Incoming::Request { source, peer, frame } => self.serve(now, source, peer, frame),
            Incoming::Reply { peer, frame } => self.on_reply(now, peer, frame),
            Incoming::Receipt { peer, delay } => self.on_receipt(now, link, peer, delay),
            Incoming::Handled | Incoming::Connecting => {}
            Incoming::Hello => self.answer_handshakes(now),
            Incoming::Connected(node) => self.on_connected(now, node),
            Incoming::Refused { node, refusal, notify_peer: true, .. } => {
                self.refuse_link(now, link, node, refusal)
            }
            Incoming::Refused { node, refusal, .. } => {
                self.outbox.notice(Notice::HandshakeRefused { node, refusal });
                self.close_link(now, link);
            }
            Incoming::BadFrame { node, error } => {
                self.outbox.notice(Notice::BadFrame { node, error });
                self.close_link(now, link);
            }
        }
    }

    /// Notifies the parts that all outgoing links to `node` are up.
    fn on_connected(&mut self, now: Time, node: NodeId) {
        self.leases.on_outgoing_link_up(now, &self.links, node);
        if node == self.params.node {
            self.with_attachments(now, Attachments::on_drives_changed);
        } else if let Some(handshake) = self.links.handshake_with(node) {
            self.outbox.notice(Notice::LinkUp { node });
            self.attachments.on_link_up(&mut self.outbox, handshake);
        }
    }

    /// Fills the window of an outgoing link again.
    fn on_receipt(&mut self, now: Time, link: LinkId, node: NodeId, delay: Option<Span>) {
        if let Some(delay) = delay {
            self.attachments.broadcast(&mut self.outbox, &replication::Event::LinkDelayed { node, delay });
        }
        // Each session queues its next write before the queue advances further. If the queue emptied first, the
        // first session to run would take all the remaining room.
        while let Some(branch) = self.links.send_queued_request(now, link) {
            self.attachments.send_to_branch(&mut self.outbox, branch, replication::Event::Wake);
            self.run_tasks(now);
        }
    }

    /// Answers the pending incoming handshakes, unless they should still wait for drives to be mounted.
    pub(super) fn answer_handshakes(&mut self, now: Time) {
        if self.drives.any_mounting() && now < self.mount_deadline {
            return;
        }

        for link in self.links.pending_handshakes() {
            if !self.links.is_newest(link) {
                self.refuse_link(now, link, None, Refusal::OldConnection);
                continue;
            }

            // Close the older connections first. Otherwise a write that was delayed on one of them could arrive after
            // the session has resent and then overwritten it.
            for older in self.links.superseded_by(link) {
                self.close_link(now, older);
            }
            let source = self.endpoints.open(Endpoint::Link(link));
            let handshake =
                self.links.admit(now, link, source, self.drives.hellos(), &mut self.outbox.effects);
            self.leases.on_incoming_link(handshake.peer, handshake.process);
        }
    }

    fn refuse_link(&mut self, now: Time, link: LinkId, node: Option<NodeId>, refusal: Refusal) {
        self.outbox.notice(Notice::HandshakeRefused { node, refusal });
        let closed = self.links.refuse(now, link, refusal, &mut self.outbox.effects);
        self.on_link_closed(now, closed);
    }

    pub(super) fn close_link(&mut self, now: Time, link: LinkId) {
        let closed = self.links.close(now, link, &mut self.outbox.effects);
        self.on_link_closed(now, closed);
    }

    /// Handles a link that the peer or the network has closed, or that could not be established.
    pub(super) fn on_link_lost(&mut self, now: Time, link: LinkId) {
        if let Some(node) = self.links.awaited_dial(link) {
            self.attachments.broadcast(&mut self.outbox, &replication::Event::NodeGone { node });
        }
        let closed = self.links.on_closed(now, link, &mut self.outbox.effects);
        self.on_link_closed(now, closed);
    }

    /// Notifies the parts that used a closed link. `closed` is `None` if the link was never established.
    pub(super) fn on_link_closed(&mut self, now: Time, closed: Option<ClosedLink>) {
        let Some(ClosedLink { peer, dialled, source }) = closed else { return };
        if dialled {
            self.leases.on_outgoing_link_down(peer);
            self.resyncs.on_source_lost(peer);
            self.read_backs.on_node_lost(now, peer);
            if peer == self.params.node {
                self.with_attachments(now, Attachments::on_siblings_lost);
            } else {
                self.attachments.on_link_down(&mut self.outbox, peer);
                self.read_cache.on_link_down(peer);
                self.outbox.notice(Notice::LinkDown { node: peer });
            }
        }
        if let Some(source) = source {
            self.with_attachments(now, |_, cx| cx.close_source(source));
        }
    }

    /// Routes a reply from `node`, which may be this node. See [`token`] for how the requester is identified.
    pub(super) fn on_reply(&mut self, now: Time, node: NodeId, frame: ReplyFrame) {
        if frame.reply == Reply::Done && frame.token == 0 && frame.branch == BranchId(0) {
            // The response to a link's ping.
            return;
        }
        self.outbox.needs_maintenance |= !is_routine(&frame.reply);

        match frame.reply {
            Reply::Leased { refused, unknown } => {
                self.on_lease_reply(now, node, frame.token, &NotGranted { refused, unknown });
            }
            Reply::Revoke { branches } => self.on_leases_revoked(node, branches),
            Reply::Busy if frame.token == 0 => self.stream_limiter.restrict(now, frame.branch),

            // The parts of the node, in descending order of their token ranges.
            _ if frame.token >= token::CACHE_BASE => {
                self.read_cache.on_reply(now, node, &frame);
                self.drain_read_cache(now);
            }
            // Resyncs and remote attachments do not time their reads out.
            Reply::Queued if frame.token >= token::RESYNC_BASE => {}
            // Replies that name a drive come from a store, which also uses tokens of its own.
            _ if frame.token >= token::NODE_BASE => {
                if frame.drive == DriveId(0) {
                    self.with_attachments(now, |attachments, cx| {
                        attachments.on_remote_reply(cx, node, &frame)
                    });
                }
            }
            // Only the node that was asked may supply data for a local replica.
            reply if frame.token >= token::READ_BACK_BASE => {
                if self.read_backs.is_donor(node, frame.token) {
                    self.on_read_back_reply(now, frame.token, reply);
                }
            }
            reply if frame.token >= token::RESYNC_BASE => {
                if self.resyncs.is_source(node, frame.token) {
                    self.resyncs.on_reply(now, frame.token, reply);
                }
            }

            // The drive has completed one session's flush request without a flush.
            Reply::FlushBegun { .. } | Reply::FlushDone { .. } if frame.branch != BranchId(0) => {
                let branch = frame.branch;
                let event = replication::Event::Reply { node, frame };
                self.attachments.send_to_branch(&mut self.outbox, branch, event);
            }
            // These concern a whole drive, and therefore every session.
            Reply::FlushBegun { .. } | Reply::FlushDone { .. } => {
                self.attachments.announce_flush(&mut self.outbox, &replication::Event::Reply { node, frame });
            }
            Reply::DriveState { .. } => {
                self.attachments.broadcast(&mut self.outbox, &replication::Event::Reply { node, frame });
            }
            Reply::Acks(acks) => self.route_acks(node, frame.drive, acks),
            _ => self.attachments.route_reply(now, node, frame, &mut self.leases, &mut self.outbox),
        }
    }

    /// Passes a drive's acknowledgements of writes to their sessions. One frame can have those of several sessions.
    fn route_acks(&mut self, node: NodeId, drive: DriveId, acks: Vec<Ack>) {
        let Some(first_branch) = acks.first().map(|ack| ack.branch) else { return };
        let mut send = |branch, acks| {
            let frame = ReplyFrame { token: 0, branch, drive, reply: Reply::Acks(acks) };
            self.attachments.send_to_branch(
                &mut self.outbox,
                branch,
                replication::Event::Reply { node, frame },
            );
        };

        // A frame for a single session needs no copy.
        if acks.iter().all(|ack| ack.branch == first_branch) {
            send(first_branch, acks);
            return;
        }
        for run in acks.chunk_by(|a, b| a.branch == b.branch) {
            send(run[0].branch, run.to_vec());
        }
    }

    /// Notifies the sessions that have gained a lease from `node`, and fences those that it has refused one.
    fn on_lease_reply(&mut self, now: Time, node: NodeId, token: u64, not_granted: &NotGranted) {
        let changes = self.leases.on_reply(now, node, token, not_granted);
        for (branch, epoch) in changes.gained {
            if self.attachments.session(branch).is_some_and(|(_, current)| current == epoch) {
                let event = replication::Event::LeaseGained { node };
                self.attachments.send_to_branch(&mut self.outbox, branch, event);
            }
        }
        // The peer knows a newer epoch but does not name it. The next one is a lower bound.
        for (branch, epoch) in changes.refused {
            self.attachments.revoke(&mut self.outbox, node, branch, epoch.next().unwrap_or(epoch));
        }
    }

    /// Fences the sessions whose lease `node` has revoked, and then returns the leases.
    fn on_leases_revoked(&mut self, node: NodeId, revoked: Vec<(BranchId, Epoch)>) {
        for &(branch, newer) in &revoked {
            self.leases.on_revoked(node, branch, newer);
            self.attachments.revoke(&mut self.outbox, node, branch, newer);
        }

        // The return is queued behind the sessions' events. Otherwise a session could still serve a read while the newer
        // one writes.
        self.outbox.defer(Task::ReturnLeases(node, revoked.into_iter().map(|(branch, _)| branch).collect()));
    }
}

/// Returns whether a message advances or ends a handshake, after which further dials may be due.
fn is_handshake_step(incoming: &Incoming) -> bool {
    matches!(
        incoming,
        Incoming::Hello
            | Incoming::Connecting
            | Incoming::Connected(_)
            | Incoming::Refused { was_up: false, .. }
    )
}

/// Returns whether a message carries reads or writes, which the stores and sessions handle in batches.
fn joins_batch(incoming: &Incoming) -> bool {
    match incoming {
        Incoming::Request { frame, .. } => {
            use Request::*;
            matches!(frame.request, Write { .. } | Stage(_) | StagedWrite { .. } | Read { .. })
        }
        Incoming::Reply { frame, .. } => matches!(frame.reply, Reply::ReadDone { .. }),
        _ => false,
    }
}

/// Returns whether a reply is so frequent that it must not cause a maintenance pass.
fn is_routine(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Acks(_)
            | Reply::ReadDone { .. }
            | Reply::FlushBegun { .. }
            | Reply::FlushDone { .. }
            | Reply::Flushed
            | Reply::Credit { .. }
            | Reply::Staged { .. }
            | Reply::Busy
            | Reply::Queued
    )
}
