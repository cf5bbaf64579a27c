//! Tests of nodes and drives.

mod corruption;
mod demotion_costs;
mod drive_errors;
mod drive_usage;
mod flapping;
pub(crate) mod maintenance;
mod move_costs;
mod nodes;
mod rollback;
mod slices;
mod succession;
mod versions;
