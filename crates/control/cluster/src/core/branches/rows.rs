//! The methods of the rows about branches, which `state.proto` defines and documents.
//!
//! - A [`Branch`] is one line of a volume's history. Its row has its size, its *generations* (the intervals between its
//!   snapshots), and its *session*, which is its only writer. Each session has a higher *epoch* than the previous one.
//! - A [`Class`] has the replication settings of a branch, above all its number of copies.
//! - A [`Snapshot`] names one generation, and a [`ViewId`] is its key.
//!
//! The row of a branch also remembers its recent guests. A guest caches what it has read and written, so one that has
//! lost its session may *resume* only if no other guest can have changed the disk since. Otherwise it is *superseded*.

use crate::stored::{
    Branch, Class, ClassChange, GuestAttach, MigrationPermit, Phase, Session, Snapshot, ViewId,
};
use proto::control::{SessionKind, SessionSettings};
use proto::limits::{COPIES_DEFAULT, min_in_sync_default};
use proto::{BranchId, Epoch, Generation, Geometry, Level, NodeId, VolumeId};
use schema::v1::SnapshotPurpose;

/// Converts a stored count, because protobuf has no 8-bit integers. A count that is too large stays invalid.
fn narrow(count: u32) -> u8 {
    count.try_into().unwrap_or(u8::MAX)
}

impl Class {
    /// Returns the desired number of copies of each chunk.
    pub fn copies(self) -> u8 {
        narrow(self.copies)
    }

    /// Returns the configured number of in-sync replicas below which writes wait.
    pub fn min_in_sync(self) -> u8 {
        narrow(self.min_in_sync)
    }

    /// Returns the default settings for the given number of copies.
    pub fn of_copies(copies: u8) -> Class {
        Class { copies: copies.into(), min_in_sync: min_in_sync_default(copies).into(), ..Class::default() }
    }

    /// Returns the settings after `change`. Unless the change sets `min_in_sync`, a default value follows the
    /// number of copies, and any other value is kept as far as it fits.
    #[must_use]
    pub fn with(self, change: ClassChange) -> Class {
        let copies = change.copies.unwrap_or(self.copies);
        let is_default = self.min_in_sync() == min_in_sync_default(self.copies());
        let implied = if is_default {
            min_in_sync_default(narrow(copies)).into()
        } else {
            self.min_in_sync.min(copies)
        };
        let automatic = self.automatic && change.copies.is_none();
        Class { copies, min_in_sync: change.min_in_sync.unwrap_or(implied), automatic, ..self }
    }

    /// Like [`Class::with`] for a number of copies that the cluster has chosen, not the administrator.
    #[must_use]
    pub(crate) fn adjusted_to(self, copies: u8) -> Class {
        Class {
            automatic: self.automatic,
            ..self.with(ClassChange { copies: Some(copies.into()), min_in_sync: None })
        }
    }

    /// Returns whether the number of copies would rise if the cluster had more nodes with drives.
    pub fn awaits_nodes(self) -> bool {
        self.automatic && self.copies() < COPIES_DEFAULT
    }
}

impl Branch {
    /// Returns a branch without a parent or session, whose replicas have yet to be created.
    pub fn new(volume: VolumeId, geometry: Geometry, class: Class, epoch: Epoch) -> Branch {
        Branch {
            volume,
            geometry,
            generation: Generation::FIRST,
            unsealed: Generation::FIRST,
            class,
            min_in_force: class.min_in_sync,
            phase: Phase::Creating.into(),
            placement: 1,
            epoch,
            clean: true,
            ..Branch::default()
        }
    }

    /// Returns the `min_in_sync` that writes obey. It lags behind a raised setting until every chunk meets that.
    pub fn min_in_force(&self) -> u8 {
        narrow(self.min_in_force)
    }

    /// Returns the node and epoch of the newest guest attach, and then those of the newest one from any other node.
    pub fn guests(&self) -> [Option<(NodeId, Epoch)>; 2] {
        [self.latest_guest, self.other_guest].map(|guest| guest.map(|guest| (guest.node, guest.epoch)))
    }

    pub(crate) fn set_guests(&mut self, guests: [Option<(NodeId, Epoch)>; 2]) {
        [self.latest_guest, self.other_guest] =
            guests.map(|guest| guest.map(|(node, epoch)| GuestAttach { node, epoch }));
    }

    /// Returns whether compression has been turned off, so that a new replica can be larger than the existing ones.
    pub fn may_expand(&self) -> bool {
        self.compression == Some(false)
    }

    /// Returns the settings that the branch's session must apply.
    pub fn session_settings(&self) -> SessionSettings {
        let copies = self.class.copies();
        let Class { wait_when_degraded, write_through, .. } = self.class;
        let revision = self.settings_revision;
        let min_in_sync = self.min_in_force();
        let compression = self.compression();
        SessionSettings { revision, copies, min_in_sync, wait_when_degraded, write_through, compression }
    }

    /// Returns whether an aborted seal left `generation` unsealed, although it is no longer the head.
    pub fn is_left_unsealed(&self, generation: Generation) -> bool {
        let below = self.sealing.map_or(self.generation, |s| s.generation);
        (self.unsealed..below).contains(&generation)
    }

    /// Returns the newest guest attach from another node if it is later than `after`, the last epoch that the
    /// guest on `node` held. In that case the guest must not resume, because the contents may have changed.
    pub fn superseded(&self, node: NodeId, after: Option<Epoch>) -> Option<(NodeId, Epoch)> {
        let after = after?;
        // Two entries suffice: they name different nodes, so at least one differs from `node`.
        let (other, epoch) = self.guests().into_iter().flatten().find(|(other, _)| *other != node)?;
        (epoch > after).then_some((other, epoch))
    }

    /// Records the attach of a guest that may write. Unless that is the source of a migration, the migration ends.
    pub(crate) fn note_guest(&mut self, node: NodeId, epoch: Epoch) {
        if self.follower.is_some_and(|follower| follower.source != node) {
            self.follower = None;
        }
        if self.latest_guest.is_some_and(|latest| latest.node != node) {
            self.other_guest = self.latest_guest;
        }
        self.latest_guest = Some(GuestAttach { node, epoch });
    }

    /// Records a live migration. The guest on `to` knows everything that the guest on `from` wrote, so the
    /// attach on `from` must not supersede it.
    pub(crate) fn note_handover(&mut self, from: NodeId, to: NodeId) {
        // The attach on `from` is backdated to the start of the chain of handovers. A guest on `to` from before that
        // chain knows nothing of the writes since, and stays superseded.
        let source = (from, self.handover_chain_start);
        let third_node = self.guests().into_iter().flatten().find(|(node, _)| *node != from && *node != to);
        let newest_other = match third_node {
            Some((node, epoch)) if epoch > self.handover_chain_start => (node, epoch),
            _ => source,
        };
        self.set_guests([Some((to, self.epoch)), Some(newest_other)]);
    }

    /// Returns the number of the placement whose replica records a session still has to create.
    pub fn pending_placement(&self) -> Option<u32> {
        (self.phase() != Phase::Ready).then_some(self.placement)
    }

    /// Returns the parent view, unless the branch has been flattened.
    pub fn parent_link(&self) -> Option<Level> {
        if self.parent_linked { self.parent } else { None }
    }

    /// Returns the node on which a guest is attached, or for which the volume is reserved at the given uptime.
    pub fn in_use_on(&self, uptime_ms: u64) -> Option<NodeId> {
        let reserved = self.reserved_for.filter(|to| uptime_ms <= to.until_uptime_ms).map(|to| to.node);
        self.guest().map(|s| s.node).or(reserved)
    }

    /// Returns the migration permit unless it has expired at the given uptime.
    pub fn pending_migration(&self, uptime_ms: u64) -> Option<MigrationPermit> {
        self.migration.filter(|permit| uptime_ms <= permit.until_uptime_ms)
    }

    /// Returns whether the session with this epoch is the current one: it has neither ended nor been replaced.
    pub(crate) fn has_session_in(&self, epoch: Epoch) -> bool {
        self.epoch == epoch && self.session.is_some()
    }

    /// Returns whether the branch has no session, and its last one has completed and flushed all its writes.
    pub(crate) fn is_cleanly_detached(&self) -> bool {
        self.clean && self.session.is_none()
    }

    /// Returns the current session if it serves a guest.
    pub fn guest(&self) -> Option<&Session> {
        self.session.as_ref().filter(|s| s.kind == SessionKind::Guest)
    }
}

impl Snapshot {
    /// Returns whether administrators do not see the snapshot.
    pub fn is_hidden(&self) -> bool {
        self.purpose().is_hidden()
    }

    /// Returns whether the snapshot exists only until a clone is created from it.
    pub(crate) fn is_fork_point(&self) -> bool {
        self.purpose() == SnapshotPurpose::ForkPoint
    }

    /// Returns the date until which the snapshot is protected, or `None` if both clocks have passed the end of
    /// its protection.
    pub fn protected_until(&self, wall_ms: u64, uptime_ms: u64) -> Option<u64> {
        if self.protect_until_ms > wall_ms {
            return Some(self.protect_until_ms);
        }
        // The wall clock may have jumped ahead, so the protection must also have ended by the cluster's uptime.
        let left = self.protect_until_uptime_ms.saturating_sub(uptime_ms);
        (left > 0).then(|| wall_ms.saturating_add(left))
    }
}

impl ViewId {
    /// Returns the key of the view's row.
    pub fn key(self) -> (BranchId, Generation) {
        (self.branch, self.generation)
    }
}

impl From<(BranchId, Generation)> for ViewId {
    fn from((branch, generation): (BranchId, Generation)) -> ViewId {
        ViewId { branch, generation }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_default_class_agrees_with_the_limits() {
        let class = Class::default();
        assert_eq!(class.copies(), COPIES_DEFAULT);
        assert_eq!(class.min_in_sync(), min_in_sync_default(COPIES_DEFAULT));
        assert!(class.wait_when_degraded);
    }
}
