//! Tests of the rewind history.

mod commands;
mod history;
mod history_costs;
mod minutes;
