//! Schedules in the syntax of crontab(5).
//!
//! A schedule is either one of `hourly`, `daily`, `weekly`, `monthly` and `yearly`, or the five fields
//! `minute hour day month weekday`. A field is a comma-separated list of `*`, numbers and ranges such as
//! `1-5`, each with an optional step as in `*/15` or `0-30/10`. Months and weekdays may be written as
//! three-letter English names, and both 0 and 7 mean Sunday.
//!
//! As in cron, if both the day and the weekday are restricted, a date matches when either of them does.
//!
//! The name of a time zone may follow, as in `30 2 * * * Europe/Berlin`. The default is UTC. If that 02:30 is skipped
//! in spring, the schedule is due at 03:00. If it is repeated in autumn, the schedule is due only the first time.
//!
//! Every metad must be able to parse the schedules in the Raft log. So the extensions of `croner` are refused, and
//! the time zones are compiled in.

use crate::zone::Zone;
use chrono::DateTime;
use chrono_tz::Tz;
use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use std::sync::Arc;

/// A set of minutes at which a snapshot or a backup is due. It is stored as its source text.
#[derive(Clone, PartialEq, Eq)]
pub struct Schedule {
    text: String,
    cron: Arc<Cron>,
    zone: Option<Tz>,
}

/// The reason why a text is not a valid schedule.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "invalid schedule {text:?}: {problem}; use hourly, daily, weekly, monthly, yearly, or five fields \
     (minute hour day month weekday), and optionally a time zone, as in \"30 2 * * mon-fri Europe/Berlin\""
)]
pub struct ScheduleError {
    text: String,
    problem: String,
}

/// Each field's name, its smallest and largest values, and the names of its first values.
const FIELDS: [(&str, usize, usize, &str); 5] = [
    ("minute", 0, 59, ""),
    ("hour", 0, 23, ""),
    ("day of the month", 1, 31, ""),
    ("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec"),
    ("weekday", 0, 7, "sun mon tue wed thu fri sat"),
];

/// Rewrites one element of a field as a list of numbers, or returns `None` if it is invalid. Programs disagree about
/// elements such as `5/20` and `mon/2`, and a stored schedule must keep its meaning when the library changes.
fn expand(element: &str, min: usize, max: usize, names: &str) -> Option<String> {
    let number = |word: &str| {
        let named = names.split_whitespace().position(|name| name.eq_ignore_ascii_case(word));
        let number = named.map(|index| min + index).or(word.parse().ok())?;
        ((min..=max).contains(&number) && !word.starts_with('+')).then_some(number)
    };
    let (range, step) = element.split_once('/').unwrap_or((element, "1"));
    let step = step.parse().ok().filter(|step| (1..64).contains(step))?;
    let (from, to) = match range.split_once('-') {
        // After a change of daylight saving time, `croner` catches up only on schedules without a `*` in their time.
        None if range == "*" && step == 1 => return Some("*".into()),
        None if range == "*" => (min, max),
        None if step > 1 => (number(range)?, max),
        None => (number(range)?, number(range)?),
        Some((from, to)) => (number(from)?, number(to)?),
    };
    (from <= to).then(|| Vec::from_iter((from..=to).step_by(step).map(|n| n.to_string())).join(","))
}

impl Schedule {
    /// Parses a schedule.
    ///
    /// # Errors
    ///
    /// Fails if the text is malformed, the time zone is unknown or the schedule is never due.
    pub fn parse(text: &str) -> Result<Schedule, ScheduleError> {
        let invalid = |problem| ScheduleError { text: text.into(), problem };
        let mut words = Vec::from_iter(text.split_whitespace());
        let keyword = match words.first().unwrap_or(&"").to_ascii_lowercase().as_str() {
            "hourly" => Some("0 * * * *"),
            "daily" => Some("0 0 * * *"),
            "weekly" => Some("0 0 * * 0"),
            "monthly" => Some("0 0 1 * *"),
            "yearly" => Some("0 0 1 1 *"),
            _ => None,
        };
        if let Some(fields) = keyword {
            words.splice(..1, fields.split(' '));
        }
        let zone = match words.len() {
            5 => None,
            6 => Some(words[5].parse().map_err(|_| invalid(format!("{} is not a time zone", words[5])))?),
            _ => return Err(invalid(format!("it has {} fields", text.split_whitespace().count()))),
        };
        let mut fields = Vec::new();
        for (word, (name, min, max, names)) in words.iter().zip(FIELDS) {
            let elements: Option<Vec<_>> =
                word.split(',').map(|element| expand(element, min, max, names)).collect();
            let problem = || format!("the {name} must be a number from {min} to {max}, a range, a list or *");
            fields.push(elements.ok_or_else(|| invalid(problem()))?.join(","));
        }
        let parser = CronParser::builder()
            .dom_and_dow(words[2].starts_with('*') || words[4].starts_with('*'))
            .fixed_time_rule(FixedTimeRule::NoWildcard);
        let cron = parser.build().parse(&fields.join(" ")).map_err(|error| invalid(error.to_string()))?;
        let schedule = Schedule { text: text.trim().into(), cron: Arc::new(cron), zone };
        // The rarest date, 29 February, occurs at least every eight years.
        let first = schedule.next_after(0).filter(|first| *first <= 9 * 366 * crate::calendar::DAY);
        first.and(Some(schedule)).ok_or_else(|| invalid("it is never due".into()))
    }

    /// Returns the source text, without surrounding whitespace.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether the schedule names a time zone.
    #[must_use]
    pub fn has_zone(&self) -> bool {
        self.zone.is_some()
    }

    /// Returns the time zone in which the schedule is due, and in which its retention counts.
    #[must_use]
    pub fn zone(&self) -> Zone {
        self.zone.map_or(Zone::UTC, Zone::named)
    }

    fn local(&self, unix_ms: u64) -> Option<DateTime<Tz>> {
        let time = DateTime::from_timestamp((unix_ms / 1000).try_into().ok()?, 0)?;
        Some(time.with_timezone(&self.zone.unwrap_or(Tz::UTC)))
    }

    /// Returns the first due time strictly after `unix_ms`, or `None` if there is none before the year 5000.
    #[must_use]
    pub fn next_after(&self, unix_ms: u64) -> Option<u64> {
        self.cron.find_next_occurrence(&self.local(unix_ms)?, false).ok()?.timestamp_millis().try_into().ok()
    }

    /// Returns the last due time at or before `unix_ms`, or `None` if there is none since 1970.
    #[must_use]
    pub fn last_until(&self, unix_ms: u64) -> Option<u64> {
        self.cron
            .find_previous_occurrence(&self.local(unix_ms)?, true)
            .ok()?
            .timestamp_millis()
            .try_into()
            .ok()
    }
}

impl std::fmt::Debug for Schedule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Schedule").field("text", &self.text).finish()
    }
}

/// The value from which prost begins to decode.
impl Default for Schedule {
    fn default() -> Schedule {
        Schedule::parse("yearly").expect("the text is valid")
    }
}

proto::impl_message!(schedule: Schedule {
    1: string = schedule.text, |text: String| *schedule = Schedule::parse(&text).ok()?;
});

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
    use crate::calendar::{DAY, MINUTE, Moment};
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
    fn a_local_time_is_due_once_on_the_days_on_which_the_clocks_change() {
        let text = "30 2 * * * Europe/Berlin";
        let schedule = Schedule::parse(text).unwrap();
        assert_eq!(next(text, ms(2027, 3, 27, 0, 0)), m(2027, 3, 27, 1, 30));
        assert_eq!(next(text, ms(2027, 3, 27, 1, 30)), m(2027, 3, 28, 1, 0));
        assert_eq!(next(text, ms(2027, 10, 30, 0, 30)), m(2027, 10, 31, 0, 30));
        assert_eq!(next(text, ms(2027, 10, 31, 0, 30)), m(2027, 11, 1, 1, 30));
        for due in [ms(2027, 3, 28, 1, 0), ms(2027, 10, 31, 0, 30)] {
            for minutes in 0..180 {
                assert_eq!(schedule.last_until(due + minutes * MINUTE), Some(due));
            }
        }
        assert_eq!(next("daily Asia/Kolkata", ms(2027, 1, 1, 0, 0)), m(2027, 1, 1, 18, 30));
    }

    #[test]
    fn the_time_zones_are_those_of_the_first_feature_level() {
        assert_eq!(
            chrono_tz::TZ_VARIANTS.len(),
            597,
            "older metadata servers cannot read a new name, so it needs a new level"
        );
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
            ("daily Mars/Olympus", "not a time zone"),
            ("0 0 L * *", "day of the month"),
        ] {
            let error = Schedule::parse(text).unwrap_err().to_string();
            assert!(error.split(';').next().unwrap().contains(word), "{text:?}: {error}");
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
            let due = |at: u64| schedule.cron.is_time_matching(&schedule.local(at).unwrap()).unwrap();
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
