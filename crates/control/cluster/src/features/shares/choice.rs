//! Chooses the server of each share, and decides when a share moves.
//!
//! A server has two signs of life: the heartbeats of its node, and the reports of its share daemon. Both are kept only in
//! the leader's memory, so a new or stalled leader listens for a whole period before it moves a share. A wrong move
//! costs the clients a pause, and never data, because it fences the previous server.
//!
//! A share whose server still responds moves in two steps. The leader first *recalls* it, by leaving it out of the
//! orders. It publishes the volume again once the daemon has unmounted it, or after [`RECALL_LIMIT`].

use super::{live_shares, needs_server, server};
use crate::core::calls::ids::ProposalKey;
use crate::core::commands::op::Op;
use crate::features::hosts::procedure::maintaining_job;
use crate::registry::Context;
use crate::state::MetaState;
use crate::stored::{Share, ShareAssign, ShareMounted, ShareRestarted};
use proto::compat::FeatureLevel;
use proto::{LogIndex, NodeId, Span, Time, VolumeId};
use schema::v1::{self, JobKind};
use std::collections::BTreeMap;

/// The pause between two passes over the shares.
const CHECK_INTERVAL: Span = Span::millis(250);
/// A daemon that has missed this much of its reports gets no further share.
const FRESH: Span = Span::secs(3);
/// How long a share stays on a node that is down, and whose daemon is silent too. Such a host is dead or cut off.
const DEAD_AFTER: Span = Span::secs(6);
/// How long it stays if only one of the two signs is missing. That is enough for systemd to restart a daemon.
const RESTART_LIMIT: Span = Span::secs(20);
/// How long it stays after blockd has stopped cleanly, as it does for an upgrade.
const STOP_LIMIT: Span = Span::secs(60);
/// How long a daemon may take to unmount a recalled share.
const RECALL_LIMIT: Span = Span::secs(4);
/// How long a server that seems alive may leave its share unserved. It may be cut off from the replicas, for example.
const STALL_LIMIT: Span = Span::secs(45);
/// For how long a node that has failed to serve a share does not get it again, unless its server is dead or leaves.
const AVOID_FOR: Span = Span::secs(60);
/// After this time, such a node is good enough to relieve a host in maintenance.
const FORGIVE_AFTER: Span = Span::secs(600);

/// The latest report of a node's share daemon.
#[derive(Debug)]
struct Daemon {
    at: Time,
    report: v1::ReportSharesRequest,
}

/// The leader's notes on one round of a share.
#[derive(Debug)]
struct Progress {
    round: LogIndex,
    /// When the leader first saw the round, or last saw its server's node down.
    since: Time,
    /// Since when the share has been left out of its server's orders.
    recalled_at: Option<Time>,
}

/// What to do with a share that has a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Stay,
    /// Let the server unmount first. The text is the reason, for the event log.
    Recall(&'static str),
    /// Fence the server at once.
    Replace(&'static str),
}

/// The volatile state behind the choice of servers.
#[derive(Debug, Default)]
pub(super) struct Chooser {
    daemons: BTreeMap<NodeId, Daemon>,
    /// Since when this leader has seen each node down.
    down_since: BTreeMap<NodeId, Time>,
    progress: BTreeMap<VolumeId, Progress>,
    /// Since when each share that needs a server has not been served.
    unserved_since: BTreeMap<VolumeId, Time>,
    /// When a node last failed to serve a share. Such a node is the last choice, until it has served that share again.
    failures: BTreeMap<(VolumeId, NodeId), Time>,
    /// `None` while there are no shares.
    next_check: Option<Time>,
}

impl Chooser {
    pub fn record(&mut self, now: Time, report: v1::ReportSharesRequest) {
        self.daemons.insert(NodeId(report.node), Daemon { at: now, report });
    }

    /// Returns the reports of the daemons that are running.
    pub fn running(&self, now: Time) -> impl Iterator<Item = (NodeId, &v1::ReportSharesRequest)> {
        let fresh = self.daemons.iter().filter(move |(_, daemon)| now.since(daemon.at) < FRESH);
        fresh.map(|(node, daemon)| (*node, &daemon.report))
    }

    /// Returns whether every running daemon has had the time to report to this leader.
    pub fn has_listened(listening_since: Time, now: Time) -> bool {
        now.since(listening_since) >= FRESH
    }

    /// Returns the report of the node's daemon, if that is running.
    pub fn daemon(&self, now: Time, node: NodeId) -> Option<&v1::ReportSharesRequest> {
        self.daemons.get(&node).filter(|daemon| now.since(daemon.at) < FRESH).map(|daemon| &daemon.report)
    }

    /// Returns what the share's server currently reports about it.
    pub fn report(&self, state: &MetaState, now: Time, volume: VolumeId) -> Option<&v1::ShareReport> {
        let round = super::share(state, volume)?.round;
        let daemon = self.daemon(now, server(state, volume)?.node)?;
        daemon.shares.iter().find(|share| share.id == volume.0 && share.round == round.0)
    }

    /// Returns whether the server of this round must let go of the share.
    pub fn is_recalled(&self, volume: VolumeId, round: LogIndex) -> bool {
        self.progress.get(&volume).is_some_and(|own| own.round == round && own.recalled_at.is_some())
    }

    pub fn unserved_since(&self, volume: VolumeId) -> Option<Time> {
        self.unserved_since.get(&volume).copied()
    }

    /// Returns the nodes that could start to serve a share now.
    pub fn candidates(&self, state: &MetaState, now: Time) -> impl Iterator<Item = NodeId> {
        self.running(now)
            .filter(|(node, report)| report.problem.is_empty() && !report.leaving && !state.node_down(*node))
            .map(|(node, _)| node)
    }

    pub fn next_wake(&self) -> Time {
        self.next_check.unwrap_or(Time::NEVER)
    }

    pub fn maintain(&mut self, cx: &mut Context) {
        let state = cx.state;
        let now = cx.core.now;
        if self.next_check.is_some_and(|due| now < due) {
            return;
        }
        if state.features.shares.shares.is_empty() {
            self.next_check = None;
            return;
        }
        self.next_check = Some(now + CHECK_INTERVAL);
        self.update_notes(state, now);

        let mut loads = BTreeMap::<NodeId, usize>::new();
        for server in live_shares(state).filter_map(|(volume, _)| server(state, volume)) {
            *loads.entry(server.node).or_default() += 1;
        }
        for (volume, row) in live_shares(state) {
            let is_frozen = state.check_not_frozen(state.volumes()[&volume].branch).is_err();
            if is_frozen || cx.core.is_in_flight(ProposalKey::Share(volume)) {
                continue;
            }
            let op =
                self.mount_result(state, now, volume, row).or_else(|| self.restart(state, now, volume, row));
            if let Some(op) = op.or_else(|| self.next_move(cx, volume, row, &mut loads).map(Op::from)) {
                cx.core.propose_internal(ProposalKey::Share(volume), op);
            }
        }
    }

    fn update_notes(&mut self, state: &MetaState, now: Time) {
        self.daemons.retain(|node, _| state.nodes().contains_key(node));
        self.failures
            .retain(|(volume, node), _| needs_server(state, *volume) && state.nodes().contains_key(node));
        self.progress
            .retain(|volume, own| super::share(state, *volume).is_some_and(|row| row.round == own.round));

        let down = state.nodes().keys().filter(|node| state.node_down(**node));
        let down = down.map(|node| (*node, self.down_since.get(node).copied().unwrap_or(now)));
        self.down_since = down.collect();

        let is_served = |volume| self.report(state, now, volume).is_some_and(|report| report.serving);
        let unserved = live_shares(state)
            .filter(|(volume, _)| needs_server(state, *volume) && !is_served(*volume))
            .map(|(volume, _)| (volume, self.unserved_since(volume).unwrap_or(now)));
        self.unserved_since = unserved.collect();
    }

    /// Returns the command that records the result of the server's mount, if the row lacks it.
    fn mount_result(&self, state: &MetaState, now: Time, volume: VolumeId, row: &Share) -> Option<Op> {
        let report = self.report(state, now, volume)?;
        let failure = if !report.file_system_failure.is_empty() && row.failure.is_none() {
            Some(report.file_system_failure.clone())
        } else if report.serving && !row.is_formatted {
            None
        } else {
            return None;
        };
        Some(ShareMounted { volume, round: row.round, failure }.into())
    }

    /// Returns the command that logs the latest restart of the share's nfs-ganesha, if the log lacks it.
    fn restart(&self, state: &MetaState, now: Time, volume: VolumeId, row: &Share) -> Option<Op> {
        let report = self.report(state, now, volume)?;
        if state.level() < FeatureLevel::V0_4 || report.restarted_ms == row.restarted_ms {
            return None;
        }
        let node = server(state, volume)?.node;
        let reason = report.restart_reason.clone();
        Some(ShareRestarted { volume, node, restarted_ms: report.restarted_ms?, reason }.into())
    }

    /// Returns the command that gives the share another server or none, if that is due now.
    fn next_move(
        &mut self,
        cx: &Context,
        volume: VolumeId,
        row: &Share,
        loads: &mut BTreeMap<NodeId, usize>,
    ) -> Option<ShareAssign> {
        let state = cx.state;
        let now = cx.core.now;
        let current = server(state, volume).map(|server| server.node);
        let is_needed = needs_server(state, volume);
        // Otherwise the first daemon to reach a new leader would get all shares.
        let may_choose = is_needed && Chooser::has_listened(cx.core.since, now);
        let successor = may_choose.then(|| self.best_node(state, now, volume, current, loads)).flatten();

        let reason = match current {
            None => successor.map(|_| "its publication has ended")?,
            Some(node) => {
                self.note_outcome(state, now, volume, node);
                let verdict = self.judge(cx, volume, node, successor);
                self.follow(state, now, volume, row.round, verdict)?
            }
        };
        if let Some(node) = successor {
            // The shares of a dead host all move in one pass, and must not all choose the same successor.
            *loads.entry(node).or_default() += 1;
        }
        let address = successor.map(|node| self.daemons[&node].report.address.clone()).unwrap_or_default();
        Some(ShareAssign { volume, round: row.round, node: successor, address, reason: reason.into() })
    }

    /// Records whether the share's server does its work.
    fn note_outcome(&mut self, state: &MetaState, now: Time, volume: VolumeId, node: NodeId) {
        // A node that is down has its own time limits, and a full period once it is back.
        if let Some(progress) = self.progress.get_mut(&volume).filter(|_| state.node_down(node)) {
            progress.since = now;
        }
        if self.has_failed(state, now, volume, node) {
            self.failures.insert((volume, node), now);
        } else if self.progress.get(&volume).is_some_and(|own| now.since(own.since) >= AVOID_FOR)
            && self.unserved_since(volume).is_none()
        {
            self.failures.remove(&(volume, node));
        }
    }

    /// Returns the reason if the verdict may be carried out now.
    fn follow(
        &mut self,
        state: &MetaState,
        now: Time,
        volume: VolumeId,
        round: LogIndex,
        verdict: Verdict,
    ) -> Option<&'static str> {
        let daemon = server(state, volume).and_then(|server| self.daemon(now, server.node));
        let has_unmounted = daemon.is_some_and(|daemon| daemon.shares.iter().all(|own| own.id != volume.0));
        let progress =
            self.progress.entry(volume).or_insert(Progress { round, since: now, recalled_at: None });
        match verdict {
            Verdict::Stay => {
                progress.recalled_at = None;
                None
            }
            Verdict::Recall(reason) => {
                let since = *progress.recalled_at.get_or_insert(now);
                (has_unmounted || now.since(since) >= RECALL_LIMIT).then_some(reason)
            }
            Verdict::Replace(reason) => Some(reason),
        }
    }

    /// Decides whether `node` keeps the share. `successor` is the best other node.
    fn judge(&self, cx: &Context, volume: VolumeId, node: NodeId, successor: Option<NodeId>) -> Verdict {
        let state = cx.state;
        let now = cx.core.now;
        if !state.nodes().contains_key(&node) {
            return Verdict::Replace("the host was removed");
        }
        if !needs_server(state, volume) {
            return Verdict::Recall("it is stopped, or given to no client");
        }
        // Without a successor, the best hope is that the server comes back.
        let Some(successor) = successor else { return Verdict::Stay };
        if self.is_dead(cx, volume, node) {
            return Verdict::Replace("the host does not respond");
        }
        // The last report counts however old it is, because the daemon exits after it.
        if self.daemons.get(&node).is_some_and(|daemon| daemon.report.leaving) {
            return Verdict::Recall("the host shuts down");
        }
        // A fault that all hosts have must not pass the share around, least of all while its clients can work.
        let failed_ago = self.failures.get(&(volume, successor)).map(|at| now.since(*at));
        let is_served = self.unserved_since(volume).is_none();
        if self.has_failed(state, now, volume, node)
            && failed_ago.is_none_or(|ago| !is_served && ago >= AVOID_FOR)
        {
            return Verdict::Replace("the host cannot serve it");
        }
        if is_being_emptied(state, node)
            && !is_being_emptied(state, successor)
            && failed_ago.is_none_or(|ago| ago >= FORGIVE_AFTER)
        {
            return Verdict::Recall("the host is in maintenance or is being drained");
        }
        Verdict::Stay
    }

    /// Returns whether the node's daemon has tried to serve the share, and could not.
    fn has_failed(&self, state: &MetaState, now: Time, volume: VolumeId, node: NodeId) -> bool {
        match self.report(state, now, volume) {
            Some(report) if !report.host_failure.is_empty() => true,
            // A fault that only affects new servers, such as a removed package, is no reason to stop one that works.
            Some(report) if report.serving => false,
            _ => {
                let has_problem = self.daemon(now, node).is_some_and(|daemon| !daemon.problem.is_empty());
                has_problem || self.has_stalled(state, now, volume)
            }
        }
    }

    /// Returns whether the server has not served the share for long, although the volume is available.
    fn has_stalled(&self, state: &MetaState, now: Time, volume: VolumeId) -> bool {
        let Some((unserved, progress)) = self.unserved_since(volume).zip(self.progress.get(&volume)) else {
            return false;
        };
        now.since(unserved.max(progress.since)) >= STALL_LIMIT
            && state.survey(state.volumes()[&volume].branch).unavailable == 0
    }

    fn is_dead(&self, cx: &Context, volume: VolumeId, node: NodeId) -> bool {
        let state = cx.state;
        let core = &*cx.core;
        // If all replicas are cut off together with the server, no successor could open the volume.
        if !core.has_listened_full_period(state)
            || state.may_serve_while_cut_off(state.volumes()[&volume].branch)
        {
            return false;
        }
        let reported_at = self.daemons.get(&node).map_or(Time::ZERO, |daemon| daemon.at);
        let silent_for = core.now.since(reported_at.max(core.since));
        let down_for = self.down_since.get(&node).map(|since| core.now.since(core.since.max(*since)));
        let longest = silent_for.max(down_for.unwrap_or_default());
        if state.nodes()[&node].is_stopped() {
            longest >= STOP_LIMIT
        } else {
            longest >= RESTART_LIMIT || (down_for.is_some() && silent_for >= DEAD_AFTER)
        }
    }

    /// Returns the best node for the share, other than `current`.
    fn best_node(
        &self,
        state: &MetaState,
        now: Time,
        volume: VolumeId,
        current: Option<NodeId>,
        loads: &BTreeMap<NodeId, usize>,
    ) -> Option<NodeId> {
        self.candidates(state, now).filter(|node| Some(*node) != current).min_by_key(|node| {
            let failed_at = self.failures.get(&(volume, *node));
            let is_going = state.in_maintenance(*node) || state.nodes()[node].drain;
            (failed_at, is_going, loads.get(node).copied().unwrap_or(0))
        })
    }
}

/// Returns whether the node is about to stop or to leave. An upgrade only restarts blockd, which a server outlives.
fn is_being_emptied(state: &MetaState, node: NodeId) -> bool {
    let row = &state.nodes()[&node];
    let only_restarts = |since_ms| {
        let job = maintaining_job(state, since_ms).and_then(|job| state.jobs().get(&job));
        job.is_some_and(|job| matches!(job.kind(), JobKind::Upgrade | JobKind::Restart))
    };
    row.drain || row.maintenance_ms.is_some_and(|since_ms| !only_restarts(since_ms))
}
