//! Tests of backups.

mod decisions;
mod rows;
mod schedules;
