//! Tests of the replicated state, by feature. They apply commands to a `World` and check the exact responses.
//! Some files end with tests of the leader's part in the same feature.

mod access;
mod clones;
mod commands;
mod consolidate;
mod flatten;
mod migration;
mod nodes;
mod policies;
mod provisioning;
pub mod recovery;
mod rewind;
mod sessions;
mod shrink;
mod snapshots;
mod stale;
mod trash;
