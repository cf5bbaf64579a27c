//! Talks to the hosts about their packages. A node answers for its host, and a metad only on a witness.

use super::orders::{self, order};
use super::survey;
use crate::rpc::execute::ClusterRpc;
use cluster::exports::hosts::procedure::Facts;
use cluster::exports::hosts::procedure::upgrade::HostFacts;
use grpc::v1::raft_service_client::RaftServiceClient;
use grpc::v1::{self, HostAction, HostOrder, HostState};
use os::locked;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::Status;
use upgrade_client::Package;

const WITNESS_TIMEOUT: Duration = Duration::from_secs(3);

static PACKAGE: LazyLock<Package> = LazyLock::new(Package::of_witness);
static CLOCK_START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Carries out an order for this metad's own host.
pub fn execute(process: u32, order: &HostOrder) -> Result<HostState, Status> {
    let state = HostState {
        process: process.into(),
        clock_ms: u64::try_from(CLOCK_START.elapsed().as_millis()).unwrap_or(u64::MAX),
        package: Some(PACKAGE.state()),
        ..HostState::default()
    };
    if order.action() != HostAction::ShowPackage {
        PACKAGE.start(order, &state).map_err(Status::failed_precondition)?;
    }
    Ok(state)
}

async fn order_witness(metad: &ClusterRpc, name: &str, order: HostOrder) -> Result<HostState, Status> {
    let silent = || Status::aborted(format!("host {name} does not respond"));
    let transport = &metad.members.transport;
    let roster = metad.driver.roster();
    let found = roster.access.metads().iter().find(|(_, enrolled)| enrolled.name == name);
    let (id, enrolled) = found.ok_or_else(silent)?;
    if *id == metad.members.id {
        return execute(transport.process, &order);
    }
    let channel = transport.channel(&enrolled.address, Some(*id)).map_err(|_| silent())?;
    let mut client = RaftServiceClient::new(channel);
    let response = tokio::time::timeout(WITNESS_TIMEOUT, client.order_witness(order)).await;
    Ok(response.map_err(|_| silent())??.into_inner())
}

/// Tells hosts to start a step of the upgrade with this nonce.
pub async fn start_step(
    metad: &ClusterRpc,
    facts: &Facts,
    hosts: &[String],
    action: HostAction,
    upgrade: u64,
) -> Result<(), Status> {
    for name in hosts {
        let step = HostOrder { upgrade, basis: facts.state_of(name).cloned(), ..order(action) };
        match facts.hosts.get(name).map_or(0, |host| host.node) {
            0 => order_witness(metad, name, step).await.map(drop)?,
            node => orders::send(metad, node, step).await.map(drop)?,
        }
    }
    Ok(())
}

/// Returns the ID, the name and the version of each node that has ever run.
async fn list_nodes(metad: &ClusterRpc) -> Result<Vec<(u32, String, String)>, Status> {
    let read =
        metad.driver.read(|state| {
            let nodes = state.nodes().iter();
            Vec::from_iter(nodes.filter_map(|(id, node)| {
                Some((id.0, node.name.clone(), node.build.as_ref()?.version.clone()))
            }))
        });
    Ok(read.await?)
}

/// Asks all hosts for their state, and updates the versions that the samples show. `action` is the order for the nodes.
pub async fn ask_all(metad: &ClusterRpc, action: HostAction) -> Result<BTreeMap<String, HostFacts>, Status> {
    let nodes = list_nodes(metad).await?;
    let mut witnesses = JoinSet::new();
    for enrolled in metad.driver.roster().access.metads().values() {
        if nodes.iter().all(|(_, name, _)| *name != enrolled.name) {
            let metad = metad.clone();
            let name = enrolled.name.clone();
            witnesses.spawn(async move {
                let state = order_witness(&metad, &name, order(HostAction::ShowPackage)).await.ok();
                (name, HostFacts { state, ..HostFacts::default() })
            });
        }
    }
    let ids = Vec::from_iter(nodes.iter().map(|(id, ..)| *id));
    let mut replies = orders::broadcast(metad, &ids, order(action)).await?;
    let mut hosts = BTreeMap::from_iter(witnesses.join_all().await);
    let mut registered = BTreeMap::new();
    for (node, name, version) in nodes {
        let state = replies.remove(&node).and_then(|reply| reply.state);
        hosts.insert(name.clone(), HostFacts { node, state, ..HostFacts::default() });
        registered.insert(name, version);
    }
    let versions = hosts.iter().map(|(name, host)| {
        let package = host.state.as_ref().and_then(|state| state.package.clone()).unwrap_or_default();
        v1::HostVersion {
            host: name.clone(),
            version: registered.remove(name).unwrap_or(package.version),
            pending: package.pending.map(|release| release.version),
        }
    });
    locked(&metad.members.observer.restarts).versions = versions.collect();
    Ok(hosts)
}

/// Returns the facts for an upgrade or a restart.
pub async fn observe(metad: &ClusterRpc) -> Result<Facts, Status> {
    // The probe goes first, so that its time is a bound on the age of all other facts.
    let mut hosts = ask_all(metad, HostAction::Probe).await?;
    let responses = metad.members.contact_all().await;
    for (id, enrolled) in metad.driver.roster().access.metads().iter() {
        if let Some(host) = hosts.get_mut(&enrolled.name) {
            host.is_metad_silent |= responses.get(id).is_none_or(Option::is_none);
        }
    }
    let level = metad.driver.read(|state| u32::from(state.level().0)).await?;
    Ok(Facts { hosts, level, ..survey::observe(metad, &[], String::new()).await? })
}
