//! Tests of backups.

mod decisions;
mod erased;
mod extra_runs;
mod kit;
mod quota;
mod rows;
mod schedules;
