//! Protection: the earlier states of volumes, and the ways back to them.

pub mod backups;
pub(crate) mod clones;
pub mod guests;
pub mod plans;
pub(crate) mod restore;
pub mod rewind;
pub mod snapshots;
pub(super) mod space;
mod status;
pub(super) mod tiers;

use crate::registry::{Feature, Registry};

/// Serves the calls that concern all parts of protection. It has no volatile state.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        status::register(registry);
    }
}
