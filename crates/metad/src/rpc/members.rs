//! Membership of the Raft group: adding, moving and removing metads, and reporting its health.
//!
//! Every new member is contacted first to verify its id and cluster, because a wrong member could cost the
//! group its quorum.

use super::execute::ClusterRpc;
use super::leadership::{Leadership, members_in};
use super::quorum::{self, Peer};
use super::routes::Routes;
use super::{convert, dry_run};
use crate::access::refuse;
use crate::access::upstream::Upstream;
use crate::driver::Driver;
use crate::features::access::issuer::Issuer;
use crate::features::keys::file::KeyFile;
use crate::monitoring::Observer;
use crate::raft::fitness::SLOW_MS;
use crate::raft::network::{Transport, cluster_bytes};
use crate::raft::types::{MetadId, Metrics, Raft};
use cluster::exports::access::find_host;
use cluster::stored::{EventLog, HostRemove, MetadMove, MetadRemove};
use errors::{ErrorCode, Failure};
use grpc::v1::cluster_service_client::ClusterServiceClient;
use grpc::v1::{self, HealthCheck, MetadInfo, MetadMember, MetadRequest, MetadRole};
use openraft::error::{ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers, ServerState};
use proto::compat::{Build, SUPPORTED};
use schema::access::{AccessEvent, AccessRefusal};
use schema::event::EventKind;
use schema::roles::Callers;
use schema::roles::privileges::Privilege;
use schema::rpc;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tonic::Status;

/// Reading a daemon's recent log.
const READ_LOG: Privilege = Privilege { callers: Callers::CLUSTER_ADMINS, action: "read logs" };

/// How long to wait for a prospective member to report its identity.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a registration waits for the metad of its host. blockd abandons the call after two seconds.
const BOOT_ID_TIMEOUT: Duration = Duration::from_millis(700);
/// How long to wait for the other members to accept new addresses.
const READDRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a new member to catch up with the log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Implements the calls that inspect and change the Raft group.
#[derive(Clone)]
pub struct Members {
    pub id: MetadId,
    /// This metad's advertised address.
    pub address: String,
    /// The URL of this metad's dashboard. Empty if there is none.
    pub dashboard: String,
    /// The URL at which people open the dashboard, without a final slash. It differs behind a reverse proxy.
    pub web_url: String,
    pub observer: Arc<Observer>,
    pub keys: Arc<KeyFile>,
    pub raft: Raft,
    pub driver: Driver,
    pub leadership: Leadership,
    pub transport: Transport,
    pub issuer: Issuer,
    pub upstream: Upstream,
    /// A peer that has not responded for this long is reported as down.
    pub peer_timeout: Duration,
    /// Held during a promotion or removal, because an administrator and the leader itself may both start one.
    pub changing: Arc<Mutex<()>>,
}

pub(super) fn register(routes: &mut Routes) {
    routes.unary(rpc::Metad, describe_metad);
    routes.unary(rpc::ListMetads, list_metads);
    routes.unary(rpc::AddMetad, add_metad);
    routes.unary(rpc::SetMetadAddresses, set_metad_addresses);
    routes.unary(rpc::RemoveMetad, remove_metad);
    routes.unary(rpc::RemoveNode, remove_node);
}

async fn describe_metad(metad: ClusterRpc, request: MetadRequest) -> Result<MetadInfo, Status> {
    Ok(metad.members.describe(request.with_log))
}

async fn list_metads(metad: ClusterRpc, _: v1::ListMetadsRequest) -> Result<v1::Metads, Status> {
    metad.members.issuer.list_metads().await
}

async fn add_metad(metad: ClusterRpc, request: v1::AddMetadRequest) -> Result<v1::Done, Status> {
    metad.members.promote(request.id, &request.address).await?;
    Ok(v1::Done {})
}

async fn set_metad_addresses(
    metad: ClusterRpc,
    request: v1::SetMetadAddressesRequest,
) -> Result<v1::Done, Status> {
    metad.members.set_addresses(&request.members).await?;
    Ok(v1::Done {})
}

async fn remove_metad(metad: ClusterRpc, request: v1::RemoveMetadRequest) -> Result<v1::Done, Status> {
    metad.members.retire(request.id, request.demote).await?;
    Ok(v1::Done {})
}

async fn remove_node(metad: ClusterRpc, request: v1::RemoveNodeRequest) -> Result<v1::RemovedHost, Status> {
    let host = request.node.clone();
    metad.members.retire_host(host, metad.members.call(rpc::RemoveNode, request)).await
}

/// Adds to the refusal of a membership change that the departure has been recorded nonetheless.
fn postponed(status: Status) -> Status {
    match grpc::error::detail(&status).map(Failure::from) {
        Some(failure)
            if [ErrorCode::WOULD_LOSE_QUORUM, ErrorCode::MEMBERSHIP_BUSY].contains(&failure.code) =>
        {
            grpc::error::refusal(
                failure.cause("the removal has begun, and the leader completes it as soon as it can"),
            )
        }
        _ => status,
    }
}

fn not_a_member(id: MetadId) -> Status {
    let text = format!("metadata server {id} not found");
    let cause = "it is not a member of the Raft group";
    refuse(ErrorCode::NOT_A_MEMBER, [&text, cause, "blockctl status"])
}

fn not_enrolled(id: MetadId) -> Status {
    convert::refused(&AccessRefusal::NoMetad { id }.into())
}

fn check_address(id: MetadId, address: &str) -> Result<(), Status> {
    if os::config::is_endpoint(address) {
        return Ok(());
    }
    let text = format!("invalid address \"{address}\" for metadata server {id}");
    let fix = "use the form HOST:PORT, such as 10.0.0.1:7400";
    Err(refuse(
        ErrorCode::INVALID_MEMBER,
        [&text, "the other metadata servers must be able to connect to this address", fix],
    ))
}

/// Validates a list of members and indexes it by id. Ids and addresses must be unique.
fn index_members(members: &[MetadMember]) -> Result<BTreeMap<MetadId, BasicNode>, Status> {
    let mut nodes = BTreeMap::new();
    let mut addresses = BTreeSet::new();
    for member in members {
        check_address(member.id, &member.address)?;
        let duplicate = nodes.insert(member.id, BasicNode::new(&member.address)).is_some();
        if duplicate || member.id == 0 || !addresses.insert(&member.address) {
            let text = format!("invalid member: metadata server {} at {}", member.id, member.address);
            let cause = "ids must be at least 1, and ids and addresses must be unique";
            return Err(refuse(
                ErrorCode::INVALID_MEMBER,
                [&text, cause, "list each member once, as ID=HOST:PORT"],
            ));
        }
    }
    Ok(nodes)
}

/// Returns the set of voters, or the old and the new set during a membership change.
fn voter_sets(metrics: &Metrics) -> &[BTreeSet<MetadId>] {
    metrics.membership_config.membership().get_joint_config()
}

impl Members {
    /// Returns this metad's local view of itself and the group.
    pub fn show(&self) -> MetadInfo {
        let metrics: Metrics = self.leadership.metrics();
        let role = match metrics.state {
            _ if metrics.membership_config.membership().get_node(&self.id).is_none() => MetadRole::Standby,
            ServerState::Leader => MetadRole::Leader,
            ServerState::Follower => MetadRole::Follower,
            ServerState::Candidate => MetadRole::Candidate,
            ServerState::Learner => MetadRole::Learner,
            ServerState::Shutdown => MetadRole::Shutdown,
        };
        let membership = metrics.membership_config.membership();
        let leader = metrics.current_leader.unwrap_or(0);
        let disk_delay_ms = self.transport.disk.delay_ms();
        let named =
            |member: MetadMember| MetadMember { name: self.host_of(member.id).unwrap_or_default(), ..member };
        MetadInfo {
            id: self.id,
            address: self.address.clone(),
            cluster: cluster_bytes(&self.transport.cluster),
            role: role.into(),
            term: metrics.current_term,
            leader,
            leader_address: membership.get_node(&leader).map(|node| node.addr.clone()).unwrap_or_default(),
            last_log: metrics.last_log_index.unwrap_or(0),
            applied: metrics.last_applied.map_or(0, |l| l.index),
            snapshot: metrics.snapshot.map_or(0, |l| l.index),
            disk_delay_ms: if disk_delay_ms >= SLOW_MS { disk_delay_ms } else { 0 },
            members: members_in(&metrics).into_iter().map(named).collect(),
            version: crate::VERSION.into(),
            level_min: SUPPORTED.min.0.into(),
            level_max: SUPPORTED.max.0.into(),
            dashboard: self.dashboard.clone(),
            wall_ms: os::wall_ms(),
            process: self.transport.process,
            certificate_expires_ms: self.transport.tls.credential().certificate().expires_ms(),
            ..MetadInfo::default()
        }
    }

    /// Like [`Members::show`], with the large fields that only the `Metad` call returns.
    pub fn describe(&self, with_log: bool) -> MetadInfo {
        let with_log = with_log && crate::access::gate::principal().may(READ_LOG);
        let log = with_log.then(os::logging::recent).unwrap_or_default();
        let keys =
            schema::calls::allow(&crate::access::gate::principal(), "ListKeys").then(|| self.keys.describe());
        let boot_id = os::boot_id().map(Vec::from).unwrap_or_default();
        MetadInfo { log, keys, boot_id, authorities_pem: self.authorities_pem(), ..self.show() }
    }

    pub fn authorities_pem(&self) -> String {
        self.transport.tls.credential().authorities().iter().map(grpc::pki::Certificate::pem).collect()
    }

    /// Returns the name of this host in the cluster, as far as it is known here.
    pub fn host_name(&self) -> String {
        self.host_of(self.id).or_else(os::host_name).unwrap_or_default()
    }

    fn host_of(&self, id: MetadId) -> Option<String> {
        self.driver.roster().access.metads().get(&id).map(|metad| metad.name.clone())
    }

    /// Names a metad in a message, as in `metadata server 2 on pve2`.
    fn label(&self, id: MetadId) -> String {
        self.host_of(id)
            .map_or_else(|| format!("metadata server {id}"), |host| format!("metadata server {id} on {host}"))
    }

    /// Returns whether this metad is a voter. The state of any other metad may be arbitrarily old.
    pub fn is_voter(&self) -> bool {
        let is_listed = self.upstream.voters().iter().any(|voter| voter.id == self.id);
        is_listed && self.leadership.metrics().membership_config.voter_ids().any(|id| id == self.id)
    }

    /// Returns the failed health checks of the group, and whether it would survive the loss of another metad.
    pub fn health(&self, wall_ms: u64) -> (Vec<HealthCheck>, bool) {
        let metrics: Metrics = self.leadership.metrics();
        let peers = self.peers(&metrics);
        let (mut checks, survives) = quorum::assess(voter_sets(&metrics), &peers, wall_ms);
        for id in peers.keys() {
            let space = if *id == self.id {
                self.transport.state_dirs.own()
            } else {
                self.transport.state_dirs.of_peer(*id)
            };
            let check = space.and_then(|space| cluster::state_dir_check(&self.label(*id), space));
            checks.extend(check.map(|check| check.about(v1::ProblemSubject::of_metad(*id))));
        }
        checks.extend(self.keys.health());
        (checks, survives)
    }

    /// Returns the metads that share a machine with the node to be stopped and that the quorum depends on.
    ///
    /// Each member is contacted now, because one that was stopped a moment ago is not reported as down yet.
    pub async fn needed_for(&self, name: &str, address: &str, nodes: &[grpc::v1::Node]) -> Vec<MetadId> {
        let metrics: Metrics = self.leadership.metrics();
        let mut peers = self.peers(&metrics);
        let responses =
            self.contact(peers.values().map(|peer| (peer.id, peer.address.clone())).collect()).await;
        let roster = self.driver.roster();
        // A metad has the name of its host's node. Their addresses differ if there is a separate storage network.
        let is_on = |peer: &Peer, name: &str, address: &str| {
            roster.access.metads().get(&peer.id).is_some_and(|metad| metad.name == name)
                || quorum::is_same_host(&peer.address, address)
        };
        for peer in peers.values_mut() {
            let may_stop = nodes.iter().any(|node| {
                node.maintenance && node.name != name && is_on(peer, &node.name, &node.data_address)
            });
            if may_stop || responses[&peer.id].is_none() {
                peer.unresponsive = Some(Duration::ZERO);
            }
        }
        quorum::needed(|peer| is_on(peer, name, address), voter_sets(&metrics), &peers)
    }

    /// Returns the boot id that the metad of the host `name` reports, if there is one and it responds.
    pub async fn boot_id_of(&self, name: &str) -> Option<[u8; 16]> {
        let roster = self.driver.roster();
        let (id, metad) = roster.access.metads().iter().find(|(_, metad)| metad.name == name)?;
        if *id == self.id {
            return os::boot_id().ok();
        }
        let info =
            tokio::time::timeout(BOOT_ID_TIMEOUT, self.verify(*id, &metad.address)).await.ok()?.ok()?;
        info.boot_id[..].try_into().ok()
    }

    /// Like [`Members::contact`] for all metads, including the spares, which can become voters at any time.
    pub async fn contact_all(&self) -> BTreeMap<MetadId, Option<MetadInfo>> {
        let roster = self.driver.roster();
        let mut addresses: BTreeMap<_, _> =
            roster.access.metads().iter().map(|(id, metad)| (*id, metad.address.clone())).collect();
        addresses.extend(self.show().members.into_iter().map(|member| (member.id, member.address)));
        self.contact(addresses).await
    }

    /// Asks the metads at these addresses about themselves. The result is `None` for one that does not respond.
    pub async fn contact(
        &self,
        addresses: BTreeMap<MetadId, String>,
    ) -> BTreeMap<MetadId, Option<MetadInfo>> {
        let mut calls = tokio::task::JoinSet::new();
        for (id, address) in addresses {
            let members = self.clone();
            calls.spawn(async move {
                let info =
                    if id == members.id { Ok(members.show()) } else { members.verify(id, &address).await };
                (id, info.ok())
            });
        }
        calls.join_all().await.into_iter().collect()
    }

    /// Returns each voter and whether it responds, or `None` in the middle of a membership change.
    pub fn voters(&self) -> Option<BTreeMap<MetadId, bool>> {
        let metrics: Metrics = self.leadership.metrics();
        let ([voters], peers) = (voter_sets(&metrics), self.peers(&metrics)) else { return None };
        Some(
            voters
                .iter()
                .map(|id| (*id, peers.get(id).is_some_and(|peer| peer.unresponsive.is_none())))
                .collect(),
        )
    }

    /// Completes a membership change that an earlier leader began. Until then, both sets of voters need a majority.
    pub async fn finish_change(&self) -> Result<(), Status> {
        let _changing = self.changing.lock().await;
        if self.voters().is_some() {
            return Ok(());
        }
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    /// Returns the lag and responsiveness of each member. The values are meaningful only on the leader.
    fn peers(&self, metrics: &Metrics) -> BTreeMap<MetadId, Peer> {
        let unresponsive = self.transport.responsiveness.unresponsive(Instant::now(), self.peer_timeout);
        let last = metrics.last_log_index.unwrap_or(0);
        let peer = |(id, node): (&MetadId, &BasicNode)| {
            let matched =
                metrics.replication.as_ref().and_then(|r| r.get(id)).map(|l| l.map_or(0, |l| l.index));
            let lag = matched.map_or(0, |l| last.saturating_sub(l));
            // A new leader must not count on a peer, least of all its predecessor, before the peer has responded.
            let never_responded = metrics.replication.as_ref().is_some_and(|r| r.get(id) == Some(&None));
            let unresponsive = unresponsive
                .get(id)
                .copied()
                .or(never_responded.then_some(Duration::ZERO))
                .filter(|_| *id != self.id);
            let fault = self
                .transport
                .assess(metrics, |fitness, own| fitness.fault(own, *id, unresponsive.is_some()));
            (
                *id,
                Peer {
                    id: *id,
                    label: self.label(*id),
                    address: node.addr.clone(),
                    lag,
                    unresponsive,
                    fault,
                },
            )
        };
        metrics.membership_config.membership().nodes().map(peer).collect()
    }

    /// Makes an enrolled metad a voter. If `address` is empty, its advertised address is used.
    pub async fn promote(&self, id: MetadId, address: &str) -> Result<(), Status> {
        let _changing = self.changing.lock().await;
        let roster = self.issuer.roster().await?;
        let metad = roster.access.metads().get(&id).ok_or_else(|| not_enrolled(id))?;
        if metad.departure.is_some() {
            let text = format!("cannot make metadata server {id} active");
            let fix = "run blockctl host reset on its host, and join again";
            return Err(refuse(ErrorCode::MEMBERSHIP_BUSY, [&text, "it is being removed", fix]));
        }
        let was_voter = self.leadership.metrics().membership_config.voter_ids().any(|voter| voter == id);
        self.add(id, if address.is_empty() { &metad.address } else { address }).await?;
        if !was_voter {
            self.log(AccessEvent::MetadPromoted { id }).await?;
        }
        Ok(())
    }

    /// Removes a metad from the Raft group if it is a member. Unless it is only to be demoted to a standby, also
    /// revokes its certificate.
    pub async fn retire(&self, id: MetadId, demote: bool) -> Result<(), Status> {
        let _changing = self.changing.lock().await;
        let roster = self.issuer.roster().await?;
        let metad = roster.access.metads().get(&id).ok_or_else(|| not_enrolled(id))?;
        if demote {
            self.leave_group(id).await?;
            return self.log(AccessEvent::MetadDemoted { id }).await;
        }
        // A member needs two steps, and must not remain as a standby if the caller or the leader fails in between.
        if self.is_member(id) && metad.departure.is_none() {
            self.check_removable(id)?;
            self.issuer
                .apply(&[], HostRemove { name: metad.name.clone(), node: None, metad: Some(id) })
                .await?;
        }
        self.complete_departure(id).await
    }

    /// Runs `decision`, which removes or revokes the node of `host`, and then removes the host's metad. Does neither if
    /// the quorum needs that metad.
    pub async fn retire_host(
        &self,
        host: String,
        decision: impl Future<Output = Result<v1::RemovedHost, Status>>,
    ) -> Result<v1::RemovedHost, Status> {
        self.leadership.confirm().await?;
        // An unknown host is left to the decision, which may be the retry of one that has succeeded.
        let metad =
            self.driver.read(move |state| find_host(state, &host).ok().and_then(|host| host.metad)).await?;
        let Some(id) = metad else { return decision.await };
        let _changing = self.changing.lock().await;
        if !self.leaving().contains(&id) {
            self.check_removable(id)?;
        }
        let removed = decision.await?;
        // After a late retry, the name may belong to a metad that has joined since.
        if self.leaving().contains(&id) {
            self.complete_departure(id).await?;
        }
        Ok(removed)
    }

    /// Returns the metads whose removal has begun.
    pub fn leaving(&self) -> Vec<MetadId> {
        let roster = self.driver.roster();
        roster
            .access
            .metads()
            .iter()
            .filter(|(_, metad)| metad.departure.is_some())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Removes a metad for good. The caller holds `changing`.
    async fn complete_departure(&self, id: MetadId) -> Result<(), Status> {
        self.leave_group(id).await.map_err(postponed)?;
        // The certificate is revoked last, because a member must be able to commit its own removal.
        self.issuer.apply(&[], MetadRemove { id }).await.map(drop)
    }

    /// Removes a metad from the Raft group if it is a member. The caller holds `changing`.
    async fn leave_group(&self, id: MetadId) -> Result<(), Status> {
        if !self.is_member(id) {
            return Ok(());
        }
        self.remove(id).await?;
        // A leader that has removed itself sends the caller to its successor, which continues.
        if id == self.id { Err(grpc::error::not_leader(None)) } else { Ok(()) }
    }

    fn is_member(&self, id: MetadId) -> bool {
        self.leadership.metrics().membership_config.membership().get_node(&id).is_some()
    }

    /// Logs a change of the Raft group, which is not part of the replicated state.
    async fn log(&self, event: AccessEvent) -> Result<(), Status> {
        self.issuer.apply(&[], EventLog { event: EventKind::Access(event).into() }).await.map(drop)
    }

    /// Adds a voter, or changes the address of an existing one. A new member first catches up as a learner.
    pub async fn add(&self, id: MetadId, address: &str) -> Result<(), Status> {
        self.leadership.confirm().await?;
        let build = build_of(&self.verify(id, address).await?);
        let admitted = self.driver.read(move |state| state.admit_build("metad", &build)).await;
        admitted?.map_err(|refusal| convert::refused(&refusal))?;
        let node = BasicNode::new(address);
        let metrics = self.leadership.metrics();
        let membership = metrics.membership_config.membership();
        if membership.voter_ids().any(|v| v == id) {
            return self.readdress(BTreeMap::from([(id, node)])).await;
        }
        dry_run::stop()?;
        self.check_own_membership().await?;
        let behind = || {
            Status::deadline_exceeded(
                "the new metadata server did not catch up in time and remains a learner",
            )
        };
        let added = tokio::time::timeout(CATCH_UP_TIMEOUT, self.raft.add_learner(id, node, false)).await;
        let added = added.map_err(|_| behind())?.map_err(|e| self.membership_error(e))?.log_id;
        // openraft's own wait accepts a small lag, so with a short log the learner may still have no entries.
        // As a voter it would then look like a member that has lost its state. The wait also ends if
        // leadership is lost, and the change below then fails.
        let caught_up = |m: &Metrics| m.replication.as_ref().is_none_or(|r| r.get(&id) >= Some(&Some(added)));
        self.raft
            .wait(Some(CATCH_UP_TIMEOUT))
            .metrics(caught_up, "the learner has the log")
            .await
            .map_err(|_| behind())?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Changes the addresses of members, which must be running at the new ones.
    pub async fn set_addresses(&self, members: &[MetadMember]) -> Result<(), Status> {
        let nodes = index_members(members)?;
        for (id, node) in &nodes {
            self.verify(*id, &node.addr).await?;
        }
        self.readdress(nodes).await
    }

    /// Makes all members use the addresses at once, so that they can elect a leader if they have none. Only the
    /// leader then records them. Any other metad redirects the caller, who repeats the call.
    async fn readdress(&self, nodes: BTreeMap<MetadId, BasicNode>) -> Result<(), Status> {
        dry_run::stop()?;
        let addresses = nodes.iter().map(|(id, node)| (*id, node.addr.clone())).collect();
        self.transport.readdress(addresses, READDRESS_TIMEOUT).await;
        // A standby has no other way to find voters that have all moved.
        let mut voters = self.upstream.voters();
        for voter in &mut voters {
            voter.address = self.transport.addresses.resolve(voter.id, &voter.address);
        }
        self.upstream.set_voters(&voters);
        self.leadership.confirm().await?;
        let metrics = self.leadership.metrics();
        let membership = metrics.membership_config.membership();
        if let Some(id) = nodes.keys().find(|id| membership.get_node(id).is_none()) {
            return Err(not_a_member(*id));
        }
        if nodes.iter().all(|(id, node)| membership.get_node(id) == Some(node)) {
            return Ok(());
        }
        self.change(ChangeMembers::SetNodes(nodes.clone())).await?;
        for (id, node) in nodes {
            self.issuer.apply(&[], MetadMove { id, address: node.addr }).await?;
        }
        Ok(())
    }

    /// Verifies that the metad at `address` has the expected id and does not belong to another cluster.
    async fn verify(&self, id: MetadId, address: &str) -> Result<MetadInfo, Status> {
        check_address(id, address)?;
        let channel =
            self.transport.channel(address, None).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let unreachable = |e: Status| {
            let text = format!("{} is not responding at {address}", self.label(id));
            refuse(
                ErrorCode::NEW_METAD_UNREACHABLE,
                [&text, &grpc::error::root_cause(&e), "start that metadata server and check its log"],
            )
        };
        let mut client = ClusterServiceClient::new(channel);
        let info = tokio::time::timeout(VERIFY_TIMEOUT, client.metad(MetadRequest::default())).await;
        let info = info.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")));
        let info = info.map_err(unreachable)?.into_inner();
        let (text, cause) = if info.id != id {
            (
                format!("the metadata server at {address} has id {}, not {id}", info.id),
                "`blockctl host list --metadata` lists the ids",
            )
        } else if !info.cluster.is_empty() && info.cluster != cluster_bytes(&self.transport.cluster) {
            (format!("metadata server {id} belongs to another cluster"), "its state_dir is not empty")
        } else {
            return Ok(info);
        };
        Err(refuse(ErrorCode::WRONG_METAD, [&text, cause, "blockctl status"]))
    }

    /// Removes a member, unless the remaining voters would lack a responsive majority.
    pub async fn remove(&self, id: MetadId) -> Result<(), Status> {
        self.leadership.confirm().await?;
        let metrics = self.leadership.metrics();
        let membership = metrics.membership_config.membership();
        if membership.get_node(&id).is_none() {
            return Err(not_a_member(id));
        }
        if membership.voter_ids().any(|v| v == id) {
            self.check_removable(id)?;
            self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
        } else {
            self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await
        }
    }

    /// Fails if the metad is a voter, and the other voters would lack a responsive majority without it.
    fn check_removable(&self, id: MetadId) -> Result<(), Status> {
        let metrics = self.leadership.metrics();
        let voters: BTreeSet<MetadId> = metrics.membership_config.voter_ids().collect();
        if !voters.contains(&id) {
            return Ok(());
        }
        if voters.len() == 1 {
            let text = format!("cannot remove metadata server {id}: it is the last active one");
            return Err(refuse(
                ErrorCode::LAST_METAD,
                [
                    &text,
                    "a cluster needs at least one metadata server",
                    "add another host first; to give the cluster up, run blockctl host reset --abandon",
                ],
            ));
        }
        if let Some(missing) = quorum::missing_without(id, &voters, &self.peers(&metrics)) {
            let labels: Vec<String> = missing.iter().map(|other| self.label(*other)).collect();
            let text = format!(
                "cannot remove metadata server {id}: the remaining metadata servers would have no quorum"
            );
            let cause = format!("no response from {}", labels.join(" and "));
            let fix = "start the unresponsive metadata server, or remove it first if it is permanently lost";
            return Err(refuse(ErrorCode::WOULD_LOSE_QUORUM, [&text, &cause, fix]));
        }
        Ok(())
    }

    async fn change(&self, change: ChangeMembers<MetadId, BasicNode>) -> Result<(), Status> {
        dry_run::stop()?;
        self.check_own_membership().await?;
        self.raft.change_membership(change, false).await.map_err(|e| self.membership_error(e)).map(drop)
    }

    /// Fails if this metad has removed itself. It then leads for a moment longer, but openraft does not allow it to
    /// change the members. The metrics cannot tell, because they are published later.
    async fn check_own_membership(&self) -> Result<(), Status> {
        let id = self.id;
        let is_voter = self.raft.with_raft_state(move |state| {
            state.membership_state.effective().voter_ids().any(|voter| voter == id)
        });
        if is_voter.await.map_err(super::internal)? { Ok(()) } else { Err(grpc::error::not_leader(None)) }
    }

    fn membership_error(&self, e: RaftError<MetadId, ClientWriteError<MetadId, BasicNode>>) -> Status {
        match e {
            RaftError::APIError(ClientWriteError::ForwardToLeader(f)) => {
                grpc::error::not_leader(f.leader_node.map(|n| n.addr))
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(e)) => {
                let text = "cannot change the members of the Raft group".to_owned();
                refuse(
                    ErrorCode::MEMBERSHIP_BUSY,
                    [&text, &e.to_string(), "retry when the other membership change has finished"],
                )
            }
            RaftError::Fatal(e) => Status::internal(e.to_string()),
        }
    }
}

/// Returns the program that a metad has reported.
pub fn build_of(info: &v1::MetadInfo) -> Build {
    Build::reported(&info.version, info.level_min, info.level_max)
}
