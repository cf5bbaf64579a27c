//! The queue of replicas to erase, which the code calls *garbage*.
//!
//! A *replica* is one drive's copy of one chunk of a *branch*, which is one line of a volume's history. The chunk's
//! *configuration* lists the replicas that are its members. A replica becomes garbage in these steps:
//!
//! 1. It leaves the configuration, or its branch is erased. The same command *discards* it into this queue.
//! 2. The leader orders the deletion, but only once the chunk no longer needs the replica. If the branch still exists,
//!    that takes a *read-back*: all blocks of a remaining replica have been read (`core/recovery/erasure`).
//! 3. The node confirms the deletion, and [`ReplicasDeleted`] removes the entry.
//!
//! Replicas are identified by their *incarnation*, a number that is never reused, so a delayed deletion cannot hit a
//! live replica. The queue has one row for each drive, branch and *page* of [`PAGE_CHUNKS`] chunks.
//!
//! A large branch has too many replicas to queue in the command that erases it. Its pages of chunks therefore outlive
//! it, until further commands have *swept* them into the queue. The same commands remove the stored rows of its
//! snapshots, and its records of stale replicas.

use crate::core::branches::chunks::{Chunks, Cursor};
use crate::core::commands::op::{Apply, HoldRule};
use crate::core::tables::changelog::Change;
use crate::core::tables::page_of;
use crate::state::MetaState;
use crate::stored::{GarbagePage, RemovedDrive, ReplicaId, ReplicasDeleted, Sweep, Unswept};
use proto::control::StoredReplica;
use proto::pages::PAGE_CHUNKS;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, Incarnation, LogIndex, Member, ReplicaLocation};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The most pages that one command sweeps: 1,024 chunks.
const SWEEP_PAGES: usize = 16;
/// The most rows of snapshots and rewind points that one sweep removes.
const SWEEP_SNAPSHOTS: usize = 256;

/// Returns the keys of all rows in the drive's queue.
fn pages_of(drive: DriveId) -> RangeInclusive<(DriveId, BranchId, u32)> {
    (drive, BranchId(0), 0)..=(drive, BranchId(u64::MAX), u32::MAX)
}

impl GarbagePage {
    /// Returns the replicas in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ChunkIndex, Incarnation)> {
        self.replicas.iter().map(|replica| (replica.chunk, replica.incarnation))
    }
}

impl From<&StoredReplica> for ReplicaId {
    fn from(replica: &StoredReplica) -> ReplicaId {
        ReplicaId { chunk: replica.chunk, incarnation: replica.incarnation }
    }
}

impl MetaState {
    /// Removes the chunks of a branch that is being erased, and begins to queue their replicas for deletion.
    pub(crate) fn discard_chunks(&mut self, branch: BranchId) {
        let replicas = self.drives_of(branch).into_iter().map(|(drive, count)| (drive.0, count)).collect();
        let chunks = self.chunks.remove(&branch).expect("every branch has chunks");
        self.index.remove_chunks(branch);
        self.forget_examinations(|_, other| other == branch);
        self.rescues.remove(&branch);

        // One command may erase many branches, but sweeps at most one large one.
        let may_begin = self.unswept.is_empty();
        self.unswept.insert(branch, Unswept { copies: chunks.copies().into(), replicas, step: 0 });
        self.unswept_chunks.insert(branch, chunks);
        self.snapshots.mark_erased(branch);
        if may_begin {
            self.sweep(branch);
        }
    }

    /// Returns an erased branch that needs a [`Sweep`], and the `step` for that command.
    pub fn next_unswept(&self) -> Option<(BranchId, u32)> {
        self.unswept.first_key_value().map(|(branch, rest)| (*branch, rest.step))
    }

    /// Queues the replicas of an erased branch's last pages for deletion, and removes some of its snapshot rows.
    fn sweep(&mut self, branch: BranchId) {
        let mut rest = self.unswept.remove(&branch).expect("the caller knows that the branch is unswept");
        let mut chunks = self.unswept_chunks.remove(&branch).expect("an unswept branch has its chunks");
        rest.step += 1;

        self.sweep_pages(branch, &mut chunks, &mut rest);
        self.sweep_snapshots(branch);

        // The row in `unswept` must outlast the last snapshot row. Without it, a restarted metad would not hide those
        // rows.
        if chunks.pages() == 0 && !self.snapshots.has_stored_rows(branch) {
            self.snapshots.forget_erased(branch);
        } else {
            self.unswept.insert(branch, rest);
            self.unswept_chunks.insert(branch, chunks);
        }
    }

    /// Takes up to [`SWEEP_PAGES`] pages from the end of `chunks`, and queues their replicas for deletion.
    fn sweep_pages(&mut self, branch: BranchId, chunks: &mut Chunks, rest: &mut Unswept) {
        for _ in 0..SWEEP_PAGES {
            let Some(configs) = chunks.pop_page() else { break };
            let page = chunks.pages();
            self.changed_pages.insert((branch, page));
            self.staleness.remove(&(branch, page));

            for (chunk, config) in configs {
                for member in &config.members {
                    self.discard(branch, chunk, member.location);
                    if let Some(count) = rest.replicas.get_mut(&member.location.drive.0) {
                        *count -= 1;
                    }
                }
            }
        }

        for drive in rest.replicas.keys() {
            self.record_change(Change::Garbage(DriveId(*drive)));
        }
    }

    /// Removes up to [`SWEEP_SNAPSHOTS`] snapshot rows of an erased branch.
    fn sweep_snapshots(&mut self, branch: BranchId) {
        for _ in 0..SWEEP_SNAPSHOTS {
            let Some((key, row)) = self.snapshots.pop_erased(branch) else { break };
            self.index.remove_snapshot(key, &row);
        }
    }

    /// Returns whether the replica is queued for deletion, or belongs to a branch that is being swept.
    pub fn is_discarded(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        self.is_in_garbage(drive, replica) || self.unswept.contains_key(&replica.branch)
    }

    /// Returns whether the replica is queued for deletion.
    pub(crate) fn is_in_garbage(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        let page = self.garbage.get(&(drive, replica.branch, page_of(replica.chunk)));
        page.is_some_and(|page| page.replicas.contains(&ReplicaId::from(replica)))
    }

    /// Returns whether a later sweep will queue the replica for deletion.
    pub(crate) fn awaits_sweep(&self, cursor: &mut Cursor, drive: DriveId, replica: &StoredReplica) -> bool {
        let Some(chunks) = self.unswept_chunks.get(&replica.branch) else { return false };
        let Some(config) = cursor.get_in(chunks, replica.chunk) else { return false };
        has_member(&config, drive, replica.incarnation)
    }

    /// Returns whether the drive has to erase replicas of the branch, now or after a sweep.
    pub(crate) fn has_garbage_of(&self, drive: DriveId, branch: BranchId) -> bool {
        let unswept = self.unswept.get(&branch).and_then(|rest| rest.replicas.get(&drive.0));
        unswept.is_some_and(|count| *count > 0)
            || self.garbage.range((drive, branch, 0)..=(drive, branch, u32::MAX)).next().is_some()
    }

    /// Queues a replica for deletion, unless its drive has been removed.
    pub(crate) fn discard(&mut self, branch: BranchId, chunk: ChunkIndex, location: ReplicaLocation) {
        if !self.drives.contains_key(&location.drive) {
            return;
        }
        let page = self.garbage.entry((location.drive, branch, page_of(chunk))).or_default();
        page.replicas.insert(ReplicaId { chunk, incarnation: location.incarnation });
    }

    /// Returns up to `max` replicas that the drive has to erase.
    pub fn garbage(&self, drive: DriveId, max: usize) -> Vec<StoredReplica> {
        self.queued_replicas(drive).take(max).collect()
    }

    fn queued_replicas(&self, drive: DriveId) -> impl Iterator<Item = StoredReplica> {
        self.garbage.range(pages_of(drive)).flat_map(|(&(_, branch, _), page)| {
            page.iter().map(move |(chunk, incarnation)| StoredReplica { branch, chunk, incarnation })
        })
    }

    /// Returns the branches of which the drive has garbage, beginning with `first`. Their pages are not visited.
    fn garbage_branches(&self, drive: DriveId, first: BranchId) -> impl Iterator<Item = BranchId> {
        let next = move |from: BranchId| {
            let mut pages = self.garbage.range((drive, from, 0)..=(drive, BranchId(u64::MAX), u32::MAX));
            pages.next().map(|(key, _)| key.1)
        };
        std::iter::successors(next(first), move |branch| next(BranchId(branch.0.checked_add(1)?)))
    }

    /// Returns the drive's garbage in one branch, from the page `first` on.
    fn garbage_of(
        &self,
        drive: DriveId,
        branch: BranchId,
        first: u32,
    ) -> impl Iterator<Item = StoredReplica> {
        let pages = self.garbage.range((drive, branch, first)..=(drive, branch, u32::MAX));
        let replicas = pages.flat_map(|(_, page)| page.iter());
        replicas.map(move |(chunk, incarnation)| StoredReplica { branch, chunk, incarnation })
    }

    /// Returns the drive's garbage in branches that have been erased. Nothing can need those replicas.
    pub(crate) fn garbage_of_erased_branches(&self, drive: DriveId) -> impl Iterator<Item = StoredReplica> {
        let erased =
            self.garbage_branches(drive, BranchId(0)).filter(|branch| !self.chunks.contains_key(branch));
        erased.flat_map(move |branch| self.garbage_of(drive, branch, 0))
    }

    /// Returns the drive's garbage in branches that still exist, in order and beginning after the replica `after`.
    pub(crate) fn garbage_of_existing_branches(
        &self,
        drive: DriveId,
        after: Option<StoredReplica>,
    ) -> impl Iterator<Item = StoredReplica> {
        let first_page = move |branch| match after {
            Some(after) if after.branch == branch => page_of(after.chunk),
            _ => 0,
        };
        self.garbage_branches(drive, after.map_or(BranchId(0), |after| after.branch))
            .filter(|branch| self.chunks.contains_key(branch))
            .flat_map(move |branch| self.garbage_of(drive, branch, first_page(branch)))
            .filter(move |replica| Some(*replica) > after)
    }

    /// Returns the drive's garbage in chunks that have lost blocks.
    pub(crate) fn garbage_of_damaged_chunks(&self, drive: DriveId) -> impl Iterator<Item = StoredReplica> {
        let replicas = self.damage().keys().flat_map(move |branch| self.garbage_of(drive, *branch, 0));
        replicas.filter(|replica| self.has_own_loss(replica.branch, replica.chunk))
    }

    /// Returns the replicas on the drive that have left the chunk and have not been erased.
    pub(crate) fn removed_replicas(
        &self,
        drive: DriveId,
        branch: BranchId,
        chunk: ChunkIndex,
    ) -> impl Iterator<Item = ReplicaLocation> {
        let id = move |incarnation| ReplicaId { chunk, incarnation: Incarnation(incarnation) };
        let node = self.drives.get(&drive).map(|row| row.node);
        let page = self.garbage.get(&(drive, branch, page_of(chunk)));
        let replicas = page.into_iter().flat_map(move |page| page.replicas.range(id(0)..=id(u64::MAX)));
        replicas
            .filter_map(move |id| Some(ReplicaLocation { node: node?, drive, incarnation: id.incarnation }))
    }

    /// Returns whether the drive still has a removed replica of the chunk. It must not get a new one then, because a
    /// store deletes the older replica to make room for the newer.
    pub(crate) fn has_removed_replica(&self, drive: DriveId, branch: BranchId, chunk: ChunkIndex) -> bool {
        self.removed_replicas(drive, branch, chunk).next().is_some()
    }

    /// Returns the drives that cannot take a new replica of the chunk: those of its members and of its removed replicas.
    pub(crate) fn drives_with_replica(
        &self,
        branch: BranchId,
        chunk: ChunkIndex,
        config: &Configuration,
    ) -> Vec<DriveId> {
        let mut drives = Vec::from_iter(config.members.iter().map(|member| member.location.drive));
        let garbage_drives = self.garbage_drives().into_iter();
        drives.extend(garbage_drives.filter(|drive| self.has_removed_replica(*drive, branch, chunk)));
        drives
    }

    /// Returns whether an administrator has allowed the erasure of this removed replica, whatever is lost with it.
    pub(crate) fn is_given_up(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        let page = self.garbage.get(&(drive, replica.branch, page_of(replica.chunk)));
        page.is_some_and(|page| page.given_up.contains(&ReplicaId::from(replica)))
    }

    /// Returns whether this is a removed replica that may be erased only after a read-back.
    pub(crate) fn is_protected(&self, drive: DriveId, replica: &StoredReplica) -> bool {
        // While the branch exists, the removed replica may have the only intact version of a block.
        let branch_exists = self.chunks.contains_key(&replica.branch);
        branch_exists && self.is_in_garbage(drive, replica) && !self.is_given_up(drive, replica)
    }

    /// Records an administrator's consent to erase the replicas without a read-back. Skips those that are not
    /// protected.
    pub(crate) fn give_up(&mut self, drive: DriveId, replicas: &[StoredReplica]) {
        for replica in replicas {
            if self.is_protected(drive, replica) {
                let page = self.garbage.get_mut(&(drive, replica.branch, page_of(replica.chunk)));
                page.expect("the page was just looked up").given_up.push(replica.into());
            }
        }
    }

    /// Returns whether a removed replica must wait for its successor.
    ///
    /// The new drive of a moved only copy has all its data, but learns of its snapshots from a retention list. It also may
    /// not have flushed the configuration in which it is in-sync. A recovery from the drives needs both, so the old
    /// replica stays until the new drive has flushed a list.
    pub(crate) fn awaits_successor(&self, cursor: &mut Cursor, replica: &StoredReplica) -> bool {
        let Some(config) = cursor.get(self, replica.branch, replica.chunk) else { return false };
        let lacks_list =
            |member: &Member| self.pending_lists.contains_key(&(member.location.drive, replica.branch));
        // The number of copies may have been raised since the move, before a second copy exists.
        let is_only_copy = self.has_one_copy(replica.branch) || config.in_sync().count() == 1;
        is_only_copy && config.in_sync().all(lacks_list)
    }

    /// Returns whether the branch exists and is meant to have a single copy.
    fn has_one_copy(&self, branch: BranchId) -> bool {
        self.branches.get(&branch).is_some_and(|row| row.class.copies() == 1)
    }

    /// Returns the drives that have replicas to erase.
    pub fn garbage_drives(&self) -> BTreeSet<DriveId> {
        let mut drives = BTreeSet::new();
        // The search jumps from the first row of one drive to that of the next, because a queue can be long.
        let mut from = (DriveId(0), BranchId(0), 0);
        while let Some((&(drive, ..), _)) = self.garbage.range(from..).next() {
            // The rest of a removed drive's queue is only waiting to be dropped.
            if !self.garbage_drops.contains_key(&drive) {
                drives.insert(drive);
            }
            let Some(next) = drive.0.checked_add(1) else { break };
            from = (DriveId(next), BranchId(0), 0);
        }
        drives
    }

    /// Returns whether a replica that a drive has reported is a leftover, which may be queued for deletion.
    pub fn is_orphan(&self, cursor: &mut Cursor, drive: DriveId, replica: &StoredReplica) -> bool {
        // Metadata that was restored from a backup does not know the volumes that were created later. Their replicas
        // are in no configuration, but must not be erased.
        if !self.was_placed(replica) {
            return false;
        }
        if self.is_member(cursor, drive, replica) {
            return false;
        }
        // The configurations of a frozen branch come from that backup. It is not yet known which replicas it needs.
        !self.is_frozen(replica.branch)
    }

    /// Returns whether the replica on `drive` is a member of its chunk's configuration.
    pub fn is_member(&self, cursor: &mut Cursor, drive: DriveId, replica: &StoredReplica) -> bool {
        let Some(config) = cursor.get(self, replica.branch, replica.chunk) else { return false };
        has_member(&config, drive, replica.incarnation)
    }

    /// Returns whether the replica's incarnation was allocated in this metadata's own history.
    pub fn was_placed(&self, replica: &StoredReplica) -> bool {
        let is_in_allocated_range = (1..=self.header.last_incarnation).contains(&replica.incarnation.0);
        // That range includes the numbers that lost metadata may have allocated.
        is_in_allocated_range && !self.is_lost_incarnation(replica.incarnation)
    }

    /// Returns the number of replicas that the drive has to erase.
    pub fn garbage_count(&self, drive: DriveId) -> u64 {
        let queued = self.garbage.range(pages_of(drive)).map(|(_, page)| page.replicas.len() as u64);
        let unswept = self.unswept.values().filter_map(|rest| rest.replicas.get(&drive.0));
        queued.chain(unswept.map(|count| u64::from(*count))).sum()
    }

    /// Drops the first pages of a removed drive's deletion queue, and leaves the others to the backlog. They have no
    /// effect meanwhile, because the drive gets no orders and its ID is never accepted again.
    pub(crate) fn forget_garbage(&mut self, drive: DriveId, removal: RemovedDrive) {
        let keys: Vec<_> = self.garbage.range(pages_of(drive)).map(|(k, _)| *k).take(SWEEP_PAGES).collect();
        // More pages may follow. The row makes the backlog continue with them.
        if keys.len() == SWEEP_PAGES {
            self.garbage_drops.insert(drive, removal);
        }
        for key in keys {
            self.garbage.remove(&key);
        }
    }

    /// Continues to drop the queue of a removed drive, if there is one. Returns the cost in chunks.
    pub(crate) fn forget_next_garbage(&mut self) -> Option<usize> {
        let (drive, removal) = self.garbage_drops.pop_first()?;
        self.forget_garbage(drive, removal);
        Some(SWEEP_PAGES * PAGE_CHUNKS as usize)
    }

    /// Returns the index of the last applied log entry.
    pub fn applied(&self) -> LogIndex {
        self.header.applied
    }
}

/// Returns whether this incarnation on the drive is a member of the configuration.
fn has_member(config: &Configuration, drive: DriveId, incarnation: Incarnation) -> bool {
    config
        .members
        .iter()
        .any(|member| member.location.drive == drive && member.location.incarnation == incarnation)
}

impl Apply for Sweep {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Sweep { branch, step } = *self;
        // A duplicate or delayed command names a step that has been taken.
        if state.next_unswept() != Some((branch, step)) {
            return false;
        }
        state.sweep(branch);

        // After a metadata restore, drives may have reported other replicas of the branch. Its adoption, and that of
        // its forks, has waited for the end of the sweep.
        let is_swept = !state.unswept.contains_key(&branch);
        if is_swept && state.found_of(branch).next().is_some() {
            state.restart_examination(at);
        }
        true
    }
}

impl Apply for ReplicasDeleted {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Handles a node's report that it erased these replicas. Returns whether any of them was queued.
    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let ReplicasDeleted { drive, ref replicas } = *self;
        let mut changed = false;
        for replica in replicas {
            let key = (drive, replica.branch, page_of(replica.chunk));
            let id = ReplicaId::from(replica);

            // Deletions are ordered until they are confirmed, so a report may be a duplicate.
            let Some(page) = state.garbage.get_mut(&key) else { continue };
            let was_queued = page.replicas.remove(&id);
            if !was_queued {
                continue;
            }

            page.given_up.retain(|other| *other != id);
            if page.replicas.is_empty() {
                state.garbage.remove(&key);
            }
            changed = true;
        }

        if changed {
            state.record_change(Change::Garbage(drive));
        }
        changed
    }
}
