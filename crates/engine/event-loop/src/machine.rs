//! The interface between the shard and the state machine that it drives.
//!
//! A *shard* is one event loop thread. Its state machine makes all decisions about volumes and drives, and does no I/O:
//! it takes events, and returns effects for the shard to execute. A *session* is the only writer of a *branch*, which
//! is a volume's line of history. metad, the metadata service, grants a session when a guest *attaches* the volume.

use node::{CacheStats, DriveView, Effect, Event, LinkId, Node, PendingAttachment};
use proto::{BranchId, DriveId, Time};
use std::collections::BTreeMap;

/// The methods of [`Node`] that the shard uses. The trait exists so that tests can substitute a fake node.
pub trait StateMachine {
    /// Processes one event at time `now`.
    fn handle(&mut self, now: Time, event: Event);
    /// Processes bytes received from another node.
    fn received(&mut self, now: Time, link: LinkId, bytes: &[u8]);
    /// Returns the next effect. The caller must drain all effects before it delivers the next event.
    fn poll(&mut self) -> Option<Effect>;
    /// Returns when `Event::Wake` is due, or `Time::NEVER` if no timer is set.
    fn next_wake(&self) -> Time;
    /// Takes back the buffer of an `Effect::Send` for reuse.
    fn recycle(&mut self, buffer: Vec<u8>);
    /// Frees the buffers that it has taken back.
    fn release_spare_buffers(&mut self);
    /// Returns the state of every drive that was added.
    fn drives(&self) -> Vec<DriveView>;
    /// Returns the attachments for which metad has not granted a session yet.
    fn attaching(&self) -> Vec<PendingAttachment>;
    /// Returns the name of the volume of each session, where it has one.
    fn session_names(&self) -> BTreeMap<BranchId, String>;
    /// Returns the space of each replica on a drive that is not empty, or `None` unless it is serving.
    fn replica_sizes(&self, drive: DriveId) -> Option<Vec<proto::control::ReplicaSpace>>;
    /// Returns the size and the counters of the read cache.
    fn cache_stats(&self) -> CacheStats;
}

impl StateMachine for Node {
    fn handle(&mut self, now: Time, event: Event) {
        Node::handle(self, now, event);
    }
    fn received(&mut self, now: Time, link: LinkId, bytes: &[u8]) {
        Node::receive(self, now, link, bytes);
    }
    fn poll(&mut self) -> Option<Effect> {
        Node::poll(self)
    }
    fn next_wake(&self) -> Time {
        Node::next_wake(self)
    }
    fn recycle(&mut self, buffer: Vec<u8>) {
        Node::recycle(self, buffer);
    }
    fn release_spare_buffers(&mut self) {
        Node::release_spare_buffers(self);
    }
    fn drives(&self) -> Vec<DriveView> {
        self.drive_views()
    }
    fn attaching(&self) -> Vec<PendingAttachment> {
        self.pending_attachments()
    }
    fn session_names(&self) -> BTreeMap<BranchId, String> {
        let named = Node::session_names(self).filter(|(_, name)| !name.is_empty());
        named.map(|(branch, name)| (branch, name.into())).collect()
    }
    fn replica_sizes(&self, drive: DriveId) -> Option<Vec<proto::control::ReplicaSpace>> {
        Some(self.serving_store(drive)?.replica_sizes().collect())
    }
    fn cache_stats(&self) -> CacheStats {
        Node::cache_stats(self)
    }
}
