//! Hides from an attachment which shard runs its session. See `docs/decisions/0094-lending-sessions.md`.
//!
//! The *owner* of a branch may lend the session to a sibling, the *borrower*. The borrower connects the session to the
//! replicas. All other events and effects pass through the owner, which keeps the exports and the leases.
//!
//! # Invariants
//!
//! - The owner's events reach the session exactly once and in order, also while the session moves.
//! - Once the owner knows a newer epoch, no result of the lent session reaches a guest. The owner can therefore return
//!   a lease at once, although the borrower still has a copy of it.

use super::Instance;
use crate::ids::AttachmentId;
use crate::mail::{LeaseTable, Message, Report, SessionKey, ToBorrower, ToOwner};
use crate::outbox::Outbox;
use proto::control::SessionStatus;
use proto::control::health::{STALL_AFTER, StallCause};
use proto::{DriveId, NodeId, Span, Time};
use replication::{Event, Session};

/// How often a borrower describes the session to the owner.
const REPORT_INTERVAL: Span = Span::millis(100);

/// A move that waits for its session to come to rest.
pub(super) struct Move {
    pub to: u8,
    pub deadline: Time,
    pub is_flush_submitted: bool,
    pub check_at: Time,
}

/// A session as one shard sees it.
pub(super) enum Runner {
    Own(Session),
    Lent(Loan),
    Borrowed(Session, Owner),
}

impl Runner {
    /// Returns the session if this shard runs it.
    pub fn get(&self) -> Option<&Session> {
        if let Runner::Own(session) | Runner::Borrowed(session, _) = self { Some(session) } else { None }
    }

    pub fn get_mut(&mut self) -> Option<&mut Session> {
        if let Runner::Own(session) | Runner::Borrowed(session, _) = self { Some(session) } else { None }
    }

    pub fn is_borrowed(&self) -> bool {
        matches!(self, Runner::Borrowed(..))
    }

    /// Returns the shard to which this one has lent the session.
    pub fn borrower(&self) -> Option<u8> {
        if let Runner::Lent(loan) = self { Some(loan.borrower) } else { None }
    }

    pub fn next_wake(&self) -> Time {
        match self {
            Runner::Own(session) => session.next_wake(),
            Runner::Lent(_) => Time::NEVER,
            Runner::Borrowed(session, owner) => session.next_wake().min(owner.report_at),
        }
    }

    /// Describes the session for a heartbeat. Only the owner does, so that no heartbeat misses a moving session.
    pub fn status(&self) -> Option<SessionStatus> {
        match self {
            Runner::Own(session) => Some(session.status()),
            Runner::Lent(loan) => Some(loan.report.status.clone()),
            Runner::Borrowed(..) => None,
        }
    }

    pub fn diagnose_stall(&self, now: Time, since: Time) -> (StallCause, Vec<NodeId>) {
        match self {
            Runner::Own(session) | Runner::Borrowed(session, _) => session.diagnose_stall(now, since),
            Runner::Lent(loan) => loan.report.stall.clone(),
        }
    }

    pub fn drives_if_healthy(&self) -> Option<Vec<(NodeId, DriveId)>> {
        match self {
            Runner::Own(session) | Runner::Borrowed(session, _) => session.drives_if_healthy(),
            Runner::Lent(loan) => loan.report.drives_if_healthy.clone(),
        }
    }

    /// Passes an event to the session, together with the guest I/O that follows it in `outbox`. `leases` are those of
    /// this shard.
    pub fn handle(
        &mut self,
        now: Time,
        leases: &dyn replication::Leases,
        outbox: &mut Outbox,
        address: (AttachmentId, Instance),
        event: Event,
    ) {
        let (session, leases): (_, &dyn replication::Leases) = match self {
            Runner::Own(session) => (session, leases),
            Runner::Borrowed(session, owner) => (session, &owner.leases),
            Runner::Lent(loan) if comes_from_owner(&event) => return loan.forward(outbox, event),
            Runner::Lent(_) => return,
        };
        if event.is_guest_io() {
            let rest = std::iter::from_fn(|| outbox.take_guest_io(address));
            session.handle_batch(now, leases, std::iter::once(event).chain(rest));
        } else {
            session.handle(now, leases, event);
        }
    }
}

/// Returns whether a lent session gets this kind of event from its owner. The other kinds come from the borrower.
pub(super) fn comes_from_owner(event: &Event) -> bool {
    use Event::*;
    match event {
        Guest(_) | Cancel { .. } | Close | Revoked { .. } | Meta { .. } | IdleQuery { .. } => true,
        ChunksChanged { .. } | DrivesDown { .. } | ViewsChanged { .. } | Resized { .. } | Job { .. } => true,
        Connected { .. } | Disconnected { .. } | NodeGone { .. } | NodeBack { .. } => false,
        LinkDelayed { .. } | Reply { .. } | SendWrite | LeaseGained { .. } | Wake => false,
    }
}

fn report(now: Time, session: &Session) -> Box<Report> {
    let stall = session.diagnose_stall(now, Time(now.0.saturating_sub(STALL_AFTER.0)));
    Box::new(Report { status: session.status(), stall, drives_if_healthy: session.drives_if_healthy() })
}

/// The owner's record of a lent session.
pub(super) struct Loan {
    key: SessionKey,
    borrower: u8,
    /// `Some` until the borrower responds to `Lend` or `Recall`. Events wait here, because the session may come back.
    held: Option<Vec<Event>>,
    /// The leases that were sent last.
    leases: LeaseTable,
    is_revoked: bool,
    /// Whether the borrower has accepted the offer.
    pub has_run: bool,
    pub report: Box<Report>,
}

impl Loan {
    /// Creates the record for a session that is about to be offered.
    pub fn new(now: Time, session: &Session, borrower: u8, leases: LeaseTable) -> Loan {
        let key = (session.branch(), session.epoch());
        Loan {
            key,
            borrower,
            held: Some(Vec::new()),
            leases,
            is_revoked: false,
            has_run: false,
            report: report(now, session),
        }
    }

    pub fn is_revoked(&self) -> bool {
        self.is_revoked
    }

    pub fn post(&self, outbox: &mut Outbox, message: ToBorrower) {
        outbox.post(self.borrower, Message::ToBorrower(self.key, message));
    }

    pub fn forward(&mut self, outbox: &mut Outbox, event: Event) {
        self.is_revoked |= matches!(event, Event::Revoked { epoch, .. } if epoch > self.key.1);
        match &mut self.held {
            Some(held) => held.push(event),
            None => self.post(outbox, ToBorrower::Event(event)),
        }
    }

    /// Asks for the session, unless a response of the borrower is outstanding.
    pub fn recall(&mut self, outbox: &mut Outbox) {
        if self.held.is_none() {
            self.held = Some(Vec::new());
            self.post(outbox, ToBorrower::Recall);
        }
    }

    /// Handles the response to `Lend` or `Recall`, and returns the events that have waited for it.
    pub fn on_response(&mut self) -> Vec<Event> {
        self.held.take().unwrap_or_default()
    }

    pub fn update_leases(&mut self, outbox: &mut Outbox, leases: LeaseTable) {
        if leases != self.leases {
            self.leases = leases.clone();
            self.post(outbox, ToBorrower::Leases(leases));
        }
    }
}

/// The borrower's record of a session's owner.
pub(super) struct Owner {
    key: SessionKey,
    shard: u8,
    report_at: Time,
    pub leases: LeaseTable,
}

impl Owner {
    pub fn new(now: Time, key: SessionKey, shard: u8, leases: LeaseTable) -> Owner {
        Owner { key, shard, report_at: now + REPORT_INTERVAL, leases }
    }

    pub fn post(&self, outbox: &mut Outbox, message: ToOwner) {
        outbox.post(self.shard, Message::ToOwner(self.key, message));
    }

    pub fn report_if_due(&mut self, now: Time, outbox: &mut Outbox, session: &Session) {
        if now >= self.report_at {
            self.report_at = now + REPORT_INTERVAL;
            self.post(outbox, ToOwner::Report(report(now, session)));
        }
    }

    pub fn forward(&self, now: Time, outbox: &mut Outbox, session: &Session, effect: replication::Effect) {
        // A detach is followed by a heartbeat, which must have the session's final statistics.
        if matches!(effect, replication::Effect::Meta { .. }) {
            self.post(outbox, ToOwner::Report(report(now, session)));
        }
        self.post(outbox, ToOwner::Effect(effect));
    }
}
