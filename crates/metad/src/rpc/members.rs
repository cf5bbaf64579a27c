//! Membership of the Raft group: forming it, adding and removing metads, and reporting its health.
//!
//! Every new member is contacted first to verify its id and cluster, because a wrong member could cost the
//! group its quorum.

use super::leadership::Lead;
use super::quorum::{self, Peer};
use crate::raft::network::{ClusterCell, channel, cluster_bytes};
use crate::raft::responsiveness::Silence;
use crate::raft::types::{MetadId, Metrics, Raft};
use api::v1::cluster_service_client::ClusterServiceClient;
use api::v1::{Check, ErrorDetail, MetadAnswer, MetadMember, MetadRequest};
use openraft::error::{ClientWriteError, InitializeError, RaftError};
use openraft::{BasicNode, ChangeMembers, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// How long to wait for the first election of a new group.
const FIRST_ELECTION: Duration = Duration::from_secs(5);
/// How long to wait for a prospective member to report its identity.
const MEET: Duration = Duration::from_secs(2);
/// How long to wait for a new member to catch up with the log.
const CATCH_UP: Duration = Duration::from_secs(60);

/// Implements the calls that inspect and change the Raft group.
#[derive(Clone)]
pub struct Members {
    pub id: MetadId,
    /// This metad's advertised address.
    pub address: String,
    pub raft: Raft,
    pub lead: Lead,
    pub cluster: ClusterCell,
    pub silence: Silence,
    /// A peer that has not responded for this long is reported as down.
    pub patience: Duration,
}

fn refuse(status: Code, code: u32, exit: u32, message: String, cause: &str, fix: &str) -> Status {
    let (cause, fix) = (cause.into(), fix.into());
    api::error::status(status, &ErrorDetail { code, message, cause, fix, leader: None, exit })
}

fn other_metad(text: String, cause: &str) -> Status {
    refuse(Code::FailedPrecondition, 1904, 8, text, cause, "blockctl cluster status")
}

fn check_address(id: MetadId, address: &str) -> Result<(), Status> {
    if crate::config::is_endpoint(address) {
        return Ok(());
    }
    let text = format!("\"{address}\" is no address of metad {id}");
    let fix = "write HOST:PORT, as in 10.0.0.1:7400";
    Err(refuse(Code::InvalidArgument, 1913, 2, text, "the others must be able to reach it there", fix))
}

/// Validates a list of members and indexes it by id. Ids and addresses must be unique.
fn named(members: &[MetadMember]) -> Result<BTreeMap<MetadId, BasicNode>, Status> {
    let mut nodes = BTreeMap::new();
    let mut addresses = BTreeSet::new();
    for m in members {
        check_address(m.id, &m.address)?;
        let twice = nodes.insert(m.id, BasicNode::new(&m.address)).is_some();
        if twice || m.id == 0 || !addresses.insert(&m.address) {
            let text = format!("metad {} at {} cannot be a member as it is named", m.id, m.address);
            let cause = "ids are 1 and up, and each metad has its own id and address";
            return Err(refuse(
                Code::InvalidArgument,
                1913,
                2,
                text,
                cause,
                "write each as ID=HOST:PORT, once",
            ));
        }
    }
    Ok(nodes)
}

impl Members {
    /// Returns this metad's local view of itself and the group.
    pub fn show(&self) -> MetadAnswer {
        let m: Metrics = self.lead.metrics();
        let role = match m.state {
            ServerState::Leader => "leader",
            ServerState::Follower => "follower",
            ServerState::Candidate => "candidate",
            ServerState::Learner => "learner",
            ServerState::Shutdown => "shutdown",
        };
        let membership = m.membership_config.membership();
        let voters: BTreeSet<MetadId> = membership.voter_ids().collect();
        let matched = |id: &MetadId| m.replication.as_ref()?.get(id)?.as_ref().map(|l| l.index);
        let members: Vec<MetadMember> = membership
            .nodes()
            .map(|(id, node)| MetadMember {
                id: *id,
                address: node.addr.clone(),
                voter: voters.contains(id),
                matched: matched(id),
            })
            .collect();
        let leader = m.current_leader.unwrap_or(0);
        MetadAnswer {
            id: self.id,
            address: self.address.clone(),
            cluster: cluster_bytes(&self.cluster),
            role: role.into(),
            term: m.current_term,
            leader,
            leader_address: members
                .iter()
                .find(|x| x.id == leader)
                .map_or_else(String::new, |x| x.address.clone()),
            last_log: m.last_log_index.unwrap_or(0),
            applied: m.last_applied.map_or(0, |l| l.index),
            snapshot: m.snapshot.map_or(0, |l| l.index),
            members,
            version: env!("CARGO_PKG_VERSION").into(),
        }
    }

    /// Returns the failed health checks of the group, and whether it would survive the loss of another metad.
    pub fn health(&self, wall_ms: u64) -> (Vec<Check>, bool) {
        let m: Metrics = self.lead.metrics();
        quorum::judge(m.membership_config.membership().get_joint_config(), &self.peers(&m), wall_ms)
    }

    /// Returns the metads that share a machine with the node at `address` and that the quorum depends on.
    pub fn needed_at(&self, address: &str) -> Vec<MetadId> {
        let m: Metrics = self.lead.metrics();
        quorum::needed_at(address, m.membership_config.membership().get_joint_config(), &self.peers(&m))
    }

    /// Returns the lag and responsiveness of each member. The values are meaningful only on the leader.
    fn peers(&self, m: &Metrics) -> BTreeMap<MetadId, Peer> {
        let silent = self.silence.silent(Instant::now(), self.patience);
        let last = m.last_log_index.unwrap_or(0);
        let peer = |(id, node): (&MetadId, &BasicNode)| {
            let matched = m.replication.as_ref().and_then(|r| r.get(id)).map(|l| l.map_or(0, |l| l.index));
            let lag = matched.map_or(0, |l| last.saturating_sub(l));
            let silent = silent.get(id).copied().filter(|_| *id != self.id);
            (*id, Peer { id: *id, address: node.addr.clone(), lag, silent })
        };
        m.membership_config.membership().nodes().map(peer).collect()
    }

    /// Forms the Raft group unless it exists, and waits for a leader.
    ///
    /// A wrong initial member cannot be corrected later, so all members are verified before anything is
    /// written.
    pub async fn first(&self, members: &[MetadMember]) -> Result<(), Status> {
        let mut nodes = named(members)?;
        nodes.entry(self.id).or_insert_with(|| BasicNode::new(&self.address));
        if !self.raft.is_initialized().await.map_err(|e| Status::internal(e.to_string()))? {
            self.meet_all(&nodes).await?;
        }
        match self.raft.initialize(nodes).await {
            // The group already exists, because this is a retry or another member was initialized too.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(e) => return Err(Status::invalid_argument(e.to_string())),
        }
        let led =
            self.raft.wait(Some(FIRST_ELECTION)).metrics(|m| m.current_leader.is_some(), "a leader").await;
        led.map_err(|_| {
            let text = "no leader was elected: are all of the members named running?";
            refuse(
                Code::Unavailable,
                1902,
                20,
                text.into(),
                "a majority of them must answer",
                "blockctl cluster status",
            )
        })?;
        Ok(())
    }

    /// Adds a voter, or changes the address of an existing one. A new member first catches up as a learner.
    pub async fn add(&self, id: MetadId, address: &str) -> Result<(), Status> {
        self.lead.confirm().await?;
        self.meet(id, address).await?;
        let node = BasicNode::new(address);
        let metrics = self.lead.metrics();
        let membership = metrics.membership_config.membership();
        if membership.voter_ids().any(|v| v == id) {
            if membership.get_node(&id) == Some(&node) {
                return Ok(());
            }
            return self.change(ChangeMembers::SetNodes(BTreeMap::from([(id, node)]))).await;
        }
        let behind = || Status::deadline_exceeded("the new metad does not catch up; it stays a learner");
        let added = tokio::time::timeout(CATCH_UP, self.raft.add_learner(id, node, false)).await;
        let added = added.map_err(|_| behind())?.map_err(|e| self.changed_error(e))?.log_id;
        // openraft's own wait accepts a small lag, so with a short log the learner may still have no entries.
        // As a voter it would then look like a member that has lost its state. The wait also ends if
        // leadership is lost, and the change below then fails.
        let has_it = |m: &Metrics| m.replication.as_ref().is_none_or(|r| r.get(&id) >= Some(&Some(added)));
        self.raft
            .wait(Some(CATCH_UP))
            .metrics(has_it, "the learner has the log")
            .await
            .map_err(|_| behind())?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await
    }

    /// Verifies all initial members concurrently and returns the first error.
    async fn meet_all(&self, nodes: &BTreeMap<MetadId, BasicNode>) -> Result<(), Status> {
        let mut meetings = tokio::task::JoinSet::new();
        for (id, node) in nodes {
            let (me, id, address) = (self.clone(), *id, node.addr.clone());
            meetings.spawn(async move {
                let met = me.meet(id, &address).await?;
                // The metad is in another group that has no cluster yet, or this group's formation was
                // started on another member.
                if met.members.iter().any(|m| m.id != id) {
                    let text = format!("metad {id} belongs to another group of metads");
                    return Err(other_metad(text, "its state_dir is not empty"));
                }
                Ok(())
            });
        }
        while let Some(met) = meetings.join_next().await {
            met.map_err(|e| Status::internal(e.to_string()))??;
        }
        Ok(())
    }

    /// Verifies that the metad at `address` has the expected id and does not belong to another cluster.
    async fn meet(&self, id: MetadId, address: &str) -> Result<MetadAnswer, Status> {
        check_address(id, address)?;
        let channel = channel(address).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let unreachable = |e: Status| {
            let text = format!("metad {id} does not answer at {address}");
            refuse(Code::FailedPrecondition, 1903, 8, text, e.message(), "start it, and look at its log")
        };
        let mut client = ClusterServiceClient::new(channel);
        let met = tokio::time::timeout(MEET, client.metad(MetadRequest {})).await;
        let met = met.unwrap_or_else(|_| Err(Status::deadline_exceeded("it is silent")));
        let met = met.map_err(unreachable)?.into_inner();
        let (text, cause) = if met.id != id {
            (
                format!("at {address} runs metad {}, not {id}", met.id),
                "each metad has its own id in metad.toml",
            )
        } else if !met.cluster.is_empty() && met.cluster != cluster_bytes(&self.cluster) {
            (format!("metad {id} belongs to another cluster"), "its state_dir is not empty")
        } else {
            return Ok(met);
        };
        Err(other_metad(text, cause))
    }

    /// Removes a member, unless the remaining voters would lack a responsive majority.
    pub async fn remove(&self, id: MetadId) -> Result<(), Status> {
        self.lead.confirm().await?;
        let metrics = self.lead.metrics();
        let membership = metrics.membership_config.membership();
        if membership.get_node(&id).is_none() {
            let text = format!("no metad {id}");
            return Err(refuse(Code::NotFound, 1905, 3, text, "it is no member", "blockctl cluster status"));
        }
        if membership.voter_ids().any(|v| v == id) {
            if membership.voter_ids().count() == 1 {
                let text = format!("metad {id} is the last one");
                return Err(refuse(
                    Code::FailedPrecondition,
                    1906,
                    8,
                    text,
                    "a cluster needs one",
                    "add another first",
                ));
            }
            let voters: BTreeSet<MetadId> = membership.voter_ids().collect();
            if let Some(missing) = quorum::missing_without(id, &voters, &self.peers(&metrics)) {
                let ids: Vec<String> = missing.iter().map(ToString::to_string).collect();
                let text = format!("without metad {id} the others would be no majority");
                let cause = format!("of them metad {} does not answer", ids.join(" and "));
                let fix = "start it; or let it leave first, if it is gone for good";
                return Err(refuse(Code::FailedPrecondition, 1914, 8, text, &cause, fix));
            }
            self.change(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await
        } else {
            self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await
        }
    }

    async fn change(&self, change: ChangeMembers<MetadId, BasicNode>) -> Result<(), Status> {
        self.raft.change_membership(change, false).await.map_err(|e| self.changed_error(e)).map(drop)
    }

    fn changed_error(&self, e: RaftError<MetadId, ClientWriteError<MetadId, BasicNode>>) -> Status {
        match e {
            RaftError::APIError(ClientWriteError::ForwardToLeader(f)) => {
                api::error::not_leader(f.leader_node.map(|n| n.addr))
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(e)) => {
                let text = "the members were not changed".to_owned();
                refuse(
                    Code::FailedPrecondition,
                    1907,
                    5,
                    text,
                    &e.to_string(),
                    "repeat it when the other change is over",
                )
            }
            RaftError::Fatal(e) => Status::internal(e.to_string()),
        }
    }
}
