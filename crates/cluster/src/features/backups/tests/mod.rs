//! Tests of backups.

mod decisions;
mod kit;
mod quota;
mod rows;
mod schedules;
