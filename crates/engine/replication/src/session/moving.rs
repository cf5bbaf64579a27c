//! Lets a session continue on another shard's connections, under the same epoch.
//!
//! After an ordinary reconnect, a replica ignores the old connection. After a move, both connections stay open, and
//! their frames have no common order. The session may therefore move only when that order cannot matter.

use super::Session;
use crate::context::Phase;
use proto::{DriveId, NodeId, Time};

impl Session {
    /// Returns the drives with the volume's replicas, or `None` while a fault or a long task rules out a move.
    pub fn drives_if_healthy(&self) -> Option<Vec<(NodeId, DriveId)>> {
        let cx = &self.cx;
        let is_sound = |drive| cx.peers.is_trusted(drive) && cx.peers.is_responsive(drive);
        // A write to a stale replica may still be on the old connection, and could arrive after the resync.
        let is_healthy = cx.phase == Phase::Serving
            && cx.members.degraded().is_empty()
            && cx.members.deficient().is_empty()
            && cx.members.required_drives().all(is_sound)
            && !cx.keys.is_locked()
            && !self.resync.is_active()
            && !self.comparer.has_work()
            && !self.jobs.has_job();
        let locate = |drive| (cx.peers.node_of(drive).id, cx.peers[drive].id);
        is_healthy.then(|| cx.members.required_drives().map(locate).collect())
    }

    /// Returns whether the session is healthy, awaits no response, and has no unflushed write.
    ///
    /// The new connections may still carry the notice of an earlier flush. The session would wrongly conclude that
    /// this flush covers the writes that were acknowledged on the old connections.
    pub fn can_move(&self) -> bool {
        !self.follows_flushes()
            && self.window.len() == 0
            && self.cx.rpc.calls().next().is_none()
            && self.drives_if_healthy().is_some()
    }

    /// Forgets all connections and their numbers, because each shard counts its own. The caller must then deliver
    /// [`Event::Connected`](crate::Event::Connected) as for a new session.
    pub fn forget_connections(&mut self, now: Time) {
        self.cx.now = self.cx.now.max(now);
        for node in self.cx.peers.nodes() {
            self.disconnected(self.cx.peers[node].id);
        }
        self.cx.members.forget_sent_configurations();
    }
}
