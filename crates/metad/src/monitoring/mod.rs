//! metad's part of monitoring. The crate `dashboard` contains the logic.
//!
//! - [`Observer`] is the leader's part. It receives the nodes' reports, and takes the samples.
//! - `backups` evaluates the state of the backup daemons.
//! - [`http`] is the thread that every metad runs for the history, the alerts and the dashboard.

mod backups;
pub mod http;

use crate::features::health::jobs::JobWatch;
use crate::features::hosts::examinations::{Examinations, Tests};
use crate::features::hosts::upgrades::Restarts;
use crate::features::volumes::space::Space;
use dashboard::monitor::Telemetry;
use grpc::v1::{ClusterSample, NodeReport, ReportResponse};
use os::locked;
use protection_rules::backups::health::Progress;
use proto::NodeId;
use schema::rows::AlertTarget;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The measurements that this metad holds. None of them is replicated, because the nodes repeat their reports every
/// two seconds to whichever metad leads.
#[derive(Default)]
pub struct Observer {
    pub(crate) telemetry: Mutex<Telemetry>,
    pub examinations: Examinations,
    /// The tests that the leader has ordered by itself.
    pub(crate) tests: Mutex<Option<Tests>>,
    pub(crate) jobs: Mutex<JobWatch>,
    pub(crate) restarts: Mutex<Restarts>,
    pub(crate) latest: Mutex<Option<Cached>>,
    /// Held while a sample is taken.
    pub(crate) sampling: tokio::sync::Mutex<()>,
    /// When a status last found that the backup daemons had made progress.
    backups: Arc<Mutex<Progress>>,
    /// The trends in this metad's history.
    pub(crate) growth: Mutex<dashboard::monitor::history::Growth>,
    /// Why the latest delivery to each of these targets failed, and the settings that it used.
    pub(crate) alert_errors: Mutex<BTreeMap<String, (AlertTarget, String)>>,
}

impl Observer {
    /// Stores a node's report.
    pub fn record(&self, node: NodeId, report: NodeReport) -> ReportResponse {
        locked(&self.telemetry).record(node.0, report, Instant::now())
    }

    /// Returns the nodes' current reports about the space in use.
    pub fn space(&self) -> Space {
        Space::new(locked(&self.telemetry).space(Instant::now()))
    }
}

/// From this many volumes on, a caller gets the previous sample instead of waiting for a new one.
const MANY_VOLUMES: u32 = 5_000;

pub(crate) struct Cached {
    pub(crate) sample: ClusterSample,
    pub(crate) taken: Instant,
    pub(crate) cost: Duration,
    pub(crate) applied: u64,
}

impl Cached {
    /// Returns whether the cluster is so large that even an outdated sample is better than waiting.
    pub(crate) fn is_worth_reusing(&self) -> bool {
        let is_large = self.sample.status.as_ref().is_some_and(|status| status.volumes >= MANY_VOLUMES);
        is_large && self.taken.elapsed() < 2 * SHARED_FOR_MAX
    }
}

/// A sample is not delayed for longer than this, in case it was slow only because the process was paused.
pub(crate) const SHARED_FOR_MAX: Duration = Duration::from_secs(30);
