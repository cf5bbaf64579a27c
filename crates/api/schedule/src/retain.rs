//! Retention rules, with the semantics of Proxmox's `keep-*` options for backups.
//!
//! The rules apply in order. `last` keeps the newest snapshots. `hourly` then keeps the newest snapshot of
//! each hour, going back in time, and `daily`, `weekly`, `monthly` and `yearly` do the same for their
//! periods. A rule skips periods in which an earlier rule already keeps a snapshot, so each rule reaches
//! further back. Periods without a snapshot do not count.

use crate::calendar::{DAY, HOUR, Moment};
use crate::cron::Schedule;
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

/// Maps a time in Unix milliseconds to the number of the period that contains it. It is monotonic.
type Period = fn(u64) -> u64;

impl Retention {
    /// Returns whether no rule is set, so that every snapshot is kept.
    #[must_use]
    pub fn keeps_all(&self) -> bool {
        *self == Retention::default()
    }
    fn rules(&self) -> [(u32, Period); 6] {
        let day = |ms| ms / DAY;
        // 1970-01-01 was a Thursday, three days after a Monday.
        let week = |ms| (ms / DAY + 3) / 7;
        let month =
            |ms| u64::from(Moment::from_unix_ms(ms).year) * 12 + u64::from(Moment::from_unix_ms(ms).month);
        [
            (self.last, |ms| ms),
            (self.hourly, |ms| ms / HOUR),
            (self.daily, day),
            (self.weekly, week),
            (self.monthly, month),
            (self.yearly, |ms| u64::from(Moment::from_unix_ms(ms).year)),
        ]
    }

    /// Returns the indexes of the snapshots to keep, given their creation times in Unix milliseconds. The
    /// times may be in any order. Among equal times, a higher index counts as newer.
    #[must_use]
    pub fn retained(&self, created_ms: &[u64]) -> BTreeSet<usize> {
        if self.keeps_all() {
            return (0..created_ms.len()).collect();
        }
        let mut newest: Vec<usize> = (0..created_ms.len()).collect();
        newest.sort_by_key(|i| std::cmp::Reverse((created_ms[*i], *i)));
        let mut kept = BTreeSet::new();
        kept.extend(newest.iter().take(self.last as usize).copied());
        for (count, period) in self.rules().into_iter().skip(1) {
            let covered: BTreeSet<u64> = kept.iter().map(|i| period(created_ms[*i])).collect();
            let mut taken = BTreeSet::new();
            for i in &newest {
                let id = period(created_ms[*i]);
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
    if schedules.is_empty() {
        return Some(0);
    }
    if retention.keeps_all() {
        return None;
    }
    // Add one, because a new snapshot is created before an old one is deleted.
    let last = |until: u64| schedules.iter().filter_map(|s| s.last_until(until)).max();
    let samples = (0..53).filter_map(|week| last(from_ms + week * 7 * DAY));
    samples.map(|now| steady_state_count(&last, retention, now) + 1).max()
}

/// Returns the number of snapshots kept just after `now`, if one was created at every earlier due time.
/// `last` returns the last due time at or before its argument.
fn steady_state_count(last: &impl Fn(u64) -> Option<u64>, retention: &Retention, now: u64) -> u64 {
    let mut kept = BTreeSet::new();
    for (i, (count, period)) in retention.rules().into_iter().enumerate() {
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
fn period_start(period: Period, t: u64) -> u64 {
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
