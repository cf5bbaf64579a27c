//! Tests of placement.

mod auto_balance;
mod drain_and_balance;
mod follow;
mod guests_first;
mod pools;
mod rebuild;
mod slow_drives;
