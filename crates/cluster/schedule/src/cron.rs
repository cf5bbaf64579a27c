//! Schedules in the syntax of crontab(5).
//!
//! A schedule is either one of `hourly`, `daily`, `weekly`, `monthly` and `yearly`, or the five fields
//! `minute hour day month weekday`. A field is a comma-separated list of `*`, numbers and ranges such as
//! `1-5`, each with an optional step as in `*/15` or `0-30/10`. Months and weekdays may be written as
//! three-letter English names, and both 0 and 7 mean Sunday.
//!
//! As in cron, if both the day and the weekday are restricted, a date matches when either of them does.

use crate::calendar::{DAY, HOUR, LAST, MINUTE, Moment};
use serde::{Deserialize, Serialize};

/// A bit set of the numbers below 64.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct BitSet(u64);
impl BitSet {
    fn contains(self, n: u32) -> bool {
        self.0 >> n & 1 == 1
    }
}

/// A set of minutes in UTC at which a snapshot is due. It is serialized as its source text.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Schedule {
    text: String,
    minutes: BitSet,
    hours: BitSet,
    days: BitSet,
    months: BitSet,
    weekdays: BitSet,
    /// Whether both day fields are restricted, so that a date needs to match only one.
    either_day: bool,
}

/// The reason why a text is not a valid schedule.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ScheduleError {
    #[error(
        "invalid schedule: {0:?} has {1} fields; use hourly, daily, weekly, monthly, yearly, or five fields \
         (minute hour day month weekday) as in \"30 2 * * mon-fri\""
    )]
    /// The text is not a keyword, and it has this number of fields instead of five.
    Fields(String, usize),
    #[error(
        "invalid {field} {part:?} in schedule: use a number from {min} to {max}, a range, a list or *, \
         optionally with a step as in */5"
    )]
    /// One element of a field's list is invalid.
    Part {
        /// The name of the field.
        field: &'static str,
        /// The invalid element.
        part: String,
        /// The field's smallest value.
        min: u32,
        /// The field's largest value.
        max: u32,
    },
    /// The schedule names only dates that do not exist, such as 31 February.
    #[error("schedule {0:?} is never due: use a day that exists in the given month")]
    Never(String),
}

struct Field {
    name: &'static str,
    min: u32,
    max: u32,
    /// The names of the values, starting at `min`.
    names: &'static [&'static str],
}

const FIELDS: [Field; 5] = [
    Field { name: "minute", min: 0, max: 59, names: &[] },
    Field { name: "hour", min: 0, max: 23, names: &[] },
    Field { name: "day of the month", min: 1, max: 31, names: &[] },
    Field {
        name: "month",
        min: 1,
        max: 12,
        names: &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"],
    },
    Field { name: "weekday", min: 0, max: 7, names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"] },
];

impl Field {
    fn number(&self, text: &str) -> Option<u32> {
        let named = self.names.iter().position(|n| n.eq_ignore_ascii_case(text));
        if let Some(i) = named {
            return Some(self.min + u32::try_from(i).ok()?);
        }
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let n: u32 = digits.then(|| text.parse().ok())??;
        (self.min..=self.max).contains(&n).then_some(n)
    }
    fn part(&self, text: &str) -> Option<u64> {
        let (range, step) = match text.split_once('/') {
            Some((range, step)) => (range, step.parse::<u32>().ok().filter(|step| (1..64).contains(step))?),
            None => (text, 1),
        };
        let (from, to) = match (range, range.split_once('-')) {
            ("*", _) => (self.min, self.max - u32::from(self.name == "weekday")),
            (_, Some((a, b))) => (self.number(a)?, self.number(b)?),
            (_, None) => {
                let n = self.number(range)?;
                (n, if step > 1 { self.max } else { n })
            }
        };
        (from <= to).then(|| (from..=to).step_by(step as usize).fold(0, |set, n| set | 1 << n))
    }
    fn parse(&self, text: &str) -> Result<BitSet, ScheduleError> {
        text.split(',').try_fold(BitSet(0), |set, part| {
            let bits = self.part(part).ok_or_else(|| ScheduleError::Part {
                field: self.name,
                part: part.to_owned(),
                min: self.min,
                max: self.max,
            })?;
            Ok(BitSet(set.0 | bits))
        })
    }
}

impl Schedule {
    /// Parses a schedule.
    ///
    /// # Errors
    ///
    /// Fails if the text is malformed or the schedule is never due.
    pub fn parse(text: &str) -> Result<Schedule, ScheduleError> {
        let fields = match text.trim().to_ascii_lowercase().as_str() {
            "hourly" => "0 * * * *",
            "daily" => "0 0 * * *",
            "weekly" => "0 0 * * 0",
            "monthly" => "0 0 1 * *",
            "yearly" => "0 0 1 1 *",
            _ => text,
        };
        let parts: Vec<&str> = fields.split_whitespace().collect();
        let &[minute, hour, day, month, weekday] = &parts[..] else {
            return Err(ScheduleError::Fields(text.to_owned(), parts.len()));
        };
        let weekdays = FIELDS[4].parse(weekday)?;
        let schedule = Schedule {
            text: text.trim().to_owned(),
            minutes: FIELDS[0].parse(minute)?,
            hours: FIELDS[1].parse(hour)?,
            days: FIELDS[2].parse(day)?,
            months: FIELDS[3].parse(month)?,
            weekdays: BitSet((weekdays.0 | weekdays.0 >> 7) & 0x7f),
            either_day: !day.starts_with('*') && !weekday.starts_with('*'),
        };
        // The rarest date, 29 February, occurs at least every eight years, and the search covers nine.
        if schedule.next_after(0).is_none() {
            Err(ScheduleError::Never(text.to_owned()))
        } else {
            Ok(schedule)
        }
    }
    /// Returns the source text, without surrounding whitespace.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    fn day_is_due(&self, m: Moment) -> bool {
        let (day, weekday) = (self.days.contains(m.day), self.weekdays.contains(m.weekday()));
        self.months.contains(m.month) && if self.either_day { day || weekday } else { day && weekday }
    }

    /// Returns the first due time strictly after `unix_ms`, or `None` if there is none within nine years and
    /// before [`LAST`].
    #[must_use]
    pub fn next_after(&self, unix_ms: u64) -> Option<u64> {
        let mut at = (unix_ms / MINUTE + 1) * MINUTE;
        let end = at.saturating_add(9 * 366 * DAY).min(LAST);
        while at <= end {
            let m = Moment::from_unix_ms(at);
            if !self.months.contains(m.month) {
                let (year, month) = if m.month == 12 { (m.year + 1, 1) } else { (m.year, m.month + 1) };
                at = Moment { year, month, day: 1, hour: 0, minute: 0 }.unix_ms()?;
            } else if !self.day_is_due(m) {
                at = (at / DAY + 1) * DAY;
            } else if !self.hours.contains(m.hour) {
                at = (at / HOUR + 1) * HOUR;
            } else if !self.minutes.contains(m.minute) {
                at += MINUTE;
            } else {
                return Some(at);
            }
        }
        None
    }

    /// Returns the last due time at or before `unix_ms`, or `None` if there is none within nine years and
    /// since 1970.
    #[must_use]
    pub fn last_until(&self, unix_ms: u64) -> Option<u64> {
        let mut at = unix_ms.min(LAST) / MINUTE * MINUTE;
        let end = at.saturating_sub(9 * 366 * DAY);
        loop {
            let m = Moment::from_unix_ms(at);
            let before = if !self.months.contains(m.month) {
                Moment { day: 1, hour: 0, minute: 0, ..m }.unix_ms()?
            } else if !self.day_is_due(m) {
                at / DAY * DAY
            } else if !self.hours.contains(m.hour) {
                at / HOUR * HOUR
            } else if !self.minutes.contains(m.minute) {
                at
            } else {
                return Some(at);
            };
            at = before.checked_sub(MINUTE)?;
            if at < end {
                return None;
            }
        }
    }
}

impl TryFrom<String> for Schedule {
    type Error = ScheduleError;
    fn try_from(text: String) -> Result<Schedule, ScheduleError> {
        Schedule::parse(&text)
    }
}
impl From<Schedule> for String {
    fn from(schedule: Schedule) -> String {
        schedule.text
    }
}

/// Returns the delay in milliseconds, below `max_ms`, by which a volume's snapshots follow their due time. It
/// is 0 if `max_ms` is 0.
///
/// The delay keeps the volumes of one policy from all starting at once. It is a fixed hash of the volume's
/// ID. metad's state machine depends on the result, so the function must not change.
#[must_use]
pub fn jitter(volume: u64, max_ms: u64) -> u64 {
    let mixed = volume.wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 29).wrapping_mul(0x94d0_49bb_1331_11eb);
    if max_ms == 0 { 0 } else { (mixed ^ mixed >> 32) % max_ms }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ms(year: u32, month: u32, day: u32, hour: u32, minute: u32) -> u64 {
        Moment { year, month, day, hour, minute }.unix_ms().unwrap()
    }
    fn next(text: &str, after: u64) -> Moment {
        Moment::from_unix_ms(Schedule::parse(text).unwrap().next_after(after).unwrap())
    }
    fn m(year: u32, month: u32, day: u32, hour: u32, minute: u32) -> Moment {
        Moment { year, month, day, hour, minute }
    }

    #[test]
    fn common_schedules_are_due_when_expected() {
        let now = ms(2026, 11, 22, 10, 17); // a Sunday
        assert_eq!(next("hourly", now), m(2026, 11, 22, 11, 0));
        assert_eq!(next("daily", now), m(2026, 11, 23, 0, 0));
        assert_eq!(next("weekly", now), m(2026, 11, 29, 0, 0));
        assert_eq!(next("monthly", now), m(2026, 12, 1, 0, 0));
        assert_eq!(next("Yearly", now), m(2027, 1, 1, 0, 0));
        assert_eq!(next("*/15 * * * *", now), m(2026, 11, 22, 10, 30));
        assert_eq!(next("30 2 * * mon-fri", now), m(2026, 11, 23, 2, 30));
        assert_eq!(next("5/20 9-17/4 * * *", now), m(2026, 11, 22, 13, 5));
        assert_eq!(next("0 0 29 feb *", now), m(2028, 2, 29, 0, 0));
        assert_eq!(next("0 0 31 * *", ms(2026, 11, 30, 0, 0)), m(2026, 12, 31, 0, 0));
        assert_eq!(next("0 12 * * 7", now), m(2026, 11, 22, 12, 0));
        // With both day fields restricted, the 13th and every Friday match.
        assert_eq!(next("0 0 13 * fri", now), m(2026, 11, 27, 0, 0));
        assert_eq!(next("17 10 * * *", now), m(2026, 11, 23, 10, 17), "strictly after");
        assert_eq!(next("0 0 29 2 *", ms(2096, 3, 1, 0, 0)), m(2104, 2, 29, 0, 0), "2100 is not a leap year");
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        for (text, word) in [
            ("", "has 0"),
            ("* * * *", "has 4"),
            ("60 * * * *", "minute"),
            ("* 24 * * *", "hour"),
            ("* * 0 * *", "day of the month"),
            ("* * * 13 *", "month"),
            ("* * * * 8", "weekday"),
            ("5-1 * * * *", "minute"),
            ("*/0 * * * *", "minute"),
            ("1,,2 * * * *", "minute"),
            ("+5 * * * *", "minute"),
            ("0 0 31 2 *", "never"),
            ("sometimes", "has 1"),
        ] {
            let error = Schedule::parse(text).unwrap_err().to_string();
            assert!(error.contains(word), "{text:?}: {error}");
        }
    }

    #[test]
    fn jitter_is_spread_out_and_stable() {
        let all: std::collections::BTreeSet<u64> = (1..1000).map(|v| jitter(v, 600_000) / 60_000).collect();
        assert_eq!(all.len(), 10, "delays cover all ten minutes");
        assert_eq!(jitter(7, 600_000), jitter(7, 600_000));
        assert_eq!(jitter(7, 0), 0);
    }

    fn schedules() -> impl Strategy<Value = Schedule> {
        let minute =
            prop_oneof![Just("*".into()), Just("*/7".into()), (0..60u32).prop_map(|n| n.to_string())];
        let hour =
            prop_oneof![Just("*".into()), Just("1-5/2".into()), (0..24u32).prop_map(|n| n.to_string())];
        let day = prop_oneof![Just("*".into()), (1..32u32).prop_map(|n| n.to_string())];
        let month = prop_oneof![Just("*".into()), Just("2,7".into()), (1..13u32).prop_map(|n| n.to_string())];
        let weekday =
            prop_oneof![Just("*".into()), Just("mon-wed".into()), (0..8u32).prop_map(|n| n.to_string())];
        let parts: [BoxedStrategy<String>; 5] =
            [minute.boxed(), hour.boxed(), day.boxed(), month.boxed(), weekday.boxed()];
        parts.prop_filter_map("never due", |p| Schedule::parse(&p.join(" ")).ok())
    }

    proptest! {
        /// Compares the search with testing every minute of two days.
        #[test]
        fn the_search_finds_exactly_the_due_minutes(schedule in schedules(), day in 0..60_000u64) {
            let start = day * DAY;
            let due = |at: u64| {
                let m = Moment::from_unix_ms(at);
                schedule.day_is_due(m) && schedule.hours.contains(m.hour) && schedule.minutes.contains(m.minute)
            };
            let expected: Vec<u64> = (0..2 * 1440).map(|i| start + i * MINUTE).filter(|at| due(*at)).collect();
            let mut found = vec![];
            let mut at = start.saturating_sub(1);
            if start == 0 && due(0) {
                found.push(0);
            }
            while let Some(next) = schedule.next_after(at).filter(|n| *n < start + 2 * DAY) {
                found.push(next);
                at = next;
            }
            prop_assert_eq!(&found, &expected);
            if let Some(last) = expected.last() {
                prop_assert_eq!(schedule.last_until(start + 2 * DAY - 1), Some(*last));
            }
        }
        #[test]
        fn parsing_never_panics(text in "[-0-9*/, a-z]{0,24}") {
            let _ = Schedule::parse(&text);
        }
    }
}
