//! Metrics, alerts, the dashboard, the HTTP API and `blockctl doctor`.

mod api;
mod backups;
mod browser;
mod doctor;
pub mod http;
mod node;
mod operations;
mod prometheus;
mod rules;
pub mod status;
mod terminal;
mod webdriver;
