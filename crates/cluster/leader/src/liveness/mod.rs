//! Failure detection for nodes, drives and sessions, based on heartbeats.
//!
//! Heartbeats are kept only in the leader's memory. A conclusion takes effect when it is committed as a
//! command. With `node_dead` as the period:
//!
//! - A node is down if *this leader* has received no heartbeat from it for a full period, or if it has
//!   reached fewer than half of its live peers over the data network for that long.
//!   For a new leader, the period starts with the first heartbeat from any node, because the nodes have to
//!   find it first.
//! - A drive is down if its node reports that it failed, or has not served it for a full period.
//!
//! A wrong conclusion can affect availability, but never consistency.

mod driver;
pub(crate) mod speed;

use meta::MetaState;
use proto::control::health::{FileSystemSpace, Stall};
use proto::control::{DriveStatus, SessionStatus};
use proto::{BranchId, DriveId, Epoch, NodeId, ProcessNumber, Span, Time};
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
    /// Since when each node has been continuously alive and connected. Used for flap damping.
    stable_since: BTreeMap<NodeId, Time>,
    /// Since when each drive has not been serving although its node is alive.
    unserved_since: BTreeMap<DriveId, Time>,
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
        self.heartbeats
            .iter()
            .any(|(n, h)| *n != node && now.since(h.at) < period && h.reaches.contains(&node))
    }

    /// Returns the capacity and used bytes of a drive, as last reported.
    pub(crate) fn space(&self, node: NodeId, drive: DriveId) -> Option<(u64, u64)> {
        let status = self.heartbeats.get(&node)?.drives.iter().find(|d| d.drive == drive)?;
        Some((status.capacity, status.used))
    }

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
