//! Tests of backups.

mod decisions;
mod kit;
mod rows;
mod schedules;
