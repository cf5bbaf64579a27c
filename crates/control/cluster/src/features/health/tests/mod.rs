//! Tests of the health checks.

mod checks;
