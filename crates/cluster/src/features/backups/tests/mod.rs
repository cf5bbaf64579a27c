//! Tests of backups.

mod decisions;
mod records;
