//! Decides which branches `blockctl recovery accept-loss` releases after a power failure. The leader calls
//! this to build the command.
//!
//! A *branch* is one line of a volume's history. After a power failure, its replicas are *in doubt*: they may
//! have lost writes that were acknowledged but not flushed. A replica on a host that stays off may still have
//! those writes, so the branch waits for it (`absence.rs`). By accepting the loss, an administrator ends that
//! wait.

use crate::core::calls::lookup::find_volume;
use crate::core::commands::op::Op;
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::{LossAccept, LossAcceptAll};
use errors::{ErrorCode, Failure};
use proto::BranchId;
use schema::refusal::AdminRefusal;
use std::collections::BTreeSet;

impl Core {
    /// Builds the command that accepts the loss of unflushed writes, for the volume's branches that are
    /// blocked in doubt.
    ///
    /// This includes the branches that the volume depends on, unless another volume points at them: those
    /// replaced by a rollback, and those of a deleted clone source. An administrator has no other way to name
    /// them.
    pub(crate) fn accept_loss(
        &self,
        state: &MetaState,
        name: String,
        reason: String,
    ) -> Result<Op, AdminRefusal> {
        let volume = find_volume(state, &name).or_else(|e| state.find_trashed(&name).map_err(|_| e))?;

        let with_ancestors = |branch| {
            let ancestors = state.levels_below(branch).into_iter().map(|level| level.branch);
            std::iter::once(branch).chain(ancestors)
        };
        let mut branches: BTreeSet<BranchId> = state.branches_of(volume).flat_map(with_ancestors).collect();

        // The administrator has accepted a loss for this volume only, and not for the one from which it was
        // cloned.
        let is_head_of_other_volume = |branch: BranchId| {
            let owner = state.branches()[&branch].volume;
            owner != volume && state.any_volume(owner).is_some_and(|row| row.branch == branch)
        };
        let waits_for_absent_replica =
            |branch| self.doubt(state, branch).is_some_and(|doubt| doubt.has_absent());
        branches.retain(|&branch| !is_head_of_other_volume(branch) && waits_for_absent_replica(branch));
        if branches.is_empty() {
            let message = format!("Volume {name} has no data loss to accept");
            let fix = format!(
                "blockctl volume show {name}; if all in-sync copies are lost, see blockctl recovery accept-stale"
            );
            let failure = Failure::new(ErrorCode::NO_LOSS_TO_ACCEPT, message)
                .cause("no chunk is blocked waiting for an offline copy after a power failure")
                .fix(fix);
            return Err(failure.into());
        }
        Ok(LossAccept { volume, reason, branches: branches.into_iter().collect() }.into())
    }

    /// Builds the command that accepts the loss of unflushed writes for all branches that need a decision.
    ///
    /// A branch whose wait ends by itself is left out. An acceptance would skip the comparison of its
    /// surviving replicas, which detects a drive that has lost flushed data.
    pub(crate) fn accept_all_losses(&self, state: &MetaState, reason: String) -> Result<Op, AdminRefusal> {
        let blocked = self.blocked_by_absence(state).into_iter();
        let branches =
            Vec::from_iter(blocked.filter(|(_, doubt)| doubt.needs_decision()).map(|(branch, _)| branch));
        if branches.is_empty() {
            let message = "No volume needs a decision about an absent copy";
            return Err(Failure::new(ErrorCode::NO_LOSS_TO_ACCEPT, message).fix("blockctl status").into());
        }
        Ok(LossAcceptAll { reason, branches }.into())
    }
}
