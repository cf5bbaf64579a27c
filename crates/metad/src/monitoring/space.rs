//! Estimates how much data the volumes and pools hold, from the nodes' reports.

use crate::driver::{Driver, ShuttingDown};
use api::v1::SpaceReport;
use meta::MetaState;
use proto::{BranchId, DriveId, Map, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The space that each branch occupies on each node that is reporting.
pub struct Space {
    reports: Vec<Arc<SpaceReport>>,
    /// For each drive, the position of the report that covers it.
    positions: Map<DriveId, usize>,
}

/// The replicas of one branch on the nodes that are reporting.
#[derive(Default)]
struct Reported {
    replicas: u64,
    bytes: u64,
    /// The position of the last report that was added.
    last: Option<usize>,
}

impl Reported {
    /// Adds the branch's replicas on one drive. A report has one sum for all drives of its node, so those must be added
    /// in a row. A node without a replica is never added, because it may still hold one that has moved away.
    fn add(&mut self, branch: BranchId, replicas: u32, position: usize, report: &SpaceReport) {
        self.replicas += u64::from(replicas);
        if self.last.replace(position) != Some(position) {
            self.bytes = self.bytes.saturating_add(report.branches.get(&branch.0).copied().unwrap_or(0));
        }
    }

    /// Estimates the bytes of one copy of the branch, as the mean size of the replicas times its chunks.
    fn one_copy(&self, branch: &meta::Branch) -> Option<u64> {
        let bytes = u128::from(self.bytes) * u128::from(branch.geometry.chunks());
        u64::try_from(bytes.checked_div(self.replicas.into())?).ok()
    }
}

impl Space {
    pub(super) fn new(reports: Vec<Arc<SpaceReport>>) -> Space {
        let mut positions = Map::default();
        for (position, report) in reports.iter().enumerate() {
            positions.extend(report.drives.iter().map(|drive| (DriveId(*drive), position)));
        }
        Space { reports, positions }
    }

    fn of_branch(&self, state: &MetaState, branch: BranchId) -> Option<u64> {
        let locate = |(drive, replicas)| Some((*self.positions.get(&drive)?, drive, replicas));
        let mut reported = Reported::default();
        for (position, _, replicas) in
            BTreeSet::from_iter(state.drives_of(branch).into_iter().filter_map(locate))
        {
            reported.add(branch, replicas, position, &self.reports[position]);
        }
        reported.one_copy(state.branches().get(&branch)?)
    }

    /// Estimates the bytes of one copy of a volume and its snapshots.
    pub fn of_volume(&self, state: &MetaState, volume: VolumeId) -> Option<u64> {
        let branches = state.branches_of(volume).filter_map(|branch| self.of_branch(state, branch));
        branches.reduce(u64::saturating_add)
    }

    /// Estimates the bytes of one copy of each pool's volumes, unless a node that is up has not reported.
    ///
    /// The reports of a large cluster have millions of entries. Each report is therefore a read of its own, and the
    /// leader handles heartbeats and requests in between.
    pub async fn by_pool(self, driver: &Driver) -> Result<Option<BTreeMap<String, u64>>, ShuttingDown> {
        let reporting = self.reports.len();
        let mut all: Map<BranchId, Reported> = Map::default();
        for (position, report) in self.reports.into_iter().enumerate() {
            let add = move |state: &MetaState| {
                let drives = report.drives.iter().filter_map(|drive| state.branches_on(DriveId(*drive)));
                for (branch, replicas) in drives.flatten() {
                    all.entry(*branch).or_default().add(*branch, *replicas, position, &report);
                }
                all
            };
            all = driver.read(add).await?;
        }
        let sum = move |state: &MetaState| {
            let mut pools: BTreeMap<String, u64> = BTreeMap::new();
            for (branch, row) in state.branches() {
                let sum = pools.entry(state.placement(row.volume).pool).or_default();
                *sum = sum
                    .saturating_add(all.get(branch).and_then(|reported| reported.one_copy(row)).unwrap_or(0));
            }
            (reporting >= state.nodes().values().filter(|node| node.down.is_none()).count()).then_some(pools)
        };
        driver.read(sum).await
    }
}
