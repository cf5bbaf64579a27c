//! Standbys, tiers and lifecycle rules. `docs/guides/disaster-recovery.md` and `docs/guides/lifecycle.md` describe them.

pub mod cache;
mod lifecycle;
pub mod plan;
mod standby;
mod tier;

pub use lifecycle::Action;
pub use standby::is_pattern;
pub use tier::Tier;

impl crate::v1::EventKind {
    /// Returns whether the event is about tiers or lifecycle rules.
    #[must_use]
    pub fn is_lifecycle(self) -> bool {
        matches!(
            self,
            Self::LifecycleAbandoned
                | Self::LifecycleArchived
                | Self::LifecycleConflict
                | Self::LifecycleDeleted
                | Self::LifecycleFailed
                | Self::LifecycleHeld
                | Self::LifecycleMoved
                | Self::LifecycleRecalled
                | Self::LifecycleReleased
                | Self::LifecycleRuleDeleted
                | Self::LifecycleRuleSet
                | Self::LifecycleTierSet
        )
    }
}
