//! Moves a session from its owner to a sibling and back. [`runner`](super::runner) covers the time in between.
//!
//! 1. The owner queues new requests, and waits for those in flight.
//! 2. It flushes the volume, and waits until the session [can move](Session::can_move).
//! 3. The session passes to the other shard, and continues on that shard's links.
//! 4. The owner submits the queued requests.
//!
//! The epoch does not change, and neither metad nor a client takes part. If a step fails or takes too long, the session
//! stays where it is.

use super::requests::{PendingRequest, Requester};
use super::runner::{Loan, Move, Owner, Runner};
use super::session::LocalSession;
use super::{Attachment, Attachments, Context, Phase};
use crate::balancer::SessionLoad;
use crate::event::Notice;
use crate::ids::AttachmentId;
use crate::mail::{LeaseTable, Message, SessionKey, ToBorrower, ToOwner};
use crate::outbox::Task;
use crate::peer::Endpoint;
use proto::control::{SessionKind, VolumeRef};
use proto::{BranchId, DriveId, NodeId, Span, Ticket, VolumeId};
use replication::{Effect, Event, GuestOp, Session};

/// The longest time for which a guest's requests are queued in preparation for a move.
const PAUSE_MAX: Span = Span::millis(200);
/// How often a move checks its progress. Polling keeps these checks out of the path of ordinary requests.
const CHECK_INTERVAL: Span = Span::millis(1);

/// Returns whether this shard's handshakes show all `drives` as healthy, so that a session loses no replica by
/// arriving here.
///
/// A handshake keeps listing a branch as in doubt after the doubt was resolved. Such a link is replaced, which lets a
/// later attempt succeed.
fn check_links(cx: &mut Context, branch: BranchId, drives: Option<Vec<(NodeId, DriveId)>>) -> bool {
    let Some(drives) = drives else { return false };
    let own = cx.drives.hellos();
    let mut all_healthy = true;
    for (node, drive) in drives {
        let listed = cx.links.handshake_with(node).map(|handshake| handshake.drives).unwrap_or_default();
        let Some(hello) = own.iter().chain(&listed).find(|hello| hello.drive == drive) else { return false };
        let is_suspect = hello.in_doubt.contains(&branch) || hello.uncompared.contains(&branch);
        if is_suspect && listed.contains(hello) {
            cx.outbox.defer(Task::Redial(node));
        }
        all_healthy &= hello.serving && !hello.failed && !is_suspect;
    }
    all_healthy
}

fn lease_table(cx: &Context, key: SessionKey) -> LeaseTable {
    cx.leases.table(key, cx.drives.all_mounted().filter_map(|drive| drive.id()))
}

impl LocalSession {
    /// Offers the session to the shard `to`.
    fn lend(&mut self, cx: &mut Context, to: u8) {
        let key = (self.branch, self.epoch);
        let leases = lease_table(cx, key);
        let Runner::Own(session) = &self.runner else { return };
        let loan = Runner::Lent(Loan::new(cx.now, session, to, leases.clone()));
        if let Runner::Own(session) = std::mem::replace(&mut self.runner, loan) {
            let offer = ToBorrower::Lend(Box::new(session), self.volume, leases);
            cx.outbox.post(to, Message::ToBorrower(key, offer));
        }
    }

    /// Connects a session that has come from another shard.
    fn arrive(&mut self, cx: &mut Context) {
        self.runner.get_mut().expect("the session has arrived").forget_connections(cx.now);
        self.connect(cx);
    }

    fn announce_move(&self, cx: &mut Context) {
        let shard = cx.params.shard.index;
        cx.outbox.notice(Notice::SessionMoved { branch: self.branch, name: self.name.clone(), shard });
    }
}

impl Attachment {
    /// Keeps the other shard of a loan up to date, and advances a move.
    pub(super) fn maintain_loan(&mut self, cx: &mut Context) {
        let Phase::Session(local) = &mut self.phase else { return };
        match &mut local.runner {
            Runner::Own(_) => {}
            Runner::Lent(loan) => {
                let leases = lease_table(cx, (local.branch, local.epoch));
                loan.update_leases(cx.outbox, leases);
            }
            Runner::Borrowed(session, owner) => owner.report_if_due(cx.now, cx.outbox, session),
        }
        let Some(pending) = local.moving.as_mut().filter(|pending| pending.check_at <= cx.now) else {
            return;
        };
        pending.check_at = cx.now + CHECK_INTERVAL;
        if cx.now >= pending.deadline || !check_links(cx, local.branch, local.runner.drives_if_healthy()) {
            return self.end_move(cx);
        }
        if self.requests.has_in_flight() {
            return;
        }
        let to = pending.to;
        if !std::mem::replace(&mut pending.is_flush_submitted, true) {
            let flush = PendingRequest {
                requester: Requester::Move,
                ticket: Ticket(0),
                op: GuestOp::Flush,
                arrived: cx.now,
            };
            local.send(cx.outbox, Event::Guest(self.requests.start(flush)));
        } else if let Runner::Lent(loan) = &mut local.runner {
            loan.recall(cx.outbox);
        } else if local.runner.get().is_some_and(Session::can_move) {
            local.lend(cx, to);
            self.end_move(cx);
        }
    }

    /// Ends the pause of a move, whether or not the session has moved.
    pub(super) fn end_move(&mut self, cx: &mut Context) {
        if self.session_mut().and_then(|local| local.moving.take()).is_some() {
            self.start_serving(cx);
        }
    }
}

impl Attachments {
    // The owner.

    /// Samples the guest sessions of the shard `me`, and restarts their counts of work.
    pub fn take_loads(&mut self, me: u8) -> Vec<SessionLoad> {
        let sample = |attachment: &mut Attachment| {
            let work = attachment.requests.take_work();
            let LocalSession { branch, runner, .. } = attachment.session()?;
            let is_healthy = runner.drives_if_healthy().is_some();
            Some(SessionLoad { branch: *branch, shard: runner.borrower().unwrap_or(me), work, is_healthy })
        };
        self.all.values_mut().filter(|attachment| attachment.has_open_exports()).filter_map(sample).collect()
    }

    /// Begins to lend the session of `branch` to the shard `to`, or to recall it if `to` is this shard.
    pub fn begin_move(&mut self, cx: &mut Context, branch: BranchId, to: u8) {
        let attachment = self.by_branch.get(&branch).and_then(|id| self.all.get_mut(id));
        let in_use = attachment.filter(|attachment| attachment.has_open_exports());
        let Some(local) = in_use.and_then(Attachment::session_mut) else { return };
        let is_recall = to == cx.params.shard.index;
        if local.is_serving() && to < cx.params.shard.count && is_recall == local.runner.borrower().is_some()
        {
            let deadline = cx.now + PAUSE_MAX;
            local.moving.get_or_insert(Move { to, deadline, is_flush_submitted: false, check_at: cx.now });
        }
    }

    /// Returns the shard to which the session of `branch` is lent.
    pub fn borrower(&self, branch: BranchId) -> Option<u8> {
        self.local_session(branch)?.runner.borrower()
    }

    fn find_session(&mut self, (branch, epoch): SessionKey) -> Option<&mut LocalSession> {
        self.all.get_mut(self.by_branch.get(&branch)?)?.session_mut().filter(|local| local.epoch == epoch)
    }

    pub fn on_borrower_message(&mut self, cx: &mut Context, key: SessionKey, message: ToOwner) {
        cx.outbox.needs_maintenance |= !matches!(message, ToOwner::Effect(Effect::Complete { .. }));
        let Some(local) = self.find_session(key) else { return };
        let Runner::Lent(loan) = &mut local.runner else { return };
        let (branch, epoch) = key;
        let id = local.attachment;
        match message {
            ToOwner::Running => {
                loan.has_run = true;
                loan.on_response().into_iter().for_each(|event| loan.forward(cx.outbox, event))
            }
            ToOwner::Returned(session) => {
                let has_run = loan.has_run;
                let held = loan.on_response();
                local.runner = Runner::Own(*session);
                local.arrive(cx);
                // A declined offer comes back too, but the volume has never left.
                if has_run {
                    local.announce_move(cx);
                }
                held.into_iter().for_each(|event| local.send(cx.outbox, event));
                self.all.get_mut(&id).expect("the attachment was found above").end_move(cx);
            }
            // The request stays in flight until the session has closed, and is then resubmitted or failed.
            ToOwner::Effect(Effect::Complete { .. }) if loan.is_revoked() => {}
            // The implicit lease on this shard's drives ends as soon as one of them learns a newer epoch.
            ToOwner::Effect(Effect::Complete { .. }) if cx.leases.is_outdated(branch, epoch) => {
                self.revoke(cx.outbox, cx.params.node, branch, epoch.next().unwrap_or(epoch));
            }
            ToOwner::Effect(effect) => {
                self.touch(id);
                self.on_session_effect(cx, id, effect);
            }
            ToOwner::EpochAccepted(node, drive) => _ = cx.leases.track(cx.now, (node, drive), branch, epoch),
            ToOwner::Report(report) => loan.report = report,
        }
    }

    // The borrower.

    /// Returns the session of `branch` if this shard has borrowed it.
    pub fn borrowed_session(&self, branch: BranchId) -> Option<&Session> {
        self.local_session(branch).filter(|local| local.runner.is_borrowed())?.runner.get()
    }

    pub fn on_owner_message(&mut self, cx: &mut Context, from: u8, key: SessionKey, message: ToBorrower) {
        cx.outbox.needs_maintenance |= !matches!(message, ToBorrower::Event(Event::Guest(_)));
        if let ToBorrower::Lend(session, volume, leases) = message {
            return self.on_offer(cx, session, volume, Owner::new(cx.now, key, from, leases));
        }
        let Some(local) = self.find_session(key) else { return };
        let Runner::Borrowed(session, owner) = &mut local.runner else { return };
        let id = local.attachment;
        match message {
            ToBorrower::Event(event) => cx.outbox.defer(Task::Session(id, local.instance, event)),
            ToBorrower::Leases(leases) => {
                owner.leases = leases;
                local.send(cx.outbox, Event::LeaseGained { node: cx.params.node });
            }
            ToBorrower::Recall if !session.can_move() => owner.post(cx.outbox, ToOwner::Running),
            ToBorrower::Recall => {
                if let Some(Runner::Borrowed(session, owner)) = self.remove_borrowed(cx, id) {
                    owner.post(cx.outbox, ToOwner::Returned(Box::new(session)));
                }
            }
            ToBorrower::End => drop(self.remove_borrowed(cx, id)),
            ToBorrower::Lend(..) => unreachable!("an offer was handled above"),
        }
    }

    fn on_offer(&mut self, cx: &mut Context, session: Box<Session>, volume: VolumeId, owner: Owner) {
        let branch = session.branch();
        if self.stopping || self.is_attached(branch) || !check_links(cx, branch, session.drives_if_healthy())
        {
            return owner.post(cx.outbox, ToOwner::Returned(session));
        }
        owner.post(cx.outbox, ToOwner::Running);
        // Exports never join a maintenance attachment, so clients keep going to the owner.
        let id = self.create(cx, VolumeRef::Branch(branch), SessionKind::Maintenance);
        let instance = self.instances.allocate(id);
        let mut local = LocalSession {
            attachment: id,
            instance,
            volume,
            branch,
            epoch: session.epoch(),
            name: session.name().into(),
            geometry: session.geometry(),
            source: cx.endpoints.open(Endpoint::Attachment(id, instance)),
            recovered: true,
            closing: false,
            wait_reason: None,
            migration_peer: None,
            moving: None,
            runner: Runner::Borrowed(*session, owner),
        };
        local.arrive(cx);
        local.announce_move(cx);
        self.by_branch.insert(branch, id);
        self.all.get_mut(&id).expect("the attachment was just created").phase = Phase::Session(local);
    }

    /// Removes the attachment of a borrowed session, which has no exports, requests or leases.
    pub(super) fn remove_borrowed(&mut self, cx: &mut Context, id: AttachmentId) -> Option<Runner> {
        let Phase::Session(local) = self.all.remove(&id)?.phase else { return None };
        self.by_branch.remove(&local.branch);
        self.instances.remove(local.instance);
        cx.close_source(local.source);
        Some(local.runner)
    }
}
