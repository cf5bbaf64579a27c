//! Estimates how much data the volumes and pools hold, from the nodes' reports.

use crate::driver::{Driver, ShuttingDown};
use crate::rpc::members::Members;
use cluster::MetaState;
use cluster::exports::volumes::gives_way;
use cluster::stored::Branch;
use dashboard::monitor::capacity::Totals;
use grpc::v1::{MeasureVolumeRequest, SpaceReport, VolumeSpace};
use proto::{BranchId, DriveId, Map, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The pause between the polls of a measurement doubles from the first of these to the second.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(200)];
/// The polls of five minutes.
const POLLS_MAX: usize = 1500;

/// Has the nodes count a volume's space. Returns `None` if that fails or takes too long.
pub async fn measure(members: &Members, name: &str, request_id: Vec<u8>) -> Option<VolumeSpace> {
    let request = MeasureVolumeRequest { name: name.into(), request_id };
    let [mut pause, pause_max] = POLL_INTERVALS;
    for _ in 0..POLLS_MAX {
        let space = members.call(schema::rpc::MeasureVolume, request.clone()).await.ok()?;
        if space.finished {
            return Some(space);
        }
        tokio::time::sleep(pause).await;
        pause = pause_max.min(pause * 2);
    }
    None
}

/// The data in each pool, and the trash on each drive.
pub struct Usage {
    stored: Option<BTreeMap<String, u64>>,
    trash: BTreeMap<u64, u64>,
    full_percent: u64,
}

impl Usage {
    /// Returns the amounts for one pool, or else for the cluster.
    pub fn totals(&self, pool: Option<&str>) -> Totals<'_> {
        let stored = self.stored.as_ref().map(|pools| match pool {
            Some(pool) => pools.get(pool).copied().unwrap_or(0),
            None => pools.values().copied().fold(0, u64::saturating_add),
        });
        Totals { stored, trash: Some(&self.trash), full_percent: self.full_percent, ..Totals::default() }
    }
}

/// The space that each branch occupies on each node that is reporting.
#[derive(Clone)]
pub struct Space {
    reports: Vec<Arc<SpaceReport>>,
    /// For each drive, the position of the report that covers it.
    positions: Map<DriveId, usize>,
}

/// Bytes by branch id, as in a [`SpaceReport`].
type Amounts = std::collections::HashMap<u64, u64>;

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
    fn add(&mut self, branch: BranchId, replicas: u32, position: usize, amounts: &Amounts) {
        self.replicas += u64::from(replicas);
        if self.last.replace(position) != Some(position) {
            self.bytes = self.bytes.saturating_add(amounts.get(&branch.0).copied().unwrap_or(0));
        }
    }

    /// Estimates the bytes of one copy of the branch, as the mean size of the replicas times its chunks.
    fn one_copy(&self, branch: &Branch) -> Option<u64> {
        let bytes = u128::from(self.bytes) * u128::from(branch.geometry.chunks());
        u64::try_from(bytes.checked_div(self.replicas.into())?).ok()
    }
}

impl Space {
    pub(crate) fn new(reports: Vec<Arc<SpaceReport>>) -> Space {
        let mut positions = Map::default();
        for (position, report) in reports.iter().enumerate() {
            positions.extend(report.drives.iter().map(|drive| (DriveId(*drive), position)));
        }
        Space { reports, positions }
    }

    fn of_branch(
        &self,
        state: &MetaState,
        branch: BranchId,
        select: fn(&SpaceReport) -> &Amounts,
    ) -> Option<u64> {
        let locate = |(drive, replicas)| Some((*self.positions.get(&drive)?, drive, replicas));
        let mut reported = Reported::default();
        for (position, _, replicas) in
            BTreeSet::from_iter(state.drives_of(branch).into_iter().filter_map(locate))
        {
            reported.add(branch, replicas, position, select(&self.reports[position]));
        }
        reported.one_copy(state.branches().get(&branch)?)
    }

    /// Estimates the bytes of one copy of a volume and its snapshots.
    pub fn of_volume(&self, state: &MetaState, volume: VolumeId) -> Option<u64> {
        let branches = state
            .branches_of(volume)
            .filter_map(|branch| self.of_branch(state, branch, |report| &report.branches));
        branches.reduce(u64::saturating_add)
    }

    /// Estimates the bytes that compression saves in one copy of a volume and its snapshots.
    pub fn saved_in_volume(&self, state: &MetaState, volume: VolumeId) -> u64 {
        let branches =
            state.branches_of(volume).filter(|branch| state.branches()[branch].compression.is_some());
        branches
            .filter_map(|branch| self.of_branch(state, branch, |report| &report.saved))
            .fold(0, u64::saturating_add)
    }

    /// Estimates the bytes of the trash that gives way to guests at the date `now_ms`, by the id of the whole drive.
    fn of_trash(&self, state: &MetaState, now_ms: u64) -> BTreeMap<u64, u64> {
        let mut all: BTreeMap<u64, u64> = BTreeMap::new();
        let volumes = state.trash().keys().filter(|volume| gives_way(state, now_ms, **volume));
        for branch in volumes.flat_map(|volume| state.branches_of(*volume)) {
            let mut by_report: BTreeMap<usize, Vec<(DriveId, u64)>> = BTreeMap::new();
            for (drive, replicas) in state.drives_of(branch) {
                let Some(position) = self.positions.get(&drive) else { continue };
                by_report.entry(*position).or_default().push((drive, replicas.into()));
            }
            for (position, drives) in by_report {
                let bytes = self.reports[position].branches.get(&branch.0).copied().unwrap_or(0);
                let per_replica = bytes / drives.iter().map(|(_, replicas)| replicas).sum::<u64>().max(1);
                for (drive, replicas) in drives {
                    let sum = all.entry(state.whole_drive(drive).0).or_default();
                    *sum = sum.saturating_add(per_replica * replicas);
                }
            }
        }
        all
    }

    /// Collects the amounts that the capacity depends on, besides the usage of the drives.
    pub async fn usage(self, driver: &Driver) -> Result<Usage, ShuttingDown> {
        let stored = self.clone().by_pool(driver).await?;
        let read = move |state: &MetaState, now_ms: u64| Usage {
            stored,
            trash: self.of_trash(state, now_ms),
            full_percent: state.settings().full_percent,
        };
        driver.read_with_time(read).await
    }

    /// Estimates the bytes of one copy of each pool's volumes, unless a node that is up has not reported.
    ///
    /// The reports of a large cluster have millions of entries. Each report is therefore a read of its own, and the
    /// leader handles heartbeats and requests in between.
    async fn by_pool(self, driver: &Driver) -> Result<Option<BTreeMap<String, u64>>, ShuttingDown> {
        let reporting = self.reports.len();
        let mut all: Map<BranchId, Reported> = Map::default();
        for (position, report) in self.reports.into_iter().enumerate() {
            let add = move |state: &MetaState| {
                let drives = report.drives.iter().filter_map(|drive| state.branches_on(DriveId(*drive)));
                for (branch, replicas) in drives.flatten() {
                    all.entry(*branch).or_default().add(*branch, *replicas, position, &report.branches);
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
