//! Standbys, tiers and lifecycle rules. `docs/guides/disaster-recovery.md` and `docs/guides/lifecycle.md` describe them.

pub mod evaluation;
mod lifecycle;
mod standby;
mod tier;

pub use lifecycle::{Action, RuleMeaning};
pub use standby::{StandbyLag, StandbySelection, guest_of, is_pattern};
pub use tier::Tier;
