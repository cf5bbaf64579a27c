//! The blocks of which no in-sync replica has an intact copy. The leader finds them (`core/recovery/damage/mod.rs`).
//!
//! The record only informs the administrator. No read, write or repair depends on it.

use crate::core::tables::Key;
use crate::state::MetaState;
use proto::control::damage::BadRun;
use proto::{BranchId, Generation};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The lost blocks of one branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Damage {
    /// When the first of them was recorded, in Unix milliseconds.
    pub since_ms: u64,
    /// At least one run, in ascending order.
    pub runs: Vec<BadRun>,
}

impl MetaState {
    /// Replaces the lost blocks of a branch. Returns false if the branch has been erased.
    pub(crate) fn apply_damage(&mut self, at: u64, branch: BranchId, runs: &[BadRun]) -> bool {
        if !self.branches.contains_key(&branch) {
            return false;
        }
        let since_ms = self.damage.remove(&branch).map_or(at, |old| old.since_ms);
        if !runs.is_empty() {
            self.damage.insert(branch, Damage { since_ms, runs: runs.to_vec() });
        }
        self.mark_dirty(Key::Damage(branch));
        true
    }

    /// Returns all branches that have lost blocks.
    pub fn damage(&self) -> &BTreeMap<BranchId, Damage> {
        &self.damage
    }

    /// Returns the lost blocks in all views of a branch, in ascending order.
    pub fn lost_runs(&self, branch: BranchId) -> &[BadRun] {
        self.damage.get(&branch).map_or(&[], |damage| &damage.runs)
    }

    /// Returns whether the head of the branch has lost blocks.
    pub fn is_damaged(&self, branch: BranchId) -> bool {
        self.lost_runs(branch).iter().any(BadRun::is_current)
    }

    /// Returns whether a snapshot or a rewind point has lost blocks.
    pub fn is_view_damaged(&self, (branch, generation): (BranchId, Generation)) -> bool {
        self.lost_runs(branch).iter().any(|run| run.is_in(generation))
    }
}
