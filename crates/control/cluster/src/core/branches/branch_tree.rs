//! The tree of branches formed by parent links, and the removal of unreferenced branches.
//!
//! A *branch* is one line of a volume's history, divided into *generations* by its snapshots. A clone or a rollback
//! creates a *fork*: a branch that reads its unwritten blocks from one generation of its parent. A [`Level`] names such
//! a generation.
//!
//! A branch exists while a volume points at it, a snapshot names one of its generations, or another branch is forked
//! from it. Commands call this module after they have removed such a reference. The replicas of an erased branch are
//! queued for deletion (`garbage.rs`). Its parent's drives get new retention lists, which let them free the generation
//! that only this fork read (`retention.rs`).
//!
//! A fork always has a higher ID than its parent, so parent links cannot form a cycle.

use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::Branch;
use proto::{BranchId, Generation, Level, VolumeId};

impl MetaState {
    /// Returns the chain of parent views that supply the branch's unwritten blocks, nearest first.
    pub fn levels_below(&self, branch: BranchId) -> Vec<Level> {
        let link = |fork: BranchId| self.branches.get(&fork).and_then(Branch::parent_link);
        std::iter::successors(link(branch), |level| link(level.branch)).collect()
    }

    /// Returns all branches of a volume, oldest first.
    pub fn branches_of(&self, volume: VolumeId) -> impl DoubleEndedIterator<Item = BranchId> + '_ {
        let range = (volume, BranchId(0))..=(volume, BranchId(u64::MAX));
        self.index.branches.range(range).map(|(_, b)| *b)
    }

    /// Returns the generations of the volume's branches that other branches are forked from.
    pub(crate) fn fork_points(&self, volume: VolumeId) -> impl Iterator<Item = (BranchId, Generation)> + '_ {
        let forks_of =
            |branch| self.index.forks.range((branch, Generation(0))..=(branch, Generation(u32::MAX)));
        self.branches_of(volume).flat_map(forks_of).map(|(key, _)| *key)
    }

    /// Erases the branch if nothing references it, and then each ancestor that becomes unreferenced.
    pub(crate) fn erase_if_unreferenced(&mut self, branch: BranchId) {
        let mut next = Some(branch);
        while let Some(candidate) = next
            && self.is_unreferenced(candidate)
        {
            next = self.erase_branch(candidate);
        }
    }

    /// Returns whether the branch exists and nothing can read it any more.
    fn is_unreferenced(&self, branch: BranchId) -> bool {
        if !self.branches.contains_key(&branch) {
            return false;
        }

        // A volume reads the head, or a snapshot or a fork reads an older generation.
        if self.has_volume(branch) || !self.retained(branch).is_empty() {
            return false;
        }

        // After a metadata restore, the drives may know snapshots and forks that were created after the backup. A
        // frozen branch still awaits their reports, and a found fork has been reported but has no row yet.
        !self.is_frozen(branch) && self.found_forks(branch, None).is_empty()
    }

    /// Erases the branch of a deleted volume, and then each ancestor that becomes unreferenced.
    pub(crate) fn remove_branch(&mut self, branch: BranchId) {
        assert!(self.retained(branch).is_empty(), "the caller checked for snapshots and forks");
        if let Some(parent) = self.erase_branch(branch) {
            self.erase_if_unreferenced(parent);
        }
    }

    /// Fences the branch's session, queues its replicas for deletion and removes its rows. Returns its
    /// parent, if it had a parent link.
    fn erase_branch(&mut self, branch: BranchId) -> Option<BranchId> {
        let row = &self.branches[&branch];
        let epoch = row.epoch;
        let link = row.parent_link();
        let volume = row.volume;

        if let Some(session) = row.session {
            self.record_change(Change::Fenced(session.node, branch, epoch.next().unwrap_or(epoch)));
        }
        self.set_session(branch, None);
        self.set_assigned(branch, None);

        self.discard_chunks(branch);
        self.drop_branch_lists(branch);
        self.discard_found(branch);

        self.frozen.remove(&branch);
        self.readdressing.remove(&branch);
        self.damage.remove(&branch);
        self.branches.remove(&branch);
        self.announce(Fact::BranchRemoved(branch));

        self.index.unhealthy.remove(&branch);
        self.index.unclosed.remove(&branch);
        self.index.branches.remove(&(volume, branch));

        let parent = link?;
        self.release(parent, branch);
        Some(parent.branch)
    }

    /// Links a branch to one of its ancestors, or to none, and erases the ancestors that become unreferenced.
    ///
    /// The branch's session must have copied all data that the branch reads from the skipped ancestors.
    pub(crate) fn relink(&mut self, branch: BranchId, onto: Option<Level>) {
        let row = self.branches.get_mut(&branch).expect("the caller looked it up");
        let old = row.parent_link().expect("the caller checked for a link");

        // A branch without a link keeps `parent` as a record of its origin.
        row.parent_linked = onto.is_some();
        if let Some(level) = onto {
            row.parent = Some(level);
            self.index.forks.entry((level.branch, level.generation)).or_default().insert(branch);
        }
        self.views_changed(branch);

        // The new link must exist by now, or its target could be erased together with the old parent.
        let parent = self.release(old, branch);
        self.erase_if_unreferenced(parent);
    }

    /// Drops the reference of `fork` to its parent's generation. Returns the parent branch.
    pub(crate) fn release(&mut self, level: Level, fork: BranchId) -> BranchId {
        let key = (level.branch, level.generation);
        let forks =
            self.index.forks.get_mut(&key).expect("a linked branch is indexed as a fork of its parent");
        forks.remove(&fork);
        if forks.is_empty() {
            self.index.forks.remove(&key);
        }

        // The drives may free the generation unless a snapshot or another fork still reads it.
        if !self.retained(level.branch).contains(level.generation) {
            self.queue_retention_lists(level.branch);
            self.views_changed(level.branch);
        }
        level.branch
    }
}
