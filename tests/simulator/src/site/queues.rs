//! The queue between a guest's programs and blockd, in which requests wait that the disk has no slot for.

use proto::Ticket;
use replication::GuestRequest;
use std::collections::{BTreeSet, VecDeque};

/// How a Linux guest's disk passes requests to blockd.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Frontend {
    /// QEMU's NBD client with its defaults. It takes all that the guest has queued, and passes on 16 requests in order.
    Nbd,
    /// The same with the limits of the Proxmox VE plugin. The rest waits in the guest, which lets a commit go first.
    LimitedNbd,
    /// blockd takes 32 MiB from the guest's ring, and then gives a commit the next turn.
    VhostUser,
}

impl Frontend {
    /// Returns the number of requests in flight, and the bytes of each that writes a file back.
    pub(super) fn limits(self) -> (usize, u32) {
        match self {
            Frontend::Nbd => (16, 1 << 20),
            Frontend::LimitedNbd => (14, 256 << 10),
            Frontend::VhostUser => (32, 1 << 20),
        }
    }
}

pub(super) struct DiskQueue {
    frontend: Frontend,
    in_flight: BTreeSet<Ticket>,
    waiting: VecDeque<GuestRequest>,
}

impl DiskQueue {
    pub fn new(frontend: Frontend) -> DiskQueue {
        DiskQueue { frontend, in_flight: BTreeSet::new(), waiting: VecDeque::new() }
    }

    pub fn push(&mut self, request: GuestRequest, is_commit: bool) {
        if is_commit && self.frontend != Frontend::Nbd {
            self.waiting.push_front(request);
        } else {
            self.waiting.push_back(request);
        }
    }

    pub fn complete(&mut self, ticket: Ticket) {
        self.in_flight.remove(&ticket);
    }

    /// Takes the next request if a slot is free.
    pub fn pop(&mut self) -> Option<GuestRequest> {
        if self.in_flight.len() == self.frontend.limits().0 {
            return None;
        }
        let request = self.waiting.pop_front()?;
        self.in_flight.insert(request.ticket);
        Some(request)
    }
}
