//! Tests of snapshots.

mod commands;
mod freeze;
mod policies;
