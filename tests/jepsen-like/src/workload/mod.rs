//! The clients that run during the faults, each in its own thread.
//!
//! `guest` records reads and writes for the checker, while `bank` and `files` check their own results. All three
//! connect through `attachment`. `operator` issues admin commands.

pub mod attachment;
pub mod bank;
pub mod files;
pub mod guest;
pub mod operator;
