//! Finds the existing points that a new plan would delete, with the functions that later delete them.

use super::members::guest_name;
use super::spec::Series;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::snapshots::policy::commands::{expired_snapshots, stamp_slot};
use crate::state::MetaState;
use crate::stored::TakeSnapshots;
use protection_rules::backups::policy_name;
use protection_rules::backups::retention::{GroupBackup, PlanRetention, expired_in_group};
use proto::VolumeId;
use schedule::calendar::MINUTE;
use schema::guests::key_of;
use schema::rows::CatalogEntry;
use schema::v1::{PlanBackups, PlanLoss, PlanSpec};
use std::collections::{BTreeMap, BTreeSet};

/// The most future runs that a comparison assumes.
const UPCOMING_MAX: usize = 200;

/// Returns the future runs to assume under the old and under the new settings.
///
/// A faster schedule shortens a plan too: `last=7` reaches back a week with daily runs, but not with hourly ones. One
/// old run is therefore compared with all new runs that take its place.
fn upcoming(old: Option<&Series>, new: &Series, now_ms: u64) -> [Vec<u64>; 2] {
    let slots = Vec::from_iter(old.into_iter().flat_map(|old| old.slots_after(now_ms).take(2)));
    let [first, second] = slots[..] else { return Default::default() };
    let runs = new.slots_after(first - 1).take_while(|slot_ms| *slot_ms < second);
    let runs = Vec::from_iter(runs.take(UPCOMING_MAX));
    if runs.len() > 1 { [vec![first], runs] } else { Default::default() }
}

/// The backups that one policy has made of a guest.
#[derive(Default)]
struct Backups<'a> {
    by_lineage: BTreeMap<&'a str, Vec<&'a CatalogEntry>>,
    /// The number of older ones that the catalog does not list.
    omitted: u64,
}

fn instant(backup: &CatalogEntry) -> &str {
    backup.instant.as_deref().unwrap_or(&backup.id)
}

impl<'a> Backups<'a> {
    /// Returns the instants that expire, each with its time. A pin only postpones that, so it is ignored.
    fn expired(&self, cx: &BackupContext, series: &Series, upcoming: &[u64]) -> BTreeMap<&'a str, u64> {
        let zone = series.zone();
        let retention =
            PlanRetention { keep: series.keep, zone, timeline: cx.state.timeline(), now_ms: cx.now_ms };
        let mut disks: Vec<Vec<GroupBackup<'a>>> = Vec::new();
        for mut backups in self.by_lineage.values().cloned() {
            backups.sort_by_key(|backup| (backup.sequence, backup.taken_ms));
            let made = backups.into_iter().map(|backup| GroupBackup::of(backup, instant(backup)));
            // The future runs share one instant, which the last of them retains.
            let future = upcoming.iter().map(|date| GroupBackup {
                taken_ms: *date,
                due: stamp_slot(cx.state, zone, *date),
                is_extra: false,
                instant: "",
            });
            disks.push(made.chain(future).collect());
        }
        let mut expired = BTreeMap::new();
        for (backups, indexes) in
            disks.iter().zip(expired_in_group(&disks, |backups| retention.expired(backups)))
        {
            expired
                .extend(indexes.into_iter().map(|index| (backups[index].instant, backups[index].taken_ms)));
        }
        expired
    }
}

/// The losses by the names of their guests.
#[derive(Default)]
pub(super) struct Losses(BTreeMap<String, PlanLoss>);

impl Losses {
    pub fn into_list(self) -> Vec<PlanLoss> {
        self.0.into_values().collect()
    }

    /// Returns the guest's loss, after extending it to a point of this time.
    fn at(&mut self, guest: &str, time_ms: u64) -> &mut PlanLoss {
        let empty = || PlanLoss { guest: guest.into(), oldest_ms: time_ms, ..PlanLoss::default() };
        let loss = self.0.entry(guest.into()).or_insert_with(empty);
        loss.oldest_ms = loss.oldest_ms.min(time_ms);
        loss.newest_ms = loss.newest_ms.max(time_ms);
        loss
    }

    /// Adds the minutes of a disk that lie outside a new window.
    pub fn add_minutes(&mut self, cx: &BackupContext, disk: VolumeId, window_ms: u64) {
        let uptime_ms = cx.core.uptime_ms().max(cx.state.uptime_ms());
        let points = cx.state.history(disk).map(|(_, point)| point);
        let lost = Vec::from_iter(points.take_while(|point| point.uptime_ms + window_ms <= uptime_ms));
        let Some((oldest, newest)) = lost.first().zip(lost.last()) else { return };
        let minutes: u64 = lost.iter().map(|point| (point.last_ms - point.first_ms) / MINUTE + 1).sum();
        let guest = guest_name(cx.state, disk);
        self.at(&guest, oldest.first_ms);
        let loss = self.at(&guest, newest.last_ms);
        loss.minutes = loss.minutes.max(minutes);
    }

    /// Adds the snapshots that the plan would no longer retain. The disks that are `leaving` it keep theirs. Those in
    /// the trash count, because the new retention applies once they return.
    pub fn add_snapshots(
        &mut self,
        state: &MetaState,
        spec: &PlanSpec,
        leaving: &BTreeSet<VolumeId>,
        now_ms: u64,
    ) {
        let old = super::all(state).get(&spec.name).and_then(Series::of_snapshots);
        let Some((old, new)) = old.zip(Series::of_snapshots(spec)).filter(|(old, new)| old != new) else {
            return;
        };
        let Some((policy, _)) = state.schedule_named::<TakeSnapshots>(&spec.name) else { return };
        let [old_runs, new_runs] = upcoming(Some(&old), &new, now_ms);
        let mut groups = BTreeMap::<_, Vec<VolumeId>>::new();
        for &(disk, schedule) in state.schedule_runs().keys() {
            if schedule == policy && !leaving.contains(&disk) {
                // A disk that takes no part in the runs retains nothing for the others.
                groups
                    .entry((guest_name(state, disk), super::is_captured(state, disk)))
                    .or_default()
                    .push(disk);
            }
        }
        let mut lost = BTreeSet::new();
        for ((guest, _), disks) in &groups {
            // A protection or a clone only postpones a deletion, so nothing is spared here.
            let expired = |series: &Series, runs: &[u64]| {
                let stamp = |slot_ms| stamp_slot(state, series.zone(), slot_ms);
                let runs = Vec::from_iter(runs.iter().copied().map(stamp));
                let keys =
                    expired_snapshots(state, disks, &series.keep, stamp(now_ms), &runs, u64::MAX, |_| false);
                BTreeSet::from_iter(keys)
            };
            let keys = &expired(&new, &new_runs) - &expired(&old, &old_runs);
            lost.extend(keys.iter().map(|key| (guest, state.snapshots()[key].created_ms)));
        }
        for (guest, time_ms) in lost {
            self.at(guest, time_ms).snapshots += 1;
        }
    }

    /// Adds the backups in one repository that the plan would no longer retain. Retention goes by the plan's name, so
    /// those of a deleted plan count, and so do those of a guest that has left the plan and may return.
    pub fn add_backups(&mut self, cx: &BackupContext, plan: &str, entry: &PlanBackups) {
        let mut entries = super::all(cx.state).get(plan).into_iter().flat_map(|spec| &spec.backups);
        let old = entries
            .find(|old| old.repository == entry.repository)
            .map(|old| Series::new(&old.schedule, old.keep));
        let new = Series::new(&entry.schedule, entry.keep);
        if old.as_ref() == Some(&new) {
            return;
        }
        let [old_runs, new_runs] = upcoming(old.as_ref(), &new, cx.now_ms);
        let may_keep_less = !new_runs.is_empty()
            || old
                .as_ref()
                .is_none_or(|old| new.counts().into_iter().zip(old.counts()).any(|(new, old)| new < old));
        for ((guest, _), backups) in backups_by_guest(cx, plan, &entry.repository) {
            let anyway = old.as_ref().map(|old| backups.expired(cx, old, &old_runs)).unwrap_or_default();
            for (instant, time_ms) in backups.expired(cx, &new, &new_runs) {
                if !anyway.contains_key(instant) {
                    self.at(&guest, time_ms).backups += 1;
                }
            }
            // The dates of the omitted backups are unknown, so all of them may be lost.
            if may_keep_less && backups.omitted > 0 {
                let oldest_ms = backups.by_lineage.values().flatten().map(|backup| backup.taken_ms).min();
                self.at(&guest, oldest_ms.unwrap_or(0)).backups += backups.omitted;
            }
        }
    }
}

/// Groups a plan's backups by their guest, and by whether their disk still takes part in its runs.
fn backups_by_guest<'a>(
    cx: &BackupContext<'a>,
    plan: &str,
    repository: &str,
) -> BTreeMap<(String, bool), Backups<'a>> {
    let policy = policy_name(plan, repository);
    let mut guests = BTreeMap::<_, Backups<'a>>::new();
    for catalog in cx.catalogs(repository) {
        for backup in catalog.backups.iter().filter(|backup| backup.policy == policy) {
            let key = match (cx.owner(backup).and_then(|name| cx.state.volume_named(name)), &backup.guest) {
                (Some((disk, _)), _) => (guest_name(cx.state, disk), super::is_captured(cx.state, disk)),
                (None, Some(guest)) => (guest.name.clone(), false),
                (None, None) => (key_of(&backup.volume, &BTreeMap::new()).name, false),
            };
            let found = guests.entry(key).or_default();
            found.by_lineage.entry(backup.lineage.as_str()).or_default().push(backup);
            found.omitted = found.omitted.max(catalog.omitted);
        }
    }
    guests
}
