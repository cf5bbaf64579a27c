//! Tests of nodes and drives.

mod corruption;
mod drive_usage;
mod flapping;
pub(crate) mod maintenance;
mod move_costs;
mod nodes;
mod rollback;
mod slices;
mod versions;
