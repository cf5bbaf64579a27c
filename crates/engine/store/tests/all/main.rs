//! The integration tests of this crate, in one program so that their shared code is compiled only once.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod common;
mod costs;
mod mount;
mod step_costs;
mod views;
mod walk;
