//! Forgets or discards the replicas that a drive has reported, a page at a time.
//!
//! One command removes the drive's record of the branch, and marks all its pages as *dropped*. The backlog then removes
//! those pages. A new inventory need not wait for that, because it removes each dropped page before it writes there.
//!
//! # Invariants
//!
//! - No branch is examined while a drop is unfinished (`core/branches/backlog.rs`), so no draft reads a dropped page.
//! - Retention lists still read dropped pages, so a discarded replica counts as incomplete until it is erased.

use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::FoundDrop;
use proto::work::Unit;
use proto::{BranchId, DriveId, ReplicaLocation};

impl MetaState {
    /// Forgets all found replicas of the drive. They stay on the drive.
    pub(super) fn forget_found(&mut self, drive: DriveId) {
        Unit::Item.count(self.found.len());
        for key in Vec::from_iter(self.found.keys().copied().filter(|(_, on)| *on == drive)) {
            self.found.remove(&key);
            // If this replaces an unfinished discard, the next inventory finds the remaining replicas again.
            self.found_drops.insert(key, FoundDrop::default());
        }
    }

    /// Begins to queue all found replicas of the branch for deletion, except the members of its configurations.
    pub(crate) fn discard_found(&mut self, branch: BranchId) {
        self.take_draft(branch);
        for drive in Vec::from_iter(self.found_of(branch).map(|(drive, _)| drive)) {
            self.found.remove(&(branch, drive));
            self.found_drops.insert((branch, drive), FoundDrop { erases: true, ..FoundDrop::default() });
        }
    }

    /// Returns whether a page of found replicas only waits for its removal.
    pub(super) fn is_dropped_page(&self, branch: BranchId, drive: DriveId, page: u32) -> bool {
        self.found_drops.get(&(branch, drive)).is_some_and(|row| !row.renewed.contains(&page))
    }

    /// Prepares a page for the replicas of a new inventory.
    pub(super) fn renew_found_page(&mut self, branch: BranchId, drive: DriveId, page: u32) {
        let Some(row) = self.found_drops.get_mut(&(branch, drive)) else { return };
        let erases = row.erases;
        if row.renewed.insert(page) {
            self.remove_found_page(branch, drive, page, erases);
        }
    }

    /// Visits the next page of the first unfinished drop, if there is one. Returns the cost in chunks.
    pub(crate) fn drop_next_found(&mut self) -> Option<usize> {
        let ((branch, drive), mut row) = self.found_drops.pop_first()?;
        let rest = (branch, drive, row.page)..=(branch, drive, u32::MAX);
        let Some(page) = self.found_pages.range(rest).next().map(|(key, _)| key.2) else { return Some(0) };
        let removed = if row.renewed.contains(&page) {
            0
        } else {
            self.remove_found_page(branch, drive, page, row.erases)
        };
        row.page = page + 1;
        self.found_drops.insert((branch, drive), row);
        Some(removed)
    }

    /// Returns the number of replicas that the page had.
    fn remove_found_page(&mut self, branch: BranchId, drive: DriveId, page: u32, erases: bool) -> usize {
        if erases && let Some(node) = self.drives.get(&drive).map(|row| row.node) {
            for replica in self.leftovers(branch, drive, page) {
                let location = ReplicaLocation { node, drive, incarnation: replica.incarnation };
                self.discard(branch, replica.chunk, location);
            }
            self.record_change(Change::Garbage(drive));
        }
        let replicas =
            self.found_pages.remove(&(branch, drive, page)).map_or(0, |found| found.replicas.len());
        Unit::Chunk.count(replicas);
        replicas
    }
}
