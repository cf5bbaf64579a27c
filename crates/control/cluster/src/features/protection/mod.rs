//! Protection: the earlier states of volumes, and the ways back to them.

pub mod backups;
pub mod guests;
pub mod plans;
pub mod rewind;
pub mod snapshots;
pub(super) mod tiers;
