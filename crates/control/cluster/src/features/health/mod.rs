//! The cluster's status and its health checks. Other features add theirs through `Feature::health`.
//!
//! This feature is the highest, and has no tables. It builds on `keys`, `hosts` and `protection`, whose checks it
//! places among its own.

mod calls;
pub(crate) mod guests;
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
