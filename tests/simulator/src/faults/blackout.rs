//! Power cuts of the whole cluster, in which the hosts fail over up to ten seconds.
//!
//! In a *blackout*, one host then stays off until all branches have recovered without it
//! (`docs/internals/consistency.md#a-host-that-stays-off`). All other faults go on meanwhile. A branch must recover without
//! that host and without the operator, unless [`World::may_need_decision`] finds a reason.

use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::{Phase, World};
use proto::{BranchId, Configuration, DriveId, Span, Time};
use std::collections::BTreeSet;

const POLL_INTERVAL: Span = Span::millis(200);
/// All branches must have recovered this long after the last fault. Reconciliation may wait 60 s for an unreadable block.
const RECOVERY_LIMIT: Span = Span::secs(100);
/// The absent host returns after this time even if the faults never pause.
const OUTAGE_MAX: Span = Span::secs(180);
/// If a branch may keep waiting, the host stays off for this long beyond the leader's wait.
const OVERTIME: Span = Span::secs(20);
/// The times in milliseconds between the first and the last host's loss of power.
const SPREADS_MS: [u64; 7] = [0, 0, 20, 1000, 1000, 3000, 10_000];

#[derive(Clone, Copy, Debug)]
pub enum BlackoutStep {
    Cut,
    /// Another fault interrupts the wait or the recovery.
    Disturb,
    Observe,
    /// The absent host returns.
    End,
}

/// A blackout whose absent host has not returned yet.
#[derive(Debug)]
struct Outage {
    absent: HostIndex,
    began: Time,
    /// The absent host was healthy until `began`, so the leader's wait cannot have begun earlier.
    was_healthy: bool,
    /// The last time at which a fault affected another host or metad.
    disturbed_at: Time,
    /// The branches that have yet to recover.
    waiting: BTreeSet<BranchId>,
    /// The branches whose sessions have proposed to go on without the absent host.
    going_on: BTreeSet<BranchId>,
}

#[derive(Debug, Default)]
pub struct Blackout {
    is_scheduled: bool,
    outage: Option<Outage>,
}

impl Blackout {
    /// Returns whether the fault phase must continue.
    pub fn is_pending(&self) -> bool {
        self.is_scheduled || self.outage.is_some()
    }

    /// Returns whether `host` is the absent host of a blackout in progress.
    pub fn keeps_off(&self, host: HostIndex) -> bool {
        self.outage.as_ref().is_some_and(|outage| outage.absent == host)
    }
}

impl World {
    /// Cuts the power of all hosts but `spared`, and returns the time until the last one fails.
    pub fn cut_all_power(&mut self, spared: Option<HostIndex>) -> Span {
        // A drive that outlasts its peers has stopped writing, and so has nothing left in its cache.
        let spread_ms =
            if self.script.is_directed() || self.scenario.rescues { 0 } else { self.rng.pick(&SPREADS_MS) };
        self.record_fault(if spread_ms == 0 { Fault::PowerLossAll } else { Fault::StaggeredPowerLoss }, 0);
        for host in (0..self.hosts.len()).filter(|host| Some(*host) != spared) {
            let after_ms = self.rng.below(spread_ms + 1);
            let downtime = Span::millis(spread_ms - after_ms + self.rng.within(200, 5000));
            if after_ms == 0 {
                self.power_loss(host, downtime);
            } else {
                self.schedule_step(Span::millis(after_ms), FaultStep::CutPower { host, downtime });
            }
        }
        Span::millis(spread_ms)
    }

    pub fn schedule_blackout(&mut self, after: Span) {
        self.blackout.is_scheduled = true;
        self.schedule_step(after, FaultStep::Blackout(BlackoutStep::Cut));
    }

    pub fn blackout_step(&mut self, step: BlackoutStep) {
        match step {
            BlackoutStep::Cut => self.draw_blackout(),
            BlackoutStep::Disturb => self.disturb_blackout(),
            BlackoutStep::Observe => self.observe_blackout(),
            BlackoutStep::End => {
                if let Some(outage) = self.blackout.outage.take() {
                    self.start(outage.absent);
                }
            }
        }
    }

    fn absence_wait(&self) -> Span {
        self.scenario.down_out.expect("a scenario with a blackout shortens the wait")
    }

    fn draw_blackout(&mut self) {
        let volume = self.random_volume();
        let holders = self.replica_hosts(volume);
        let absent = holders.get(self.rng.index(holders.len().max(1))).copied().unwrap_or(0);
        let guest = self.volumes[volume].current_client().map(|client| client.host);
        let spared = if guest != Some(absent) && self.rng.permille(200) { guest } else { None };
        self.begin_blackout(absent, spared);

        let latest_ms = self.absence_wait().as_millis() + 20_000;
        for (step, permille) in [(BlackoutStep::Disturb, 400), (BlackoutStep::End, 100)] {
            if self.rng.permille(permille) {
                let after = Span::millis(self.rng.within(1, latest_ms));
                self.schedule_step(after, FaultStep::Blackout(step));
            }
        }
    }

    /// Cuts the power of all hosts but `spared`, and leaves `absent` off.
    pub fn begin_blackout(&mut self, absent: HostIndex, spared: Option<HostIndex>) {
        let was_healthy = self.is_undisturbed(absent);
        let outage = Outage {
            absent,
            began: self.now,
            was_healthy,
            disturbed_at: self.now,
            waiting: self.metad.state.branches().keys().copied().collect(),
            going_on: BTreeSet::new(),
        };
        self.blackout = Blackout { is_scheduled: false, outage: Some(outage) };

        self.record_fault(Fault::HostStaysOff, absent);
        let spread = self.cut_all_power(spared);
        self.fault_of_metad(Fault::Leaderless, absent);
        self.schedule_step(Span(spread.0 + POLL_INTERVAL.0), FaultStep::Blackout(BlackoutStep::Observe));
    }

    fn disturb_blackout(&mut self) {
        let Some(absent) = self.blackout.outage.as_ref().map(|outage| outage.absent) else { return };
        let host = self.other_host(absent);
        match self.rng.below(4) {
            0 => _ = self.cut_all_power(None),
            1 => self.crash(host, false),
            _ => {
                let kind = self.rng.pick(&[Fault::Leaderless, Fault::CommandLate, Fault::ResponseLost]);
                self.fault_of_metad(kind, host);
            }
        }
    }

    /// Checks that a proposal to go on without `host` has waited, and sometimes aims a fault at this moment.
    pub fn absent_drop_proposed(&mut self, branch: BranchId, host: HostIndex) {
        let Some(outage) = self.blackout.outage.as_mut().filter(|outage| outage.absent == host) else {
            return;
        };
        let is_first = outage.going_on.insert(branch);
        let waited = self.now.since(outage.began);
        if outage.was_healthy && waited < self.absence_wait() {
            return self.fail("EVIDENCE", format!("{branch} gives up n{} after only {waited:?}", host + 1));
        }
        if is_first && self.phase == Phase::Faults && !self.script.is_directed() && self.rng.permille(200) {
            let step = self.rng.pick(&[BlackoutStep::Disturb, BlackoutStep::Disturb, BlackoutStep::End]);
            let after = Span::micros(self.rng.pick(&[1, 1000, 10_000, 100_000]));
            self.schedule_step(after, FaultStep::Blackout(step));
        }
    }

    /// Returns whether a branch in doubt has a reason to wait for an absent drive or for the operator: a chunk has no
    /// in-sync replica on the other drives that knows of its promotion, or one of those drives has failed or has really
    /// lost flushed writes.
    pub fn may_need_decision(&self, branch: BranchId, is_absent: impl Fn(DriveId) -> bool) -> bool {
        let is_suspect =
            |drive| self.find_disk(drive).is_some_and(|(_, disk)| disk.has_lost_flushed || disk.has_failed);
        self.metad.configurations(branch).iter().any(|(chunk, config)| {
            let survivors = || config.in_sync().map(|m| m.location).filter(|at| !is_absent(at.drive));
            survivors().all(|at| self.is_unpromoted(at, (branch, *chunk)))
                || survivors().any(|at| is_suspect(at.drive))
        })
    }

    fn is_wholly_in_doubt(&self, branch: BranchId) -> bool {
        let is_in_doubt = |config: &Configuration| {
            config.in_sync().all(|member| self.reports_doubt(member.location, branch))
        };
        self.metad.configurations(branch).iter().any(|(_, config)| config.number.0 > 0 && is_in_doubt(config))
    }

    fn observe_blackout(&mut self) {
        let Some(mut outage) = self.blackout.outage.take() else { return };
        let absent = outage.absent;
        for (_, host) in self.hosts.iter().enumerate().filter(|(index, _)| *index != absent) {
            let is_away = !host.runs() || host.stopped || !self.metad.has_leader();
            outage.disturbed_at = outage.disturbed_at.max(if is_away { self.now } else { host.last_fault });
        }

        let state = &self.metad.state;
        outage.waiting.retain(|b| state.branches().contains_key(b) && self.is_wholly_in_doubt(*b));
        let is_absent = |drive| {
            self.is_gone(drive) || state.drives().get(&drive).is_none_or(|row| index_of(row.node) == absent)
        };
        // A restored metad waits for all drives, and reconciliation waits for space.
        let must_recover = outage.waiting.iter().copied().find(|branch| {
            !state.is_frozen(*branch)
                && !self.scenario.small_drives
                && !self.may_need_decision(*branch, is_absent)
        });

        let elapsed = self.now.since(outage.began);
        let is_overdue = self.now.since(outage.disturbed_at) > RECOVERY_LIMIT;
        let all_recovered = outage.waiting.is_empty();
        let is_over = all_recovered || elapsed > Span(self.absence_wait().0 + OVERTIME.0);
        self.blackout.outage = Some(outage);
        match must_recover {
            Some(branch) if is_overdue => {
                self.fail("LIVE", format!("{branch} has not recovered without n{}", absent + 1));
            }
            _ if is_over && (must_recover.is_none() || elapsed > OUTAGE_MAX) => {
                if !all_recovered && self.rng.permille(500) {
                    self.accept_all_losses();
                }
                // The guests first read and write without the absent host.
                let after = Span::millis(self.rng.within(1000, 8000));
                self.schedule_step(after, FaultStep::Blackout(BlackoutStep::End));
            }
            _ => self.schedule_step(POLL_INTERVAL, FaultStep::Blackout(BlackoutStep::Observe)),
        }
    }
}
