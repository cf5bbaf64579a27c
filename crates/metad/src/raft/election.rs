//! Decides when this metad starts an election, and whether it may keep leading.
//!
//! openraft starts an election whenever heartbeats stop arriving. A member that the others cannot connect to
//! receives none, but its own requests get through, so it would depose every leader. openraft's election timer
//! is therefore disabled, and this module replaces it. See `docs/design/metadata-servers.md#elections`.
//!
//! - Before an election, a member *probes* the voters. A voter supports it if the voter has no leader either,
//!   has no newer log, and can connect back to the member. This is Raft's pre-vote with a reachability check.
//! - A leader probes the voters periodically. If they respond but cannot connect back, it stops sending log
//!   entries and heartbeats, so that they elect another leader.
//! - A leader that is being stopped *hands over*: its probes ask the voters to start an election at once.
//! - A leader whose heartbeats wait for a disk postpones the voters' elections. `fitness` decides when it gives way.
//! - A metad that has just started may have been restored from a backup (see `provenance`). It neither leads nor
//!   supports a candidate with a log that lacks entries which a reachable voter has applied.
//!
//! A probe can at most start an election, so it cannot affect Raft's safety.

use super::fitness::{SLOW_MS, is_quorum};
use super::network::{Transport, decode, encode};
use super::provenance::Provenance;
use super::types::{LogId, MetadId, Metrics, Raft, Vote};
use grpc::v1::cluster_service_client::ClusterServiceClient;
use grpc::v1::{MetadInfo, MetadRequest};
use openraft::ServerState;
use os::locked;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

/// A leader stops leading after this many consecutive rounds of probes that found it unreachable.
const UNREACHABLE_ROUNDS: u32 = 5;
/// After a round that has passed, a leader waits for this many leases. A round costs two TLS handshakes per voter,
/// and one round per lease took a sixth of an idle leader's CPU time.
const LEASES_BETWEEN_ROUNDS: u32 = 10;

/// The payload of a probe.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Probe {
    /// The sender's address in its own membership. The receiver's membership may be older.
    address: String,
    /// The index and leader of the sender's last log entry. `None` if a leader sends the probe.
    last_log: Option<LogId>,
    /// The sender's vote, if the sender is a leader that asks the receiver to take over.
    resigning: Option<Vote>,
}

/// The response to a probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Verdict {
    /// The receiver cannot connect to the sender.
    Unreachable,
    /// The receiver can connect to the sender, but would not vote for it.
    Reachable,
    /// The receiver would vote for the sender.
    Supported,
}

/// The outcome of probing all voters.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Passed,
    /// There is no quorum, and at least one voter cannot connect to this metad.
    Unreachable,
    NoQuorum,
}

/// The election timer and the probes of one metad. Clones share their state.
#[derive(Clone)]
pub struct Elections {
    raft: Raft,
    transport: Transport,
    /// The vote whose leader has stopped sending heartbeats to this metad.
    lost_leader: Arc<Mutex<Option<Vote>>>,
    /// When the leader last said that it keeps leading although its heartbeats are late.
    postponed_at: Arc<Mutex<Option<Instant>>>,
    provenance: Arc<Provenance>,
}

impl Elections {
    pub fn new(raft: Raft, transport: Transport, provenance: Provenance) -> Elections {
        Elections {
            raft,
            transport,
            lost_leader: Arc::default(),
            postponed_at: Arc::default(),
            provenance: Arc::new(provenance),
        }
    }

    /// Returns whether this metad must not lead, because its database is a copy of unknown age.
    pub fn has_copied_database(&self) -> bool {
        self.provenance.is_copy()
    }

    /// Returns Raft's metrics. openraft names a leader until the next election, which never starts without a
    /// quorum, so a metad that has lost its leader is presented as a candidate. The metrics also stand still while
    /// Raft waits for the disk, so the leader is then the one that the other voters name.
    pub fn metrics(&self) -> Metrics {
        let mut metrics = self.raft.metrics().borrow().clone();
        let is_leader = metrics.state == ServerState::Leader;
        let is_barred = is_leader && (self.has_copied_database() || self.transport.fitness().is_resigning());
        let newer = self.transport.assess(&metrics, |fitness, own| fitness.newer_leader(own));
        if newer.is_some_and(|leader| leader != metrics.id) && (is_leader || self.has_slow_disk()) {
            metrics.state = ServerState::Follower;
            metrics.current_leader = newer;
        } else if is_barred || *locked(&self.lost_leader) == Some(metrics.vote) {
            metrics.state = ServerState::Candidate;
            metrics.current_leader = None;
        }
        metrics
    }

    /// Restarts the election timer if metad `from` is this metad's leader.
    pub fn postpone(&self, from: MetadId) {
        if self.raft.metrics().borrow().current_leader == Some(from) {
            *locked(&self.postponed_at) = Some(Instant::now());
        }
    }

    fn has_slow_disk(&self) -> bool {
        self.transport.disk.delay_ms() >= SLOW_MS
    }

    fn set_lost_leader(&self, vote: Option<Vote>) {
        *locked(&self.lost_leader) = vote;
    }

    fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.raft.config().heartbeat_interval)
    }

    /// Returns how long followers refuse to vote after a heartbeat.
    fn lease(&self) -> Duration {
        Duration::from_millis(self.raft.config().election_timeout_max)
    }

    fn random_timeout(&self) -> Duration {
        Duration::from_millis(self.raft.config().new_rand_election_timeout::<openraft::TokioRuntime>())
    }

    /// Returns the current vote and when it was last cast or confirmed, or `None` if Raft has stopped.
    async fn vote(&self) -> Option<(Vote, Option<Instant>)> {
        self.raft.with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified())).await.ok()
    }

    fn last_log(&self) -> Option<LogId> {
        self.raft.data_metrics().borrow().last_log
    }

    fn is_leader(&self) -> bool {
        self.raft.metrics().borrow().state == ServerState::Leader
    }

    /// Runs until Raft stops.
    pub async fn run(self) {
        // A restarted leader resumes its role, and its metrics may not show that before Raft has responded.
        while self.vote().await.is_some() {
            if self.is_leader() {
                self.lead().await;
            } else {
                self.transport.set_muted(false);
                self.follow().await;
            }
        }
    }

    /// Checks that the voters can connect to this metad, until it is no longer the leader.
    async fn lead(&self) {
        let mut failures = 0;
        while self.is_leader() && self.vote().await.is_some() {
            let round = self.probe_voters(None, Verdict::Reachable).await;
            match round {
                Round::Passed => {
                    self.provenance.confirm();
                    self.transport.set_muted(false);
                }
                Round::Unreachable if failures + 1 == UNREACHABLE_ROUNDS => {
                    self.log_unreachable();
                    self.transport.set_muted(true);
                }
                Round::Unreachable | Round::NoQuorum => {}
            }
            failures = if round == Round::Unreachable { failures.saturating_add(1) } else { 0 };
            if round == Round::Passed {
                // A deposed leader must start its election timer soon.
                for _ in (0..LEASES_BETWEEN_ROUNDS).take_while(|_| self.is_leader()) {
                    tokio::time::sleep(self.lease()).await;
                }
            } else {
                tokio::time::sleep(self.heartbeat_interval()).await;
            }
        }
    }

    /// Starts an election whenever the leader is silent and a quorum supports this metad, until it leads.
    async fn follow(&self) {
        let mut timeout = self.random_timeout();
        let mut retry_at = Instant::now();
        let mut logged = false;
        while let Some(before @ (vote, modified)) = self.vote().await.filter(|_| !self.is_leader()) {
            let metrics = self.metrics();
            // A resumed leader can append to its own log, so only the entry of another leader counts.
            let added = self.last_log().filter(|last| Some(*last) > self.provenance.last_log);
            if added.is_some_and(|last| last.leader_id.node_id != metrics.id) {
                self.provenance.confirm();
            }
            let is_voter = metrics.membership_config.voter_ids().any(|id| id == metrics.id);
            let lease = if vote.is_committed() { self.lease() } else { Duration::ZERO };
            // A voter with a sound disk should win the election.
            let handicap = if self.has_slow_disk() { self.lease() } else { Duration::ZERO };
            let last_seen = modified.max(*locked(&self.postponed_at));
            let due = last_seen.map_or(retry_at, |at| at + lease + timeout + handicap);
            let now = Instant::now();
            let silent = is_voter && now >= due;
            self.set_lost_leader(silent.then_some(vote));
            logged &= silent;
            if !silent || now < retry_at {
                let latest = now + if silent { self.heartbeat_interval() } else { self.lease() };
                tokio::time::sleep_until(if is_voter { latest.min(due.max(retry_at)) } else { latest }).await;
                continue;
            }
            match self.probe_voters(self.last_log(), Verdict::Supported).await {
                // The trigger fails only if Raft has stopped, which ends the loop.
                Round::Passed if self.vote().await == Some(before) => {
                    drop(self.raft.trigger().elect().await);
                    timeout = self.random_timeout();
                }
                Round::Unreachable if !std::mem::replace(&mut logged, true) => self.log_unreachable(),
                _ => {}
            }
            retry_at = Instant::now() + self.random_timeout();
        }
        self.set_lost_leader(None);
    }

    /// Makes another voter the leader, if this metad leads. The caller must have stopped proposing commands. If the
    /// attempt fails, the others elect a leader after their timeout.
    ///
    /// openraft has no call for this, and a follower refuses to vote while its leader's lease lasts. But the leader
    /// votes, and so does a candidate for one with a higher id. The voters are therefore asked to stand in ascending
    /// order, and each gets the votes of this metad and of the earlier ones, until that is a quorum.
    pub async fn hand_over(&self) {
        let Metrics { id: me, vote, state: ServerState::Leader, .. } = self.metrics() else { return };
        let timeout = self.heartbeat_interval();
        let all_caught_up = |m: &Metrics| caught_up(m).count() + 1 == m.membership_config.voter_ids().count();
        // A voter that is down never catches up, and is left out.
        let _ = self
            .raft
            .wait(Some(timeout))
            .metrics(all_caught_up, "the active metadata servers have the log")
            .await;
        let successor = |m: &Metrics| m.current_leader.filter(|id| *id != me);
        let payload = encode(&Probe { address: String::new(), last_log: None, resigning: Some(vote) });
        let candidates: BTreeSet<MetadId> = caught_up(&self.metrics()).collect();
        let quorum = self.metrics().membership_config.voter_ids().count() / 2 + 1;
        if candidates.len() < quorum {
            // The remaining voters could not keep a leader.
            return;
        }
        for (earlier, &id) in candidates.iter().enumerate() {
            self.transport.probe(id, payload.clone(), self.lease()).await;
            if earlier + 2 < quorum {
                continue;
            }
            let wait = self.raft.wait(Some(self.lease() / 2));
            if let Ok(metrics) = wait.metrics(|m| successor(m).is_some(), "a new leader").await {
                return tracing::info!(leader = successor(&metrics), "handed over leadership");
            }
        }
        tracing::warn!("cannot hand over leadership; the other metadata servers will elect a leader");
    }

    /// Asks `successor` to stand before any election timer expires. This leader, whose `metrics` these are, has just
    /// stopped its heartbeats. It may be unable to vote, so the others' leases have to expire first.
    pub async fn give_way(self, metrics: Metrics, successor: MetadId) {
        if !caught_up(&metrics).any(|id| id == successor) {
            // The timers find a voter whose log is complete.
            return;
        }
        tokio::time::sleep(self.lease() + self.heartbeat_interval()).await;
        let payload =
            encode(&Probe { address: String::new(), last_log: None, resigning: Some(metrics.vote) });
        self.transport.probe(successor, payload, self.lease()).await;
    }

    fn log_unreachable(&self) {
        let id = self.transport.id;
        tracing::error!(
            address = self.transport.address_of(id),
            "other metadata servers cannot connect to this metadata server, so it will not lead. Check the firewall, or, if its \
             address has changed, run: blockctl cluster set-address {id}=HOST:PORT"
        );
    }

    /// Probes the other voters, and passes as soon as a quorum has responded with `wanted`, unless this metad is
    /// outdated.
    async fn probe_voters(&self, last_log: Option<LogId>, wanted: Verdict) -> Round {
        if self.has_copied_database() {
            return Round::NoQuorum;
        }
        let me = self.transport.id;
        let stored = self.raft.metrics().borrow().membership_config.clone();
        let address = self.transport.address_of(me).unwrap_or_default();
        let payload = encode(&Probe { address, last_log, resigning: None });
        let mut probes = JoinSet::new();
        for id in stored.voter_ids().filter(|id| *id != me) {
            let transport = self.transport.clone();
            let payload = payload.clone();
            let timeout = self.lease();
            probes.spawn(async move { (id, transport.probe(id, payload, timeout).await) });
        }
        let mut agreed = BTreeSet::from([me]);
        let mut outcome = Round::NoQuorum;
        let configs = stored.membership().get_joint_config();
        while !is_quorum(configs, &agreed) {
            let Some(finished) = probes.join_next().await else { return outcome };
            let Ok((id, Some(response))) = finished else { continue };
            match decode(&response) {
                Ok(Verdict::Unreachable) => outcome = Round::Unreachable,
                Ok(verdict) if verdict == wanted => drop(agreed.insert(id)),
                _ => {}
            }
        }
        if self.provenance.is_confirmed() {
            return Round::Passed;
        }
        let applied = self.applied_by_voters().await;
        let responded: BTreeSet<MetadId> = applied.keys().copied().chain([me]).collect();
        if is_quorum(configs, &responded) && covers(self.last_log(), &applied) {
            Round::Passed
        } else {
            Round::NoQuorum
        }
    }

    /// Returns the applied index of each other voter that responds. It waits for all of them, because the first quorum
    /// to respond may consist of restored metads.
    async fn applied_by_voters(&self) -> BTreeMap<MetadId, u64> {
        let stored = self.raft.metrics().borrow().membership_config.clone();
        let mut calls = JoinSet::new();
        for id in stored.voter_ids().filter(|id| *id != self.transport.id) {
            let Some(address) = self.transport.address_of(id) else { continue };
            let elections = self.clone();
            calls.spawn(async move { elections.contact(id, &address).await.map(|info| (id, info.applied)) });
        }
        calls.join_all().await.into_iter().flatten().collect()
    }

    /// Returns whether this metad would vote for a candidate whose log ends with `last_log`.
    async fn supports(&self, last_log: Option<LogId>) -> bool {
        if last_log.is_none() || self.has_leader().await || last_log < self.last_log() {
            return false;
        }
        self.provenance.is_confirmed() || covers(last_log, &self.applied_by_voters().await)
    }

    /// Handles a probe from this `process` of metad `from`, and returns the encoded verdict.
    pub async fn on_probe(&self, from: MetadId, process: u32, payload: &[u8]) -> Result<Vec<u8>, Status> {
        let probe: Probe = decode(payload)?;
        if let Some(vote) = probe.resigning {
            if self.metrics().vote == vote && !self.has_copied_database() {
                // The trigger fails only if Raft has stopped. Reading the vote waits until the election has begun.
                drop(self.raft.trigger().elect().await);
                self.vote().await;
            }
            return Ok(encode(&Verdict::Reachable));
        }
        // A clone of the sender's host names the original's address. If that counted, both could lead in one term.
        let verdict = if self.contact(from, &probe.address).await.is_none_or(|info| info.process != process) {
            Verdict::Unreachable
        } else if self.supports(probe.last_log).await {
            Verdict::Supported
        } else {
            Verdict::Reachable
        };
        Ok(encode(&verdict))
    }

    /// Asks metad `id` about itself. Returns `None` unless it accepts a new connection at `address`.
    async fn contact(&self, id: MetadId, address: &str) -> Option<MetadInfo> {
        let channel = self.transport.channel(address, Some(id)).ok()?;
        let timeout = Duration::from_millis(self.raft.config().election_timeout_min);
        let info =
            tokio::time::timeout(timeout, ClusterServiceClient::new(channel).metad(MetadRequest::default()))
                .await;
        let info = info.ok()?.ok()?.into_inner();
        (info.id == id && self.transport.may_be_same_cluster(&info.cluster)).then_some(info)
    }

    /// Returns whether this metad has recently received a heartbeat, or leads a quorum itself.
    async fn has_leader(&self) -> bool {
        let since_quorum = self.raft.metrics().borrow().millis_since_quorum_ack.map(Duration::from_millis);
        let leased = |(vote, at): (Vote, Option<Instant>)| {
            vote.is_committed() && at.is_some_and(|at| at.elapsed() <= self.lease())
        };
        since_quorum.is_some_and(|age| age <= self.lease()) || self.vote().await.is_none_or(leased)
    }
}

/// Returns whether a log reaches every applied index. Raft elects no shorter log unless a voter has forgotten entries,
/// so this condition never prevents a legitimate election.
fn covers(last_log: Option<LogId>, applied: &BTreeMap<MetadId, u64>) -> bool {
    applied.values().all(|index| *index <= last_log.map_or(0, |last| last.index))
}

/// Returns the other voters that have this leader's whole log.
fn caught_up(metrics: &Metrics) -> impl Iterator<Item = MetadId> {
    let matched = |id: &MetadId| Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index);
    let others = metrics.membership_config.voter_ids().filter(|id| *id != metrics.id);
    others.filter(move |id| matched(id) == metrics.last_log_index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::network::SnapshotCall;
    use crate::raft::types::Types;
    use openraft::raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    };

    fn check<T: std::fmt::Debug + Serialize + serde::de::DeserializeOwned>(name: &'static str) {
        let level = proto::compat::SUPPORTED.max.0;
        let format = fixtures::Format::<T>::postcard(name, level, |bytes| decode(bytes).ok());
        format.check_complete(&fixtures::samples(), |_| level);
    }

    /// Most of these types are openraft's, so an update of that library could change them.
    #[test]
    fn released_raft_messages_are_unchanged() {
        check::<(Probe, Verdict)>("raft-probe");
        check::<(AppendEntriesRequest<Types>, AppendEntriesResponse<MetadId>)>("raft-append");
        check::<(VoteRequest<MetadId>, VoteResponse<MetadId>)>("raft-vote");
        check::<(SnapshotCall, SnapshotResponse<MetadId>)>("raft-snapshot");
    }
}
