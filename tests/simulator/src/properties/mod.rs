//! The checked properties, one per file. They examine the guests' results and the state machines' internal
//! state.
//!
//! Some checks run when a request completes (`check_completion`), and others periodically (`periodic_check`). The `history-checker`
//! crate checks LIN, EIO and the guests' side of FLUSH from the history that `workload` and `faults::damage`
//! record. Every property counts its checks, so that a check that never runs is noticed.

mod aba;
mod ackset;
mod alarm;
mod beyond;
mod blame;
pub mod budget;
pub mod cut;
mod evidence;
mod flatten;
mod flush;
mod full;
mod hooks;
mod invariant;
mod kept;
mod last;
mod live;
mod load;
mod marks;
mod min;
mod one;
mod placed;
mod same;
mod shares;
mod space;
mod stores;
mod tickets;
mod views;
mod wal;

use proto::{DriveId, Ticket, Time, Version};
use replication::{GuestOp, GuestRequest};
use std::collections::{BTreeMap, BTreeSet};

pub use wal::Wal;

/// A guest request in flight.
#[derive(Clone, Debug)]
pub struct IssuedRequest {
    pub at: Time,
    pub client: u32,
    /// The ticket with which the client has opened a published volume.
    pub ticket: Option<u64>,
    pub op: GuestOp,
}

/// The state that the properties keep between checks.
#[derive(Debug, Default)]
pub struct PropertyState {
    in_flight: BTreeMap<(usize, Ticket), IssuedRequest>,
    /// The times at which each request was issued and successfully completed.
    times: BTreeMap<(usize, Ticket), (Time, Option<Time>)>,
    /// When the first write with each ticket of a published volume was acknowledged.
    first_writes: BTreeMap<(usize, u64), Time>,
    /// For each drive, volume and block, the version of the last rewrite that was seen flushed during a recovery.
    flushed_rewrites: BTreeMap<(DriveId, usize, u64), Version>,
    stores_checked_at: Time,
    overwrites: full::Overwrites,
    marks: marks::Marks,
    /// The honest drives that a comparison has found outdated in one of the known exceptions.
    misjudged: BTreeSet<DriveId>,
    /// When each drive was first seen recorded as losing flushes.
    known_liars: BTreeMap<DriveId, Time>,
    pub losses: beyond::Losses,
    pub kept: kept::Kept,
    pub spent: budget::Spent,
    pub one: one::One,
    pub evidence: evidence::Evidence,
    pub ackset: ackset::AckSet,
    pub wal: Wal,
    pub cuts: cut::Cuts,
}

impl PropertyState {
    pub fn record_request(
        &mut self,
        now: Time,
        (volume, key): (usize, Option<proto::keys::DataKeyId>),
        (client, ticket): (u32, Option<u64>),
        request: &GuestRequest,
    ) {
        let a = IssuedRequest { at: now, client, ticket, op: request.op.clone() };
        self.ackset.record_request(volume, key, request);
        self.in_flight.insert((volume, request.ticket), a);
        self.times.insert((volume, request.ticket), (now, None));
    }
    pub fn request(&self, volume: usize, ticket: Ticket) -> Option<&IssuedRequest> {
        self.in_flight.get(&(volume, ticket))
    }
    /// Returns whether `first` may have taken effect after `second` was issued.
    pub fn overlapped(&self, volume: usize, first: Ticket, second: Ticket) -> bool {
        let issued = self.times.get(&(volume, second)).map_or(Time::ZERO, |t| t.0);
        self.times.get(&(volume, first)).is_none_or(|t| t.1.is_none_or(|done| done >= issued))
    }
}
