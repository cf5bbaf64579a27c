//! Tracks which generations of a branch are retained, and which drives still have to learn that.
//!
//! A *branch* is one line of a volume's history, and each snapshot ends one of its *generations*. A generation is
//! *retained* while a snapshot names it or a *fork*, such as a clone, reads from it. The branch's session, which is its
//! only writer, gets this information as *views*. Each drive that stores the branch gets a *retention list*, and frees
//! the data that no retained generation references. A generation that is missing from a list is therefore lost.
//!
//! Lists are computed from the rows when the leader sends them (`core/sessions/watch.rs`), and are never stored. A
//! `pending_lists` row only records that a drive has not yet acknowledged a recent enough list. A branch that never had
//! a snapshot needs a list only when its label or size changes, or its only copy has moved. The *label* has the
//! volume's name and properties, so that they can be recovered from the drives.
//!
//! Snapshots are read without a session, from any replica that is *complete*: it has all retained generations. A list
//! therefore also names the drive's incomplete replicas, which are stale or have left their chunk;
//! `docs/design/snapshots.md#retention-lists` explains why.

use crate::core::commands::op::{Apply, HoldRule};
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{Branch, RetentionListsAcked, Seal};
use proto::compat::FeatureLevel;
use proto::control::{MetaRefusal, MetaResponse};
use proto::pages::{ChunkPage, PAGE_CHUNKS};
use proto::work::Unit;
use proto::{
    BranchId, BranchViews, ChunkIndex, CommitIndex, Configuration, DriveId, Generation, Generations,
    Incarnation, MountId, RetentionList, Sealing, VolumeCondition, VolumeId, VolumeLabel,
};
use schema::v1::HoldKind;
use std::collections::BTreeSet;

/// The upper bound for range queries over a branch's generations.
const LAST: Generation = Generation(u32::MAX);

/// A retention list whose incomplete replicas are being collected, page by page.
///
/// The finished list is as good as one that was computed at its index and then delayed. Its stale replicas come from the
/// configurations at that index, so a later promotion or drop does not affect it. Its discarded replicas are read later.
/// That is safe because a replica stays queued until it is erased, and never becomes a member again.
#[derive(Debug)]
pub(crate) struct ListDraft {
    /// It must not be sent before [`ListDraft::advance`] has returned true.
    pub list: RetentionList,
    pub drive: DriveId,
    /// The drive's newest confirmed mount at the list's index.
    mount: Option<MountId>,
    /// The configurations at the list's index, or nothing if the drive had no stale replica.
    pages: Vec<ChunkPage>,
    /// The first page that has not been visited.
    next: u32,
}

impl ListDraft {
    /// Returns whether the draft must be dropped. A new mount or inventory may reveal orphans in the visited pages.
    pub fn is_outdated(&self, state: &MetaState) -> bool {
        !state.pending_lists.contains_key(&(self.drive, self.list.branch))
            || state.last_mount(self.drive) != self.mount
            || state.awaits_inventory(self.drive)
    }

    /// Visits pages until their runs and replicas have used up `budget`. Returns whether the list is finished.
    pub fn advance(&mut self, state: &MetaState, budget: &mut usize) -> bool {
        while let Some(page) = self.next_page(state) {
            if *budget == 0 {
                return false;
            }
            let visited = self.add_stale(page) + self.add_removed(state, page);
            *budget = budget.saturating_sub(visited);
            self.next = page + 1;
        }
        true
    }

    /// Returns the next page that may have an incomplete replica.
    fn next_page(&self, state: &MetaState) -> Option<u32> {
        // If the drive had a stale replica, every page of configurations is visited.
        if self.pages.len() > self.next as usize {
            return Some(self.next);
        }

        // Otherwise only the pages matter in which the drive has garbage, or replicas that a recovery has found.
        let branch = self.list.branch;
        let mut discarded =
            state.garbage.range((self.drive, branch, self.next)..=(self.drive, branch, u32::MAX));
        let mut found =
            state.found_pages.range((branch, self.drive, self.next)..=(branch, self.drive, u32::MAX));
        let next_discarded = discarded.next().map(|(&(_, _, page), _)| page);
        let next_found = found.next().map(|(&(_, _, page), _)| page);
        [next_discarded, next_found].into_iter().flatten().min()
    }

    /// Adds the stale members in a page, and returns the number of visited runs and replicas.
    fn add_stale(&mut self, page: u32) -> usize {
        let Some(encoded) = self.pages.get(page as usize) else { return 0 };
        let drive = self.drive;
        let mut first = page * PAGE_CHUNKS;
        let mut visited = 0;
        for run in encoded.runs() {
            visited += 1;
            // All chunks of a run have the same drives and states, and differ only in their incarnations.
            if stale_on(&run.first, drive).is_some() {
                let replica =
                    |offset: u32| Some((ChunkIndex(first + offset), stale_on(&run.at(offset), drive)?));
                self.list.incomplete.extend((0..run.chunks).filter_map(replica));
                visited += run.chunks as usize;
            }
            first += run.chunks;
        }
        visited
    }

    /// Adds the replicas in a page that are no members but may still be on the drive, and returns the number of visited
    /// replicas. They must not look complete to a reader with outdated locations.
    fn add_removed(&mut self, state: &MetaState, page: u32) -> usize {
        let branch = self.list.branch;
        let mut visited = 0;
        if let Some(discarded) = state.garbage.get(&(self.drive, branch, page)) {
            visited += discarded.replicas.len();
            Unit::Chunk.count(discarded.replicas.len());
            self.list.incomplete.extend(discarded.iter());
        }

        // A leftover is a replica that a recovery has found outside the configurations. It can move to the queue of
        // garbage between two steps, so both are read in the same one.
        if let Some(found) = state.found_pages.get(&(branch, self.drive, page)) {
            visited += found.replicas.len();
            let leftovers = state.leftovers(branch, self.drive, page);
            self.list.incomplete.extend(leftovers.iter().map(|replica| (replica.chunk, replica.incarnation)));
        }
        visited
    }
}

/// Returns the incarnation of the member on `drive`, if that member is stale.
fn stale_on(config: &Configuration, drive: DriveId) -> Option<Incarnation> {
    config.member(drive).filter(|member| !member.in_sync()).map(|member| member.location.incarnation)
}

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
        for generation in self.forked_generations(branch) {
            retained.insert(generation);
        }
        // A recovery has found these snapshots on the drives, and has yet to create their rows. A list without them
        // would free their blocks.
        if let Some(unnamed) = self.unnamed.get(&branch) {
            retained = retained.union(&unnamed.generations().expect("loading checks the ranges"));
        }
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
            has_volume: self.has_volume(branch),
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
    pub fn has_volume(&self, branch: BranchId) -> bool {
        let volume = self.branches.get(&branch).and_then(|b| self.any_volume(b.volume));
        volume.is_some_and(|v| v.branch == branch)
    }

    /// Returns the condition that the volume's drives record.
    pub(crate) fn condition_of(&self, volume: VolumeId) -> VolumeCondition {
        let is_being_restored = self.hold(volume).is_some_and(|hold| hold.kind() == HoldKind::Restoring);
        if self.trash.contains_key(&volume) {
            VolumeCondition::InTrash
        } else if is_being_restored && self.level() >= FeatureLevel::V0_4 {
            VolumeCondition::Restoring
        } else {
            VolumeCondition::Live
        }
    }

    /// Returns the current label of the branch's volume. The name is the branch's ID if there is no volume.
    pub fn label(&self, branch: BranchId) -> VolumeLabel {
        let volume = self.branches.get(&branch).map(|row| row.volume);
        let name =
            volume.and_then(|id| self.any_volume(id)).map_or_else(|| branch.to_string(), |v| v.name.clone());
        VolumeLabel {
            name,
            condition: volume.map_or(VolumeCondition::Live, |id| self.condition_of(id)),
            as_of: self.list_index(),
            key: self.key_of(branch),
            compression: self.branches.get(&branch).is_some_and(Branch::compression),
        }
    }

    /// Computes the current retention list of a branch for one drive in a single step. For tests and the simulator.
    pub fn retention_list(&self, branch: BranchId, drive: DriveId) -> Option<RetentionList> {
        let mut unlimited = usize::MAX;
        let mut draft = self.begin_list(branch, drive, &mut unlimited)?;
        let is_finished = draft.advance(self, &mut unlimited);
        is_finished.then_some(draft.list)
    }

    /// Begins the current list of a branch for one drive, and subtracts the visited entries from `budget`.
    pub(crate) fn begin_list(
        &self,
        branch: BranchId,
        drive: DriveId,
        budget: &mut usize,
    ) -> Option<ListDraft> {
        let row = self.branches.get(&branch)?;
        let list = RetentionList {
            branch,
            index: self.list_index(),
            last_incarnation: Incarnation(self.header.last_incarnation),
            first_unsealed: row.unsealed,
            head: row.generation,
            has_volume: self.has_volume(branch),
            retained: self.retained(branch),
            incomplete: Vec::new(),
            label: self.label(branch),
            size: if row.pending_placement().is_none() { row.geometry.size } else { 0 },
        };

        // While one node is away, the lists of all other drives need no look at the chunks.
        let has_stale = self.index.layouts.examples(branch).any(|config| stale_on(&config, drive).is_some());
        let pages = if has_stale { self.chunks[&branch].encoded() } else { Vec::new() };
        *budget = budget.saturating_sub(list.retained.ranges().len() + pages.len());
        Some(ListDraft { list, drive, mount: self.last_mount(drive), pages, next: 0 })
    }

    pub(crate) fn last_mount(&self, drive: DriveId) -> Option<MountId> {
        self.drives.get(&drive)?.mounts.last().copied()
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

    pub(super) fn queue_retention_list(&mut self, drive: DriveId, branch: BranchId) {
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

        // A session that has yet to learn of a change of the compression creates replicas with the old value.
        let may_be_mislabelled = self.branches.get(&branch).is_some_and(|row| row.compression.is_some());
        let needs_lists =
            self.has_views(branch) || self.may_have_copied_deleted_views(branch) || may_be_mislabelled;

        for drive in drives {
            let stores_branch = self.index.uses.get(drive).is_some_and(|uses| uses.contains_key(&branch));
            if !stores_branch {
                self.pending_lists.remove(&(*drive, branch));
            } else if needs_lists {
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

        // The source of a moved only copy is not erased before the target has a list (`MetaState::awaits_successor`).
        // Such deletions may now be ordered.
        for drive in state.garbage_drives() {
            if keys.iter().any(|(_, branch)| state.has_garbage_of(drive, *branch)) {
                state.record_change(Change::Garbage(drive));
            }
        }
        state.drop_pending_lists(keys);
        has_cleared
    }
}
