//! Tests of the rewind history.

mod commands;
mod groups;
mod history;
mod history_costs;
mod minutes;
