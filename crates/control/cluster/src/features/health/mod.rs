//! The cluster's status and its health checks. Other features add theirs through `Feature::health`.

mod calls;
mod overcommit;
pub(crate) mod reports;
mod status;
#[cfg(test)]
mod tests;

use crate::registry::{Feature, Registry};

/// This feature's part of the leader.
#[derive(Debug, Default)]
pub(crate) struct Leader {}

impl Feature for Leader {
    fn register(registry: &mut Registry<Self>) {
        calls::register(registry);
    }
}
