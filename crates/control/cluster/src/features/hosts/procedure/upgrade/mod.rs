//! The decisions of an upgrade, and of the restarts that follow an installation with apt.
//!
//! Only one procedure that stops hosts can exist, so its job is the grant through which the hosts take turns. See
//! `docs/design/control-plane.md#upgrades`.
//!
//! # Invariants
//!
//! - No host installs anything until all hosts have fetched the same version.
//! - A host's turn begins only after the previous host has returned and all volumes are healthy.
//! - After a job has failed or was cancelled, no host restarts into its version until an administrator asks again.

#[cfg(test)]
mod tests;

use super::step::{ABSENCE_MAX, ORDER_EXPIRY, STAGE_MAX, surprise};
use super::{Action, Facts, Procedure};
use crate::state::MetaState;
use crate::stored::{ProcedureProgress, ProcedureStart, ProcedureTarget};
use proto::JobId;
use proto::text::format_duration;
use schema::rows::ProcedureStage as Stage;
use schema::v1::{
    HostAction, HostState, ImpactKind, JobKind, JobState, PackageRelease, PackageState, PackageTask,
    StopCheck,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a restarted host must keep running before the next one follows. A bad version often crashes at once.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long a job waits for a resync or another obstacle. Meanwhile, it keeps reboots from starting.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The observations of a host, which may be a witness.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// The ID of its node, or 0 for a witness.
    pub node: u32,
    /// Its response to a probe.
    pub state: Option<HostState>,
    /// Whether it has a metad that does not respond.
    pub is_metad_silent: bool,
}

/// The parts of the cluster that cannot do without a host even while everything is healthy, so that waiting is futile.
#[derive(Clone, Debug, Default)]
pub struct Unspared {
    /// The names of the volumes that need all of their copies.
    pub volumes: BTreeSet<String>,
    /// Whether the quorum needs every voter.
    pub quorum: bool,
}

impl Unspared {
    /// Finds them in a cluster with this number of voters.
    #[must_use]
    pub fn find(state: &MetaState, voters: usize) -> Unspared {
        let branches = state.branches().iter().filter(|(_, row)| row.class.copies() <= row.min_in_force());
        Unspared { volumes: branches.map(|(id, _)| state.branch_name(*id)).collect(), quorum: voters < 3 }
    }

    /// Returns the first objection of `ok-to-stop` that does not concern these parts.
    #[must_use]
    pub fn objection(&self, check: &StopCheck) -> Option<String> {
        let name = &check.name;
        if let Some(loss) = check.losses.iter().find(|loss| loss.kind() == ImpactKind::Migrating) {
            return Some(format!("volume {} is migrating from or to host {name}", loss.volume));
        }
        match check.losses.iter().find(|loss| !self.volumes.contains(&loss.volume)) {
            Some(loss) => Some(format!("volume {} cannot do without host {name}", loss.volume)),
            None if self.quorum || check.metads.is_empty() => None,
            None => Some(format!("the cluster has no quorum without host {name}")),
        }
    }
}

/// Returns the versions whose latest job has failed or was cancelled, each with that job.
#[must_use]
pub fn halted_versions(state: &MetaState) -> BTreeMap<String, JobId> {
    let mut halted = BTreeMap::new();
    for row in state.jobs().values().filter(|row| is_upgrade(row.kind()) && row.has_ended()) {
        let Some(version) = row.checkpoint::<ProcedureProgress>().version else { continue };
        if row.state() == JobState::Done {
            halted.remove(&version);
        } else {
            halted.insert(version, row.id);
        }
    }
    halted
}

/// Returns whether this module decides the steps of such a job.
#[must_use]
pub fn is_upgrade(kind: JobKind) -> bool {
    matches!(kind, JobKind::Upgrade | JobKind::Restart)
}

impl Facts {
    /// Returns a host's response to the probe.
    #[must_use]
    pub fn state_of(&self, host: &str) -> Option<&HostState> {
        self.hosts.get(host)?.state.as_ref()
    }

    /// Returns the state of a host's package.
    #[must_use]
    pub fn package(&self, host: &str) -> Option<&PackageState> {
        self.state_of(host)?.package.as_ref()
    }

    /// Returns the release that a host has installed but does not run yet.
    #[must_use]
    pub fn pending(&self, host: &str) -> Option<&PackageRelease> {
        self.package(host)?.pending.as_ref()
    }

    fn is_busy(&self, host: &str) -> bool {
        self.package(host).and_then(|package| package.task.as_ref()).is_some_and(|task| task.is_running)
    }

    fn is_down(&self, host: &HostFacts) -> bool {
        self.nodes.get(&host.node).is_some_and(|node| !node.up)
    }

    /// Returns why the cluster is not ready for any restart. Only the host `own` may be in maintenance.
    #[must_use]
    pub fn unrest(&self, own: Option<&str>) -> Option<String> {
        for (name, host) in &self.hosts {
            if host.state.is_none() || host.is_metad_silent || self.is_down(host) {
                return Some(format!("host {name} does not respond"));
            }
            let is_maintained = self.nodes.get(&host.node).is_some_and(|node| node.maintenance_ms.is_some());
            if is_maintained && own != Some(name.as_str()) {
                return Some(format!("host {name} is in maintenance"));
            }
        }
        (self.unhealthy > 0).then(|| "not all volumes are healthy".into())
    }

    /// Returns why a host must not restart, apart from `ok-to-stop`. An administrator who has confirmed the plan knows
    /// about the clients that may not reconnect.
    #[must_use]
    pub fn restart_obstacle(&self, host: &str, is_confirmed: bool) -> Option<String> {
        let Some((state, package)) = self.state_of(host).zip(self.package(host)) else {
            return Some(format!("host {host} does not respond"));
        };
        if !package.has_helper {
            return Some(format!("blockd-upgrade.socket of the Debian package is not active on host {host}"));
        }
        if state.is_stopping || self.is_busy(host) {
            return Some(format!("host {host} is still carrying out an earlier order"));
        }
        let client = state.fragile_client.as_ref().filter(|_| !is_confirmed);
        let local = state.restart_obstacle.as_ref().or(client);
        local.map(|obstacle| format!("on host {host}, {obstacle}")).or_else(|| self.unrest(Some(host)))
    }

    /// Returns why the cluster would refuse a host that runs this release.
    fn misfit(&self, release: &PackageRelease) -> Option<String> {
        let level = self.level;
        (!(release.level_min..=release.level_max).contains(&level)).then(|| {
            format!("version {} does not support the cluster's feature level {level}", release.version)
        })
    }

    /// Returns why the leader must not restart a host by itself, apart from `ok-to-stop`.
    #[must_use]
    pub fn unattended_obstacle(&self, host: &str, halted: &BTreeMap<String, JobId>) -> Option<String> {
        let release = self.pending(host)?;
        if let Some(job) = halted.get(&release.version) {
            return Some(format!("job {job} for this version has failed or was cancelled"));
        }
        // The administrator or job that has put the host into maintenance also decides when it restarts.
        self.misfit(release).or_else(|| self.unrest(None)).or_else(|| self.restart_obstacle(host, false))
    }
}

impl ProcedureStart {
    /// Returns the start of an upgrade or a restart of these hosts.
    #[must_use]
    pub fn of_hosts(kind: JobKind, hosts: &[String], facts: &Facts, is_confirmed: bool) -> ProcedureStart {
        let chosen = facts.hosts.iter().filter(|(name, _)| hosts.contains(*name));
        let mut targets = Vec::from_iter(chosen.map(|(name, host)| ProcedureTarget {
            node: host.node,
            name: name.clone(),
            ..ProcedureTarget::default()
        }));
        // A witness that shares its machine with a node restarts with that node, which must not look like a crash.
        targets.sort_by_key(|target| target.node == 0);
        let target = match hosts {
            [host] if kind == JobKind::Restart => format!("host {host}"),
            _ => "cluster".into(),
        };
        let mut start = ProcedureStart::of_nodes(kind, target, targets);
        start.work.is_confirmed = Some(is_confirmed);
        if kind == JobKind::Upgrade {
            start.progress.set_stage(Stage::Fetch);
        } else {
            start.progress.set_stage(Stage::Turn);
            start.progress.version = hosts.iter().find_map(|host| Some(facts.pending(host)?.version.clone()));
        }
        start
    }
}

impl Procedure {
    pub(super) fn upgrade(&mut self, facts: &Facts) -> Option<Action> {
        let Some(target) = self.current().first().cloned() else { return self.enter(Stage::Tidy) };
        let name = target.name.as_str();
        let stage = self.stage();
        // The job keeps its grant while an order to restart can still take effect.
        let is_leaving = stage == Stage::Away && (facts.age <= ORDER_EXPIRY || facts.is_busy(name));
        if self.job.cancel_requested && !is_leaving {
            return self.enter(Stage::Tidy);
        }
        if let Some(cause) = self.upset(facts) {
            return self.halt(&cause);
        }
        match stage {
            Stage::Fetch => self.fetch(facts),
            Stage::Turn if self.waits(self.obstacle(name, facts)) => None,
            Stage::Turn if self.kind() == JobKind::Upgrade => self.enter(Stage::Install),
            Stage::Turn => self.prepare(&target, facts),
            Stage::Install => self.install(&target, facts),
            Stage::Prepare => self.power(facts),
            Stage::Stop => self.restart(name, facts),
            Stage::Away => self.await_restart(&target, facts),
            _ => {
                let release = self.release(facts);
                if release.is_some() || self.waits(facts.unrest(Some(name))) || facts.age < SETTLE_TIME {
                    return release;
                }
                self.next_host(format!("{name}: restarted and resynced"))
            }
        }
    }

    /// Describes a surprise that ends the job.
    fn upset(&self, facts: &Facts) -> Option<String> {
        let limit = match self.stage() {
            Stage::Turn | Stage::Resync => WAIT_MAX,
            Stage::Fetch | Stage::Install | Stage::Away => ABSENCE_MAX,
            _ => STAGE_MAX,
        };
        if facts.age > limit {
            let message = format!("gave up after {} of {}", format_duration(limit), self.activity());
            return Some(surprise(message).cause(&facts.error).summary());
        }
        // The current host keeps its maintenance until it is back.
        if self.stage() == Stage::Away {
            return None;
        }
        if let Some((name, _)) = facts.hosts.iter().find(|(_, host)| facts.is_down(host)) {
            return Some(format!("host {name} has gone down"));
        }
        let upgraded = self.round() + usize::from(self.stage() == Stage::Resync);
        self.progress.targets.iter().take(upgraded).find_map(|target| {
            (facts.state_of(&target.name)?.process != target.process)
                .then(|| format!("host {} has restarted unexpectedly with the new version", target.name))
        })
    }

    fn halt(&mut self, cause: &str) -> Option<Action> {
        let message = match self.stage() {
            Stage::Fetch => "the upgrade has stopped before it changed any host".into(),
            _ => format!("the upgrade has stopped at host {}", self.names()),
        };
        let fix = "read journalctl -u 'blockd*' -u metad on the host, correct the cause, and run \
                   blockctl cluster upgrade";
        self.fail(surprise(message).cause(cause).fix(fix))
    }

    fn obstacle(&self, host: &str, facts: &Facts) -> Option<String> {
        facts.restart_obstacle(host, self.work.is_confirmed()).or_else(|| facts.obstacle.clone())
    }

    /// Shows an obstacle in the job, and returns whether there is one.
    fn waits(&mut self, obstacle: Option<String>) -> bool {
        self.progress.obstacle = obstacle;
        self.progress.obstacle.is_some()
    }

    /// Returns the latest step of a host's package, if it is this job's `action`.
    fn task<'a>(&self, facts: &'a Facts, host: &str, action: HostAction) -> Option<&'a PackageTask> {
        let task = facts.package(host)?.task.as_ref()?;
        (task.upgrade == self.work.nonce && task.action() == action).then_some(task)
    }

    /// Records the process and the drives of the current host.
    fn record(&mut self, state: &HostState) {
        let round = self.round();
        self.progress.targets[round].process = state.process;
        self.progress.targets[round].drives = state.serving_drives;
    }

    fn fetch(&mut self, facts: &Facts) -> Option<Action> {
        let mut idle = Vec::new();
        let mut fetched = Vec::new();
        for name in Vec::from_iter(self.progress.targets.iter().map(|target| target.name.clone())) {
            match self.task(facts, &name, HostAction::Fetch) {
                None => idle.push(name),
                Some(PackageTask { is_running: true, .. }) => {}
                Some(PackageTask { release: Some(release), .. }) => fetched.push((name, release)),
                Some(task) => {
                    return self.halt(&format!("host {name} cannot fetch the package: {}", task.error()));
                }
            }
        }
        if fetched.len() < self.progress.targets.len() {
            return (!idle.is_empty()).then_some(Action::Package(idle, HostAction::Fetch));
        }
        let (first, release) = fetched.first()?;
        if let Some((name, other)) = fetched.iter().find(|(_, other)| other != release) {
            return self.halt(&format!(
                "host {first} would have version {}, but host {name} version {}",
                release.version, other.version
            ));
        }
        if let Some(cause) = facts.misfit(release) {
            return self.halt(&format!("{cause}; install the releases before it first"));
        }
        self.progress.version = Some(release.version.clone());
        self.enter(Stage::Turn)
    }

    fn install(&mut self, target: &ProcedureTarget, facts: &Facts) -> Option<Action> {
        let Some(task) = self.task(facts, &target.name, HostAction::Install) else {
            return Some(Action::Package(vec![target.name.clone()], HostAction::Install));
        };
        match &task.release {
            _ if task.is_running => None,
            Some(release) if release.version == self.progress.version() => self.prepare(target, facts),
            Some(release) => self.halt(&format!("it has the unexpected version {}", release.version)),
            None => self.halt(&format!("the installation has failed: {}", task.error())),
        }
    }

    fn prepare(&mut self, target: &ProcedureTarget, facts: &Facts) -> Option<Action> {
        self.record(facts.state_of(&target.name)?);
        if facts.pending(&target.name).is_none() {
            return self.next_host(format!("{}: needs no restart", target.name));
        }
        let round = self.round();
        self.progress.targets[round].wants_maintenance =
            facts.nodes.get(&target.node).is_some_and(|node| node.maintenance_ms.is_none());
        self.enter(Stage::Prepare)
    }

    fn restart(&mut self, host: &str, facts: &Facts) -> Option<Action> {
        if let Some(cause) = facts.pending(host).and_then(|release| facts.misfit(release)) {
            return self.halt(&cause);
        }
        if self.waits(self.obstacle(host, facts)) {
            return None;
        }
        self.progress.set_stage(Stage::Away);
        Some(Action::Package(vec![host.into()], HostAction::Restart))
    }

    fn await_restart(&mut self, target: &ProcedureTarget, facts: &Facts) -> Option<Action> {
        let name = target.name.as_str();
        let state = facts.state_of(name).filter(|_| !facts.is_busy(name))?;
        if let Some(error) = self.task(facts, name, HostAction::Restart).and_then(|task| task.error.as_ref())
        {
            return self.halt(error);
        }
        if facts.pending(name).is_some() {
            if facts.age > ORDER_EXPIRY {
                return self.halt("it has not carried out the order to restart");
            }
            return None;
        }
        if facts.is_down(facts.hosts.get(name)?) || state.serving_drives < target.drives {
            return None;
        }
        self.record(state);
        self.enter(Stage::Resync)
    }

    fn next_host(&mut self, line: String) -> Option<Action> {
        self.progress.report.push(line);
        if self.round() + 1 < self.progress.targets.len() {
            self.progress.round += 1;
            return self.enter(Stage::Turn);
        }
        if self.kind() == JobKind::Upgrade {
            let verdict = format!("All hosts run version {}", self.progress.version());
            self.progress.report.push(verdict);
        }
        // Each turn has ended its own maintenance, so nothing is left to tidy.
        self.enter(Stage::Ended)
    }
}
