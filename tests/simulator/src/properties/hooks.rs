//! Runs the checks of the properties at the right events.

use crate::cluster::net::HostIndex;
use crate::workload::layout::whole_blocks_of;
use crate::world::{Phase, Scheduled, World};
use proto::message::{BlockState, Run};
use proto::{Span, Ticket};
use replication::{GuestError, GuestOp, GuestReply};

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
        self.check_overwrite(volume, host, ticket, &request.op, result.as_ref().err());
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
        if let Some(claimed) = request.ticket.filter(|_| request.op.writes()) {
            self.check_ticket(volume, claimed, request.at);
        }
        if let Some(claimed) = request.ticket.filter(|_| self.scenario.shares)
            && !matches!(request.op, GuestOp::Flush)
        {
            self.check_not_replaced(volume, claimed, request.at);
        }
        self.check_one(volume, &request);
        if request.op.writes() {
            self.note_change_of_marks(volume, &request);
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
        if self.phase == Phase::Measuring {
            return;
        }
        for volume in 0..self.volumes.len() {
            self.observe_new_session(volume);
            self.check_older_leases(volume);
            self.check_predecessors(volume);
        }
        self.write_caches_back();
        self.write_off_refused_liars();
        self.review_outdated();
        self.note_spoiled_blocks();
        self.check_dropped_copies();
        self.check_recorded_liars();
        self.forget_overwritten_corruption();
        self.check_last_copies();
        self.check_invariant();
        self.check_same();
        self.complete_images();
        self.observe_minute();
        self.check_some_views();
        self.check_caches();
        self.check_stores_if_due();
        (0..self.hosts.len()).for_each(|host| self.check_fill(host));
        self.follow_step();
        self.low_latency_step();
        match self.phase {
            Phase::Recovery { until } => {
                self.use_all_drives();
                self.check_recovery(until);
            }
            Phase::FinalRead { until } => self.check_final_read(until),
            Phase::Setup | Phase::Faults => self.next_phase(),
            Phase::Done | Phase::Measuring => {}
        }
        self.schedule(CHECK_INTERVAL, Scheduled::PeriodicCheck);
    }
}
