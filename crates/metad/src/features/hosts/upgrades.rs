//! Plans an upgrade, and starts the restart of a host on which apt has installed another version.

use super::calls::{Draft, listing, not_now, submit_start};
use super::{packages, survey};
use crate::rpc::execute::ClusterRpc;
use cluster::exports::hosts::procedure::upgrade::{Unspared, halted_versions};
use cluster::exports::hosts::procedure::{Facts, Procedure, running};
use cluster::stored::ProcedureStart;
use errors::health_codes;
use grpc::v1::{self, HealthCheck, HostAction, JobKind};
use os::locked;
use proto::text::{abbreviate, list};
use schema::rows::ProcedureStage as Stage;
use std::time::{Duration, Instant};
use tonic::Status;
use upgrade_client::SOURCES;

/// How often the leader asks the hosts for a pending restart.
const INTERVAL: Duration = Duration::from_secs(5);
/// An obstacle may last for weeks, and `ok-to-stop` reads all chunks of a node.
const OBSTACLE_INTERVAL: Duration = Duration::from_secs(30);

/// The leader's latest knowledge of the hosts' packages.
#[derive(Default)]
pub struct Restarts {
    pub versions: Vec<v1::HostVersion>,
    /// Why no host could take its turn, and when that was found.
    obstacle: Option<(String, Instant)>,
}

impl Restarts {
    /// Returns a warning while a host has not restarted since an installation.
    pub fn check(&self) -> Option<HealthCheck> {
        let pending = self.versions.iter().filter(|host| host.pending.is_some());
        let names = Vec::from_iter(pending.map(|host| host.host.clone()));
        if names.is_empty() {
            return None;
        }
        let text =
            format!("A newly installed version of blockd waits for a restart on {}", abbreviate(&names));
        let action = match &self.obstacle {
            Some((obstacle, _)) => {
                format!("{obstacle}; see the remedies in docs/guides/upgrade.md#upgrade-with-apt")
            }
            None => "the hosts restart blockd in turns; see blockctl job list".into(),
        };
        Some(HealthCheck::warning(health_codes::RESTART_PENDING, text, action))
    }
}

/// Gives the hosts their turns while this metad leads.
pub async fn run(metad: ClusterRpc) {
    loop {
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
        if metad.leadership.check().is_err() {
            *locked(&metad.members.observer.restarts) = Restarts::default();
        } else if let Err(status) = poll(&metad).await {
            tracing::debug!(error = status.message(), "cannot check for pending restarts");
        }
    }
}

async fn poll(metad: &ClusterRpc) -> Result<(), Status> {
    let restarts = &metad.members.observer.restarts;
    packages::ask_all(metad, HostAction::ShowPackage).await?;
    let is_pending = locked(restarts).check().is_some();
    let is_granted = |state: &cluster::MetaState| running(state).any(|job| job.work.drive.is_none());
    if !is_pending || metad.driver.read(is_granted).await? {
        locked(restarts).obstacle = None;
        return Ok(());
    }
    let is_due =
        locked(restarts).obstacle.as_ref().is_none_or(|(_, found)| found.elapsed() >= OBSTACLE_INTERVAL);
    if is_due {
        let obstacle = grant(metad).await?;
        locked(restarts).obstacle = obstacle.map(|obstacle| (obstacle, Instant::now()));
    }
    Ok(())
}

/// Starts the restart of one host, or returns an obstacle. A host that must wait has no job, which would block reboots.
async fn grant(metad: &ClusterRpc) -> Result<Option<String>, Status> {
    let facts = packages::observe(metad).await?;
    let halted = metad.driver.read(halted_versions).await?;
    let mut first = None;
    for host in pending_hosts(&facts) {
        let obstacle = match facts.unattended_obstacle(&host, &halted) {
            None => objection(metad, &facts, &host, false).await?,
            obstacle => obstacle,
        };
        if obstacle.is_none() {
            submit_start(metad, ProcedureStart::of_hosts(JobKind::Restart, &[host], &facts, false)).await?;
            return Ok(None);
        }
        first = first.or(obstacle);
    }
    Ok(first)
}

fn pending_hosts(facts: &Facts) -> Vec<String> {
    facts.hosts.keys().filter(|host| facts.pending(host).is_some()).cloned().collect()
}

async fn ok_to_stop(metad: &ClusterRpc, host: &str) -> Result<v1::StopCheck, Status> {
    survey::check_stop(metad.clone(), v1::CheckStopRequest { node: host.into() }).await
}

async fn unspared(metad: &ClusterRpc) -> Result<Unspared, Status> {
    let voters = metad.leadership.metrics().membership_config.voter_ids().count();
    Ok(metad.driver.read(move |state| Unspared::find(state, voters)).await?)
}

/// Returns why `ok-to-stop` forbids a host's restart.
async fn objection(
    metad: &ClusterRpc,
    facts: &Facts,
    host: &str,
    is_confirmed: bool,
) -> Result<Option<String>, Status> {
    // The only host of a cluster pauses no guests but its own, as every restart does.
    let may_pause = is_confirmed || facts.hosts.len() == 1;
    let waived = if may_pause { unspared(metad).await? } else { Unspared::default() };
    Ok(waived.objection(&ok_to_stop(metad, host).await?))
}

/// Returns the facts for the next step of an upgrade or a restart.
pub(super) async fn gather(metad: &ClusterRpc, procedure: &Procedure) -> Result<Facts, Status> {
    let mut facts = packages::observe(metad).await?;
    let is_confirmed = procedure.work.is_confirmed();
    if let (Stage::Turn | Stage::Stop, Some(target)) = (procedure.stage(), procedure.current().first())
        && facts.restart_obstacle(&target.name, is_confirmed).is_none()
    {
        let obstacle = objection(metad, &facts, &target.name, is_confirmed).await;
        facts.obstacle = obstacle.unwrap_or_else(|status| Some(status.message().into()));
    }
    Ok(facts)
}

/// Plans `blockctl cluster upgrade`.
pub(super) async fn draft(metad: &ClusterRpc) -> Result<Draft, Status> {
    let refuse = |cause: &str, fix: &str| not_now("cannot upgrade the cluster now", cause, fix);
    let facts = packages::observe(metad).await?;
    let all = Vec::from_iter(facts.hosts.keys().cloned());
    let obstacle =
        all.iter().find_map(|host| facts.restart_obstacle(host, true)).or_else(|| facts.unrest(None));
    if let Some(cause) = obstacle {
        return Err(refuse(&cause, "correct that, or see docs/guides/upgrade.md#restart-a-host-yourself"));
    }
    let mut sourceless = all.clone();
    sourceless.retain(|host| !facts.package(host).is_some_and(|package| package.has_source));
    let pending = pending_hosts(&facts);
    let (kind, hosts, work) = if sourceless.is_empty() {
        (JobKind::Upgrade, all, "install the newest signed version from their APT source, and restart blockd")
    } else if pending.is_empty() {
        let cause = format!("{} is missing on {}", SOURCES[0], list(&sourceless));
        return Err(refuse(
            &cause,
            "install the files of the new packages on each host, and the hosts restart in turns; \
             see docs/guides/upgrade.md#upgrade-with-apt",
        ));
    } else {
        (JobKind::Restart, pending, "restart blockd with the version that is already installed")
    };
    let mut effects = vec![
        format!("One after another, these hosts {work}: {}", list(&hosts)),
        "Guests keep running, and their disks pause briefly. The job stops at the first problem".into(),
    ];
    let unspared = unspared(metad).await?;
    if unspared.quorum {
        effects.push(
            "The cluster is too small to do without a host, so all guests may wait during each restart"
                .into(),
        );
    }
    effects.extend(listing(
        "These volumes need all their copies, so they wait until a host is back",
        unspared.volumes,
    ));
    for host in &hosts {
        if let Some(client) = facts.state_of(host).and_then(|state| state.fragile_client.as_ref()) {
            effects.push(format!("On {host}, {client}. Such clients may get I/O errors"));
        }
    }
    Ok((ProcedureStart::of_hosts(kind, &hosts, &facts, true), effects))
}
