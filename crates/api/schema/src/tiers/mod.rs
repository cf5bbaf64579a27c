//! Standbys, tiers and lifecycle rules. `docs/guides/disaster-recovery.md` and `docs/guides/lifecycle.md` describe them.

pub mod cache;
mod lifecycle;
pub mod plan;
mod standby;
mod tier;

pub use lifecycle::Action;
pub use standby::is_pattern;
pub use tier::Tier;

/// The kinds of the events about tiers and lifecycle rules begin with this.
pub const LIFECYCLE_EVENTS: &str = "Lifecycle";
