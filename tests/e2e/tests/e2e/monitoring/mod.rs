//! Metrics, alerts, the dashboard, the HTTP API and `blockctl doctor`.

mod api;
mod backups;
mod browser;
mod doctor;
pub mod http;
mod login;
mod node;
mod oidc;
mod operations;
mod prometheus;
mod rules;
mod terminal;
mod webdriver;
