//! Tests of recovery.

pub(crate) mod restore;
mod stale;
