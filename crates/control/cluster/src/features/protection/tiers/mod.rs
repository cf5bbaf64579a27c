//! Tiers, standbys, lifecycle rules and the settings of the read cache.
//!
//! Their state is in the tables of `features/protection/backups/`, and changes through its transactions.

mod cache;
mod calls;
mod commands;
mod lifecycle;
mod standbys;
#[cfg(test)]
mod tests;

use crate::registry::{Feature, Registry};
use crate::stored::{StartLifecycle, TierMove};

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        registry.command::<TierMove>();
        registry.action::<StartLifecycle>();
        calls::register(registry);
    }
}
