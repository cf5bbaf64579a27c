//! Tiers, standbys, lifecycle rules and the settings of the read cache.
//!
//! Their state is in the tables of `features/backups/`, whose scheduler also runs the lifecycle rules.

mod cache;
mod calls;
mod commands;
pub(super) mod lifecycle;
mod standbys;

use crate::registry::{Feature, Registry};
use crate::stored::TierMove;

schema::tables! {
    /// This feature has no tables of its own.
    pub(crate) struct Tables in "tiers" {}
}

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<TierMove>();
        calls::register(registry);
    }
}
