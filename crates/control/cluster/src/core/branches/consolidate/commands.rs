//! The consolidation job, which frees the *hidden layers* of a volume.
//!
//! A rollback links the volume to the snapshot's generation. When that snapshot is deleted, the generation
//! remains as a hidden layer, including all data that the volume has overwritten since. A consolidation copies
//! the rest into the volume and links the volume to the next ancestor, which frees the layer.
//!
//! The leader starts the job (`core/branches/consolidate/`). This module decides what it may copy: only data that no
//! other volume or snapshot reads, so that a completed job never leaves more data than it found.
//!
//! See `docs/design/snapshots.md#hidden-layers`.

use crate::core::commands::op::{Apply, HoldRule};
use crate::state::MetaState;
use crate::stored::branch_job::BranchWork;
use crate::stored::{BranchJob, Consolidate, Consolidation, Phase};
use proto::{BranchId, Level};
use schema::v1::{JobKind, JobState};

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
        let due = self.is_hidden_layer(row.parent_link()?)
            && self.is_live(branch)
            && row.phase() == Phase::Ready
            && self.running_job(branch).is_none()
            && !self.has_frozen(row.volume)
            && self.views_expire(branch)
            && !self.consolidation_was_cancelled(branch);
        due.then(|| BranchWork::Consolidate(Consolidation { onto: self.first_shared_ancestor(branch) }))
    }

    /// Returns whether only one fork uses the view, and no newer view of its branch shares its data.
    fn is_hidden_layer(&self, Level { branch, generation, .. }: Level) -> bool {
        !self.snapshots.contains_key(&(branch, generation))
            && !self.has_volume(branch)
            && self.index.forks.get(&(branch, generation)).is_some_and(|forks| forks.len() == 1)
            && self.retained(branch).last() == Some(generation)
            && !self.is_frozen(branch)
            && !self.unnamed.contains_key(&branch)
            && self.found_forks(branch, None).is_empty()
    }

    /// Returns the nearest view below the branch that something else uses too.
    fn first_shared_ancestor(&self, branch: BranchId) -> Option<Level> {
        let mut size = u64::MAX;
        self.levels_below(branch).into_iter().find_map(|level| {
            // A layer hides everything beyond its size in the layers below, and the new link must do the same.
            size = size.min(level.size);
            let shared = if self.is_hidden_layer(level) {
                self.retained(level.branch).before(level.generation)
            } else {
                Some(level.generation)
            };
            shared.map(|generation| Level { branch: level.branch, generation, size })
        })
    }

    /// Returns whether all views of the branch expire by themselves. They keep reading the hidden layer, so
    /// the copied data takes space twice for as long as they exist.
    fn views_expire(&self, branch: BranchId) -> bool {
        self.retained(branch).iter().all(|generation| {
            let snapshot = self.snapshots.get(&(branch, generation));
            snapshot.is_some_and(|s| s.rewind.is_some() || (s.policy.is_some() && s.protect_until_ms == 0))
                && !self.index.forks.contains_key(&(branch, generation))
        })
    }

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
