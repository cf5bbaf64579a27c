//! The mechanisms that all features share.

pub mod branches;
pub mod calls;
pub mod clock;
pub mod commands;
pub(crate) mod hooks;
pub mod jobs;
pub(crate) mod leader;
pub mod membership;
pub mod placement;
pub mod recovery;
pub mod sessions;
pub mod tables;

use crate::registry::Registry;

/// Registers the calls that belong to no feature.
pub(crate) fn register(registry: &mut Registry<()>) {
    jobs::calls::register(registry);
    membership::calls::register(registry);
    recovery::calls::register(registry);
}
