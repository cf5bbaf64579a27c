//! The replicated record of the blocks of which no in-sync replica has an intact copy. The leader finds them
//! in the heartbeats (`mod.rs`), and proposes [`DamageSet`].
//!
//! There is one record for each *branch*, which is one line of a volume's history. A *run* names adjacent
//! lost blocks exactly, and the *views* that contain them: the branch's writable *head*, or some of its
//! snapshots. A *region* only encloses the losses of a chunk that has too many to list.
//!
//! The record informs the administrator, and makes the leader look for a good copy (`core/recovery/erasure`). No read or
//! write depends on it.

use super::in_chunk;
use crate::core::commands::op::{Apply, HoldRule};
use crate::state::MetaState;
use crate::stored::{Damage, DamageSet};
use proto::control::damage::BadRun;
use proto::{BranchId, ChunkIndex, Generation};
use std::collections::BTreeMap;

impl MetaState {
    /// Returns all branches that have lost blocks.
    pub fn damage(&self) -> &BTreeMap<BranchId, Damage> {
        &self.damage
    }

    /// Returns the lost blocks in all views of a branch, in ascending order.
    pub fn lost_runs(&self, branch: BranchId) -> &[BadRun] {
        self.damage.get(&branch).map_or(&[], |damage| &damage.runs)
    }

    /// Returns the regions of the losses that are too large for [`MetaState::lost_runs`], in ascending order.
    pub fn lost_regions(&self, branch: BranchId) -> &[BadRun] {
        self.damage.get(&branch).map_or(&[], |damage| &damage.regions)
    }

    /// Returns whether a chunk has lost blocks in any view, other than those that it reads from its parent.
    pub(crate) fn has_own_loss(&self, branch: BranchId, chunk: ChunkIndex) -> bool {
        let runs = in_chunk(self.lost_runs(branch), chunk);
        runs.iter().chain(in_chunk(self.lost_regions(branch), chunk)).any(|run| run.from != BadRun::INHERITED)
    }

    /// Returns whether the head of the branch has lost blocks.
    pub fn is_damaged(&self, branch: BranchId) -> bool {
        self.lost_runs(branch).iter().chain(self.lost_regions(branch)).any(BadRun::is_current)
    }

    /// Returns whether a snapshot or a rewind point has lost blocks.
    pub fn is_view_damaged(&self, (branch, generation): (BranchId, Generation)) -> bool {
        self.lost_runs(branch).iter().chain(self.lost_regions(branch)).any(|run| run.is_in(generation))
    }
}

impl Apply for DamageSet {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    /// Replaces the lost blocks of a branch. Returns false if the branch has been erased.
    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let DamageSet { branch, ref runs, ref regions } = *self;
        if !state.branches.contains_key(&branch) {
            return false;
        }
        let since_ms = state.damage.remove(&branch).map_or(at, |old| old.since_ms);
        if !runs.is_empty() || !regions.is_empty() {
            state.damage.insert(branch, Damage { since_ms, runs: runs.clone(), regions: regions.clone() });
        }
        true
    }
}
