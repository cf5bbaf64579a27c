//! Tiers, standbys, lifecycle rules and the settings of the read cache. `features/backups/` routes their calls.

pub(crate) mod cache;
pub(crate) mod calls;
pub(crate) mod lifecycle;
pub(crate) mod standbys;
