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
pub mod schedules;
pub mod sessions;
pub mod tables;

use crate::registry::Registry;

/// Registers the calls, commands and jobs that belong to no feature.
pub(crate) fn register(registry: &mut Registry<()>) {
    branches::register(registry);
    clock::register(registry);
    commands::register(registry);
    jobs::register(registry);
    membership::register(registry);
    placement::register(registry);
    recovery::register(registry);
    sessions::register(registry);
}
