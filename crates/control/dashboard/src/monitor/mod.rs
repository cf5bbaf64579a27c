//! Watches a cluster. metad uses this module in two roles.
//!
//! **The leader** keeps the nodes' latest reports in [`Telemetry`], and combines them with the metadata and a
//! [`capacity`] estimate into one `ClusterSample`.
//!
//! **Every metad** runs a [`Monitor`], which fetches that sample every two seconds. It records the [`history`], derives
//! the capacity forecast from it, and supplies the health for the [`alerts`]. Each metad therefore has the whole
//! history, although none of it is replicated. [`metrics`] renders a sample for Prometheus.

pub mod alerts;
pub mod backups;
pub mod capacity;
mod collector;
pub mod history;
mod journal;
pub mod metrics;
mod telemetry;
pub mod writes;

pub use collector::{LocalMetad, Monitor, View};
pub use telemetry::Telemetry;

use grpc::v1::Health;

/// Returns `ok`, `warn` or `error` for the value of a protobuf field of type `Health`.
#[must_use]
pub fn severity_name(health: i32) -> &'static str {
    match Health::try_from(health) {
        Ok(Health::Ok) => "ok",
        Ok(Health::Warn) => "warn",
        _ => "error",
    }
}
