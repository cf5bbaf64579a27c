//! The command that moves a volume between the hot and the warm tier.

use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{JobStarted, TierMove};
use proto::compat::FeatureLevel;
use schema::refusal::AdminRefusal;

impl Apply for TierMove {
    type Output = Decision;

    fn hold(&self, state: &MetaState) -> HoldRule {
        self.relocation.hold(state)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        // Either part may be refused, so the move comes between checking the change and writing it.
        self.change.check(state, at)?;
        let moved = self.relocation.apply(state, at)?;
        let mut committed = self.change.write(state, at);
        // A volume whose replicas are already in place needs no job.
        if let Ok(started) = moved.get::<JobStarted>() {
            committed.accepted.get_or_insert_default().jobs.push(started.job.0);
        }
        Ok(AdminResponse::of(&committed))
    }

    fn level(&self) -> FeatureLevel {
        self.change.level().max(self.relocation.level())
    }

    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        self.change.check_proposal(view)?;
        self.relocation.check_proposal(view)
    }

    fn is_retried_after(&self, refusal: &AdminRefusal) -> bool {
        self.change.is_retried_after(refusal)
    }
}
