//! Reads the minute that a user gives in local time, in UTC, or as an age.

use crate::values;
use chrono::{
    DateTime, Datelike, FixedOffset, Local, NaiveDateTime, NaiveTime, TimeDelta, TimeZone, Timelike, Utc,
};
use proto::text::{format_minute, parse_duration};

const MINUTE_MS: u64 = 60_000;
const EXPECTED: &str = "expected a minute such as 14:32, 14:32Z, 2026-11-22T14:32 or \"20 minutes ago\"";

/// Turns a time into the id of its minute, and leaves the id of any other point as it is.
pub fn parse_point(text: &str) -> Result<String, String> {
    // The id of a backup can begin with digits and have a colon too, but not in these places.
    let has_hour = text.find(':').is_some_and(|colon| colon <= 2);
    let has_date = text.get(4..5) == Some("-") && text.get(7..8) == Some("-");
    let is_age = text.ends_with("ago") && !text.contains(':');
    if text.starts_with(|first: char| first.is_ascii_digit()) && (has_hour || has_date || is_age) {
        return parse_time(text).map(format_minute);
    }
    Ok(text.into())
}

fn parse_time(text: &str) -> Result<u64, String> {
    // The offset has the form `+01:00`, and follows a time of day.
    if let Some((time, offset)) = text.split_at_checked(text.len().saturating_sub(6))
        && time.contains(':')
        && let Ok(offset) = offset.parse::<FixedOffset>()
    {
        return parse_minute(time.trim(), &Utc::now().with_timezone(&offset));
    }
    match text.strip_suffix('Z').or_else(|| text.strip_suffix("UTC")) {
        Some(text) => parse_minute(text.trim(), &Utc::now()),
        None => parse_minute(text.trim(), &Local::now()),
    }
}

/// Returns the start of a minute in Unix milliseconds. `now` also gives the time zone.
fn parse_minute<Zone: TimeZone>(text: &str, now: &DateTime<Zone>) -> Result<u64, String> {
    resolve_minute(text, now.naive_utc(), |utc| now.timezone().from_utc_datetime(&utc).naive_local())
}

/// Like [`parse_minute`], with `now` in UTC. `to_local` returns what the clocks show at an instant.
fn resolve_minute(
    text: &str,
    now: NaiveDateTime,
    to_local: impl Fn(NaiveDateTime) -> NaiveDateTime,
) -> Result<u64, String> {
    const DAY: TimeDelta = TimeDelta::days(1);
    let unix_ms = |utc: NaiveDateTime| u64::try_from(utc.and_utc().timestamp_millis()).map_err(|_| EXPECTED);
    if let Some(age) = text.strip_suffix("ago") {
        let age = parse_duration(age).ok().filter(|age| *age <= values::DURATION_MAX).ok_or(EXPECTED)?;
        return Ok(unix_ms(now)?.saturating_sub(values::millis(age)) / MINUTE_MS * MINUTE_MS);
    }
    // A local time is read with the offsets from before and after any nearby change of the clocks.
    let readings = |local: NaiveDateTime| {
        let mut both = [local - DAY, local + DAY].map(|nearby| local - (to_local(nearby) - nearby));
        both.sort_unstable();
        both
    };
    let local = if let Ok(time) = NaiveTime::parse_from_str(text, "%H:%M") {
        let today = to_local(now).date().and_time(time);
        // After the clocks were set back, they have already shown times that are later than the present one.
        let was_shown = readings(today).into_iter().any(|utc| utc <= now && to_local(utc) == today);
        if was_shown || today <= to_local(now) { today } else { today - DAY }
    } else {
        let read = |form| NaiveDateTime::parse_from_str(&text.replace(' ', "T"), form).ok();
        let date = read("%Y-%m-%dT%H:%M").or_else(|| read("%Y-%m-%dT%H:%M:%S")?.with_second(0));
        date.filter(|date| (1970..=9999).contains(&date.year())).ok_or(EXPECTED)?
    };
    let [early, late] = readings(local);
    let problem = match (to_local(early) == local, to_local(late) == local) {
        (true, true) if early != late => {
            "is ambiguous, because the clocks show it twice when they are set back"
        }
        (false, false) => "does not exist, because the clocks skip it when they are set forward",
        (true, _) => return Ok(unix_ms(early)?),
        (false, true) => return Ok(unix_ms(late)?),
    };
    Err(format!(
        "{} {problem}; give it in UTC, as either {} or {}",
        local.format("%H:%M on %Y-%m-%d"),
        format_minute(unix_ms(early)?),
        format_minute(unix_ms(late)?)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a time in Central Europe in 2026. `now` is in UTC.
    fn in_berlin(text: &str, now: &str) -> Result<String, String> {
        let date = |text| NaiveDateTime::parse_from_str(text, "%Y-%m-%dT%H:%M").unwrap();
        let summer = date("2026-03-29T01:00")..date("2026-10-25T01:00");
        let to_local = |utc: NaiveDateTime| utc + TimeDelta::hours(if summer.contains(&utc) { 2 } else { 1 });
        resolve_minute(text, date(now), to_local).map(format_minute)
    }

    #[test]
    fn only_a_time_is_rewritten() {
        for id in ["@a:v7", "@long-ago", "trash:v7", "before:j3", "latest-backup", "12345678-90ab:chicago"] {
            assert_eq!(parse_point(id).unwrap(), id);
        }
        assert_eq!(parse_point("2026-11-22 14:32 UTC").unwrap(), "2026-11-22T14:32Z");
        for shown in ["2026-11-22T14:32:10Z", "2026-11-22T15:32:10+01:00", "2026-11-22T09:32-05:00"] {
            assert_eq!(parse_point(shown).unwrap(), "2026-11-22T14:32Z");
        }
        assert!(parse_point("02:30+01:00").unwrap().ends_with("T01:30Z"));
        assert!(parse_point("20 minutes ago").unwrap().ends_with('Z'));
        assert!(parse_point("25:00").is_err());
    }

    #[test]
    fn a_repeated_or_skipped_time_is_refused_with_both_readings() {
        for (text, now, problem, day) in [
            ("02:30", "2026-10-25T01:10", "is ambiguous", "2026-10-25"),
            ("02:30", "2026-10-25T09:00", "is ambiguous", "2026-10-25"),
            ("02:30", "2026-10-26T00:00", "is ambiguous", "2026-10-25"),
            ("2026-10-25 02:30", "2026-10-26T09:00", "is ambiguous", "2026-10-25"),
            ("02:30", "2026-03-29T01:10", "does not exist", "2026-03-29"),
        ] {
            let error = in_berlin(text, now).unwrap_err();
            assert!(error.contains(problem), "{error}");
            assert!(error.ends_with(&format!("{day}T00:30Z or {day}T01:30Z")), "{error}");
        }
    }

    #[test]
    fn the_times_around_a_change_of_the_clocks_have_one_reading() {
        for (text, now, minute) in [
            ("01:59", "2026-10-25T01:10", "2026-10-24T23:59Z"),
            ("03:00", "2026-10-25T01:10", "2026-10-24T01:00Z"),
            ("03:00", "2026-10-25T09:00", "2026-10-25T02:00Z"),
            ("02:30", "2026-10-25T00:10", "2026-10-24T00:30Z"),
            ("02:30", "2026-03-29T00:50", "2026-03-28T01:30Z"),
            ("03:00", "2026-03-29T01:10", "2026-03-29T01:00Z"),
        ] {
            assert_eq!(in_berlin(text, now).unwrap(), minute, "{text} at {now}");
        }
    }

    #[test]
    fn a_time_denotes_exactly_one_past_minute() {
        let now = DateTime::parse_from_rfc3339("2026-11-22T14:40:30+01:00").unwrap();
        for (text, minute) in [
            ("14:32", "2026-11-22T13:32Z"),
            ("14:40", "2026-11-22T13:40Z"),
            ("14:41", "2026-11-21T13:41Z"),
            ("2026-11-21 01:00", "2026-11-21T00:00Z"),
            ("20 minutes ago", "2026-11-22T13:20Z"),
            ("1h 5m ago", "2026-11-22T12:35Z"),
        ] {
            assert_eq!(parse_minute(text, &now), Ok(proto::text::parse_date(minute).unwrap()), "{text}");
            assert_eq!(parse_time(minute).map(format_minute).unwrap(), minute);
        }
        for text in ["14:32:10", "2026-11-21", "20 ago", "20m", "25:00", ""] {
            assert!(parse_minute(text, &now).is_err(), "{text}");
        }
    }
}
