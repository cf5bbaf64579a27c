//! Tracks which generations of a branch are retained, and which drives still have to learn that.
//!
//! The branch's session gets this information as *views*. Each drive that stores the branch gets a *retention
//! list*, and frees the data that no retained generation references.
//!
//! Lists are computed from the rows when they are sent, and are never stored. A `pending_lists` row only
//! records that a drive has not yet acknowledged a recent enough list. A branch that never had a snapshot
//! needs a list only when its label or size changes.
//!
//! A list also names the drive's incomplete replicas; `docs/decisions/0010-retention-lists.md` explains why.

use crate::core::commands::op::{Apply, HoldRule};
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{RetentionListsAcked, Seal};
use proto::control::{MetaRefusal, MetaResponse};
use proto::work::Unit;
use proto::{
    BranchId, BranchViews, ChunkIndex, CommitIndex, Configuration, DriveId, Generation, Generations,
    Incarnation, RetentionList, Sealing, VolumeLabel,
};
use std::collections::BTreeSet;

/// The upper bound for range queries over a branch's generations.
const LAST: Generation = Generation(u32::MAX);

impl MetaState {
    /// Returns the version of the current state, which orders retention lists and views.
    pub fn list_index(&self) -> CommitIndex {
        let lineage = u8::try_from(self.header.lineage).unwrap_or(u8::MAX);
        CommitIndex::new(lineage, self.header.applied)
    }

    /// Returns the retained generations below the head: snapshots, including those being sealed, and fork
    /// points.
    pub fn retained(&self, branch: BranchId) -> Generations {
        let mut retained = self.snapshot_sets(branch).map(|sets| sets.all.clone()).unwrap_or_default();
        self.forked_generations(branch).for_each(|generation| retained.insert(generation));
        retained
    }

    /// Returns the generations that would be retained without the rewind history.
    pub fn retained_without_history(&self, branch: BranchId) -> Generations {
        let visible = self.snapshot_sets(branch).into_iter().flat_map(|sets| &sets.visible);
        let hidden = self.index.hidden.range((branch, Generation(0))..=(branch, LAST));
        let hidden = hidden.filter(|view| self.snapshots.contains_key(view));
        let snapshots = visible.chain(hidden.map(|(_, generation)| generation));
        snapshots.copied().inspect(|_| Unit::View.count(1)).chain(self.forked_generations(branch)).collect()
    }

    fn forked_generations(&self, branch: BranchId) -> impl Iterator<Item = Generation> + '_ {
        let forks = self.index.forks.range((branch, Generation(0))..=(branch, LAST));
        forks.inspect(|_| Unit::View.count(1)).map(|((_, generation), _)| *generation)
    }

    /// Returns the current generations of the branch, as its session needs them.
    pub fn views(&self, branch: BranchId) -> Option<BranchViews> {
        let row = self.branches.get(&branch)?;
        let sealing = |s: Seal| Sealing { generation: s.generation, group: s.group.is_some() };
        Some(BranchViews {
            index: self.list_index(),
            head: row.generation,
            unsealed: row.unsealed,
            sealing: row.sealing.map(sealing),
            retained: self.retained(branch),
            has_volume: self.is_named(branch),
            parents: self.levels_below(branch),
        })
    }

    /// Returns the response to a node that asks for the branch's views.
    pub fn current_views(&self, branch: BranchId) -> MetaResponse {
        let (Some(row), Some(views)) = (self.branches.get(&branch), self.views(branch)) else {
            return MetaResponse::Refused(MetaRefusal::NoSuchVolume);
        };
        MetaResponse::Views { epoch: row.epoch, views }
    }

    /// Returns whether a volume, live or in the trash, points at the branch.
    pub fn is_named(&self, branch: BranchId) -> bool {
        let volume = self.branches.get(&branch).and_then(|b| self.any_volume(b.volume));
        volume.is_some_and(|v| v.branch == branch)
    }

    /// Returns the current label of the branch's volume. The name is the branch's ID if there is no volume.
    pub fn label(&self, branch: BranchId) -> VolumeLabel {
        let volume = self.branches.get(&branch).map(|row| row.volume);
        let name =
            volume.and_then(|id| self.any_volume(id)).map_or_else(|| branch.to_string(), |v| v.name.clone());
        VolumeLabel {
            name,
            in_trash: volume.is_some_and(|id| self.trash.contains_key(&id)),
            as_of: self.list_index(),
            key: self.key_of(branch),
        }
    }

    /// Computes the current retention list of a branch for one drive.
    pub fn retention_list(&self, branch: BranchId, drive: DriveId) -> Option<RetentionList> {
        let row = self.branches.get(&branch)?;
        // A discarded replica may still be on the drive. It must not look complete to a reader with outdated
        // locations.
        let pages = self.garbage.range((drive, branch, 0)..=(drive, branch, u32::MAX));
        let discarded = pages.flat_map(|(_, page)| page.iter());
        // The same holds for replicas that were found after a restore and belong to no configuration.
        let left = self.found.get(&(branch, drive)).into_iter().flat_map(|f| &f.replicas);
        let discarded = discarded.chain(left.map(|r| (r.chunk, r.incarnation)));
        Some(RetentionList {
            branch,
            index: self.list_index(),
            last_incarnation: Incarnation(self.header.last_incarnation),
            first_unsealed: row.unsealed,
            head: row.generation,
            has_volume: self.is_named(branch),
            retained: self.retained(branch),
            incomplete: self.stale_replicas_on(branch, drive).into_iter().chain(discarded).collect(),
            label: self.label(branch),
            size: if row.pending_placement().is_none() { row.geometry.size } else { 0 },
        })
    }

    fn stale_replicas_on(&self, branch: BranchId, drive: DriveId) -> Vec<(ChunkIndex, Incarnation)> {
        let stale = |configuration: &Configuration| {
            configuration
                .member(drive)
                .filter(|member| !member.in_sync())
                .map(|member| member.location.incarnation)
        };
        let mut replicas = Vec::new();
        // While one node is away, the lists of all other drives need no look at the chunks.
        if self.index.layouts.of(branch).all(|(layout, _)| stale(&layout.example()).is_none()) {
            return replicas;
        }
        let mut first = 0;
        for run in self.chunks[&branch].runs() {
            if stale(&run.first).is_some() {
                let replica = |offset| Some((ChunkIndex(first + offset), stale(&run.at(offset))?));
                replicas.extend((0..run.chunks).filter_map(replica));
            }
            first += run.chunks;
        }
        replicas
    }

    /// Returns the unacknowledged lists in drive order, each with the index at which it last changed.
    pub fn pending_retention_lists(&self) -> impl Iterator<Item = (DriveId, BranchId, CommitIndex)> + '_ {
        self.pending_lists.iter().map(|((d, b), index)| (*d, *b, *index))
    }

    /// Returns the drives that have not acknowledged the branch's newest list.
    pub fn drives_with_pending_list(&self, branch: BranchId) -> Vec<DriveId> {
        let drives = self.drives_of(branch).into_iter().map(|(drive, _)| drive);
        drives.filter(|d| self.pending_lists.contains_key(&(*d, branch))).collect()
    }

    /// Queues a list for every drive of the branch, after its retained or sealed generations changed.
    pub(crate) fn queue_retention_lists(&mut self, branch: BranchId) {
        for (drive, _) in self.drives_of(branch) {
            self.queue_retention_list(drive, branch);
        }
    }

    fn queue_retention_list(&mut self, drive: DriveId, branch: BranchId) {
        if self.is_frozen(branch) {
            // The drives may know snapshots that the restored metadata lacks. The list is queued when the
            // branch is unfrozen.
            return;
        }
        let index = self.list_index();
        self.pending_lists.insert((drive, branch), index);
        self.record_change(Change::RetentionList(drive, branch));
    }

    /// Queues lists for drives whose replicas were created or removed, or entered or left the in-sync set. A
    /// drive that no longer stores the branch needs no list.
    pub(crate) fn queue_lists_for_changed(&mut self, branch: BranchId, drives: &BTreeSet<DriveId>) {
        if drives.is_empty() {
            return;
        }
        let any = self.has_views(branch) || self.may_have_copied_deleted_views(branch);
        for drive in drives {
            if !self.index.uses.get(drive).is_some_and(|u| u.contains_key(&branch)) {
                self.pending_lists.remove(&(*drive, branch));
            } else if any {
                self.queue_retention_list(*drive, branch);
            }
        }
    }

    /// Returns whether a new replica may hold the data of a deleted snapshot. A drive ignores a list that arrives before
    /// its first replica is created, and the session may then copy a view that the list has withdrawn. Only another
    /// list frees that data.
    fn may_have_copied_deleted_views(&self, branch: BranchId) -> bool {
        self.branches.get(&branch).is_some_and(|row| row.unsealed > Generation::FIRST)
    }

    /// Returns whether a sealed generation is retained, so that it matters which replicas are complete.
    fn has_views(&self, branch: BranchId) -> bool {
        let Some(row) = self.branches.get(&branch) else { return false };
        let sealed = (branch, Generation(0))..(branch, row.unsealed);
        self.snapshots.range(sealed.clone()).next().is_some()
            || self.index.forks.range(sealed).next().is_some()
    }

    /// Returns whether a list is pending and `index` is recent enough to acknowledge it.
    pub fn acks_pending_list(&self, drive: DriveId, branch: BranchId, index: CommitIndex) -> bool {
        self.pending_lists.get(&(drive, branch)).is_some_and(|pending| *pending <= index)
    }

    /// Drops the pending lists of an erased branch.
    pub(crate) fn drop_branch_lists(&mut self, branch: BranchId) {
        let keys: Vec<(DriveId, BranchId)> =
            self.pending_lists.keys().filter(|(_, b)| *b == branch).copied().collect();
        self.drop_pending_lists(keys);
    }

    /// Drops the pending lists of a removed drive.
    pub(crate) fn drop_drive_lists(&mut self, drive: DriveId) {
        let range = (drive, BranchId(0))..=(drive, BranchId(u64::MAX));
        let keys: Vec<(DriveId, BranchId)> = self.pending_lists.range(range).map(|(k, _)| *k).collect();
        self.drop_pending_lists(keys);
    }

    fn drop_pending_lists(&mut self, keys: Vec<(DriveId, BranchId)>) {
        for (drive, branch) in keys {
            self.pending_lists.remove(&(drive, branch));
        }
    }
}

impl Apply for RetentionListsAcked {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Handles the drives' acknowledgements of lists. Returns whether any cleared a pending entry.
    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let current =
            self.lists.iter().filter(|list| state.acks_pending_list(list.drive, list.branch, list.index));
        let keys = Vec::from_iter(current.map(|list| (list.drive, list.branch)));
        let has_cleared = !keys.is_empty();
        state.drop_pending_lists(keys);
        has_cleared
    }
}
