//! Tests of recovery.

pub(crate) mod restore;
mod restore_costs;
mod stale;
