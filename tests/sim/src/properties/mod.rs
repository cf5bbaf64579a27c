//! The checked properties, one per file. They examine the guests' results and the state machines' internal
//! state.
//!
//! Some checks run when a request completes (`check_completion`), and others periodically (`periodic_check`). The `oracle`
//! crate checks LIN, EIO and the guests' side of FLUSH from the history that `workload` and `faults::damage`
//! record. Every property counts its checks, so that a check that never runs is noticed.

mod aba;
mod ackset;
pub mod cut;
mod evidence;
mod flatten;
mod flush;
mod invariant;
mod live;
mod load;
mod min;
mod one;
mod placed;
mod same;
mod space;
mod views;
mod wal;

use crate::cluster::net::HostIndex;
use crate::workload::layout::whole_blocks_of;
use crate::world::{Phase, Scheduled, World};
use proto::message::{BlockState, Run};
use proto::{Span, Ticket, Time};
use std::collections::BTreeMap;
use volume::{GuestError, GuestOp, GuestReply, GuestRequest};

pub use wal::Wal;

/// A guest request in flight.
#[derive(Clone, Debug)]
pub struct IssuedRequest {
    pub at: Time,
    pub client: u32,
    pub op: GuestOp,
}

/// The state that the properties keep between checks.
#[derive(Debug, Default)]
pub struct PropertyState {
    in_flight: BTreeMap<(usize, Ticket), IssuedRequest>,
    /// The times at which each request was issued and successfully completed.
    times: BTreeMap<(usize, Ticket), (Time, Option<Time>)>,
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
        client: u32,
        request: &GuestRequest,
    ) {
        let a = IssuedRequest { at: now, client, op: request.op.clone() };
        self.ackset.record_request(volume, key, request);
        self.in_flight.insert((volume, request.ticket), a);
        self.times.insert((volume, request.ticket), (now, None));
    }
    /// Returns whether `first` may have taken effect after `second` was issued.
    pub fn overlapped(&self, volume: usize, first: Ticket, second: Ticket) -> bool {
        let issued = self.times.get(&(volume, second)).map_or(Time::ZERO, |t| t.0);
        self.times.get(&(volume, first)).is_none_or(|t| t.1.is_none_or(|done| done >= issued))
    }
}

/// The interval between the periodic checks.
const CHECK_INTERVAL: Span = Span::millis(200);

impl World {
    /// Runs the checks that apply at the instant a guest request completes.
    pub fn check_completion(
        &mut self,
        volume: usize,
        host: HostIndex,
        ticket: Ticket,
        result: &Result<GuestReply, GuestError>,
    ) {
        let Some(request) = self.properties.in_flight.remove(&(volume, ticket)) else { return };
        // A discard that covers no whole block completes without contacting a replica.
        let no_op =
            matches!(request.op, GuestOp::Discard { .. }) && whole_blocks_of(&request.op).next().is_none();
        // Reporting the whole range as data is always correct. A node without a session does so.
        let all_data = matches!(result, Ok(GuestReply::Map(runs)) if matches!(runs[..], [Run { state: BlockState::Data, .. }]));
        if result.is_err() || no_op || all_data || matches!(result, Ok(GuestReply::PartlyDiscarded)) {
            return;
        }
        let now = self.now;
        self.properties.times.entry((volume, ticket)).and_modify(|t| t.1 = Some(now));
        self.check_one(volume, &request);
        if matches!(request.op, GuestOp::Write { .. } | GuestOp::Discard { .. } | GuestOp::WriteZeroes { .. })
        {
            self.check_min(volume, host, &request);
            self.check_ackset(volume, ticket, &request);
        }
    }

    /// Handles the start of service for a new client of a volume.
    pub fn first_service(&mut self, volume: usize, host: HostIndex) {
        self.check_predecessors(volume);
        self.end_loss_exemptions(volume);
        if self.phase == Phase::Faults && !self.in_surge() && self.rng.permille(self.scenario.follow_up_fault)
        {
            let soon = Span::millis(self.rng.pick(&[1, 5, 20, 100, 300, 700]));
            self.schedule(soon, Scheduled::FollowUpFault { host });
        }
    }

    /// Runs the periodic checks, advances the phase and schedules the next round.
    pub fn periodic_check(&mut self) {
        for volume in 0..self.volumes.len() {
            self.observe_new_session(volume);
            self.check_older_leases(volume);
            self.check_predecessors(volume);
        }
        self.keep_corruption_survivable();
        self.check_invariant();
        self.check_same();
        self.complete_images();
        self.check_some_views();
        self.check_caches();
        match self.phase {
            Phase::Recovery { until } => {
                self.use_all_drives();
                self.check_recovery(until);
            }
            Phase::FinalRead { until } => self.check_final_read(until),
            Phase::Setup | Phase::Faults => self.next_phase(),
            Phase::Done => {}
        }
        self.schedule(CHECK_INTERVAL, Scheduled::PeriodicCheck);
    }
}
