//! Tests of snapshots.

mod batches;
mod calls;
mod commands;
mod freeze;
mod policies;
mod purposes;
mod timing;
