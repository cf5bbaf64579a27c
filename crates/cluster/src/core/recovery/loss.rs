//! Decides which branches `recovery accept-loss` releases after a power failure.

use crate::core::calls::lookup::find_volume;
use crate::core::commands::op::Op;
use crate::core::leader::Core;
use crate::core::membership::reports::Availability;
use crate::state::MetaState;
use crate::stored::LossAccept;
use proto::{BranchId, Configuration};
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
        branches.retain(|b| !of_another(b) && self.chunks_blocked_in_doubt(state, *b) > 0);
        if branches.is_empty() {
            return Err(AdminRefusal::NothingInDoubt { name });
        }
        Ok(LossAccept { volume, reason, branches: branches.into_iter().collect() }.into())
    }

    /// Counts the chunks that cannot be served because all reachable replicas lost power, and an unreachable
    /// replica may have newer data.
    fn chunks_blocked_in_doubt(&self, state: &MetaState, branch: BranchId) -> usize {
        let waits = |config: &Configuration| {
            let is = |availability: Availability| {
                config.in_sync().any(|m| self.availability(state, branch, m) == availability)
            };
            // The drive must be marked down, not merely late with a heartbeat, so that loss is not accepted
            // needlessly.
            let unreachable = config.in_sync().any(|m| state.drive_down(m.location.drive));
            is(Availability::InDoubt) && unreachable && !is(Availability::Complete)
        };
        state.chunks(branch).map_or(0, |all| all.iter().filter(|(_, config)| waits(config)).count())
    }
}
