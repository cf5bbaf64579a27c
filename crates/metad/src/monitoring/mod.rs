//! metad's share of monitoring. The crates `monitor` and `dashboard` contain the logic.
//!
//! - [`Observer`] is the leader's part. It receives the nodes' reports, and takes the samples.
//! - `backups` evaluates the records of the backup daemons.
//! - [`examinations`] passes the orders of `blockctl doctor` to the nodes.
//! - [`growth`] enlarges volumes that fill up.
//! - [`settings`] manages the API tokens and the webhook.
//! - [`web`] is the thread that every metad runs for the history, the webhook and the dashboard.

mod backups;
pub mod examinations;
pub mod growth;
mod sample;
pub mod settings;
pub mod web;

use api::v1::{NodeReport, ReportResponse, SpaceReport};
use examinations::Examinations;
use meta::MetaState;
use monitor::Telemetry;
use proto::{BranchId, DriveId, NodeId, VolumeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The measurements that this metad holds. None of them is replicated, because the nodes repeat their reports every
/// two seconds to whichever metad leads.
#[derive(Default)]
pub struct Observer {
    telemetry: Mutex<Telemetry>,
    pub examinations: Examinations,
    latest: tokio::sync::Mutex<Option<sample::Cached>>,
    /// The parsed records of the backup daemons, as of the latest status.
    backups: Arc<Mutex<backup::health::State>>,
    /// The forecast from this metad's history, in bytes per day.
    growth_per_day: Mutex<Option<f64>>,
    /// Why the latest delivery to the webhook failed. Empty if it did not.
    webhook_error: Mutex<String>,
}

impl Observer {
    /// Stores a node's report.
    pub fn record(&self, node: NodeId, report: NodeReport) -> ReportResponse {
        locked(&self.telemetry).record(node.0, report, Instant::now(), daemon::wall_ms())
    }

    /// Returns the nodes' current reports about the space in use.
    pub fn space(&self) -> Space {
        Space(locked(&self.telemetry).space(Instant::now()))
    }
}

/// The space that each branch occupies on each node that is reporting.
pub struct Space(Vec<Arc<SpaceReport>>);

impl Space {
    /// Estimates the bytes of one copy of a branch, as the mean size of the reported replicas times its chunks.
    fn of_branch(&self, state: &MetaState, branch: BranchId) -> Option<u64> {
        let (mut bytes, mut replicas) = (0_u128, 0_u128);
        for report in &self.0 {
            let drives =
                report.drives.iter().filter_map(|drive| state.branches_on(DriveId(*drive))?.get(&branch));
            let here: u128 = drives.map(|count| u128::from(*count)).sum();
            // A node without a replica may still hold one that has moved away.
            if here > 0 {
                bytes += u128::from(report.branches.get(&branch.0).copied().unwrap_or(0));
                replicas += here;
            }
        }
        let chunks = u128::from(state.branches().get(&branch)?.geometry.chunks());
        u64::try_from((bytes * chunks).checked_div(replicas)?).ok()
    }

    /// Estimates the bytes of one copy of a volume and its snapshots.
    pub fn of_volume(&self, state: &MetaState, volume: VolumeId) -> Option<u64> {
        let branches = state.branches_of(volume).filter_map(|branch| self.of_branch(state, branch));
        branches.reduce(u64::saturating_add)
    }

    /// Estimates the bytes of one copy of each pool's volumes, unless a node that is up has not reported.
    pub fn by_pool(&self, state: &MetaState) -> Option<BTreeMap<String, u64>> {
        let mut pools: BTreeMap<String, u64> = BTreeMap::new();
        for (branch, row) in state.branches() {
            let sum = pools.entry(state.placement(row.volume).pool).or_default();
            *sum = sum.saturating_add(self.of_branch(state, *branch).unwrap_or(0));
        }
        (self.0.len() >= state.nodes().values().filter(|node| node.down.is_none()).count()).then_some(pools)
    }

    /// Estimates the bytes of one copy of all data, unless a node that is up has not reported.
    fn total(&self, state: &MetaState) -> Option<u64> {
        let up = state.nodes().values().filter(|node| node.down.is_none()).count();
        let branches = state.branches().keys().filter_map(|branch| self.of_branch(state, *branch));
        (self.0.len() >= up).then(|| branches.fold(0, u64::saturating_add))
    }
}
