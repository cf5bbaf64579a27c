//! Decides which backups expire, and which of the snapshots that were taken for them. No clock is read.
//!
//! An *extra run* is a run of a plan that was started by hand. It often follows an accident, so its backup must not take
//! the place of the scheduled one from before. [`PlanRetention`] therefore gives it an expiry of its own.

use proto::text::{count, format_date};
use schedule::{Retention, Taken, Zone};
use schema::rows::{CatalogEntry, ScheduleRow, Timeline};
use schema::snapshots::Keeper;
use schema::v1;
use std::collections::{BTreeMap, BTreeSet};

/// Returns those of a volume's snapshots, given oldest first, that were made for `repository` and are not retained.
/// `keep_local` gives the number that a policy retains, or `None` if the policy was deleted.
///
/// The snapshot of the newest scheduled backup stays, and so does that of a backup in `damaged`, until a later scheduled
/// backup is not damaged.
pub fn expired_snapshots<'a>(
    snapshots: &'a [v1::Snapshot],
    repository: &str,
    damaged: &[String],
    keep_local: impl Fn(&str) -> Option<u32>,
) -> Vec<&'a v1::Snapshot> {
    let base = snapshots.iter().rfind(|snapshot| snapshot.marks().backups.contains_key(repository));
    let mut newer: BTreeMap<Option<String>, u32> = BTreeMap::new();
    let mut has_newer_scheduled = false;
    let is_expired = |snapshot: &&v1::Snapshot| {
        let marks = snapshot.marks();
        if snapshot.purpose().keeper() != Keeper::System || marks.repository.as_deref() != Some(repository) {
            return false;
        }

        let backup = marks.backups.get(repository);
        let is_damaged = backup.is_some_and(|id| damaged.contains(id));
        let is_scheduled = backup.is_some() && marks.policy.is_some();
        let awaits_successor = (is_damaged || is_scheduled) && !has_newer_scheduled;
        has_newer_scheduled |= is_scheduled && !is_damaged;

        // The snapshots of a policy that was deleted are left to the administrator.
        let retained = marks.policy.as_deref().map_or(0, |policy| keep_local(policy).unwrap_or(u32::MAX));
        let count = newer.entry(marks.policy).or_default();
        *count += 1;
        let is_base_elsewhere = marks.backups.keys().any(|other| other != repository);
        *count > retained && base != Some(*snapshot) && !is_base_elsewhere && !awaits_successor
    };
    snapshots.iter().rev().filter(is_expired).collect()
}

/// Returns the indexes of the backups that expire. `times` are those of one volume's backups, in the order in which the
/// backups were made. That order decides which are the newest. See [`Retention::retained_in`] for `zone`.
pub fn expired_backups(times: &[Taken], keep: &Retention, zone: Zone) -> Vec<usize> {
    let dates = Vec::from_iter(times.iter().map(|time| time.unix_ms));
    // Where the clock was set back, the later dates are shifted so that they continue from the earlier ones.
    let mut ordered = times.to_vec();
    for index in 1..dates.len() {
        let shifted_ms =
            ordered[index - 1].unix_ms.saturating_add(dates[index].saturating_sub(dates[index - 1]));
        ordered[index] = Zone::fixed_at(times[index]).stamp(shifted_ms);
    }
    let mut retained = keep.retained_in(zone, &ordered);
    // A backup that is dated after a later one must not take the place of a real day, week or month.
    let mut credible = Vec::<usize>::new();
    for (index, date) in dates.iter().enumerate() {
        credible.retain(|earlier| dates[*earlier] <= *date);
        credible.push(index);
    }
    if *keep != (Retention { last: keep.last, ..Retention::default() }) {
        let credible_times = Vec::from_iter(credible.iter().map(|index| times[*index]));
        retained.extend(keep.retained_in(zone, &credible_times).into_iter().map(|index| credible[index]));
    }
    (0..dates.len()).filter(|index| !retained.contains(index)).collect()
}

/// Returns the slot that a scheduled backup with a snapshot from `taken_ms` stands for.
///
/// That is the latest slot, because missed runs are made up only once, and a queued backup also serves later runs. There
/// is none if the schedule got its times after that slot.
#[must_use]
pub fn slot_of(schedule: &ScheduleRow, taken_ms: u64) -> Option<u64> {
    let slot_ms = schedule.times.iter().filter_map(|times| times.last_until(taken_ms)).max()?;
    (slot_ms >= schedule.created_ms).then_some(slot_ms)
}

/// A backup of one volume of a group, for [`expired_in_group`].
#[derive(Clone, Copy)]
pub struct GroupBackup<'a> {
    /// When its snapshot was taken, in Unix milliseconds.
    pub taken_ms: u64,
    /// The time for which it counts: the slot of a scheduled backup, and otherwise `taken_ms`.
    pub due: Taken,
    /// Whether an extra run has made it.
    pub is_extra: bool,
    /// Identifies the snapshot. The backups that show one instant have the same value.
    pub instant: &'a str,
}

impl<'a> GroupBackup<'a> {
    /// Describes a backup for a retention. See [`GroupBackup::instant`].
    #[must_use]
    pub fn of(backup: &CatalogEntry, instant: &'a str) -> GroupBackup<'a> {
        let due = Taken { unix_ms: backup.slot_ms.unwrap_or(backup.taken_ms), local_ms: backup.local_ms };
        GroupBackup { taken_ms: backup.taken_ms, due, is_extra: backup.is_extra(), instant }
    }
}

/// Like [`expired_backups`], but leaves the backups of extra runs out of the count and out of the result.
fn expired_without_extras(backups: &[GroupBackup], keep: &Retention, zone: Zone) -> Vec<usize> {
    let counted = Vec::from_iter((0..backups.len()).filter(|index| !backups[*index].is_extra));
    let times = Vec::from_iter(counted.iter().map(|index| backups[*index].due));
    expired_backups(&times, keep, zone).into_iter().map(|position| counted[position]).collect()
}

/// Returns the indexes of a volume's backups, given oldest first, that `backup prune` deletes. The rules apply to all of
/// them, but the backup of an extra run displaces only others of its kind.
pub fn pruned_backups(backups: &[GroupBackup], keep: &Retention) -> Vec<usize> {
    // The slot of a late backup can precede an earlier manual one, which would then look like a backup from the future.
    // A backup therefore expires only if it does so both by the slots and by the real times.
    let times =
        Vec::from_iter(backups.iter().map(|backup| Zone::fixed_at(backup.due).stamp(backup.taken_ms)));
    let regular = expired_without_extras(backups, keep, Zone::UTC);
    let mut expired = expired_backups(&times, keep, Zone::UTC);
    expired.retain(|index| backups[*index].is_extra || regular.binary_search(index).is_ok());
    expired
}

/// The conditions on which the backup of an extra run expires. If both are set, both must be met.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Expiry {
    /// The plan's first run after this time deletes it. In Unix milliseconds.
    pub at_ms: Option<u64>,
    /// The number of further backups that the plan must make.
    pub after_backups: Option<u32>,
}

impl Expiry {
    /// Returns a phrase such as `expires after 2 more backups`, unless the backup has no expiry.
    #[must_use]
    pub fn describe(self) -> Option<String> {
        let date = self.at_ms.map(format_date);
        let backups = self.after_backups.map(|number| count(number, "more backup"));
        match (date, backups) {
            (Some(date), Some(backups)) => {
                Some(format!("expires {date} or after {backups}, whichever is later"))
            }
            (Some(date), None) => Some(format!("expires {date}")),
            (None, Some(backups)) => Some(format!("expires after {backups}")),
            (None, None) => None,
        }
    }
}

/// The retention of a plan's backups in one repository, at one moment.
#[derive(Clone, Debug)]
pub struct PlanRetention {
    /// The plan's rules.
    pub keep: Retention,
    /// The time zone of its schedule.
    pub zone: Zone,
    /// The jumps of the cluster's clock, which do not count towards an age.
    pub timeline: Timeline,
    /// The cluster's clock in Unix milliseconds.
    pub now_ms: u64,
}

impl PlanRetention {
    /// Returns the expiry of an extra run's backup, after which the plan has made `newer` backups of the same volume.
    ///
    /// The backup stays while it is among the plan's `last` ones, and for [`Retention::first_span_ms`].
    #[must_use]
    pub fn expiry_of_extra(&self, taken_ms: u64, newer: usize) -> Expiry {
        let missing = self.keep.last.saturating_sub(u32::try_from(newer).unwrap_or(u32::MAX));
        let span_ms = self.keep.first_span_ms();
        let start_ms = self.now_ms.saturating_sub(self.timeline.age_ms(taken_ms, self.now_ms));
        Expiry {
            at_ms: (span_ms > 0 || missing == 0).then_some(start_ms.saturating_add(span_ms)),
            after_backups: (missing > 0).then_some(missing),
        }
    }

    /// Returns the sorted indexes of the plan's backups of one volume, given oldest first, that have expired. The
    /// newest never has.
    #[must_use]
    pub fn expired(&self, backups: &[GroupBackup]) -> Vec<usize> {
        if self.keep.keeps_all() {
            return Vec::new();
        }
        let mut expired = expired_without_extras(backups, &self.keep, self.zone);
        for (index, backup) in backups.iter().enumerate() {
            let newer = backups.len() - 1 - index;
            if backup.is_extra && newer > 0 {
                let Expiry { at_ms, after_backups } = self.expiry_of_extra(backup.taken_ms, newer);
                if after_backups.is_none() && at_ms.is_some_and(|at_ms| at_ms <= self.now_ms) {
                    expired.push(index);
                }
            }
        }
        expired.sort_unstable();
        expired
    }
}

/// Applies a retention to volumes that are restored together, such as the disks of a guest. `select` returns the sorted
/// indexes of the backups that one volume alone would lose. Returns the indexes of the expired backups for each volume.
///
/// An instant that one volume retains is retained for all. For example, if one disk has missed the last run of March,
/// its monthly backup is from the run before. The other disks then keep their backups of that run too.
pub fn expired_in_group(
    volumes: &[Vec<GroupBackup>],
    select: impl Fn(&[GroupBackup]) -> Vec<usize>,
) -> Vec<Vec<usize>> {
    let mut retained = BTreeSet::new();
    let mut expired = Vec::new();
    for backups in volumes {
        let indexes = select(backups);
        for (index, backup) in backups.iter().enumerate() {
            if indexes.binary_search(&index).is_err() {
                retained.insert(backup.instant);
            }
        }
        expired.push(indexes);
    }
    for (backups, indexes) in volumes.iter().zip(&mut expired) {
        indexes.retain(|index| !retained.contains(backups[*index].instant));
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;
    use schedule::calendar::{DAY, HOUR, MINUTE};
    use schema::rows::{CatalogEntry, StartBackups};

    fn expired_backups(dates: &[u64], keep: &Retention) -> Vec<usize> {
        super::expired_backups(
            &Vec::from_iter(dates.iter().map(|date| Zone::UTC.stamp(*date))),
            keep,
            Zone::UTC,
        )
    }

    fn plan(keep: Retention, now_ms: u64) -> PlanRetention {
        PlanRetention { keep, zone: Zone::UTC, timeline: Timeline::default(), now_ms }
    }

    fn scheduled(date: u64) -> GroupBackup<'static> {
        GroupBackup { taken_ms: date, due: Zone::UTC.stamp(date), is_extra: false, instant: "" }
    }

    fn extra(date: u64) -> GroupBackup<'static> {
        GroupBackup { is_extra: true, ..scheduled(date) }
    }

    #[test]
    fn an_extra_run_displaces_no_scheduled_backup_under_any_rule() {
        let none = Retention::default();
        let backups = [scheduled(DAY), extra(DAY + 1), extra(400 * DAY)];
        for keep in [
            Retention { last: 1, ..none },
            Retention { hourly: 1, ..none },
            Retention { daily: 1, ..none },
            Retention { weekly: 1, ..none },
            Retention { monthly: 1, ..none },
            Retention { yearly: 1, ..none },
        ] {
            assert_eq!(plan(keep, 999 * DAY).expired(&backups), [1], "{keep:?}");
            assert_eq!(pruned_backups(&backups, &keep), [1], "{keep:?}");
        }
    }

    #[test]
    fn the_backup_of_an_extra_run_expires_when_it_has_said() {
        let keep = Retention { daily: 14, monthly: 6, ..Retention::default() };
        let taken_ms = DAY + 9 * HOUR;
        let end_ms = taken_ms + 14 * DAY;
        let shown = plan(keep, taken_ms).expiry_of_extra(taken_ms, 0).describe();
        assert_eq!(shown.unwrap(), "expires 1970-01-16T09:00:00Z");
        let backups = [extra(taken_ms), extra(taken_ms + HOUR), scheduled(2 * DAY)];
        assert!(plan(keep, end_ms - 1).expired(&backups).is_empty());
        assert_eq!(plan(keep, end_ms).expired(&backups), [0]);

        let among_the_last = plan(Retention { last: 3, ..keep }, end_ms);
        assert_eq!(among_the_last.expiry_of_extra(taken_ms, 2).after_backups, Some(1));
        assert!(among_the_last.expired(&backups).is_empty());

        let mut jumped = plan(keep, 101 * DAY);
        jumped.timeline.jump(2 * DAY, 100 * DAY);
        assert!(jumped.expired(&backups).is_empty());
    }

    #[test]
    fn a_late_backup_counts_for_its_slot() {
        let daily = Retention { daily: 3, ..Retention::default() };
        let hourly = Retention { hourly: 3, ..Retention::default() };
        for (text, keep) in [
            ("30 23 * * *", daily),
            ("30 23 * * * Europe/Berlin", daily),
            ("30 * * * *", hourly),
            ("30 * * * * Asia/Kolkata", hourly),
        ] {
            let times = vec![schedule::Schedule::parse(text).unwrap()];
            let row = ScheduleRow::new("p", times, &StartBackups {}, 20_000 * DAY + MINUTE);
            assert_eq!(slot_of(&row, row.created_ms), None);

            let mut due_ms = row.created_ms;
            let backups = [10, 40, 10].map(|late| {
                due_ms = row.next_slot_after(due_ms).unwrap();
                let taken_ms = due_ms + late * MINUTE;
                let slot_ms = slot_of(&row, taken_ms);
                assert_eq!(slot_ms, Some(due_ms));
                let local_ms = row.zone().stamp(due_ms).local_ms;
                GroupBackup::of(&CatalogEntry { taken_ms, slot_ms, local_ms, ..Default::default() }, "")
            });
            let retention = PlanRetention { zone: row.zone(), ..plan(keep, due_ms) };
            assert!(retention.expired(&backups).is_empty(), "{text}");
            assert!(pruned_backups(&backups, &keep).is_empty(), "{text}");
        }
    }

    #[test]
    fn backups_that_lack_a_local_time_count_in_the_zone_of_their_plan() {
        let schedule = schedule::Schedule::parse("monthly Europe/London").unwrap();
        let slots = std::iter::successors(Some(20_000 * DAY), |slot| schedule.next_after(*slot));
        let backups = Vec::from_iter(slots.skip(1).take(12).map(scheduled));
        let in_utc = plan(Retention { monthly: 12, ..Retention::default() }, 0);
        assert_eq!(in_utc.expired(&backups).len(), 1);
        assert!(PlanRetention { zone: schedule.zone(), ..in_utc }.expired(&backups).is_empty());
    }

    #[test]
    fn a_disk_keeps_the_backups_that_match_those_of_a_disk_that_has_missed_runs() {
        let runs = [(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "e")];
        let all = runs.map(|(date, instant)| GroupBackup { instant, ..scheduled(date) });
        let disks = [all.to_vec(), vec![all[0], all[1], all[4]]];
        let keep = Retention { last: 2, ..Retention::default() };
        assert_eq!(expired_in_group(&disks, |backups| plan(keep, 0).expired(backups)), [vec![0, 2], vec![0]]);
    }

    #[test]
    fn the_order_and_not_the_date_decides_which_backups_are_the_newest() {
        assert_eq!(expired_backups(&[7, 900, 8, 2], &Retention { last: 2, ..Retention::default() }), [0, 1]);
    }

    #[test]
    fn a_backup_from_the_future_displaces_no_day_and_expires_in_its_turn() {
        let dates = [1, 2, 500, 3, 4, 5].map(|day| day * DAY);
        let keep = Retention { daily: 3, ..Retention::default() };
        assert!(!expired_backups(&dates[..4], &keep).contains(&0));
        assert_eq!(expired_backups(&dates, &keep), [0, 1, 2]);
    }

    #[test]
    fn only_a_sound_scheduled_backup_replaces_a_scheduled_or_damaged_snapshot() {
        // Each run is given by whether it was scheduled, and by the ID of its backup.
        let expired = |runs: &[(bool, &str)]| {
            let mut snapshots = Vec::new();
            for (generation, (is_scheduled, backup)) in (0..).zip(runs) {
                let mut marks = v1::Marks::equal_to("r", backup);
                marks.backups.retain(|_, id| !id.is_empty());
                marks.repository = Some("r".into());
                marks.policy = is_scheduled.then(|| "p".into());
                let purpose = v1::SnapshotPurpose::Backup.into();
                snapshots.push(v1::Snapshot {
                    generation,
                    marks: Some(marks),
                    purpose,
                    ..Default::default()
                });
            }
            let expired = expired_snapshots(&snapshots, "r", &["bad".into()], |_| Some(1));
            Vec::from_iter(expired.iter().map(|snapshot| snapshot.generation))
        };
        assert_eq!(expired(&[(true, "ok"), (false, "ok"), (false, "ok")]), [1]);
        assert!(expired(&[(true, "ok"), (true, ""), (false, "ok")]).is_empty());
        assert!(expired(&[(true, "bad"), (false, "bad"), (true, "bad"), (false, "ok")]).is_empty());
        assert_eq!(expired(&[(true, "bad"), (false, "bad"), (true, "ok")]), [1, 0]);
    }

    #[test]
    fn only_own_snapshots_expire_and_never_the_base() {
        let snapshot =
            |(generation, (policy, repository, backed_up_to)): (u32, (Option<&str>, &str, &str))| {
                let marks = Some(v1::Marks {
                    policy: policy.map(String::from),
                    repository: Some(repository.into()),
                    backups: backed_up_to.split_whitespace().map(|name| (name.into(), "id".into())).collect(),
                    ..Default::default()
                });
                v1::Snapshot {
                    generation,
                    marks,
                    purpose: v1::SnapshotPurpose::Backup.into(),
                    ..Default::default()
                }
            };
        let history = [
            (None, "r", "r"),
            (Some("deleted"), "r", "r"),
            (Some("p"), "other", "other"),
            (Some("p"), "r", "r other"),
            (Some("p"), "r", "r"),
            (None, "r", "r"),
            // This is the base, and the later backups have failed.
            (Some("p"), "r", "r"),
            (Some("p"), "r", ""),
            (Some("p"), "r", ""),
        ];
        let mut snapshots: Vec<_> = (0..).zip(history).map(snapshot).collect();
        snapshots[0].set_purpose(v1::SnapshotPurpose::Safety);
        let expired = expired_snapshots(&snapshots, "r", &[], |policy| (policy == "p").then_some(1));
        assert_eq!(Vec::from_iter(expired.iter().map(|snapshot| snapshot.generation)), [7, 5, 4]);
    }
}
