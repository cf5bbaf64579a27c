//! Estimates the space that a plan needs once its retention is reached.

use super::spec::Series;
use crate::core::commands::total;
use crate::state::MetaState;
use proto::VolumeId;
use proto::text::{count, format_size};
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::backups::volume_record_name;
use schema::rows::{Catalog, RepositoryConfig};
use schema::v1::{PlanCost, PlanSpec};
use std::collections::BTreeMap;

/// The share of a disk's data that is assumed to change each day, unless its backups show the rate.
const DAILY_PERCENT: u64 = 2;
/// The periods of the retention rules, in the order of [`Series::counts`].
const PERIODS_MS: [u64; 6] = [0, HOUR, DAY, 7 * DAY, 30 * DAY, 365 * DAY];

/// For each rule of a series, the number of its points and the milliseconds between them.
type Steps = Vec<(u64, u64)>;

fn steps(series: &Series, now_ms: u64) -> Steps {
    let slots = Vec::from_iter(series.slots_after(now_ms).take(11));
    let interval_ms = slots.first().zip(slots.last()).map_or(0, |(first, last)| (last - first) / 10);
    series.counts().into_iter().zip(PERIODS_MS.map(|period_ms| period_ms.max(interval_ms))).collect()
}

/// Returns the bytes by which the points differ from their successors. None can differ by more than all of the data.
fn changed_bytes(steps: &[(u64, u64)], data: u64, daily: u64) -> u64 {
    total(steps.iter().map(|(points, apart_ms)| {
        (daily.saturating_mul(apart_ms / MINUTE) / (DAY / MINUTE)).min(data).saturating_mul(*points)
    }))
}

/// Returns the bytes per day that the volume's newest backups have read. Retention has thinned out the older ones.
fn measured_daily(state: &MetaState, disk: VolumeId) -> Option<u64> {
    let tables = state.backups();
    tables.named::<RepositoryConfig>().find_map(|(repository, _)| {
        let catalog =
            tables.find::<Catalog>(&volume_record_name(repository, &state.volumes()[&disk].name))?;
        let newest =
            Vec::from_iter(catalog.backups.iter().rev().filter(|backup| backup.volume_id == disk.0).take(7));
        let (base, later) = newest.split_last()?;
        let minutes = later.first()?.taken_ms.saturating_sub(base.taken_ms) / MINUTE;
        let read = total(later.iter().map(|backup| backup.read_bytes));
        (minutes >= HOUR / MINUTE).then(|| read.saturating_mul(DAY / MINUTE) / minutes)
    })
}

/// `used` has the bytes in one copy of each volume that has been measured.
pub(super) fn estimate(
    state: &MetaState,
    spec: &PlanSpec,
    disks: &[VolumeId],
    used: &BTreeMap<VolumeId, u64>,
    now_ms: u64,
) -> PlanCost {
    let mut local = Series::of_snapshots(spec).map(|series| steps(&series, now_ms)).unwrap_or_default();
    local.push((spec.rewind_ms / MINUTE, MINUTE));
    let remote = Vec::from_iter(
        spec.backups.iter().map(|entry| steps(&Series::new(&entry.schedule, entry.keep), now_ms)),
    );

    let mut cost = PlanCost::default();
    let mut all_daily = 0_u64;
    let mut measured = 0;
    for &disk in disks {
        let data = used.get(&disk).copied().unwrap_or_else(|| state.size_of(disk));
        let known = measured_daily(state, disk);
        let daily = known.unwrap_or(data / 100 * DAILY_PERCENT);
        measured += usize::from(known.is_some());
        all_daily = all_daily.saturating_add(daily);

        let copies = u64::from(state.branches()[&state.volumes()[&disk].branch].class.copies);
        let in_cluster = changed_bytes(&local, data, daily).saturating_mul(copies);
        let in_repositories =
            total(remote.iter().map(|steps| changed_bytes(steps, data, daily).saturating_add(data)));
        cost.data_bytes = cost.data_bytes.saturating_add(data);
        cost.cluster_bytes = cost.cluster_bytes.saturating_add(in_cluster);
        cost.repository_bytes = cost.repository_bytes.saturating_add(in_repositories);
    }
    let rate = if measured == 0 {
        format!("{DAILY_PERCENT}% of the data changes each day")
    } else {
        format!(
            "{} changes each day, going by the backups of {} and {DAILY_PERCENT}% for any other",
            format_size(all_daily),
            count(measured, "disk")
        )
    };
    cost.assumption =
        format!("This assumes that {rate}; a guest that keeps rewriting the same blocks needs more");
    cost
}
