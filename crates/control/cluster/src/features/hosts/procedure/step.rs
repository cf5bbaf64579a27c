//! The decisions of a procedure.

use super::Procedure;
use super::upgrade::{HostFacts, is_upgrade};
use crate::stored::{ProcedureProgress, ProcedureTarget};
use errors::{ErrorCode, Failure};
use proto::limits::STOP_ORDER_LIFETIME_MS;
use proto::text::{count, format_duration};
use schema::rows::ProcedureStage as Stage;
use schema::v1::{self, JobKind};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a node may stay away before its maintenance ends. Proxmox VE hosts use the same limit for theirs.
pub(super) const ABSENCE_MAX: Duration = Duration::from_secs(20 * 60);
/// How long an obstacle may last. A new leader, for example, lets no node stop until it has all heartbeats.
const OBSTACLE_MAX: Duration = Duration::from_secs(30);
/// The limit for a stage that needs only a few requests.
pub(super) const STAGE_MAX: Duration = Duration::from_secs(180);
/// After this time, an order to stop that has not arrived can no longer take effect.
pub(super) const ORDER_EXPIRY: Duration = Duration::from_millis(2 * STOP_ORDER_LIFETIME_MS);
/// The longest time from the administrator's request to the first stop.
const REQUEST_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// The longest time between two crashes of a fire drill. The return and the resync may each take [`ABSENCE_MAX`].
const ROUND_MAX: Duration = Duration::from_secs(45 * 60);
/// The number of writes that a fire drill needs before a crash, and again after the node's return.
const WRITES_MIN: u64 = 50;

/// The leader's observations for one step.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// For how long this leader has seen the procedure in its stage.
    pub age: Duration,
    /// The latest error of an action in this stage. May be empty.
    pub error: String,
    /// All nodes, by ID.
    pub nodes: BTreeMap<u32, NodeFacts>,
    /// In an upgrade or a restart, all hosts by name.
    pub hosts: BTreeMap<String, HostFacts>,
    /// In an upgrade or a restart, the cluster's feature level.
    pub level: u32,
    /// The number of volumes that are not healthy.
    pub unhealthy: u32,
    /// Why the cluster is not healthy enough for a fire drill.
    pub illness: Option<String>,
    /// In [`Stage::Turn`] and [`Stage::Stop`], why the current nodes must not stop.
    pub obstacle: Option<String>,
    /// Whether the volume that the job has created for this round exists.
    pub has_scratch: bool,
    /// The result of [`Stage::ReadBack`] or [`Stage::Compare`], once there is one. An error describes the damage.
    pub proof: Option<Result<(), String>>,
    /// The drive to replace, unless it has been removed.
    pub old_drive: Option<OldDrive>,
}

/// The observations of one node.
#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    /// Whether metad considers it up.
    pub up: bool,
    /// When its maintenance began, in Unix milliseconds.
    pub maintenance_ms: Option<u64>,
    /// Describes that it is down or in maintenance, or that one of its drives has a fault.
    pub fault: Option<String>,
    /// Its response to a probe, if it was asked and has responded.
    pub host: Option<v1::HostState>,
}

/// The observations of the drive to replace.
#[derive(Clone, Copy, Debug)]
pub struct OldDrive {
    /// Whether it is being drained.
    pub is_draining: bool,
    /// The number of replicas on it.
    pub replicas: u64,
    /// Whether its drain is still running. That job also waits until no chunk needs the drive's old replicas.
    pub has_drain_job: bool,
}

/// A change that the leader makes for a procedure.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Starts (true) or ends the maintenance of these nodes.
    Maintenance(Vec<u32>, bool),
    /// Tells the current nodes to reboot, shut down or crash.
    Stop,
    /// Tells these hosts to fetch or install the packages, or to restart their daemons.
    Package(Vec<String>, v1::HostAction),
    /// Creates the scratch volume, with a replica on the current node.
    CreateScratch,
    /// Starts the load.
    StartLoad,
    /// Stops the load.
    StopLoad,
    /// Stops the load and erases the scratch volume.
    DeleteScratch,
    /// Starts (true) or undoes the drain of this drive.
    Drain(u64, bool),
    /// Removes this drive from the cluster.
    Remove(u64),
}

impl Facts {
    /// Returns a node's response to the probe.
    #[must_use]
    pub fn host(&self, node: u32) -> Option<&v1::HostState> {
        self.nodes.get(&node)?.host.as_ref()
    }

    fn maintenance(&self, target: &ProcedureTarget) -> Option<u64> {
        self.nodes.get(&target.node)?.maintenance_ms
    }

    fn is_up(&self, target: &ProcedureTarget) -> bool {
        self.nodes.get(&target.node).is_some_and(|node| node.up)
    }

    fn has_restarted(&self, target: &ProcedureTarget) -> bool {
        self.host(target.node).is_some_and(|host| host.process != target.process)
    }

    fn is_back(&self, target: &ProcedureTarget) -> bool {
        let has_drives = self.host(target.node).is_some_and(|host| host.serving_drives >= target.drives);
        self.is_up(target) && self.has_restarted(target) && has_drives
    }
}

impl ProcedureProgress {
    /// Records the state of the targets that have responded. The time allowed until the next stop counts from here.
    pub fn record_hosts(&mut self, facts: &Facts) {
        for target in &mut self.targets {
            if let Some(host) = facts.host(target.node) {
                target.process = host.process;
                target.clock_ms = host.clock_ms;
                target.drives = host.serving_drives;
            }
        }
    }
}

impl Procedure {
    /// Advances the procedure. The caller must store any change before it performs the action.
    pub fn step(&mut self, facts: &Facts) -> Option<Action> {
        match self.stage() {
            Stage::Ended => return None,
            Stage::Tidy => return self.tidy(facts),
            _ if is_upgrade(self.kind()) => return self.upgrade(facts),
            _ => {}
        }
        // A host that is still stopping its guests keeps its maintenance, or another host could stop in reliance on it.
        let is_leaving = |target: &ProcedureTarget| facts.is_up(target) && !facts.has_restarted(target);
        if self.job.cancel_requested
            && !(self.stage() == Stage::Away && self.current().iter().any(is_leaving))
        {
            return self.enter(Stage::Tidy);
        }
        if let Some(limit) = self.time_limit().filter(|limit| facts.age > *limit) {
            let message = format!("gave up {} after {}", self.activity(), format_duration(limit));
            return self
                .fail(surprise(message).cause(facts.illness.as_deref().unwrap_or("")).cause(&facts.error));
        }
        match self.work.drive {
            Some(drive) => self.replace(drive.0, facts),
            None if self.kind() == JobKind::FireDrill => self.drill(facts),
            None => self.power(facts),
        }
    }

    fn time_limit(&self) -> Option<Duration> {
        match (self.stage(), self.kind()) {
            (Stage::Away, _) | (Stage::Resync, JobKind::FireDrill) => Some(ABSENCE_MAX),
            (Stage::Drain | Stage::Resync, _) => None,
            _ => Some(STAGE_MAX),
        }
    }

    pub(super) fn enter(&mut self, stage: Stage) -> Option<Action> {
        self.progress.set_stage(stage);
        self.progress.obstacle = None;
        None
    }

    fn conclude(&mut self, line: String) -> Option<Action> {
        self.progress.report.push(line);
        self.enter(Stage::Tidy)
    }

    pub(super) fn fail(&mut self, failure: Failure) -> Option<Action> {
        self.job.failure = Some(failure.into());
        self.enter(Stage::Tidy)
    }

    pub(super) fn power(&mut self, facts: &Facts) -> Option<Action> {
        match self.stage() {
            Stage::Prepare => {
                let mut missing = Vec::new();
                for target in self.progress.targets.iter_mut().filter(|target| target.wants_maintenance) {
                    match facts.maintenance(target) {
                        Some(since) => {
                            target.wants_maintenance = false;
                            target.maintenance_ms = Some(since);
                        }
                        None => missing.push(target.node),
                    }
                }
                if missing.is_empty() {
                    self.enter(Stage::Stop)
                } else {
                    Some(Action::Maintenance(missing, true))
                }
            }
            Stage::Stop => self.stop(facts),
            Stage::Away => self.await_return(facts),
            _ => {
                let release = self.release(facts);
                if release.is_some() || facts.unhealthy > self.progress.unhealthy_before {
                    return release;
                }
                self.conclude(format!("Back in service and resynced: {}", self.names()))
            }
        }
    }

    /// Returns why it is too late to stop the current nodes. Unlike [`Facts::age`], their clocks also count the time
    /// without a leader. A restart may have reset a clock, so it ends the request too.
    fn expiry(&self, facts: &Facts) -> Option<String> {
        let limit = if self.round() == 0 { REQUEST_LIFETIME } else { ROUND_MAX };
        self.current().iter().find_map(|target| {
            if facts.has_restarted(target) {
                return Some(format!("host {} has restarted since the request", target.name));
            }
            let age = Duration::from_millis(facts.host(target.node)?.clock_ms.abs_diff(target.clock_ms));
            (age > limit).then(|| format!("the request has expired after {}", format_duration(limit)))
        })
    }

    fn stop(&mut self, facts: &Facts) -> Option<Action> {
        if let Some(cause) = self.expiry(facts) {
            return self.fail(surprise(format!("did not stop {}", self.names())).cause(cause));
        }
        match &facts.obstacle {
            Some(_) if facts.age < OBSTACLE_MAX => return None,
            Some(obstacle) if self.kind() == JobKind::FireDrill => {
                return self.conclude(format!("{}: skipped, because {obstacle}", self.names()));
            }
            Some(obstacle) => {
                return self.fail(surprise(format!("did not stop {}", self.names())).cause(obstacle));
            }
            None => {}
        }
        if self.current().iter().any(|target| facts.host(target.node).is_none()) {
            return None;
        }
        self.progress.record_hosts(facts);
        self.progress.unhealthy_before = facts.unhealthy;
        self.progress.set_stage(Stage::Away);
        Some(Action::Stop)
    }

    fn await_return(&mut self, facts: &Facts) -> Option<Action> {
        let stays = |target: &&ProcedureTarget| {
            facts.host(target.node).is_some_and(|host| host.process == target.process && !host.is_stopping)
        };
        if let Some(target) = self.current().iter().find(stays).filter(|_| facts.age > ORDER_EXPIRY) {
            let failure = surprise(format!("host {} has not carried out the order to stop", target.name));
            return self.fail(failure.cause(&facts.error).fix("read its log: journalctl -u 'blockd*'"));
        }
        if self.current().iter().all(|target| facts.is_back(target)) {
            self.enter(Stage::Resync)
        } else {
            None
        }
    }

    /// Returns the action that ends the procedure's own maintenance, if any is left.
    pub(super) fn release(&self, facts: &Facts) -> Option<Action> {
        let is_own = |target: &&ProcedureTarget| {
            facts
                .maintenance(target)
                .is_some_and(|since| target.wants_maintenance || target.maintenance_ms == Some(since))
        };
        let nodes = Vec::from_iter(self.progress.targets.iter().filter(is_own).map(|target| target.node));
        (!nodes.is_empty()).then_some(Action::Maintenance(nodes, false))
    }

    fn drill(&mut self, facts: &Facts) -> Option<Action> {
        let round = self.round();
        let target = self.progress.targets.get(round)?.clone();
        let writer = facts.host(target.writer);
        let load = writer.and_then(|host| host.load.as_ref());
        let mut others = facts.nodes.iter().filter(|(node, _)| **node != target.node);
        let needs_load = matches!(self.stage(), Stage::Stop | Stage::Away | Stage::Resync | Stage::Collect);
        let problem = others.find_map(|(_, node)| node.fault.clone()).or_else(|| match load {
            Some(load) => load.error.as_ref().map(|error| format!("its load has failed: {error}")),
            None => {
                (needs_load && writer.is_some()).then(|| "the blockd that ran its load has restarted".into())
            }
        });
        if let Some(problem) = problem {
            return self.fail(
                surprise(format!("the fire drill has stopped at host {}", target.name)).cause(problem),
            );
        }
        match self.stage() {
            Stage::Prepare if !facts.has_scratch => Some(Action::CreateScratch),
            Stage::Prepare | Stage::Stop | Stage::Resync if facts.illness.is_some() => None,
            Stage::Prepare => self.enter(Stage::Load),
            Stage::Load if load.is_none() => Some(Action::StartLoad),
            Stage::Load if load?.writes >= WRITES_MIN => self.enter(Stage::Stop),
            Stage::Stop if !load?.finished => self.stop(facts),
            Stage::Away => {
                let writes = load?.writes;
                let action = self.await_return(facts);
                if self.stage() == Stage::Resync {
                    self.progress.targets[round].writes = writes;
                }
                action
            }
            Stage::Resync if load?.finished || load?.writes >= target.writes + WRITES_MIN => {
                self.enter(Stage::Collect)
            }
            Stage::Collect if !load?.finished => Some(Action::StopLoad),
            Stage::Collect => {
                self.progress.targets[round] =
                    ProcedureTarget { writes: load?.writes, pause_ms: load?.pause_ms, ..target };
                self.enter(Stage::ReadBack)
            }
            Stage::ReadBack | Stage::Compare => self.judge(&target, facts.proof.as_ref()?),
            _ => None,
        }
    }

    fn judge(&mut self, target: &ProcedureTarget, proof: &Result<(), String>) -> Option<Action> {
        let ProcedureTarget { name, pause_ms, writes, .. } = target;
        if let Err(damage) = proof {
            let message = format!("the fire drill has found wrong data after the crash of host {name}");
            let fix = format!("run blockctl doctor, and keep volume {} as evidence", self.scratch());
            return self
                .fail(Failure::new(ErrorCode::FIRE_DRILL_FOUND_DAMAGE, message).cause(damage).fix(fix));
        }
        if self.stage() == Stage::ReadBack {
            return self.enter(Stage::Compare);
        }
        let round = self.round();
        self.progress.targets[round].verified = true;
        self.conclude(format!(
            "{name}: longest pause {pause_ms} ms; all {writes} acknowledged writes were read back, and all copies are equal"
        ))
    }

    fn replace(&mut self, drive: u64, facts: &Facts) -> Option<Action> {
        let Some(old) = facts.old_drive else {
            return self.conclude(format!("Removed {}. Its disk can be taken out", self.job.target));
        };
        match (self.stage(), old.is_draining) {
            (Stage::Prepare, false) => Some(Action::Drain(drive, true)),
            (Stage::Prepare, true) => self.enter(Stage::Drain),
            (_, true) => (old.replicas == 0 && !old.has_drain_job).then_some(Action::Remove(drive)),
            // An administrator has undone the drain.
            (_, false) => {
                self.job.cancel_requested = true;
                self.enter(Stage::Tidy)
            }
        }
    }

    fn tidy(&mut self, facts: &Facts) -> Option<Action> {
        let is_evidence = self
            .job
            .failure
            .as_ref()
            .is_some_and(|failure| failure.error_code() == ErrorCode::FIRE_DRILL_FOUND_DAMAGE);
        match self.kind() {
            JobKind::Replace if facts.old_drive.is_some_and(|old| old.is_draining) => {
                Some(Action::Drain(self.work.drive?.0, false))
            }
            JobKind::FireDrill if facts.has_scratch && !is_evidence => {
                if facts.age <= STAGE_MAX {
                    return Some(Action::DeleteScratch);
                }
                let message = format!("cannot delete the scratch volume {}", self.scratch());
                let failure =
                    surprise(message).cause(&facts.error).fix("delete it with blockctl volume delete VOLUME");
                self.progress.report.push(failure.summary());
                self.job.failure.get_or_insert(failure.into());
                self.enter(Stage::Ended)
            }
            JobKind::FireDrill if !self.job.cancel_requested && self.job.failure.is_none() => {
                self.next_round()
            }
            _ => self.release(facts).or_else(|| self.enter(Stage::Ended)),
        }
    }

    fn next_round(&mut self) -> Option<Action> {
        if self.round() + 1 < self.progress.targets.len() {
            self.progress.round += 1;
            self.progress.scratch = None;
            return self.enter(Stage::Prepare);
        }
        let writes = Vec::from_iter(
            self.progress.targets.iter().filter(|target| target.verified).map(|target| target.writes),
        );
        if writes.is_empty() {
            self.job.failure = Some(surprise("the fire drill had to skip every host".into()).into());
        } else {
            let total: u64 = writes.iter().sum();
            self.progress.report.push(format!(
                "Passed: {} crashed, and none of {total} writes was lost",
                count(writes.len(), "host")
            ));
        }
        self.enter(Stage::Ended)
    }
}

pub(super) fn surprise(message: String) -> Failure {
    Failure::new(ErrorCode::PROCEDURE_STOPPED, message).fix("blockctl status")
}
