//! The rows of volumes, branches and snapshots.

use proto::control::{SessionKind, SessionSettings};
use proto::limits::{COPIES_DEFAULT, min_in_sync_default};
use proto::{
    BranchId, ChunkIndex, DriveId, Epoch, Generation, Geometry, Incarnation, Level, LogIndex, NodeId,
    ProcessNumber, VolumeId,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The replication settings of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Class {
    /// The desired number of replicas of each chunk.
    pub copies: u8,
    /// The fewest in-sync replicas with which a write may be acknowledged: 1 to `copies`.
    pub min_in_sync: u8,
    /// Whether writes block, rather than fail, while fewer than `min_in_sync` replicas are in-sync.
    pub wait_when_degraded: bool,
    /// Treat every write as FUA (force unit access): acknowledge it only once it is durable.
    pub write_through: bool,
    /// The administrator has not chosen `copies`. It starts at the number of nodes with drives and rises with that
    /// number, up to the default. It never falls by itself.
    pub automatic: bool,
}
impl Default for Class {
    fn default() -> Class {
        Class::of_copies(COPIES_DEFAULT)
    }
}
impl Class {
    /// Returns the default settings for the given number of copies.
    pub fn of_copies(copies: u8) -> Class {
        Class {
            copies,
            min_in_sync: min_in_sync_default(copies),
            wait_when_degraded: true,
            write_through: false,
            automatic: false,
        }
    }

    /// Returns the settings after `change`. Unless the change sets `min_in_sync`, a default value follows the
    /// number of copies, and any other value is kept as far as it fits.
    #[must_use]
    pub fn with(self, change: ClassChange) -> Class {
        let copies = change.copies.unwrap_or(self.copies);
        let is_default = self.min_in_sync == min_in_sync_default(self.copies);
        let implied = if is_default { min_in_sync_default(copies) } else { self.min_in_sync.min(copies) };
        let automatic = self.automatic && change.copies.is_none();
        Class { copies, min_in_sync: change.min_in_sync.unwrap_or(implied), automatic, ..self }
    }

    /// Like [`Class::with`] for a number of copies that the cluster has chosen, not the administrator.
    #[must_use]
    pub(crate) fn adjusted_to(self, copies: u8) -> Class {
        Class {
            automatic: self.automatic,
            ..self.with(ClassChange { copies: Some(copies), min_in_sync: None })
        }
    }

    /// Returns whether the number of copies would rise if the cluster had more nodes with drives.
    pub fn awaits_nodes(self) -> bool {
        self.automatic && self.copies < COPIES_DEFAULT
    }
}

/// A change of some fields of a [`Class`]. `None` leaves a field to [`Class::with`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ClassChange {
    /// The new number of replicas of each chunk.
    pub copies: Option<u8>,
    /// The new minimum of in-sync replicas for a write.
    pub min_in_sync: Option<u8>,
}

/// A volume: a name that points at a branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Volume {
    /// Unique among the volumes that are not in the trash.
    pub name: String,
    /// The branch that holds the current contents. A rollback replaces it.
    pub branch: BranchId,
    /// When the volume was created.
    pub created_ms: u64,
}

/// A deleted volume that can still be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Trashed {
    /// The volume's row at the time of deletion.
    pub volume: Volume,
    /// When the volume was deleted.
    pub trashed_ms: u64,
    /// The log index of the deletion, which orders volumes of the same name.
    pub trashed_index: LogIndex,
    /// The date that was announced for the end of the retention.
    pub until_ms: u64,
    /// The volume is purged from this time on, once no clone depends on it.
    pub until_uptime_ms: u64,
}

/// Identifies a snapshot policy. Displayed as `p1`, `p2` and so on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct PolicyId(pub u64);
impl std::fmt::Display for PolicyId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "p{}", self.0)
    }
}

/// The policy run that created a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicyOrigin {
    /// The policy, which may have been deleted since.
    pub policy: PolicyId,
    /// The binding under which the policy ran; see `PolicyBinding::attached`.
    pub binding: LogIndex,
    /// The scheduled time of the run.
    pub slot_ms: u64,
}

/// Whether the replica records of a branch exist on its drives.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// The chunks are placed, but some replica records do not exist yet. Guests cannot attach.
    Creating,
    /// The records of all chunks exist.
    Ready,
    /// A resize added chunks, and some of their records do not exist yet.
    Growing,
}

/// The session that has the exclusive right to write a branch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The node that runs the session.
    pub node: NodeId,
    /// The blockd process on that node. A restart ends the session.
    pub process: ProcessNumber,
    /// Whether the session serves a guest or only does maintenance.
    pub kind: SessionKind,
    /// When the session was opened.
    pub since_ms: u64,
}

/// A seal in progress: the head generation was incremented, but the writes to older generations are not yet
/// drained and flushed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Seal {
    /// The generation being sealed, always one below the head.
    pub generation: Generation,
    /// For a group snapshot, the log index of the command that started it. It identifies the group.
    pub group: Option<LogIndex>,
    /// For a group snapshot: this branch is drained and flushed, and waits for the others.
    pub drained: bool,
}

/// One line of a volume's history, and the unit that a session opens and replicates.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Branch {
    /// The volume that the branch belongs to. After a rollback the volume points at a different branch.
    pub volume: VolumeId,
    /// The size of the branch and of its chunks.
    pub geometry: Geometry,
    /// The head generation. Starting a seal increments it, and aborting the seal does not undo that.
    pub generation: Generation,
    /// The oldest generation that a session may have written since the branch was last drained and flushed.
    /// All older generations are sealed.
    pub unsealed: Generation,
    /// The seal in progress, if any.
    pub sealing: Option<Seal>,
    /// The view that supplies the blocks which this branch has not written. A consolidation replaces it with
    /// one of its ancestors.
    pub parent: Option<Level>,
    /// The branch still depends on `parent`, so that generation is retained. Flattening clears this.
    pub parent_linked: bool,
    /// Replication settings.
    pub class: Class,
    /// The `min_in_sync` that writes obey. It stays below a raised `class.min_in_sync` until every chunk has
    /// that many in-sync replicas, so that writes continue while the new replicas are filled.
    pub min_in_force: u8,
    /// Counts the changes of `class` and `min_in_force`.
    pub settings_revision: u32,
    /// Whether the replica records exist yet.
    pub phase: Phase,
    /// Sequence number of the latest placement. It increases when chunks are added or relocated before their
    /// records exist.
    pub placement: u32,
    /// The epoch of the newest session. Replicas reject requests with older epochs.
    pub epoch: Epoch,
    /// The current session, if any.
    pub session: Option<Session>,
    /// The newest guest attach, followed by the newest attach from any other node. These decide whether a
    /// guest that lost its session may resume; see [`Branch::superseded`]. Node 0 means that the contents
    /// changed without a guest, for example in a shrink.
    pub guests: [Option<(NodeId, Epoch)>; 2],
    /// Since this epoch the volume has changed nodes only by live migration, so each guest knows everything
    /// that its predecessors wrote.
    pub handover_chain_start: Epoch,
    /// The last session detached cleanly, or there has been no session.
    pub clean: bool,
    /// An administrator has allowed the next session to open even if unflushed writes were lost.
    pub loss_accepted: bool,
    /// A stale replica may have wrong contents in views that it holds. This ends when all chunks are healthy.
    pub has_outdated: bool,
    /// The drives whose replicas differed from the newest one in the latest verification, in ascending order.
    pub differing: Vec<DriveId>,
    /// The node that is assigned to run a maintenance session.
    pub assigned: Option<NodeId>,
    /// Since when at least one chunk has been unhealthy.
    pub unhealthy_since: Option<u64>,
    /// Permission for one node to open the volume while it is attached on another.
    pub migration: Option<MigrationPermit>,
    /// After a handover, the target node and the uptime until which only that node may attach a guest.
    pub reserved_for: Option<(NodeId, u64)>,
}

/// Permission for a node to open a volume that is attached elsewhere.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct MigrationPermit {
    /// The node that may open the volume.
    pub to: NodeId,
    /// When the permit expires, so that a forgotten permit has no effect later.
    pub until_uptime_ms: u64,
    /// The date that corresponded to `until_uptime_ms` when the permit was given, for display.
    pub until_ms: u64,
    /// The node takes the volume over without the cooperation of the current holder.
    pub force: bool,
}

impl Branch {
    /// Returns a branch without a parent or session, whose replicas have yet to be created.
    pub fn new(volume: VolumeId, geometry: Geometry, class: Class, epoch: Epoch) -> Branch {
        Branch {
            volume,
            geometry,
            generation: Generation::FIRST,
            unsealed: Generation::FIRST,
            sealing: None,
            parent: None,
            parent_linked: false,
            class,
            min_in_force: class.min_in_sync,
            settings_revision: 0,
            phase: Phase::Creating,
            placement: 1,
            epoch,
            session: None,
            guests: [None; 2],
            handover_chain_start: Epoch::default(),
            clean: true,
            loss_accepted: false,
            has_outdated: false,
            differing: Vec::new(),
            assigned: None,
            unhealthy_since: None,
            migration: None,
            reserved_for: None,
        }
    }

    /// Returns the settings that the branch's session must apply.
    pub fn session_settings(&self) -> SessionSettings {
        let Class { copies, wait_when_degraded, write_through, .. } = self.class;
        let revision = self.settings_revision;
        let min_in_sync = self.min_in_force;
        SessionSettings { revision, copies, min_in_sync, wait_when_degraded, write_through }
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
        self.guests.iter().flatten().find(|(n, _)| *n != node).filter(|(_, e)| *e > after).copied()
    }
    /// Records a guest attach in `guests`.
    pub(crate) fn note_guest(&mut self, node: NodeId, epoch: Epoch) {
        if self.guests[0].is_some_and(|(n, _)| n != node) {
            self.guests[1] = self.guests[0];
        }
        self.guests[0] = Some((node, epoch));
    }
    /// Records a live migration. The guest on `to` knows everything that the guest on `from` wrote, so the
    /// attach on `from` must not supersede it.
    pub(crate) fn note_handover(&mut self, from: NodeId, to: NodeId) {
        let third = self.guests.iter().flatten().find(|(n, _)| *n != from && *n != to);
        // A guest on `to` from before the chain of handovers knows nothing of those writes, and stays
        // superseded.
        let others = third.copied().into_iter().chain([(from, self.handover_chain_start)]);
        self.guests = [Some((to, self.epoch)), others.max_by_key(|(_, epoch)| *epoch)];
    }
    /// Returns the number of the placement whose replica records a session still has to create.
    pub fn pending_placement(&self) -> Option<u32> {
        (self.phase != Phase::Ready).then_some(self.placement)
    }
    /// Returns the parent view, unless the branch has been flattened.
    pub fn parent_link(&self) -> Option<Level> {
        self.parent.filter(|_| self.parent_linked)
    }
    /// Returns the node on which a guest is attached, or for which the volume is reserved at the given uptime.
    pub fn in_use_on(&self, uptime_ms: u64) -> Option<NodeId> {
        let reserved = self.reserved_for.filter(|(_, until)| uptime_ms <= *until).map(|(node, _)| node);
        self.guest().map(|s| s.node).or(reserved)
    }
    /// Returns the migration permit unless it has expired at the given uptime.
    pub fn pending_migration(&self, uptime_ms: u64) -> Option<MigrationPermit> {
        self.migration.filter(|permit| uptime_ms <= permit.until_uptime_ms)
    }
    /// Returns the current session if it serves a guest.
    pub fn guest(&self) -> Option<&Session> {
        self.session.as_ref().filter(|s| s.kind == SessionKind::Guest)
    }
}

/// The progress of a snapshot's creation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum SnapshotState {
    /// The snapshot cannot be read yet, and is removed if the seal is aborted.
    Sealing,
    /// The snapshot is complete and immutable.
    Sealed,
}

/// A named, retained generation of a branch. Its key is `(branch, generation)`, which is never reused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The volume that owns the snapshot.
    pub volume: VolumeId,
    /// Unique among the volume's snapshots.
    pub name: String,
    /// Random ID that is unique even across clusters.
    pub id: u128,
    /// The size of the volume in bytes when the snapshot was taken.
    pub size: u64,
    /// Whether the seal has completed.
    pub state: SnapshotState,
    /// For a group snapshot, the log index of the command that sealed all volumes of the group.
    pub group: Option<LogIndex>,
    /// Key-value pairs set by the administrator.
    pub labels: BTreeMap<String, String>,
    /// The snapshot cannot be deleted before this time. 0 if it is not protected.
    pub protect_until_ms: u64,
    /// The protection also lasts until this time, so that a jump of the wall clock cannot end it.
    pub protect_until_uptime_ms: u64,
    /// When the snapshot was requested.
    pub created_ms: u64,
    /// The snapshot is a temporary fork point that administrators do not see. It is removed when a clone is
    /// created from it, or after a timeout.
    pub hidden: bool,
    /// The policy run that created the snapshot. `None` for a manual snapshot.
    pub policy: Option<PolicyOrigin>,
    /// The branch's epoch when the seal completed, or the default epoch if a guest was attached. While the
    /// branch still has this epoch, the snapshot equals the volume.
    pub sealed_in: Epoch,
    /// Set if the row is part of its volume's rewind history. It is then `hidden`, but outlasts clones and the
    /// timeout. Its name and its ID are not unique.
    pub rewind: Option<RewindPoint>,
}

/// The minutes for which a hidden snapshot holds the state of its volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RewindPoint {
    /// The start of the first minute.
    pub first_ms: u64,
    /// The start of the last minute. It advances for as long as no volume of the group changes.
    pub last_ms: u64,
    /// When the last minute was recorded. The point's age counts from this time.
    pub uptime_ms: u64,
    /// The branch's epoch, if it was cleanly detached. Its contents cannot change while it has this epoch.
    pub detached_in: Option<Epoch>,
}

impl Snapshot {
    /// Returns whether the snapshot exists only until a clone is created from it.
    pub(crate) fn is_fork_point(&self) -> bool {
        self.hidden && self.rewind.is_none()
    }

    /// Returns the date until which the snapshot is protected, or `None` if both clocks have passed the end of
    /// its protection.
    pub fn protected_until(&self, wall_ms: u64, uptime_ms: u64) -> Option<u64> {
        if self.protect_until_ms > wall_ms {
            return Some(self.protect_until_ms);
        }
        let left = self.protect_until_uptime_ms.saturating_sub(uptime_ms);
        (left > 0).then(|| wall_ms.saturating_add(left))
    }
}

/// A drive, a branch and a chunk page. Grouping by page keeps the rows small.
pub(crate) type GarbageKey = (DriveId, BranchId, u32);

pub(crate) type GarbagePage = BTreeSet<(ChunkIndex, Incarnation)>;
