//! Estimates the space that a plan needs once its retention is reached.
//!
//! The best evidence is the space that a disk's history and snapshots hold now. Next come its backups, which miss the
//! blocks that were overwritten several times. Without either, the estimate assumes a rate of change.

use super::spec::Series;
use crate::core::commands::total;
use crate::features::protection::rewind;
use crate::features::protection::space::{Held, Holdings, holdings};
use crate::registry::View;
use crate::state::MetaState;
use protection_rules::backups::volume_record_name;
use proto::VolumeId;
use proto::text::{count, format_size};
use schedule::calendar::{DAY, HOUR, MINUTE};
use schema::rows::{Catalog, RepositoryConfig};
use schema::v1::{PlanCost, PlanSpec};
use std::collections::BTreeMap;

/// The share of a disk's data that is assumed to change each day, unless its backups show the rate.
const DAILY_PERCENT: u64 = 2;
/// A history or a series of snapshots that is younger than this says little about the rate of change.
const EVIDENCE_MIN_MS: u64 = 10 * MINUTE;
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

/// Returns the bytes that would be held after `period_ms` at the measured rate, if that is known.
fn extrapolate(held: Held, period_ms: u64) -> Option<u64> {
    (held.period_ms >= EVIDENCE_MIN_MS).then(|| {
        let bytes = u128::from(held.bytes) * u128::from(period_ms) / u128::from(held.period_ms);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    })
}

/// Returns the bytes of rewind and snapshots in one copy, if the holdings show a rate. `daily` fills the gaps.
fn measured_bytes(holdings: Holdings, snapshots: &Steps, rewind_ms: u64, daily: u64) -> Option<u64> {
    let Holdings { data, history, .. } = holdings;
    let assumed = changed_bytes(snapshots, data, daily);
    let points = total(snapshots.iter().map(|(points, _)| *points)).saturating_add(rewind_ms / MINUTE);
    // The rules overlap, so the longest one decides. Within the window, rewind retains the snapshots' data too.
    let periods = snapshots.iter().map(|(points, apart_ms)| points.saturating_mul(*apart_ms));
    let longest_ms = periods.fold(rewind_ms, u64::max);
    let bytes = match (extrapolate(history, rewind_ms), extrapolate(holdings.snapshots, longest_ms)) {
        (Some(history), snapshots) if rewind_ms > 0 => history.saturating_add(snapshots.unwrap_or(assumed)),
        (_, snapshots) => snapshots?,
    };
    Some(bytes.min(data.saturating_mul(points)))
}

/// `used` has the bytes in one copy of each volume that the nodes have reported, including its snapshots.
pub(super) fn estimate(
    view: &View,
    spec: &PlanSpec,
    disks: &[VolumeId],
    used: &BTreeMap<VolumeId, u64>,
    now_ms: u64,
) -> PlanCost {
    let state = view.state;
    let snapshots = Series::of_snapshots(spec).map(|series| steps(&series, now_ms)).unwrap_or_default();
    let local = [&snapshots[..], &[(spec.rewind_ms / MINUTE, MINUTE)]].concat();
    let remote = Vec::from_iter(
        spec.backups.iter().map(|entry| steps(&Series::new(&entry.schedule, entry.keep), now_ms)),
    );

    let mut cost = PlanCost::default();
    let mut evidence = Evidence::default();
    for &disk in disks {
        let row = &state.volumes()[&disk];
        let holdings = holdings(view, disk);
        if holdings.is_none()
            && (state.snapshot_count(disk) > 0 || rewind::history(state, disk).next().is_some())
        {
            cost.unmeasured.push(row.name.clone());
        }
        let data = holdings.map(|holdings| holdings.data).or(used.get(&disk).copied());
        let data = data.unwrap_or_else(|| state.size_of(disk));
        let known = measured_daily(state, disk);
        let daily = known.unwrap_or(data / 100 * DAILY_PERCENT);
        let measured =
            holdings.and_then(|holdings| measured_bytes(holdings, &snapshots, spec.rewind_ms, daily));
        evidence.by_holdings += usize::from(measured.is_some());
        evidence.by_backups += usize::from(known.is_some());
        evidence.daily = evidence.daily.saturating_add(daily);

        let copies = u64::from(state.branches()[&row.branch].class.copies);
        let in_cluster =
            measured.unwrap_or_else(|| changed_bytes(&local, data, daily)).saturating_mul(copies);
        let in_repositories =
            total(remote.iter().map(|steps| changed_bytes(steps, data, daily).saturating_add(data)));
        cost.data_bytes = cost.data_bytes.saturating_add(data);
        cost.cluster_bytes = cost.cluster_bytes.saturating_add(in_cluster);
        cost.repository_bytes = cost.repository_bytes.saturating_add(in_repositories);
    }
    cost.assumption = evidence.describe(cost.unmeasured.len());
    cost
}

/// The sources of an estimate.
#[derive(Default)]
struct Evidence {
    /// The number of disks whose history or snapshots show a rate.
    by_holdings: usize,
    /// The number of disks whose backups show a rate.
    by_backups: usize,
    /// The bytes per day that change on all disks, going by the backups and the assumed rate.
    daily: u64,
}

impl Evidence {
    fn describe(&self, unmeasured: usize) -> String {
        let rate = if self.by_backups == 0 {
            format!("{DAILY_PERCENT}% of the data changes each day")
        } else {
            format!(
                "{} changes each day, going by the backups of {} and {DAILY_PERCENT}% for any other",
                format_size(self.daily),
                count(self.by_backups, "disk")
            )
        };
        let text = if self.by_holdings == 0 {
            format!("This assumes that {rate}; a guest that keeps rewriting the same blocks needs more")
        } else {
            format!(
                "This extrapolates the space that the history and snapshots of {} hold now, and otherwise assumes that {rate}",
                count(self.by_holdings, "disk")
            )
        };
        if unmeasured == 0 {
            return text;
        }
        format!(
            "{text}. The measurement of {} is not finished, so preview the plan again",
            count(unmeasured, "disk")
        )
    }
}
