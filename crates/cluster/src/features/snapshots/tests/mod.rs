//! Tests of snapshots.

mod calls;
mod commands;
mod freeze;
mod policies;
mod purposes;
mod replacement;
mod timing;
