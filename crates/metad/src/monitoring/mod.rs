//! metad's share of monitoring. The crate `web` contains the logic.
//!
//! - [`Observer`] is the leader's part. It receives the nodes' reports, and takes the samples.
//! - `backups` evaluates the records of the backup daemons.
//! - [`examinations`] passes the orders of `blockctl doctor` to the nodes.
//! - [`growth`] enlarges volumes that fill up.
//! - [`settings`] manages the API tokens and the webhook.
//! - `space` estimates the space of volumes and pools from the reports.
//! - [`http`] is the thread that every metad runs for the history, the webhook and the dashboard.

mod backups;
pub mod examinations;
pub mod growth;
pub mod http;
mod sample;
pub mod settings;
mod space;

use api::v1::{NodeReport, ReportResponse};
use examinations::Examinations;
use proto::NodeId;
pub use space::Space;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use web::monitor::Telemetry;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The measurements that this metad holds. None of them is replicated, because the nodes repeat their reports every
/// two seconds to whichever metad leads.
#[derive(Default)]
pub struct Observer {
    telemetry: Mutex<Telemetry>,
    pub examinations: Examinations,
    latest: Mutex<Option<sample::Cached>>,
    /// Held while a sample is taken.
    sampling: tokio::sync::Mutex<()>,
    /// When a status last found that the backup daemons had made progress.
    backups: Arc<Mutex<backup::health::Progress>>,
    /// The forecast from this metad's history, in bytes per day.
    growth_per_day: Mutex<Option<f64>>,
    /// Why the latest delivery to the webhook failed. Empty if it did not.
    webhook_error: Mutex<String>,
}

impl Observer {
    /// Stores a node's report.
    pub fn record(&self, node: NodeId, report: NodeReport) -> ReportResponse {
        locked(&self.telemetry).record(node.0, report, Instant::now(), platform::wall_ms())
    }

    /// Returns the nodes' current reports about the space in use.
    pub fn space(&self) -> Space {
        Space::new(locked(&self.telemetry).space(Instant::now()))
    }
}
