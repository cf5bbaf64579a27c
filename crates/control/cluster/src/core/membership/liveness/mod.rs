//! The leader's failure detector for nodes, drives and sessions, based on heartbeats.
//!
//! [`Core::maintain_liveness`] runs after events, and checks the nodes that have sent a heartbeat or are
//! overdue. Heartbeats are kept only in the leader's memory. A conclusion takes effect when it is committed
//! as a command. With the setting `node_dead` as the period:
//!
//! - A node is down if *this leader* has received no heartbeat from it for a full period, or if it has
//!   reached fewer than half of its live peers over the data network for that long. For a new leader, the
//!   period starts with the first heartbeat from any node, because the nodes have to find it first. A node
//!   that its peers still reach gets longer for that.
//! - Silence may be the fault of the leader's own disk or links. It counts only if these have worked since it began.
//! - A drive is down if its node reports that it failed, or has not served it for a full period.
//!
//! Heartbeats also list the node's *sessions*. A session is the only writer of a *branch* (one line of a
//! volume's history), and is numbered by an *epoch*. The leader *fences* a session that the metadata has
//! ended, which tells its node to stop it. It *releases* a session that exists only in the metadata.
//!
//! Three times in [`Core`] matter here. `leader_since` is the start of this leadership, `since` is the start
//! of its uninterrupted listening, and `worked_at` is when its disk and links were last shown to work.
//!
//! A wrong conclusion can affect availability, but never consistency.

pub(crate) mod speed;

use crate::core::calls::ids::ProposalKey;
use crate::core::commands::op::Op;
use crate::core::leader::Core;
use crate::core::membership::flapping::hold_down;
use crate::state::MetaState;
use crate::stored::{
    Branch, DriveDown, DriveFill, DriveGrown, DriveUp, LossAcceptanceExpired, NodeDown, NodeUp, Phase,
    Release,
};
use proto::control::health::{FileSystemSpace, Stall};
use proto::control::{DriveStatus, SessionState, SessionStatus, WatchUpdate};
use proto::limits::HEARTBEAT_INTERVAL;
use proto::{BranchId, ChunkIndex, DriveId, Epoch, NodeId, ProcessNumber, Span, Time};
use schema::rows::DownCause;
use std::collections::{BTreeMap, BTreeSet};

/// A session is released if its own node's heartbeats omit it for this long.
pub(crate) const RELEASE_AFTER: Span = Span::secs(10);

/// The most recent heartbeat of a node.
#[derive(Clone, Debug)]
pub(crate) struct LastHeartbeat {
    pub(crate) at: Time,
    pub(crate) process: ProcessNumber,
    pub(crate) drives: Vec<DriveStatus>,
    /// The peers that the node reaches over the data network.
    pub(crate) reaches: BTreeSet<NodeId>,
    /// Sorted by branch and epoch, once the heartbeat is recorded.
    pub(crate) sessions: Vec<SessionStatus>,
    pub(crate) stalls: Vec<Stall>,
    pub(crate) state_dir: Option<FileSystemSpace>,
    pub(crate) flush_latencies: BTreeMap<DriveId, Span>,
}

/// The latest heartbeats, and the timers of the failure detector.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    pub(crate) heartbeats: BTreeMap<NodeId, LastHeartbeat>,
    /// Since when each node has reached fewer than half of its live peers.
    isolated_since: BTreeMap<NodeId, Time>,
    /// Since when each node that is up has been silent and unreachable, while other nodes sent heartbeats.
    missed_since: BTreeMap<NodeId, Time>,
    /// Since when each node has been continuously alive and connected. Used for flap damping.
    stable_since: BTreeMap<NodeId, Time>,
    /// Since when each drive has not been serving although its node is alive.
    unserved_since: BTreeMap<DriveId, Time>,
    /// The drives that were reported as failed and have not served since.
    failed: BTreeSet<DriveId>,
    /// Since when the state and a node's heartbeats have disagreed on whether a session exists.
    absent_since: BTreeMap<(BranchId, Epoch), Time>,
    /// When this leader received its first heartbeat.
    first_heartbeat: Option<Time>,
    next_check: Time,
    next_speed_check: Time,
    /// For each drive that this leader has marked as slow: when it last did so, and for how long that mark stays.
    slow_marks: BTreeMap<DriveId, (Time, Span)>,
    /// Until this time, a heartbeat causes a check of its own node only.
    all_checked_until: Time,
    /// The nodes that have sent a heartbeat since the last check.
    fresh: BTreeSet<NodeId>,
}

impl Liveness {
    /// Stores a heartbeat, unless a newer process of the node has already sent one.
    pub(crate) fn record_heartbeat(&mut self, node: NodeId, mut heartbeat: LastHeartbeat) {
        if self.heartbeats.get(&node).is_some_and(|h| h.process > heartbeat.process) {
            return;
        }
        self.first_heartbeat.get_or_insert(heartbeat.at);
        heartbeat.sessions.sort_by_key(|session| (session.branch, session.epoch));
        self.heartbeats.insert(node, heartbeat);
        self.fresh.insert(node);
    }

    /// Returns the node's last heartbeat if it is younger than `period`.
    pub(crate) fn current(&self, now: Time, period: Span, node: NodeId) -> Option<&LastHeartbeat> {
        self.heartbeats.get(&node).filter(|h| now.since(h.at) < period)
    }

    /// Returns whether another live node reports that it reaches this one.
    pub(crate) fn is_reached(&self, now: Time, state: &MetaState, node: NodeId) -> bool {
        let period = state.settings().node_dead();
        self.heartbeats.iter().any(|(peer, heartbeat)| {
            *peer != node && now.since(heartbeat.at) < period && heartbeat.reaches.contains(&node)
        })
    }

    /// Returns whether the drive has failed and has not served since. The heartbeats stop showing the failure when a
    /// retry has mounted the drive, and when blockd restarts.
    pub(crate) fn has_failed(&self, node: NodeId, drive: DriveId) -> bool {
        self.failed.contains(&drive) || self.drive(node, drive).is_some_and(|status| status.failed)
    }

    /// Returns the capacity and used bytes of a drive, as last reported.
    pub(crate) fn space(&self, node: NodeId, drive: DriveId) -> Option<(u64, u64)> {
        let status = self.drive(node, drive)?;
        Some((status.capacity, status.used))
    }

    /// Returns the status of a drive in the node's last heartbeat, however old that is.
    pub(crate) fn drive(&self, node: NodeId, drive: DriveId) -> Option<&DriveStatus> {
        self.heartbeats.get(&node)?.drives.iter().find(|d| d.drive == drive)
    }

    /// Returns the status of a session, as last reported.
    pub(crate) fn session(&self, node: NodeId, branch: BranchId, epoch: Epoch) -> Option<&SessionStatus> {
        let sessions = &self.heartbeats.get(&node)?.sessions;
        sessions.get(sessions.binary_search_by_key(&(branch, epoch), |s| (s.branch, s.epoch)).ok()?)
    }

    pub(crate) fn next_wake(&self) -> Time {
        self.next_check
    }
}

/// A session that is still closing after its detach was committed is fenced after this long.
const CLOSING_TIMEOUT: Span = Span::secs(3);

/// How long a new leader waits for its first heartbeat before the `node_dead` period starts without one.
const FIRST_HEARTBEAT_WAIT: Span = Span::secs(8);

/// A leader is stalled if its disk and links have not been shown to work for this long.
const STALL_AFTER: Span = Span::secs(2);
/// A leader that stays stalled for this long has no successor, and must act on the heartbeats that it gets.
const STALL_MAX: Span = Span::secs(30);

/// After a check of all nodes, the next one waits a millisecond for each this many nodes. Checking all nodes at every
/// heartbeat would take time in proportion to the square of their number.
const NODES_PER_MS: usize = 20;

/// Returns how often to check for missing heartbeats while any node is up.
fn check_interval(period: Span) -> Span {
    Span(period.0 / 4)
}

impl Core {
    /// Restarts the listening period if this process was paused. Heartbeats that it missed meanwhile are no
    /// evidence of a failure.
    pub(crate) fn notice_own_stall(&mut self, state: &MetaState, before: Time) {
        let period = state.settings().node_dead();
        if self.leader && self.now.since(before) >= Span(period.0 / 2) && before >= self.since {
            self.since = self.now;
        }
    }

    /// Restarts the listening period at the end of a stall, during which the nodes may have looked for another leader.
    pub(crate) fn note_working(&mut self, at: Time) {
        if self.worked_at.is_some_and(|before| at >= before + STALL_AFTER) {
            self.since = self.since.max(at);
        }
        self.worked_at = self.worked_at.max(Some(at));
    }

    /// Returns whether the silence of a node since `last` may be no fault of that node.
    fn is_silence_excused(&self, state: &MetaState, node: NodeId, last: Time) -> bool {
        // Half an interval is the margin for a heartbeat that is sent late.
        let overdue_at = last + Span(HEARTBEAT_INTERVAL.0 * 3 / 2);
        let is_unproven = self.worked_at.is_some_and(|at| at < overdue_at && self.now < at + STALL_MAX);

        // A node that shows other signs of life may still be looking for this new leader.
        let is_searching = self.now < self.leader_since + FIRST_HEARTBEAT_WAIT
            && !self.liveness.heartbeats.contains_key(&node)
            && (self.liveness.is_reached(self.now, state, node) || self.succession.has_seen(node));
        is_unproven || is_searching
    }

    /// Returns whether this leader has listened long enough for a missing heartbeat to indicate a failure.
    pub(crate) fn has_listened_full_period(&self, state: &MetaState) -> bool {
        let is_stalled =
            self.worked_at.is_some_and(|at| (at + STALL_AFTER..at + STALL_MAX).contains(&self.now));
        !is_stalled && self.now.since(self.since) >= state.settings().node_dead()
    }

    /// Returns the start of the period in which the nodes could have found this leader.
    fn listening_since(&self) -> Time {
        self.liveness.first_heartbeat.unwrap_or(self.leader_since + FIRST_HEARTBEAT_WAIT).max(self.since)
    }

    /// Returns whether no other node reaches this one over the data network. A new leader knows that only when the
    /// nodes that are up have sent a heartbeat, or have had the time to.
    pub(crate) fn is_unreached(&self, state: &MetaState, node: NodeId) -> bool {
        let period = state.settings().node_dead();
        let has_reported = |id: &NodeId| {
            *id == node || state.node_down(*id) || self.liveness.current(self.now, period, *id).is_some()
        };
        self.has_listened_full_period(state)
            && (self.now.since(self.listening_since()) >= period || state.nodes().keys().all(has_reported))
            && !self.liveness.is_reached(self.now, state, node)
    }

    /// Checks the nodes that have sent a heartbeat since the last call, and all nodes from time to time.
    pub(crate) fn maintain_liveness(&mut self, state: &MetaState) {
        let fresh = std::mem::take(&mut self.liveness.fresh);
        if fresh.is_empty() && self.now < self.liveness.next_check {
            return;
        }
        self.observe_jobs(state);

        let period = state.settings().node_dead();
        let checks_all = self.now >= self.liveness.all_checked_until.min(self.liveness.next_check);
        if checks_all {
            self.liveness.all_checked_until =
                self.now + Span::millis((state.nodes().len() / NODES_PER_MS) as u64);
            self.liveness.heartbeats.retain(|n, _| state.nodes().contains_key(n));
        }
        for node in &fresh {
            self.check_isolation(*node, period);
        }
        let nodes: Vec<NodeId> = if checks_all {
            state.nodes().keys().copied().collect()
        } else {
            fresh.iter().copied().filter(|node| state.nodes().contains_key(node)).collect()
        };
        for node in nodes {
            self.check_node(state, node, period);
        }

        for node in fresh {
            self.check_drives(state, node, period);
            self.check_drive_usage(state, node);
            self.check_sessions(state, node);
        }
        self.check_speeds(state);

        let is_any_up = state.nodes().values().any(|node| node.down.is_none());
        self.liveness.next_check = if is_any_up { self.now + check_interval(period) } else { Time::NEVER };
    }

    /// Notes whether the node reaches fewer than half of the other nodes that send heartbeats.
    fn check_isolation(&mut self, node: NodeId, period: Span) {
        let Some(heartbeat) = self.liveness.current(self.now, period, node) else { return };
        let is_live_peer =
            |(peer, last): &(&NodeId, &LastHeartbeat)| **peer != node && self.now.since(last.at) < period;
        let mut peers = 0;
        let mut reached = 0;
        // Both collections are sorted.
        let mut reaches = heartbeat.reaches.iter().peekable();
        for (peer, _) in self.liveness.heartbeats.iter().filter(is_live_peer) {
            while reaches.next_if(|n| *n < peer).is_some() {}
            peers += 1;
            reached += usize::from(reaches.peek() == Some(&peer));
        }

        if reached * 2 < peers {
            let now = self.now;
            self.liveness.isolated_since.entry(node).or_insert(now);
        } else {
            self.liveness.isolated_since.remove(&node);
        }
    }

    /// Returns whether the other nodes have missed this one for long. That holds against it even if this leader stalls
    /// too often to ever listen for a full period.
    fn check_missed(&mut self, state: &MetaState, id: NodeId, period: Span) -> bool {
        let now = self.now;
        let has_heartbeat = |node: NodeId| self.liveness.current(now, period, node).is_some();
        let is_missed = !state.node_down(id)
            && !has_heartbeat(id)
            && self.liveness.heartbeats.keys().copied().any(has_heartbeat)
            && !self.liveness.is_reached(now, state, id);
        if !is_missed {
            self.liveness.missed_since.remove(&id);
            return false;
        }
        let missed_since = *self.liveness.missed_since.entry(id).or_insert(now);
        now.since(missed_since) >= STALL_MAX.max(period)
    }

    /// Proposes to mark the node down or up, if its heartbeats call for that.
    fn check_node(&mut self, state: &MetaState, id: NodeId, period: Span) {
        let is_missed = self.check_missed(state, id, period);
        let node = &state.nodes()[&id];

        // Neither silence nor isolation counts from before this leader was listening.
        let since = self.listening_since();
        let last = self.liveness.heartbeats.get(&id).map_or(since, |heartbeat| heartbeat.at.max(since));
        let is_silent = is_missed || self.now.since(last) >= period;
        let isolated_since = self.liveness.isolated_since.get(&id).copied();
        let is_long_isolated =
            !is_silent && isolated_since.is_some_and(|at| self.now.since(at.max(self.since)) >= period);
        if is_silent || isolated_since.is_some() {
            self.liveness.stable_since.remove(&id);
        }

        let has_failed =
            is_long_isolated || is_missed || (is_silent && !self.is_silence_excused(state, id, last));
        if node.down.is_none() && has_failed {
            let cause = if is_silent { DownCause::NoHeartbeat } else { DownCause::Isolated };
            let down = NodeDown { node: id, expected_changes: node.changes, cause: cause.into() };
            self.propose_internal(ProposalKey::Node(id), down.into());
        } else {
            self.check_return(state, id, period);
        }
    }

    /// Proposes [`NodeUp`] for a node that is back after an outage, or that has restarted without being
    /// marked down.
    fn check_return(&mut self, state: &MetaState, id: NodeId, period: Span) {
        let Some(heartbeat) = self.liveness.current(self.now, period, id) else { return };
        let process = heartbeat.process;
        let is_connected = !self.liveness.isolated_since.contains_key(&id);
        if is_connected {
            self.liveness.stable_since.entry(id).or_insert(self.now);
        }

        let node = &state.nodes()[&id];
        let is_due = if node.down.is_some() {
            is_connected && self.hold_down_left(state, id).is_none() && process >= node.process
        } else {
            process > node.process
        };
        if is_due {
            let up = NodeUp { node: id, expected_changes: node.changes, process };
            self.propose_internal(ProposalKey::Node(id), up.into());
        }
    }

    /// Returns the remaining hold-down time of a node that is alive but kept down by flap damping.
    pub(crate) fn hold_down_left(&self, state: &MetaState, id: NodeId) -> Option<Span> {
        let period = state.settings().node_dead();
        let is_alive = self.liveness.current(self.now, period, id).is_some();
        if !is_alive || !state.node_down(id) {
            return None;
        }
        let stable = self.liveness.stable_since.get(&id).map_or(Span(0), |t| self.now.since(*t));
        let hold_down = hold_down(state.flap_count(id));
        (stable < hold_down).then(|| Span(hold_down.0 - stable.0))
    }

    /// Proposes to mark the node's drives down or up, according to its last heartbeat.
    fn check_drives(&mut self, state: &MetaState, node: NodeId, period: Span) {
        let now = self.now;
        for (&id, drive) in state.drives().iter().filter(|(_, row)| row.node == node) {
            // A new drive is not expected to serve yet. A restore of the metadata forgets the mounts of the used drives too,
            // and one of them may never return.
            if drive.mounts.is_empty() && state.replicas_on(id) == 0 && state.garbage(id, 1).is_empty() {
                continue;
            }

            let status = self.liveness.drive(node, id);
            let failed = status.is_some_and(|s| s.failed);
            let serves = status.is_some_and(|s| s.serving && !s.failed);
            let expected_changes = drive.changes;

            if serves {
                self.liveness.unserved_since.remove(&id);
                self.liveness.failed.remove(&id);
                if drive.down.is_some() && !drive.rolled_back {
                    self.propose_internal(
                        ProposalKey::Drive(id),
                        DriveUp { drive: id, expected_changes }.into(),
                    );
                }
                continue;
            }

            if failed {
                self.liveness.failed.insert(id);
            }
            let since = *self.liveness.unserved_since.entry(id).or_insert(now);
            if drive.down.is_none() && (failed || now.since(since) >= period) {
                self.propose_internal(
                    ProposalKey::Drive(id),
                    DriveDown { drive: id, expected_changes }.into(),
                );
            }
        }
    }

    /// Commits changes of the capacity and usage level of the node's drives, so that they get an event and a timestamp.
    fn check_drive_usage(&mut self, state: &MetaState, node: NodeId) {
        let Some(heartbeat) = self.liveness.heartbeats.get(&node) else { return };
        let mut crossed: Vec<(DriveId, Op)> = Vec::new();
        for status in &heartbeat.drives {
            let DriveStatus { drive, capacity, used, .. } = *status;
            let Some(row) = state.drives().get(&drive) else { continue };
            if !status.serving || status.failed || capacity == 0 || row.node != node {
                continue;
            }

            if row.has_grown_to(capacity) {
                crossed.push((drive, DriveGrown { drive, capacity }.into()));
            }

            let was = row.fill.map(|filled| filled.level());
            let percent = used.saturating_mul(100).div_ceil(capacity);
            let fill = state.settings().fill(percent, was);
            if fill != was {
                let fill = fill.map(i32::from);
                let percent = u8::try_from(percent).map_or(100, u32::from);
                let expected_changes = row.changes;
                crossed.push((drive, DriveFill { drive, expected_changes, fill, percent }.into()));
            }
        }

        for (drive, op) in crossed {
            self.propose_internal(ProposalKey::Drive(drive), op);
        }
    }

    /// Reconciles the sessions in the node's heartbeat with the state.
    ///
    /// A reported session that has ended is fenced, and one with outdated information is sent an update. A
    /// session that the node should have but does not report is eventually released.
    fn check_sessions(&mut self, state: &MetaState, node: NodeId) {
        let Some(heartbeat) = self.liveness.heartbeats.get(&node) else { return };
        let process = heartbeat.process;
        let reported: BTreeMap<(BranchId, Epoch), SessionStatus> = heartbeat
            .sessions
            .iter()
            .map(|session| ((session.branch, session.epoch), session.clone()))
            .collect();

        for session in reported.values() {
            self.check_reported_session(state, node, session);
        }
        self.release_unreported_sessions(state, node, process, &reported);

        self.liveness
            .absent_since
            .retain(|(branch, epoch), _| state.branches().get(branch).is_some_and(|row| row.epoch == *epoch));
    }

    /// Fences a session in a heartbeat if the metadata has ended it, and otherwise brings it up to date.
    fn check_reported_session(&mut self, state: &MetaState, node: NodeId, reported: &SessionStatus) {
        let SessionStatus { branch, epoch, .. } = *reported;
        // After a metadata restore, the session continues as if there were no leader until the drives have
        // reported.
        if state.is_withheld(branch) {
            return;
        }

        let next_epoch = epoch.next().unwrap_or(epoch);
        let Some(row) = state.branches().get(&branch) else {
            self.push(node, WatchUpdate::Fenced { branch, epoch: next_epoch });
            return;
        };
        if row.epoch != epoch {
            self.push(node, WatchUpdate::Fenced { branch, epoch: row.epoch });
            return;
        }

        // The session was detached or released, so none of its proposals can be applied. If it is closing, it
        // may only be waiting for the response to its detach, so it gets a grace period.
        if row.session.is_none() {
            let since = *self.liveness.absent_since.entry((branch, epoch)).or_insert(self.now);
            if reported.state != SessionState::Closing || self.now.since(since) >= CLOSING_TIMEOUT {
                self.push(node, WatchUpdate::Fenced { branch, epoch: next_epoch });
                return;
            }
        }

        self.update_session(state, row, reported);
    }

    /// Repeats the updates that a current session appears to have missed. A duplicate is harmless.
    fn update_session(&mut self, state: &MetaState, row: &Branch, reported: &SessionStatus) {
        let SessionStatus { branch, epoch, .. } = *reported;

        // The session still writes into a generation that is being sealed for a snapshot.
        if row.sealing.is_some_and(|seal| reported.generation <= seal.generation) {
            self.send_views(state, branch);
        }
        if row.phase() != Phase::Creating && reported.size != row.geometry.size {
            self.send_size(state, branch);
        }
        if reported.settings_revision < row.settings_revision {
            // The response to any lookup carries the settings.
            self.send_chunks(state, branch, &[ChunkIndex(0)]);
        }
        if reported.job.map(|status| status.job) != state.running_job(branch) {
            self.send_job(state, branch);
        }

        // The branch serves again, so an administrator's `accept-loss` must not also cover a later power
        // failure.
        if row.loss_accepted && reported.state == SessionState::Serving {
            self.propose_internal(
                ProposalKey::Branch(branch),
                LossAcceptanceExpired { branch, epoch }.into(),
            );
        }
    }

    /// Proposes to release the sessions that the node should have, and has not reported for
    /// [`RELEASE_AFTER`].
    fn release_unreported_sessions(
        &mut self,
        state: &MetaState,
        node: NodeId,
        process: ProcessNumber,
        reported: &BTreeMap<(BranchId, Epoch), SessionStatus>,
    ) {
        for branch in state.sessions_on(node) {
            let row = &state.branches()[&branch];
            let key = (branch, row.epoch);
            let session = row.session.expect("indexed as having one");
            // The heartbeat of an earlier process cannot know the session.
            if reported.contains_key(&key) || process < session.process {
                self.liveness.absent_since.remove(&key);
                continue;
            }

            let since = *self.liveness.absent_since.entry(key).or_insert(self.now);
            if self.now.since(since) >= RELEASE_AFTER {
                self.propose_internal(
                    ProposalKey::Branch(branch),
                    Release { branch, epoch: row.epoch }.into(),
                );
            }
        }
    }
}
