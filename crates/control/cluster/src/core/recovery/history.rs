//! After a metadata restore, repeats the creations and deletions of snapshots that the backup has missed.
//!
//! A snapshot is a sealed *generation* of a *branch*, which is one line of a volume's history. Each drive
//! stores a *retention list* from metad, which names the generations that it must retain, and it frees all
//! others. The newest list on any drive therefore shows which snapshots exist. The reconstruction of a
//! *frozen* branch (one that waits for the drives' reports) calls this module.
//!
//! A volume with rewind has a hidden snapshot for each minute. That is too much for the command that installs
//! a branch, which handles only one batch of each kind:
//!
//! - Deleted snapshots are removed *before*, while the branch is frozen. Their deletion was committed by the
//!   lost metadata, so it stays valid if the inventory that revealed it is withdrawn.
//! - Created snapshots get their rows *afterwards*. Until then they are *unnamed*: one stored row has their
//!   ranges, which count as retained. Every retention list and session therefore knows all of them, also
//!   after a restart.
//!
//! Guests can attach a volume with unnamed snapshots. Commands that need all snapshot rows are refused meanwhile.

use super::reconstruct::Reconstructed;
use crate::core::branches::backlog::{SNAPSHOT_BATCH, SNAPSHOT_COST};
use crate::state::MetaState;
use crate::stored::{GenerationRange, Snapshot, SnapshotState, UnnamedSnapshots};
use proto::inventory::StoredRetention;
use proto::{BranchId, Epoch, Generations, SnapshotId, VolumeId};
use schema::v1::SnapshotPurpose;

impl UnnamedSnapshots {
    /// Returns `None` if the ranges are malformed.
    pub(crate) fn generations(&self) -> Option<Generations> {
        Generations::from_ranges(self.ranges.iter().map(|range| (range.first, range.last)).collect())
    }
}

impl MetaState {
    /// Returns whether some snapshots of the volume have no rows yet.
    pub(crate) fn has_unnamed_snapshots(&self, volume: VolumeId) -> bool {
        self.unnamed.keys().any(|branch| self.branches[branch].volume == volume)
    }

    fn is_newer_than_backup(&self, branch: BranchId, list: &StoredRetention) -> bool {
        self.recovery().is_some_and(|recovery| list.index > recovery.known_as_of(branch))
    }

    /// Returns the snapshots that still have rows, although `list` shows that they were deleted.
    pub(super) fn deleted_snapshots(&self, branch: BranchId, list: &StoredRetention) -> Generations {
        let Some(sets) = self.snapshot_sets(branch) else { return Generations::default() };

        // A list from before the backup omits the snapshots that were taken in between, although they exist.
        if !self.is_newer_than_backup(branch, list) {
            return Generations::default();
        }
        // The list says nothing about generations from its head on, which were not sealed when it was issued.
        sets.all.below(list.head).without(&list.retained)
    }

    /// Removes a batch of deleted snapshots, and returns the cost in chunks. Returns `None` instead if the installation
    /// can remove them all.
    pub(super) fn trim_snapshots(&mut self, branch: BranchId) -> Option<usize> {
        let deleted = self.reported_deletions(branch)?;
        if deleted.count() <= SNAPSHOT_BATCH as u64 {
            return None;
        }
        for generation in deleted.iter().take(SNAPSHOT_BATCH) {
            self.remove_snapshot(branch, generation);
        }
        Some(SNAPSHOT_BATCH * SNAPSHOT_COST)
    }

    /// Makes the retained generations of a branch those of its reconstruction.
    pub(super) fn install_snapshots(&mut self, at: u64, branch: BranchId, found: &Reconstructed) {
        if !self.is_newer_than_backup(branch, &found.list) {
            return;
        }

        let deleted = self.deleted_snapshots(branch, &found.list);
        for generation in deleted.iter() {
            self.remove_snapshot(branch, generation);
        }

        let sealed = found.list.retained.below(self.branches[&branch].unsealed);
        let created = sealed.without(&self.retained(branch));
        self.name_snapshots(at, branch, created, found.view_size);
    }

    /// Names the next batch of unnamed snapshots, if there are any. Returns the cost in chunks.
    pub(crate) fn name_next_snapshots(&mut self, at: u64) -> Option<usize> {
        let (branch, row) = self.unnamed.pop_first()?;
        self.name_snapshots(at, branch, row.generations().expect("loading checks the ranges"), row.size);
        if !self.unnamed.contains_key(&branch) {
            // The leader's automatic work on the volume has waited.
            self.views_changed(branch);
        }
        Some(SNAPSHOT_BATCH * SNAPSHOT_COST)
    }

    /// Creates the rows of one batch, and stores the rest as unnamed. The names are generated, because drives have none.
    fn name_snapshots(&mut self, at: u64, branch: BranchId, mut unnamed: Generations, size: u64) {
        let volume = self.branches[&branch].volume;
        let batch = Vec::from_iter(unnamed.iter().take(SNAPSHOT_BATCH));
        for generation in batch {
            unnamed.remove(generation);
            let key = (branch, generation);
            let name = self.free_snapshot_name(volume, key);
            // The original ID is lost. Every metad must derive the same new one, so it cannot be random.
            let id = u128::from(at) << 80 | u128::from(branch.0) << 32 | u128::from(generation.0);
            let snapshot = Snapshot {
                volume,
                name,
                id: SnapshotId(id),
                size,
                state: SnapshotState::Sealed.into(),
                group: None,
                labels: std::collections::BTreeMap::new(),
                protect_until_ms: 0,
                protect_until_uptime_ms: 0,
                created_ms: at,
                purpose: SnapshotPurpose::Found.into(),
                policy: None,
                sealed_in: Epoch::default(),
                rewind: None,
                marks: None,
            };
            self.index.add_snapshot(key, &snapshot);
            self.snapshots.insert(key, snapshot);
        }

        if !unnamed.is_empty() {
            let ranges =
                unnamed.ranges().iter().map(|&(first, last)| GenerationRange { first, last }).collect();
            self.unnamed.insert(branch, UnnamedSnapshots { ranges, size });
        }
    }
}
