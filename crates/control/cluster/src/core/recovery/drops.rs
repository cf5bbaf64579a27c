//! Forgets or discards the replicas that a drive has reported after a metadata restore.
//!
//! After a restore, each drive sends an *inventory* of its replicas. These *found* replicas are stored by
//! branch (one line of a volume's history), drive and *page* (a fixed range of chunks). They are *forgotten*
//! when the drive has to report again or is removed, which leaves the data alone. They are *discarded*, which
//! erases them, by `blockctl recovery discard` and when their branch is erased.
//!
//! There can be too many pages for one Raft command. The first command therefore only removes the drive's
//! record of the branch, and marks all its pages as *dropped*. The *backlog*, a series of further commands,
//! then removes those pages. A new inventory need not wait for that, because it removes each dropped page
//! before it writes there.
//!
//! # Invariants
//!
//! - No branch is reconstructed while a drop is unfinished (`core/branches/backlog.rs`), so no reconstruction
//!   reads a dropped page.
//! - Retention lists, which tell a drive for which snapshots its replicas are complete, still read dropped
//!   pages. A discarded replica therefore counts as incomplete until it is erased.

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
        // An unfinished reconstruction of the branch rests on these replicas.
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

        // If an earlier part of the new inventory has renewed the page, its contents are current and must
        // stay.
        let is_first_write = row.renewed.insert(page);
        if is_first_write {
            self.remove_found_page(branch, drive, page, erases);
        }
    }

    /// Visits the next page of the first unfinished drop, if there is one. Returns the cost in chunks.
    pub(crate) fn drop_next_found(&mut self) -> Option<usize> {
        let ((branch, drive), mut row) = self.found_drops.pop_first()?;
        let rest = (branch, drive, row.page)..=(branch, drive, u32::MAX);
        let Some((&(_, _, page), _)) = self.found_pages.range(rest).next() else {
            // The drop is finished, so its row is not put back.
            return Some(0);
        };
        let removed = if row.renewed.contains(&page) {
            0
        } else {
            self.remove_found_page(branch, drive, page, row.erases)
        };
        row.page = page + 1;
        self.found_drops.insert((branch, drive), row);
        Some(removed)
    }

    /// Removes a page of found replicas, and queues them for deletion if `erases` is set. Returns their
    /// number.
    fn remove_found_page(&mut self, branch: BranchId, drive: DriveId, page: u32, erases: bool) -> usize {
        if erases && let Some(node) = self.drives.get(&drive).map(|row| row.node) {
            // Only the leftovers are erased. The page may also list replicas that the branch uses.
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
