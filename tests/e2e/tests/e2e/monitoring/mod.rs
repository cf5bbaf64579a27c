//! Metrics, alerts, the dashboard, the HTTP API and `blockctl doctor`.

mod alerts;
mod api;
mod backups;
mod browser;
mod doctor;
mod forms;
pub mod http;
mod login;
mod nginx;
mod node;
mod oidc;
mod operations;
mod prometheus;
mod rules;
pub mod status;
mod terminal;
