//! Metrics, alerts, the dashboard, the HTTP API and `blockctl doctor`.
