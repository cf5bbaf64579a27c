//! Protection: the earlier states of volumes, and the ways back to them.

pub mod backups;
pub(crate) mod clones;
pub mod guests;
pub mod plans;
pub(crate) mod restore;
pub mod rewind;
pub mod snapshots;
pub(super) mod space;
pub(super) mod tiers;
