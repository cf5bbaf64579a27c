//! Decides which branches `recovery accept-loss` releases after a power failure.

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
        let of_another = |b: &BranchId| {
            let of = state.branches()[b].volume;
            of != volume && state.any_volume(of).is_some_and(|v| v.branch == *b)
        };
        let below = |b| state.levels_below(b).into_iter().map(|level| level.branch);
        let mut branches: BTreeSet<BranchId> =
            state.branches_of(volume).flat_map(|b| std::iter::once(b).chain(below(b))).collect();
        branches.retain(|b| !of_another(b) && self.doubt(state, *b).is_some_and(|doubt| doubt.has_absent()));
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
    /// The others keep their wait, because an acceptance skips the comparison that precedes the drop.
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
