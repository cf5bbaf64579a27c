//! Recovery from losses: of the metadata, of replicas, and of single blocks.
//!
//! A *branch* is one line of a volume's history, and the object that is replicated. It is divided into
//! *chunks*, and a chunk's *configuration* lists its replicas. A *session* is the only writer of a branch,
//! and is numbered by an *epoch*. An *incarnation* identifies one placement of a replica.
//!
//! # Lost metadata
//!
//! After the metadata was restored from a backup or rebuilt from the drives alone, the drives know more than
//! the metadata does. Each drive therefore reports an *inventory* of its replicas ([`Inventory`]), and until
//! then every branch is *frozen*. A frozen branch cannot be attached, and none of its replicas are placed,
//! erased or removed. Requests from a session that is still running are treated as if there were no leader,
//! so its I/O continues. Each restore begins a new *lineage*, which forms the high bits of all later epochs.
//!
//! A branch is unfrozen once all members of its newest configurations have reported. Branches that exist only
//! on drives are listed as *found* until an administrator adopts or discards them. When rebuilding from the
//! drives alone, they are adopted automatically. A reported replica that its branch does not use is a
//! *leftover*.
//!
//! This file has the queries with which the other modules ask about that state. Read `restore.rs`,
//! `inventory.rs`, `examine.rs`, `reconstruct.rs`, `history.rs`, `adopt.rs` and `labels.rs` in that order.
//! See `docs/internals/consistency.md#metadata-loss` for the failures that these rules prevent.
//!
//! # Lost replicas and blocks
//!
//! - `erasure/` decides when a replica that has left its chunk may be erased.
//! - `damage/` records the blocks that no in-sync replica can read.
//! - `absence.rs` and `loss.rs` handle a host that stays off after a power failure.
//! - `examination.rs` checks its replicas for lost writes when it returns.
//! - `stale/` falls back to an outdated replica after all others are lost.
//! - `rescue/` brings the volumes back after a power failure on drives that ignore flushes.
//! - `verify.rs` has replicas compared.

pub(crate) mod absence;
mod adopt;
mod calls;
pub mod damage;
mod drops;
pub(crate) mod erasure;
pub(crate) mod examination;
mod examine;
mod history;
mod inventory;
mod labels;
mod loss;
mod reconstruct;
pub(crate) mod requests;
pub(crate) mod rescue;
mod restore;
pub(crate) mod stale;
pub(crate) mod status;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod verify;
mod view;

pub(crate) use reconstruct::Draft;
pub use reconstruct::{Blocker, CONFIG_NUMBER_GAP};

use crate::core::branches::chunks::Cursor;
use crate::registry::Registry;
use crate::state::MetaState;
use crate::stored::{
    Adopt, ComparisonUndecided, DamageSet, Discard, DriveLost, Examined, IdRange, Inventory, KeptGiveUp,
    NodeRejoin, Recovery, StaleAccept, Verified,
};
use proto::control::StoredReplica;
use proto::inventory::{BranchInventory, ReplicaInventory};
use proto::limits::LINEAGE_BITS;
use proto::work::Unit;
use proto::{BranchId, CommitIndex, DriveId, Epoch, Generation, Incarnation, NodeId, VolumeId};
use schema::refusal::{AdminRefusal, RecordRefusal};
use schema::v1::Relative;
use std::collections::BTreeSet;

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<Verified>();
    registry.command::<Adopt>();
    registry.command::<Discard>();
    registry.command::<DamageSet>();
    registry.command::<Inventory>();
    registry.command::<DriveLost>();
    registry.command::<Examined>();
    registry.command::<ComparisonUndecided>();
    registry.command::<KeptGiveUp>();
    registry.command::<NodeRejoin>();
    registry.command::<StaleAccept>();
    calls::register(registry);
}

impl Recovery {
    /// Returns the version up to which the backup knows the branch's history.
    pub(crate) fn known_as_of(&self, branch: BranchId) -> CommitIndex {
        self.known_as_of.get(&branch.0).copied().unwrap_or_default()
    }
}

impl IdRange {
    fn contains(self, id: u64) -> bool {
        self.after < id && id <= self.last
    }
}

/// Returns the generated name for a snapshot whose real name was lost.
fn found_name(branch: BranchId, generation: Generation) -> String {
    format!("found-{branch}-{generation}")
}

impl MetaState {
    /// Returns the recovery state, or `None` if the metadata was never restored.
    pub fn recovery(&self) -> Option<&Recovery> {
        self.recovery.get(&())
    }

    fn recovery_mut(&mut self) -> Option<&mut Recovery> {
        self.recovery.get_mut(&())
    }

    /// Returns whether the metadata was restored and no administrator has resumed the cluster since. Nothing may
    /// delete or overwrite data by itself meanwhile.
    pub fn is_paused(&self) -> bool {
        self.recovery().is_some_and(|recovery| recovery.is_paused)
    }

    /// Ends the pause that follows a restore, if there is one.
    pub(crate) fn resume(&mut self) {
        if let Some(recovery) = self.recovery_mut() {
            recovery.is_paused = false;
        }
    }

    /// Returns whether the branch is in the backup and has not been reconstructed yet.
    pub fn is_frozen(&self, branch: BranchId) -> bool {
        self.frozen.contains_key(&branch)
    }

    /// Returns whether the branch exists and its configurations are current.
    fn is_installed(&self, branch: BranchId) -> bool {
        self.branches.contains_key(&branch) && !self.is_frozen(branch)
    }

    /// Returns the pages in which a drive has found replicas of the branch, each with their number.
    fn found_pages_of(&self, branch: BranchId, drive: DriveId) -> impl Iterator<Item = (u32, usize)> {
        let pages = self.found_pages.range((branch, drive, 0)..=(branch, drive, u32::MAX));
        let current = pages.filter(move |(key, _)| !self.is_dropped_page(branch, drive, key.2));
        current.map(|(key, page)| (key.2, page.replicas.len()))
    }

    /// Returns the found replicas of a drive in one page, ordered by chunk.
    fn found_in(&self, branch: BranchId, drive: DriveId, page: u32) -> &[ReplicaInventory] {
        let Some(found) = self.found_pages.get(&(branch, drive, page)) else { return &[] };
        Unit::Chunk.count(found.replicas.len());
        &found.replicas
    }

    /// Like `found_in`, but without the members of current configurations. Those remain among the found replicas until
    /// the drive's inventory is complete and the page has been pruned.
    pub(crate) fn leftovers(&self, branch: BranchId, drive: DriveId, page: u32) -> Vec<ReplicaInventory> {
        let mut cursor = Cursor::default();
        let is_leftover = |found: &&ReplicaInventory| {
            let replica = StoredReplica { branch, chunk: found.chunk, incarnation: found.incarnation };
            !self.is_member(&mut cursor, drive, &replica)
        };
        self.found_in(branch, drive, page).iter().filter(is_leftover).cloned().collect()
    }

    /// Returns the drives that have found replicas of the branch, each with its record of the branch.
    pub(crate) fn found_of(&self, branch: BranchId) -> impl Iterator<Item = (DriveId, &BranchInventory)> {
        let range = (branch, DriveId(0))..=(branch, DriveId(u64::MAX));
        self.found.range(range).map(|((_, drive), record)| (*drive, record))
    }

    /// Returns the recovered branches that have leftover replicas on some drive. An administrator can discard
    /// those replicas.
    pub fn branches_with_leftovers(&self) -> BTreeSet<BranchId> {
        // Until a branch has been examined to its end, its found replicas still include those that it uses.
        let is_recovered =
            |branch: &BranchId| self.is_installed(*branch) && !self.unexamined.contains_key(branch);
        self.found.keys().map(|(branch, _)| *branch).filter(is_recovered).collect()
    }

    /// Returns the first epoch of the current lineage. It exceeds every epoch that the lost metadata issued.
    pub fn first_epoch(&self) -> Epoch {
        Epoch(self.header.lineage << (32 - LINEAGE_BITS))
    }

    /// Returns the drives whose inventory is still awaited.
    pub fn unreported_drives(&self) -> BTreeSet<DriveId> {
        self.drives.keys().copied().filter(|d| self.awaits_inventory(*d)).collect()
    }

    /// Returns whether the drive has yet to report its replicas after a restore.
    pub fn awaits_inventory(&self, drive: DriveId) -> bool {
        let Some(recovery) = self.recovery() else { return false };
        !recovery.reported.contains(&drive) && !recovery.lost_drives.contains(&drive)
    }

    /// Returns whether the branch is missing from the metadata although a drive has it or may have it.
    fn is_lost(&self, branch: BranchId) -> bool {
        let Some(recovery) = self.recovery() else { return false };
        let may_have_been_allocated = recovery.lost_ids.iter().any(|lost| lost.branches.contains(branch.0));
        if !may_have_been_allocated || self.branches.contains_key(&branch) {
            return false;
        }

        // When rebuilding from the drives alone, not even the set of drives is known at first.
        recovery.from_drives || self.found_of(branch).next().is_some() || !self.unreported_drives().is_empty()
    }

    /// Returns whether all decisions about the branch are suspended, because it is frozen or may yet be
    /// found.
    pub fn is_withheld(&self, branch: BranchId) -> bool {
        self.is_frozen(branch) || self.is_lost(branch)
    }

    /// Refuses a branch that is frozen or being rescued, or whose volume's snapshots the backlog is still correcting.
    pub(crate) fn check_not_frozen(&self, branch: BranchId) -> Result<(), AdminRefusal> {
        let Some(row) = self.branches.get(&branch) else { return Ok(()) };
        if self.is_accepting_stale(row.volume) {
            let reason = "being switched to stale copies; try again in a few seconds".to_owned();
            return Err(RecordRefusal::Held { name: self.branch_name(branch), reason }.into());
        }
        if self.is_being_rescued(branch) {
            let reason = "blocked until it has been rescued; see blockctl status".to_owned();
            return Err(RecordRefusal::Held { name: self.branch_name(branch), reason }.into());
        }
        if self.has_unnamed_snapshots(row.volume) {
            let reason = self.describe_blocker(&Blocker::Pending);
            return Err(AdminRefusal::Frozen { name: self.branch_name(branch), reason });
        }
        if !self.is_frozen(branch) {
            return Ok(());
        }
        Err(AdminRefusal::Frozen { name: self.branch_name(branch), reason: self.frozen_reason(branch) })
    }

    /// Refuses to erase a frozen volume or its snapshots while inventories are outstanding, because they may
    /// reveal clones.
    pub(crate) fn check_inventory_complete(&self, volume: VolumeId) -> Result<(), AdminRefusal> {
        for branch in self.branches_of(volume) {
            let lacks_snapshot_rows = self.unnamed.contains_key(&branch);
            let may_learn_more = || {
                self.is_frozen(branch)
                    && matches!(self.reconstruct(branch), Err(Blocker::Drives(_) | Blocker::Pending))
            };
            if lacks_snapshot_rows || may_learn_more() {
                // This returns the refusal that explains the wait.
                return self.check_not_frozen(branch);
            }
        }
        Ok(())
    }

    /// Returns whether any branch of the volume is frozen. Such a volume is not purged automatically: it may
    /// have been restored from the trash after the backup, and be stored on drives that are offline.
    /// A volume also counts while the backlog is correcting its snapshots.
    pub fn has_frozen(&self, volume: VolumeId) -> bool {
        self.branches_of(volume).any(|b| self.is_frozen(b))
            || self.has_unnamed_snapshots(volume)
            || self.is_accepting_stale(volume)
    }

    /// Returns whether the lost metadata may have allocated the incarnation. Such a replica must not be
    /// treated as an orphan.
    pub(crate) fn is_lost_incarnation(&self, incarnation: Incarnation) -> bool {
        let mut restores = self.recovery.values().flat_map(|recovery| &recovery.lost_ids);
        restores.any(|lost| lost.incarnations.contains(incarnation.0))
    }

    /// Returns whether an unknown drive may have been added after the backup was taken.
    pub fn may_be_added_since(&self, drive: DriveId) -> bool {
        !self.drives.contains_key(&drive) && self.recovery().is_some_and(|r| !r.reported.contains(&drive))
    }

    /// Returns whether the lost metadata may have allocated the node ID.
    pub fn is_lost_node_id(&self, node: NodeId) -> bool {
        self.recovery.values().flat_map(|r| &r.lost_ids).any(|lost| lost.nodes.contains(node.0.into()))
    }

    /// Returns the unadopted branches that are forked from this branch: from generation `of`, or from any if
    /// it is `None`.
    pub(crate) fn found_forks(&self, branch: BranchId, of: Option<Generation>) -> BTreeSet<BranchId> {
        // A fork may read from its original parent, or from the older ancestor to which it was linked later.
        let reads_from_branch = |record: &BranchInventory| {
            let mut links = record.parent.into_iter().chain(record.relink.and_then(|relink| relink.point()));
            links.any(|(parent, generation)| parent == branch && of.is_none_or(|of| of == generation))
        };

        let mut forks = BTreeSet::new();
        for ((fork, _), record) in &self.found {
            if !self.branches.contains_key(fork) && reads_from_branch(record) {
                forks.insert(*fork);
            }
        }
        forks
    }

    /// Like `found_forks`, but describes them for clients.
    pub(crate) fn found_clones(&self, branch: BranchId, of: Option<Generation>) -> Vec<Relative> {
        let named = |b: BranchId| {
            let name = self.found_label(b).map_or("", |label| &label.name);
            Relative { found_branch: Some(b.0), ..Relative::named(name) }
        };
        self.found_forks(branch, of).into_iter().map(named).collect()
    }

    /// Requires a new inventory from a remounted drive, as long as recovery is unfinished. The new process
    /// does not remember having reported, and may have followed the lost metad group in the meantime.
    pub(crate) fn require_new_inventory(&mut self, drive: DriveId) {
        if self.frozen.is_empty() && self.found.is_empty() {
            return;
        }
        let Some(recovery) = self.recovery_mut() else { return };

        let had_reported = recovery.reported.remove(&drive);
        if had_reported {
            // The drive may have been declared lost because it lacked some replicas. It is online, and has
            // the others.
            recovery.lost_drives.remove(&drive);
            self.forget_found(drive);
        }
    }

    /// Discards all inventories after the lineage changed, because the drives reported them under the old
    /// lineage.
    fn reset_inventories(&mut self) {
        let drives: BTreeSet<DriveId> = self.found.keys().map(|(_, drive)| *drive).collect();
        for drive in drives {
            self.forget_found(drive);
        }

        let Some(recovery) = self.recovery_mut() else { return };
        recovery.reported.clear();
        recovery.parts.clear();
    }

    /// Returns the epoch for the branch's next session, or `None` if epochs are exhausted. The epoch is in
    /// the current lineage, because drives that have reported reject older ones.
    pub(crate) fn next_epoch(&self, branch: BranchId) -> Option<Epoch> {
        let next = self.branches.get(&branch)?.epoch.next()?;
        Some(next.max(self.first_epoch()))
    }

    /// Discards the inventory of a removed drive.
    pub(crate) fn forget_inventory(&mut self, drive: DriveId) {
        let Some(recovery) = self.recovery_mut() else { return };
        // The drive stays in `reported`, so that it is not mistaken for a drive that was added after the backup.
        recovery.parts.remove(&drive.0);
        self.forget_found(drive);
    }
}
