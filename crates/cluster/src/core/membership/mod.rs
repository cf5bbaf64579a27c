//! The cluster's nodes and drives, their liveness and their versions, and the cluster's settings.

pub(super) mod calls;
mod corruption;
mod drive_move;
pub mod flapping;
pub(crate) mod liveness;
pub(crate) mod mounts;
pub(crate) mod nodes;
pub(crate) mod reports;
pub(crate) mod rollback;
pub mod rows;
pub mod settings;
mod slices;
#[cfg(test)]
pub(crate) mod tests;
mod upgrades;
mod versions;
