//! Tests of alerts.

mod commands;
