//! The queue of replicas to erase.
//!
//! A replica that leaves its chunk's configuration is recorded here until its node confirms the deletion.
//! Replicas are identified by their incarnation, which is never reused, so a delayed deletion cannot hit a
//! live replica.

use crate::state::MetaState;
use crate::state::changelog::Change;
use crate::state::model::GarbageKey;
use crate::state::rows::{Key, page_of};
use proto::control::StoredReplica;
use proto::{BranchId, ChunkIndex, DriveId, LogIndex, ReplicaLocation};
use std::collections::BTreeSet;

impl MetaState {
    /// Queues a replica for deletion, unless its drive has been removed.
    pub(crate) fn discard(&mut self, branch: BranchId, chunk: ChunkIndex, location: ReplicaLocation) {
        if !self.drives.contains_key(&location.drive) {
            return;
        }
        let key = (location.drive, branch, page_of(chunk));
        self.garbage.entry(key).or_default().insert((chunk, location.incarnation));
        self.mark_dirty(Key::Garbage(key.0, key.1, key.2));
    }

    /// Returns up to `most` replicas that the drive has to erase.
    pub fn garbage(&self, drive: DriveId, max: usize) -> Vec<StoredReplica> {
        self.garbage
            .range((drive, BranchId(0), 0)..=(drive, BranchId(u64::MAX), u32::MAX))
            .flat_map(|(key, page)| {
                page.iter().map(|(chunk, incarnation)| StoredReplica {
                    branch: key.1,
                    chunk: *chunk,
                    incarnation: *incarnation,
                })
            })
            .take(max)
            .collect()
    }

    /// Returns the drives that have replicas to erase.
    pub fn garbage_drives(&self) -> BTreeSet<DriveId> {
        let mut drives = BTreeSet::new();
        let mut from = (DriveId(0), BranchId(0), 0);
        while let Some((key, _)) = self.garbage.range(from..).next() {
            drives.insert(key.0);
            let Some(next) = key.0.0.checked_add(1) else { break };
            from = (DriveId(next), BranchId(0), 0);
        }
        drives
    }

    /// Handles a node's report that it erased these replicas. Returns whether any of them was queued.
    pub(crate) fn apply_deleted(&mut self, drive: DriveId, replicas: &[StoredReplica]) -> bool {
        let mut changed = false;
        for r in replicas {
            let key = (drive, r.branch, page_of(r.chunk));
            let Some(page) = self.garbage.get_mut(&key) else { continue };
            if !page.remove(&(r.chunk, r.incarnation)) {
                continue;
            }
            if page.is_empty() {
                self.garbage.remove(&key);
            }
            changed = true;
            self.mark_dirty(Key::Garbage(key.0, key.1, key.2));
        }
        if changed {
            self.record_change(Change::Garbage(drive));
        }
        changed
    }

    /// Returns whether this metadata placed the replica and no configuration contains it any more.
    pub fn is_orphan(&self, drive: DriveId, r: &StoredReplica) -> bool {
        // It is not yet known which replicas a frozen branch needs.
        self.was_placed(r) && !self.is_member(drive, r) && !self.is_frozen(r.branch)
    }

    /// Returns whether the replica on `drive` is a member of its chunk's configuration.
    pub fn is_member(&self, drive: DriveId, r: &StoredReplica) -> bool {
        self.configuration(r.branch, r.chunk).is_some_and(|c| {
            c.members.iter().any(|m| m.location.drive == drive && m.location.incarnation == r.incarnation)
        })
    }

    /// Returns whether the replica's incarnation was allocated in this metadata's own history.
    pub fn was_placed(&self, r: &StoredReplica) -> bool {
        let given = r.incarnation.0 != 0 && r.incarnation.0 <= self.header.last_incarnation;
        given && !self.is_lost_incarnation(r.incarnation)
    }

    /// Returns the number of replicas that the drive has to erase.
    pub fn garbage_count(&self, drive: DriveId) -> u64 {
        let range = (drive, BranchId(0), 0)..=(drive, BranchId(u64::MAX), u32::MAX);
        self.garbage.range(range).map(|(_, page)| page.len() as u64).sum()
    }

    /// Drops the deletion queue of a removed drive.
    pub(crate) fn forget_garbage(&mut self, drive: DriveId) {
        let range = (drive, BranchId(0), 0)..=(drive, BranchId(u64::MAX), u32::MAX);
        let keys: Vec<GarbageKey> = self.garbage.range(range).map(|(k, _)| *k).collect();
        for key in keys {
            self.garbage.remove(&key);
            self.mark_dirty(Key::Garbage(key.0, key.1, key.2));
        }
    }

    /// Returns the index of the last applied log entry.
    pub fn applied(&self) -> LogIndex {
        self.header.applied
    }
}
