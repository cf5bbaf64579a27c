//! The consolidation job, which frees the *hidden layers* of a volume.
//!
//! A rollback points the volume at a new *branch*, which reads its unwritten blocks from the snapshot's generation of
//! the old branch. When that snapshot is deleted, the generation remains as a hidden layer, including all data that the
//! volume has overwritten since. A consolidation copies the rest into the volume and links the volume to the next
//! ancestor, which frees the layer.
//!
//! A *view* is a generation that a snapshot or a *fork*, such as a clone, can read. A [`Level`] is a view in the chain
//! of a branch's ancestors.
//!
//! The leader starts the job (`mod.rs`), and the branch's session copies the data. This module decides what it may
//! copy: only data that no other volume or snapshot reads, so that a completed job never leaves more data than it
//! found.
//!
//! See `docs/design/snapshots.md#hidden-layers`.

use crate::core::commands::op::{Apply, HoldRule};
use crate::state::MetaState;
use crate::stored::branch_job::BranchWork;
use crate::stored::{BranchJob, Consolidate, Consolidation, Phase};
use proto::{BranchId, Level};
use schema::v1::{JobKind, JobState};
use std::collections::BTreeSet;

impl MetaState {
    /// Returns whether a consolidation is running on the branch.
    pub fn is_consolidating(&self, branch: BranchId) -> bool {
        self.running_job(branch).is_some_and(|job| self.jobs[&job].kind() == JobKind::Consolidate)
    }

    /// Returns whether the branch is being consolidated onto a view that has since been deleted.
    pub fn has_obsolete_consolidation(&self, branch: BranchId) -> bool {
        match self.branch_work(branch) {
            Some(BranchWork::Consolidate(Consolidation { onto: Some(onto) })) => {
                !self.retained(onto.branch).contains(onto.generation)
            }
            _ => false,
        }
    }

    /// Returns the consolidation that the branch should start now, if any.
    pub fn due_consolidation(&self, branch: BranchId) -> Option<BranchWork> {
        let row = self.branches.get(&branch)?;
        if !self.is_hidden_layer(row.parent_link()?) {
            return None;
        }

        // Only the current branch of a volume outside the trash is consolidated.
        if !self.is_live(branch) {
            return None;
        }

        // The job could not copy into chunks that are still being created, and a branch runs one job at a time.
        if row.phase() != Phase::Ready || self.running_job(branch).is_some() {
            return None;
        }

        // After a metadata restore, the volume's snapshots are not yet known for certain.
        if self.has_frozen(row.volume) {
            return None;
        }

        // A lasting snapshot of the branch would keep the hidden layer, so the copy would only add data.
        if !self.views_expire(branch) {
            return None;
        }

        // An administrator's cancellation would be pointless if the job started again at once.
        if self.consolidation_was_cancelled(branch) {
            return None;
        }

        Some(BranchWork::Consolidate(Consolidation { onto: self.first_shared_ancestor(branch) }))
    }

    /// Returns whether copying the view into its only fork would free it.
    fn is_hidden_layer(&self, Level { branch, generation, .. }: Level) -> bool {
        // A snapshot still reads this view, or a volume reads its data through the branch's head.
        if self.snapshots.contains_key(&(branch, generation)) || self.has_volume(branch) {
            return false;
        }

        // With several forks, as with the clones of a template, each would get its own copy of the data.
        let fork_count = self.index.forks.get(&(branch, generation)).map_or(0, BTreeSet::len);
        if fork_count != 1 {
            return false;
        }

        // A newer view of the same branch builds on this one, and would keep its data.
        if self.retained(branch).last() != Some(generation) {
            return false;
        }

        !self.recovery_may_add_readers(branch)
    }

    /// Returns whether the drives may know snapshots or forks of the branch that restored metadata still lacks.
    fn recovery_may_add_readers(&self, branch: BranchId) -> bool {
        let awaits_reports = self.is_frozen(branch);
        let has_snapshots_without_rows = self.unnamed.contains_key(&branch);
        awaits_reports || has_snapshots_without_rows || !self.found_forks(branch, None).is_empty()
    }

    /// Returns the nearest view below the branch that something else uses too.
    fn first_shared_ancestor(&self, branch: BranchId) -> Option<Level> {
        let mut size = u64::MAX;
        for level in self.levels_below(branch) {
            // A layer hides everything beyond its size in the layers below, and the new link must do the same.
            size = size.min(level.size);

            if !self.is_hidden_layer(level) {
                return Some(Level { size, ..level });
            }
            // An older view of the hidden layer's branch stays in any case, so its data need not be copied.
            if let Some(older) = self.retained(level.branch).before(level.generation) {
                return Some(Level { branch: level.branch, generation: older, size });
            }
        }
        None
    }

    /// Returns whether all views of the branch expire by themselves. They keep reading the hidden layer, so
    /// the copied data takes space twice for as long as they exist.
    fn views_expire(&self, branch: BranchId) -> bool {
        self.retained(branch).iter().all(|generation| {
            let Some(snapshot) = self.snapshots.get(&(branch, generation)) else { return false };
            let is_rewind_point = snapshot.rewind.is_some();
            let is_pruned_by_schedule = snapshot.policy.is_some() && snapshot.protect_until_ms == 0;
            (is_rewind_point || is_pruned_by_schedule)
                && !self.index.forks.contains_key(&(branch, generation))
        })
    }

    /// Returns whether the branch's latest job is a consolidation that was cancelled.
    fn consolidation_was_cancelled(&self, branch: BranchId) -> bool {
        let last = self
            .jobs
            .values()
            .rfind(|row| row.work.get::<BranchJob>().is_some_and(|job| job.branch == branch));
        last.is_some_and(|row| row.kind() == JobKind::Consolidate && row.state() == JobState::Cancelled)
    }
}

impl Apply for Consolidate {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Aborts an obsolete consolidation and starts a due one. Returns whether it did either.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let branch = self.branch;
        let obsolete = state.has_obsolete_consolidation(branch);
        if obsolete {
            state.end_job(at, branch, JobState::Aborted);
        }

        let Some(work) = state.due_consolidation(branch) else { return obsolete };
        state.start_job(at, branch, state.branch_name(branch), work);
        true
    }
}
