//! Tiers, standbys, lifecycle rules and the settings of the read cache.
//!
//! Their state is in the records of `features/backups/`, whose scheduler also runs the lifecycle rules.

mod cache;
mod calls;
pub(super) mod lifecycle;
mod standbys;

use crate::registry::{Feature, Registry};

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        calls::register(registry);
    }
}
