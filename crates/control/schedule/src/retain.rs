//! Retention rules, with the semantics of Proxmox's `keep-*` options for backups.
//!
//! The rules apply in order. `last` keeps the newest snapshots. `hourly` then keeps the newest snapshot of
//! each hour, going back in time, and `daily`, `weekly`, `monthly` and `yearly` do the same for their
//! periods. A rule skips periods in which an earlier rule already keeps a snapshot, so each rule reaches
//! further back. Periods without a snapshot do not count.
//!
//! The periods are those of the snapshots' local times. An hour that the clocks repeat counts twice.

use crate::calendar::{DAY, HOUR, Moment};
use crate::cron::Schedule;
use crate::zone::{Taken, Zone};
use std::collections::BTreeSet;

/// The number of snapshots that each rule keeps. If all are zero, every snapshot is kept.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Retention {
    /// The number of newest snapshots to keep.
    pub last: u32,
    /// The number of hours for which to keep one snapshot each.
    pub hourly: u32,
    /// The number of days for which to keep one snapshot each.
    pub daily: u32,
    /// The number of weeks, starting on Monday, for which to keep one snapshot each.
    pub weekly: u32,
    /// The number of months for which to keep one snapshot each.
    pub monthly: u32,
    /// The number of years for which to keep one snapshot each.
    pub yearly: u32,
}

proto::impl_message!(keep: Retention {
    1: uint32 = keep.last, |count: u32| keep.last = count;
    2: uint32 = keep.hourly, |count: u32| keep.hourly = count;
    3: uint32 = keep.daily, |count: u32| keep.daily = count;
    4: uint32 = keep.weekly, |count: u32| keep.weekly = count;
    5: uint32 = keep.monthly, |count: u32| keep.monthly = count;
    6: uint32 = keep.yearly, |count: u32| keep.yearly = count;
});

/// Maps a time to the number of the period that contains it.
type Period = fn(Taken) -> u64;

/// Returns the number of the week, from Monday, that contains a time. 1970-01-01 was a Thursday.
fn week_of(ms: u64) -> u64 {
    (ms / DAY + 3) / 7
}

fn month_of(ms: u64) -> u64 {
    let moment = Moment::from_unix_ms(ms);
    u64::from(moment.year) * 12 + u64::from(moment.month)
}

impl Retention {
    /// Returns whether no rule is set, so that every snapshot is kept.
    #[must_use]
    pub fn keeps_all(&self) -> bool {
        *self == Retention::default()
    }

    fn rules(&self) -> [(u32, Period); 6] {
        [
            (self.last, |time| time.unix_ms),
            // The start of the local hour in Unix time tells apart the two hours that begin at 02:00 in autumn.
            (self.hourly, |time| time.unix_ms.saturating_sub(time.clock_ms() % HOUR)),
            (self.daily, |time| time.clock_ms() / DAY),
            (self.weekly, |time| week_of(time.clock_ms())),
            (self.monthly, |time| month_of(time.clock_ms())),
            (self.yearly, |time| u64::from(Moment::from_unix_ms(time.clock_ms()).year)),
        ]
    }

    /// Returns the milliseconds that the first rule after `last` covers, such as 14 days for `daily=14,weekly=8`. A
    /// month counts as 31 days, and a year as 366. The result is 0 if no such rule is set.
    #[must_use]
    pub fn first_span_ms(&self) -> u64 {
        let rules = [
            (self.hourly, HOUR),
            (self.daily, DAY),
            (self.weekly, 7 * DAY),
            (self.monthly, 31 * DAY),
            (self.yearly, 366 * DAY),
        ];
        let first = rules.into_iter().find(|(count, _)| *count > 0);
        first.map_or(0, |(count, period_ms)| period_ms.saturating_mul(count.into()))
    }

    /// Like [`Retention::retained_in`], for times in Unix milliseconds that count in UTC.
    #[must_use]
    pub fn retained(&self, created_ms: &[u64]) -> BTreeSet<usize> {
        self.apply(&Vec::from_iter(created_ms.iter().map(|unix_ms| Zone::UTC.stamp(*unix_ms))))
    }

    /// Returns the indexes of the snapshots to keep. The times may be in any order. Among equal times, a higher index
    /// counts as newer.
    ///
    /// A snapshot without a local time counts in `zone`. It was taken under a retention in UTC, so it is also kept for
    /// as long as that would keep it.
    #[must_use]
    pub fn retained_in(&self, zone: Zone, times: &[Taken]) -> BTreeSet<usize> {
        let complete = |time: &Taken| if time.local_ms.is_some() { *time } else { zone.stamp(time.unix_ms) };
        let local = Vec::from_iter(times.iter().map(complete));
        let mut kept = self.apply(&local);
        if local.iter().any(|time| time.local_ms.is_some()) {
            let in_utc = self.promised_in_utc(&Vec::from_iter(times.iter().map(|time| time.unix_ms)));
            kept.extend(in_utc.into_iter().filter(|index| times[*index].local_ms.is_none()));
        }
        kept
    }

    /// Returns at least the snapshots that would remain if the rules had always counted in UTC.
    fn promised_in_utc(&self, created_ms: &[u64]) -> BTreeSet<usize> {
        let mut kept = self.retained(created_ms);
        if self.weekly == 0 || (self.monthly == 0 && self.yearly == 0) {
            return kept;
        }
        // In UTC, `weekly` deletes Monday, 29 March, in favour of Sunday, 4 April, so that 28 March later stands for
        // its month. A zone in the west keeps that Monday as its own Sunday, and it must not displace 28 March.
        let ends_in_its_month = |ms: u64| month_of((week_of(ms) * 7 + 3).saturating_mul(DAY)) == month_of(ms);
        let indexes =
            Vec::from_iter((0..created_ms.len()).filter(|index| ends_in_its_month(created_ms[*index])));
        let times = Vec::from_iter(indexes.iter().map(|index| created_ms[*index]));
        kept.extend(self.retained(&times).into_iter().map(|position| indexes[position]));
        kept
    }

    fn apply(&self, times: &[Taken]) -> BTreeSet<usize> {
        if self.keeps_all() {
            return (0..times.len()).collect();
        }
        let mut newest: Vec<usize> = (0..times.len()).collect();
        newest.sort_by_key(|i| std::cmp::Reverse((times[*i].unix_ms, *i)));
        let mut kept = BTreeSet::new();
        kept.extend(newest.iter().take(self.last as usize).copied());
        for (count, period) in self.rules().into_iter().skip(1) {
            let covered: BTreeSet<u64> = kept.iter().map(|i| period(times[*i])).collect();
            let mut taken = BTreeSet::new();
            for i in &newest {
                let id = period(times[*i]);
                if taken.len() < count as usize && !covered.contains(&id) && taken.insert(id) {
                    kept.insert(*i);
                }
            }
        }
        kept
    }
}

/// The maximum number of periods that `steady_state_count` examines per rule.
const PERIODS_MAX: usize = 100_000;

/// Returns the peak number of snapshots that a volume has under a long-running policy, which its quota must
/// allow. Returns `None` if the number is unbounded.
///
/// The result is the maximum of weekly samples over the year that follows `from_ms`.
#[must_use]
pub fn max_retained(schedules: &[Schedule], retention: &Retention, from_ms: u64) -> Option<u64> {
    let Some(zone) = schedules.first().map(Schedule::zone) else { return Some(0) };
    if retention.keeps_all() {
        return None;
    }
    // Add one, because a new snapshot is created before an old one is deleted.
    let last = |until: u64| schedules.iter().filter_map(|s| s.last_until(until)).max();
    let samples = (0..53).filter_map(|week| last(from_ms + week * 7 * DAY));
    samples.map(|now| steady_state_count(&last, retention, zone, now) + 1).max()
}

/// Returns the number of snapshots kept just after `now`, if one was created at every earlier due time.
/// `last` returns the last due time at or before its argument.
fn steady_state_count(
    last: &impl Fn(u64) -> Option<u64>,
    retention: &Retention,
    zone: Zone,
    now: u64,
) -> u64 {
    let mut kept = BTreeSet::new();
    for (i, (count, period)) in retention.rules().into_iter().enumerate() {
        let period = |unix_ms| period(zone.stamp(unix_ms));
        let covered: BTreeSet<u64> =
            kept.iter().map(|t| if i == 0 { u64::MAX } else { period(*t) }).collect();
        let mut left = count;
        let mut at = Some(now);
        for _ in 0..PERIODS_MAX {
            let Some(t) = at.filter(|_| left > 0) else { break };
            if !covered.contains(&period(t)) {
                kept.insert(t);
                left -= 1;
            }
            // Continue with the newest due time of an earlier period.
            at = last(period_start(period, t).saturating_sub(1)).filter(|before| *before < t);
        }
    }
    kept.len() as u64
}

/// Returns the first millisecond of the period that contains `t`, by binary search.
fn period_start(period: impl Fn(u64) -> u64, t: u64) -> u64 {
    let id = period(t);
    let mut low = 0;
    let mut high = t;
    while low < high {
        let middle = low.midpoint(high);
        if period(middle) < id { low = middle + 1 } else { high = middle }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn at(month: u32, day: u32, hour: u32) -> u64 {
        Moment { year: 2026, month, day, hour, minute: 0 }.unix_ms().unwrap()
    }
    fn kept(retention: Retention, times: &[u64]) -> Vec<u64> {
        retention.retained(times).into_iter().map(|i| times[i]).collect()
    }

    #[test]
    fn each_rule_reaches_further_back() {
        let mut times: Vec<u64> = (1..=30).flat_map(|day| [at(6, day, 1), at(6, day, 13)]).collect();
        times.extend((1..=31).map(|day| at(5, day, 1)));
        let retention = Retention { last: 2, daily: 3, weekly: 2, monthly: 2, ..Retention::default() };
        let mut expected = vec![
            at(6, 30, 13),
            at(6, 30, 1), // last
            at(6, 29, 13),
            at(6, 28, 13),
            at(6, 27, 13), // daily; the 30th is already covered
            at(6, 21, 13),
            at(6, 14, 13), // weekly; the weeks from the 22nd on are already covered
            at(5, 31, 1),  // monthly; June is already covered, and there is no earlier month
        ];
        expected.sort_unstable();
        let mut found = kept(retention, &times);
        found.sort_unstable();
        assert_eq!(found, expected);
    }

    #[test]
    fn an_empty_retention_keeps_everything() {
        assert_eq!(kept(Retention::default(), &[5, 5, 1]).len(), 3);
        assert_eq!(kept(Retention { last: 2, ..Retention::default() }, &[5, 9, 5]), [9, 5]);
    }

    #[test]
    fn a_week_begins_on_monday() {
        let sunday = at(11, 22, 12);
        let monday = at(11, 23, 12);
        let retention = Retention { weekly: 5, ..Retention::default() };
        assert_eq!(kept(retention, &[at(11, 17, 0), sunday, monday]), [sunday, monday]);
    }

    #[test]
    fn the_peak_count_includes_the_new_snapshot() {
        let s = |t: &str| Schedule::parse(t).unwrap();
        let keep =
            |last, hourly, daily, weekly| Retention { last, hourly, daily, weekly, ..Retention::default() };
        let most = |schedules: &[Schedule], retention| max_retained(schedules, &retention, at(3, 1, 7));
        assert_eq!(most(&[s("daily")], keep(0, 0, 7, 0)), Some(8), "seven retained and one new");
        assert_eq!(most(&[s("hourly")], keep(0, 24, 7, 0)), Some(24 + 7 + 1));
        assert_eq!(
            most(&[s("weekly")], keep(0, 0, 7, 4)),
            Some(7 + 4 + 1),
            "days without a snapshot do not count"
        );
        assert_eq!(most(&[s("daily"), s("0 12 * * *")], keep(10, 0, 0, 0)), Some(11));
        assert_eq!(most(&[s("daily")], Retention::default()), None);
        assert_eq!(most(&[], keep(5, 0, 0, 0)), Some(0));
    }

    /// Runs a schedule `runs` times after `from_ms`, and returns the times that remain.
    fn run(schedule: &str, retention: Retention, from_ms: u64, runs: usize) -> Vec<u64> {
        let schedule = Schedule::parse(schedule).unwrap();
        let mut existing = Vec::new();
        let mut now = from_ms;
        for _ in 0..runs {
            now = schedule.next_after(now).unwrap();
            add(&mut existing, schedule.zone().stamp(now), retention, schedule.zone());
        }
        existing.iter().map(|time| time.unix_ms).collect()
    }

    fn add(existing: &mut Vec<Taken>, new: Taken, retention: Retention, zone: Zone) {
        existing.push(new);
        *existing = retention.retained_in(zone, existing).into_iter().map(|i| existing[i]).collect();
    }

    #[test]
    fn a_change_of_the_clocks_joins_no_two_periods() {
        let none = Retention::default();
        for zone in ["Europe/London", "Atlantic/Azores", "America/Santiago", "Australia/Lord_Howe"] {
            for (times, retention, from_ms, runs) in [
                ("hourly", Retention { hourly: 999, ..none }, at(3, 27, 0), 240),
                ("hourly", Retention { hourly: 999, ..none }, at(10, 24, 0), 48),
                ("daily", Retention { daily: 999, ..none }, at(1, 1, 0), 365),
                ("0 0 * * mon", Retention { weekly: 999, ..none }, at(1, 1, 0), 53),
                ("monthly", Retention { monthly: 999, ..none }, at(1, 1, 0), 24),
            ] {
                assert_eq!(
                    run(&format!("{times} {zone}"), retention, from_ms, runs).len(),
                    runs,
                    "{times} {zone}"
                );
            }
        }
    }

    #[test]
    fn each_rule_keeps_the_last_run_of_a_local_period() {
        let none = Retention::default();
        // Midnight in India is at 18:30 UTC, and 22 November is a Sunday.
        for (retention, from_ms, expected) in [
            (Retention { hourly: 2, ..none }, at(6, 10, 17), at(6, 10, 18)),
            (Retention { daily: 2, ..none }, at(6, 10, 17), at(6, 10, 18)),
            (Retention { weekly: 2, ..none }, at(11, 22, 17), at(11, 22, 18)),
            (Retention { monthly: 2, ..none }, at(6, 30, 17), at(6, 30, 18)),
            (Retention { yearly: 2, ..none }, at(12, 31, 17), at(12, 31, 18)),
        ] {
            assert_eq!(run("*/30 * * * * Asia/Kolkata", retention, from_ms, 4), [expected, expected + HOUR]);
        }
    }

    /// Runs one policy twice. After `before` runs, one copy begins to count in its zone, as after an upgrade from 0.3.0.
    fn check_upgrade(schedule: &str, retention: Retention, from_ms: u64, before: usize) {
        let schedule = Schedule::parse(schedule).unwrap();
        let mut now = from_ms;
        let mut in_utc = Vec::new();
        for _ in 0..before {
            now = schedule.next_after(now).unwrap();
            add(&mut in_utc, Zone::UTC.stamp(now), retention, Zone::UTC);
        }
        let upgraded_ms = now;
        let mut in_zone = in_utc.clone();
        for _ in 0..300 {
            now = schedule.next_after(now).unwrap();
            let new = schedule.zone().stamp(now);
            add(&mut in_utc, Zone::UTC.stamp(now), retention, Zone::UTC);
            add(&mut in_zone, new, retention, Zone::fixed_at(new));
            for time in in_utc.iter().filter(|time| time.unix_ms <= upgraded_ms) {
                assert!(in_zone.contains(time), "{:?} is lost", Moment::from_unix_ms(time.unix_ms));
            }
        }
    }

    #[test]
    fn a_local_sunday_does_not_displace_the_earlier_snapshot_of_its_month() {
        let retention = Retention { daily: 3, weekly: 2, monthly: 3, ..Retention::default() };
        check_upgrade("0 22 * * * America/New_York", retention, at(3, 1, 12), 31);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn counting_in_the_zone_shortens_the_life_of_no_earlier_snapshot(
            times in prop::sample::select(&["daily", "0 22 * * *", "0 */8 * * *", "0 23 * * sun", "monthly"][..]),
            zone in prop::sample::select(&["Europe/London", "America/New_York", "Asia/Tokyo"][..]),
            counts in prop::array::uniform6(0..4u32), before in 1..150usize, start in 0..365u64,
        ) {
            let [last, hourly, daily, weekly, monthly, yearly] = counts;
            let retention = Retention { last, hourly, daily, weekly, monthly, yearly };
            prop_assume!(!retention.keeps_all());
            check_upgrade(&format!("{times} {zone}"), retention, at(1, 1, 0) + start * DAY, before);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        /// Compares `max_retained` with a simulated policy that creates a snapshot at each due time and then
        /// prunes.
        #[test]
        fn a_running_policy_stays_within_the_peak_count(
            which in 0..5usize, counts in prop::array::uniform4(0..5u32), start in 0..300u64,
        ) {
            let s = Schedule::parse(["daily", "0 */6 * * *", "0 3 * * mon,thu", "weekly", "monthly"][which]).unwrap();
            let retention = Retention { last: counts[0], hourly: 0, daily: counts[1], weekly: counts[2], monthly: counts[3], yearly: 0 };
            prop_assume!(!retention.keeps_all());
            let from = at(1, 1, 0) + start * DAY;
            let bound = max_retained(std::slice::from_ref(&s), &retention, from + 1000 * DAY).unwrap();
            let mut existing = Vec::new();
            let mut most = 0;
            let mut now = from;
            while let Some(t) = s.next_after(now).filter(|t| *t < from + 800 * DAY) {
                now = t;
                existing.push(t);
                most = most.max(existing.len() as u64);
                existing = kept(retention, &existing);
            }
            prop_assert!(most <= bound, "{most} > {bound}");
            prop_assert!(most + 2 >= bound, "{most} is far from {bound}");
        }
    }
}
