//! A *blackout*: the whole cluster loses power, and one host stays off until all branches have recovered without it
//! (`docs/internals/consistency.md#a-host-that-stays-off`).
//!
//! At most one surviving drive loses flushed writes. With such a drive, or with fewer than three in-sync replicas, a
//! branch may wait for the absent host. Otherwise it must recover without that host and without the operator.

use crate::cluster::net::{HostIndex, index_of};
use crate::counts::Fault;
use crate::faults::FaultStep;
use crate::world::World;
use proto::{BranchId, Configuration, Epoch, Span, Time};
use std::collections::BTreeSet;

const POLL_INTERVAL: Span = Span::millis(200);
/// All branches must have recovered this long after the power failed.
const RECOVERY_LIMIT: Span = Span::secs(120);
/// If a branch may keep waiting, the host stays off for this long beyond the leader's wait.
const OVERTIME: Span = Span::secs(20);
/// A downtime that no run reaches.
const FOREVER: Span = Span::secs(86_400);

/// The hosts with a special part in a blackout.
#[derive(Clone, Copy, Debug)]
pub struct Roles {
    pub absent: HostIndex,
    /// The host whose first drive has been ignoring flushes.
    pub liar: Option<HostIndex>,
    /// The host that keeps its power, and whose guests therefore survive.
    pub spared: Option<HostIndex>,
}

#[derive(Clone, Copy, Debug)]
pub enum BlackoutStep {
    /// Draws the roles and schedules the other steps, once all drives are up.
    Prepare,
    Cut(Roles),
    /// Another fault interrupts the wait or the recovery.
    Disturb,
    Observe,
    /// The absent host returns.
    End,
}

/// A blackout whose absent host has not returned yet.
#[derive(Debug)]
struct Outage {
    roles: Roles,
    began: Time,
    /// The branches that have yet to recover.
    waiting: BTreeSet<BranchId>,
    /// The branches whose sessions have proposed to go on without the absent host.
    going_on: BTreeSet<BranchId>,
    /// The branches for which Raft has recorded a possible loss.
    recorded: BTreeSet<BranchId>,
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
        self.outage.as_ref().is_some_and(|outage| outage.roles.absent == host)
    }
}

impl World {
    pub fn schedule_blackout(&mut self, after: Span) {
        self.blackout.is_scheduled = true;
        self.schedule_step(after, FaultStep::Blackout(BlackoutStep::Prepare));
    }

    pub fn blackout_step(&mut self, step: BlackoutStep) {
        match step {
            BlackoutStep::Prepare => self.prepare_blackout(),
            BlackoutStep::Cut(roles) => self.begin_blackout(roles),
            BlackoutStep::Disturb => self.disturb_blackout(),
            BlackoutStep::Observe => self.observe_blackout(),
            BlackoutStep::End => self.end_blackout(),
        }
    }

    fn absence_wait(&self) -> Span {
        self.scenario.down_out.expect("a scenario with a blackout shortens the wait")
    }

    fn prepare_blackout(&mut self) {
        let state = &self.metad.state;
        if state.drives().iter().any(|(id, drive)| drive.mounts.is_empty() || state.drive_down(*id)) {
            return self.schedule_blackout(POLL_INTERVAL);
        }

        // The absent host and the lying drive matter most if they share a chunk.
        let volume = self.random_volume();
        let holders = self.replica_hosts(volume);
        let mut hosts = Vec::from_iter(0..self.hosts.len());
        hosts.sort_by_cached_key(|host| (!holders.contains(host), self.rng.next()));
        let mut roles = Roles { absent: hosts[0], liar: None, spared: None };
        if self.rng.permille(300) {
            roles.liar = Some(hosts[1]);
            self.hosts[hosts[1]].disks[0].medium.ignore_flushes();
        } else if self.rng.permille(400) {
            let guest = self.volumes[volume].current_client().map(|client| client.host);
            roles.spared = guest.filter(|host| *host != roles.absent && !holders.contains(host));
        }

        let cut_ms = self.rng.within(100, 5000);
        self.schedule_step(Span::millis(cut_ms), FaultStep::Blackout(BlackoutStep::Cut(roles)));
        let latest_ms = self.absence_wait().as_millis() + 10_000;
        for (step, permille) in [(BlackoutStep::Disturb, 400), (BlackoutStep::End, 100)] {
            if self.rng.permille(permille) {
                let after = Span::millis(cut_ms + self.rng.within(1, latest_ms));
                self.schedule_step(after, FaultStep::Blackout(step));
            }
        }
    }

    pub fn begin_blackout(&mut self, mut roles: Roles) {
        roles.liar = roles.liar.filter(|&host| self.may_lose(host, self.hosts[host].disks[0].id));
        if let Some(host) = roles.liar {
            let disk = &mut self.hosts[host].disks[0];
            disk.lost_flushed = true;
            disk.reverted = true;
            // A random subset of the sectors is usually refused at the mount, which would test nothing.
            disk.medium.power_loss(&mut |_| 0);
            disk.medium.honor_flushes();
            self.record_fault(Fault::FlushedWritesLostAllDown, host);
        }
        self.power_loss(roles.absent, FOREVER);
        self.cut_power_of_survivors(roles);
        if let Some(host) = roles.liar {
            self.forget_expected(self.hosts[host].disks[0].id);
        }

        let outage = Outage {
            roles,
            began: self.now,
            waiting: self.metad.state.branches().keys().copied().collect(),
            going_on: BTreeSet::new(),
            recorded: BTreeSet::new(),
        };
        self.blackout = Blackout { is_scheduled: false, outage: Some(outage) };
        self.schedule_step(POLL_INTERVAL, FaultStep::Blackout(BlackoutStep::Observe));
    }

    fn cut_power_of_survivors(&mut self, roles: Roles) {
        self.record_fault(Fault::PowerLossAll, roles.absent);
        for host in (0..self.hosts.len()).filter(|host| Some(*host) != roles.spared) {
            let downtime = Span::millis(self.rng.within(200, 3000));
            self.power_loss(host, downtime);
        }
        self.fault_of_metad(Fault::Leaderless, roles.absent);
    }

    fn disturb_blackout(&mut self) {
        let Some(roles) = self.blackout.outage.as_ref().map(|outage| outage.roles) else { return };
        let host = self.other_host(roles.absent);
        // As after any loss of flushed writes, the other hosts get no further faults.
        match self.rng.below(4) {
            0 if roles.liar.is_none() => self.cut_power_of_survivors(roles),
            1 if roles.liar.is_none() => self.crash(host, false),
            _ => {
                let kind = self.rng.pick(&[Fault::Leaderless, Fault::CommandLate, Fault::ResponseLost]);
                self.fault_of_metad(kind, host);
            }
        }
    }

    /// Checks that a proposal to go on without `host` has waited, and sometimes aims a fault at this moment.
    pub fn absent_drop_proposed(&mut self, branch: BranchId, host: HostIndex) {
        let Some(outage) = &mut self.blackout.outage else { return };
        let is_first = host == outage.roles.absent && outage.going_on.insert(branch);
        let waited = self.now.since(outage.began);
        if waited < self.absence_wait() {
            return self.fail("EVIDENCE", format!("{branch} gives up n{} after only {waited:?}", host + 1));
        }
        if is_first && !self.script.is_directed() && self.rng.permille(200) {
            let step = self.rng.pick(&[BlackoutStep::Disturb, BlackoutStep::Disturb, BlackoutStep::End]);
            let after = Span::micros(self.rng.pick(&[1, 1000, 10_000, 100_000]));
            self.schedule_step(after, FaultStep::Blackout(step));
        }
    }

    /// Notes that Raft has applied a session's report of a possible loss.
    pub fn loss_reported(&mut self, branch: BranchId, epoch: Epoch) {
        if self.metad.session_of(branch).is_none_or(|(current, _)| current != epoch) {
            return;
        }
        self.damage.loss_recorded(branch);
        if let Some(outage) = &mut self.blackout.outage {
            outage.recorded.insert(branch);
        }
    }

    /// Returns the configurations of the branch that still include the absent host, or are wholly in doubt.
    fn unrecovered(&self, branch: BranchId, absent: HostIndex) -> Vec<Configuration> {
        let waits = |config: &Configuration| {
            config.in_sync().any(|member| index_of(member.location.node) == absent)
                || config.in_sync().all(|member| self.in_doubt(member.location, branch))
        };
        let all = self.metad.configurations(branch).into_iter().map(|(_, config)| config);
        all.filter(|config| config.number.0 > 0 && waits(config)).collect()
    }

    fn observe_blackout(&mut self) {
        let Some(mut outage) = self.blackout.outage.take() else { return };
        let Roles { absent, liar, .. } = outage.roles;
        let lacks_majority = |config: &Configuration| {
            let hosts = BTreeSet::from_iter(config.in_sync().map(|member| index_of(member.location.node)));
            hosts.contains(&absent) && hosts.len() < 3
        };

        outage.waiting.retain(|branch| self.metad.state.branches().contains_key(branch));
        let mut must_recover = None;
        for branch in std::mem::take(&mut outage.waiting) {
            let unrecovered = self.unrecovered(branch, absent);
            if !unrecovered.is_empty() {
                outage.waiting.insert(branch);
                if liar.is_none() && !unrecovered.iter().any(lacks_majority) {
                    must_recover = Some(branch);
                }
            } else if outage.going_on.contains(&branch) && !outage.recorded.contains(&branch) {
                self.fail("EVIDENCE", format!("{branch} has recovered, but Raft knows of no possible loss"));
            }
        }

        let elapsed = self.now.since(outage.began);
        let is_over = outage.waiting.is_empty() || elapsed > Span(self.absence_wait().0 + OVERTIME.0);
        self.blackout.outage = Some(outage);
        match must_recover {
            Some(branch) if elapsed > RECOVERY_LIMIT => {
                self.fail("LIVE", format!("{branch} has not recovered without n{}", absent + 1));
            }
            None if is_over => {
                // The guests first read and write without the absent host.
                let after = Span::millis(self.rng.within(1000, 8000));
                self.schedule_step(after, FaultStep::Blackout(BlackoutStep::End));
            }
            _ => self.schedule_step(POLL_INTERVAL, FaultStep::Blackout(BlackoutStep::Observe)),
        }
    }

    fn end_blackout(&mut self) {
        let Some(Outage { roles, .. }) = self.blackout.outage.take() else { return };
        self.start(roles.absent);
        if let Some(host) = roles.liar {
            let after = Span::millis(self.rng.within(1, 9000));
            self.schedule_step(after, FaultStep::ReplaceDrive { host, disk: 0 });
        }
    }
}
