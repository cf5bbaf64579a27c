//! The I/O requests of one attachment that have not completed.
//!
//! An *attachment* is a volume's state on this node. Its requests come mostly from *exports*, the handles of local
//! clients, and are served by its *session*, which replicates the writes. A request is *queued* while there is no
//! session, and *in flight* while a session works on it. It is kept even then, so that it can be resubmitted if the
//! session is replaced. A [`Ticket`] matches a request with its completion.
//!
//! Invariant: until it completes, a request is either queued or in flight, never both.

use proto::{BranchId, ExportId, Map, RequestId, Ticket, Time};
use replication::{GuestOp, GuestRequest};
use std::collections::{BTreeSet, VecDeque};
use store::Source;

/// The origin of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Requester {
    Export(ExportId),
    /// One range of a `blockctl volume verify`.
    Verification(RequestId),
    /// A remote attachment on another node. The request's ticket is the token for the reply.
    Peer(Source, BranchId),
}

/// A request that has not completed.
#[derive(Clone, Debug)]
pub(super) struct PendingRequest {
    pub requester: Requester,
    /// The requester's ticket. Sessions get a different one, because tickets of different exports can collide.
    pub ticket: Ticket,
    pub op: GuestOp,
    /// When the request arrived. Resubmitting it does not change this.
    pub arrived: Time,
}

/// The pending requests of an attachment.
#[derive(Default)]
pub(super) struct Requests {
    /// Requests that are waiting for a session, oldest first.
    queued: VecDeque<PendingRequest>,
    /// Submitted requests by internal ticket, which is their order of submission.
    in_flight: Map<Ticket, PendingRequest>,
    /// In-flight writes whose export has closed. No export opens until they are done, because such a write must
    /// not take effect after the next client has read the block.
    abandoned_writes: BTreeSet<Ticket>,
    last_ticket: u64,
}

impl Requests {
    pub fn queued(&self) -> usize {
        self.queued.len()
    }

    pub fn has_queued_write(&self) -> bool {
        self.queued.iter().any(|request| request.op.writes())
    }

    pub fn abandoned_writes(&self) -> usize {
        self.abandoned_writes.len()
    }

    /// Returns when the oldest pending request of an export arrived.
    pub fn oldest_guest_request(&self) -> Option<Time> {
        let is_guest = |request: &&PendingRequest| matches!(request.requester, Requester::Export(_));
        // The queue is in order of arrival, so only its first guest request matters.
        let pending = self.in_flight.values().filter(is_guest).chain(self.queued.iter().find(is_guest));
        pending.map(|request| request.arrived).min()
    }

    pub fn enqueue(&mut self, request: PendingRequest) {
        self.queued.push_back(request);
    }

    /// Puts `older` requests ahead of those that are queued.
    pub fn prepend(&mut self, mut older: VecDeque<PendingRequest>) {
        older.append(&mut self.queued);
        self.queued = older;
    }

    /// Marks a request as in flight and returns it with a new internal ticket.
    pub fn start(&mut self, request: PendingRequest) -> GuestRequest {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        let op = request.op.clone();
        self.in_flight.insert(ticket, request);
        GuestRequest { ticket, op }
    }

    /// Returns the operation of an in-flight request.
    pub fn op(&self, ticket: Ticket) -> Option<&GuestOp> {
        self.in_flight.get(&ticket).map(|request| &request.op)
    }

    /// Removes an in-flight request.
    pub fn finish(&mut self, ticket: Ticket) -> Option<PendingRequest> {
        self.abandoned_writes.remove(&ticket);
        self.in_flight.remove(&ticket)
    }

    pub fn take_queued(&mut self) -> VecDeque<PendingRequest> {
        std::mem::take(&mut self.queued)
    }

    /// Removes all requests in their original order. Call this only when no session is working on them.
    pub fn take_all(&mut self) -> VecDeque<PendingRequest> {
        self.abandoned_writes.clear();
        let mut in_flight = Vec::from_iter(self.in_flight.drain());
        in_flight.sort_by_key(|(ticket, _)| *ticket);
        in_flight.into_iter().map(|(_, request)| request).chain(self.take_queued()).collect()
    }

    /// Removes the queued requests of `export`.
    pub fn take_queued_of(&mut self, export: ExportId) -> VecDeque<PendingRequest> {
        let (taken, others) =
            self.queued.drain(..).partition(|request| request.requester == Requester::Export(export));
        self.queued = others;
        taken
    }

    /// Marks the in-flight writes of a closed export as abandoned and returns their tickets.
    pub fn abandon_writes_of(&mut self, export: ExportId) -> BTreeSet<Ticket> {
        let of_export =
            self.in_flight.iter().filter(|(_, request)| request.requester == Requester::Export(export));
        let tickets =
            of_export.filter(|(_, request)| request.op.writes()).map(|(ticket, _)| *ticket).collect();
        self.abandoned_writes.extend(&tickets);
        tickets
    }
}
