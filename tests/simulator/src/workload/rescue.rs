//! The operator's use of `recovery rescue`, once the faults have ended (`docs/internals/consistency.md#rescue`).
//!
//! The operator keeps some of the refused drives installed for it, and replaces them if the rescue does not need them. A
//! rescued branch leaves the promise, because the operator has agreed to lose flushed writes.

use crate::cluster::metad::HostCall;
use crate::cluster::net::HostIndex;
use crate::counts::Beyond;
use crate::world::{Phase, World};
use cluster::Request;
use cluster::stored::RescueStart;
use proto::{DriveId, Span};
use schema::v1::{JobKind, RescueOutcome};
use schema::{rpc, v1};

/// The wait of `docs/internals/consistency.md#a-host-that-stays-off`, unless `down_out` shortens it.
const DEFAULT_ABSENCE_WAIT: Span = Span::secs(300);

impl World {
    /// Returns the refused drives that are still installed for a rescue, each as its host and its index there.
    fn drives_awaiting_rescue(&self) -> Vec<(HostIndex, usize)> {
        let mut found = Vec::new();
        for (index, host) in self.hosts.iter().enumerate() {
            let awaiting = host.disks.iter().enumerate().filter(|(_, disk)| disk.awaits_rescue);
            found.extend(awaiting.map(|(disk, _)| (index, disk)));
        }
        found
    }

    pub fn is_rescuing(&self) -> bool {
        self.metad.state.pending_jobs().any(|job| job.kind() == JobKind::Rescue)
    }

    /// Declares the refused drives lost that a restored metad still waits for, as `docs/guides/metadata-recovery.md` says.
    /// They never report, and a rescue leaves out the branches that they keep frozen.
    fn stop_waiting_for_refused_drives(&mut self) {
        for (host, disk) in self.drives_awaiting_rescue() {
            let drive = self.hosts[host].disks[disk].id;
            if self.metad.state.awaits_inventory(drive) {
                self.call(rpc::LoseDrive, v1::LoseDriveRequest { drive: drive.0, ..Default::default() });
            }
        }
    }

    /// Asks for the plan of a rescue, if a refused drive or a volume needs one.
    pub fn consider_rescue(&mut self) {
        if self.frozen_branch().is_some() {
            return self.stop_waiting_for_refused_drives();
        }

        let is_up = |drive| {
            self.is_gone(drive)
                || self.metad.state.drives().contains_key(&drive) && !self.metad.state.drive_down(drive)
        };
        let all_up =
            self.hosts.iter().all(|host| host.runs() && host.disks.iter().all(|disk| is_up(disk.id)));
        if !all_up || self.is_rescuing() {
            return;
        }

        let needs_rescue = |branch: &_| !self.abandoned.contains(branch) && self.needs_rescue(*branch);
        if !self.drives_awaiting_rescue().is_empty() || self.metad.state.branches().keys().any(needs_rescue) {
            // The fingerprint covers this choice, so it must not change between the plan and its confirmation.
            let surviving_blocks = self.prefers_surviving_blocks();
            let request = Request::new(rpc::PlanRescue, v1::PlanRescueRequest { surviving_blocks });
            self.call_from_host(HostCall::PlanRescue, request);
        } else {
            self.shares.is_stopped_for_rescue = false;
        }
    }

    fn prefers_surviving_blocks(&self) -> bool {
        self.scenario.seed.is_multiple_of(3)
    }

    /// Confirms a plan that rescues some volume. Otherwise the refused drives are of no use, and are replaced.
    pub fn rescue_planned(&mut self, plan: &v1::RescuePlan) {
        if !plan.ready {
            return self.allow_for_absence_wait();
        }
        if plan.volumes.iter().any(|volume| volume.outcome() != RescueOutcome::Unavailable) {
            // The guide says to stop the guests and shares first, because the rescue fences them.
            if !self.stop_shares_for_rescue() {
                return;
            }
            let request = v1::RescueRequest {
                fingerprint: plan.fingerprint,
                surviving_blocks: self.prefers_surviving_blocks(),
                reason: "the drives ignore flushes".into(),
                ..Default::default()
            };
            return self.call(rpc::Rescue, request);
        }

        self.shares.is_stopped_for_rescue = false;
        for (host, disk) in self.drives_awaiting_rescue() {
            self.hosts[host].disks[disk].awaits_rescue = false;
            self.schedule_replacement(self.hosts[host].disks[disk].id);
        }
        self.abandon_forgotten_volumes(plan);
    }

    /// Extends the deadline of the recovery once, because a plan is not ready before the default wait for absent hosts ends.
    fn allow_for_absence_wait(&mut self) {
        if let Phase::Recovery { until } = &mut self.phase
            && self.scenario.down_out.is_none()
            && !std::mem::replace(&mut self.has_awaited_plan, true)
        {
            *until = *until + DEFAULT_ABSENCE_WAIT;
        }
    }

    /// Notes that Raft has begun a rescue, and has fenced the guests.
    pub fn rescue_started(&mut self, start: &RescueStart) {
        self.counts.beyond(Beyond::Rescues, 1);
        self.shares.is_stopped_for_rescue = false;
        for &branch in &start.branches {
            self.give_up_promise(branch);
            self.loss_recorded(branch);
        }
    }

    /// Handles the mount of a drive that was refused before. It has returned to an earlier state.
    pub fn rescued_drive_mounted(&mut self, host: HostIndex, disk: usize, drive: DriveId) {
        let device = &mut self.hosts[host].disks[disk];
        if std::mem::take(&mut device.awaits_rescue) {
            device.is_unusable = false;
            device.has_lost_flushed = true;
            device.needs_scan = true;
            device.grown_to = 0;
            self.counts.beyond(Beyond::RescuedDrives, 1);
            self.forget_expected(drive);
            self.drive_lost_data(drive);
        }
    }
}
