//! Times for people: in this machine's time zone, with its offset from UTC.
//!
//! The daemons write the times in their messages in UTC, because they do not know where the reader is. [`localize`]
//! converts those.

use chrono::{DateTime, FixedOffset, Local, NaiveDateTime, Offset, TimeZone};

/// The forms in which the daemons write a time, without the final `Z`, each with its length in bytes.
const FORMS: [(&str, usize); 2] = [("%Y-%m-%dT%H:%M:%S", 19), ("%Y-%m-%dT%H:%M", 16)];

fn local_offset(utc: NaiveDateTime) -> FixedOffset {
    Local.offset_from_utc_datetime(&utc).fix()
}

/// Returns the time in this machine's zone. Returns `None` if that is UTC, or if the time is out of range.
fn local_time(unix_ms: u64) -> Option<DateTime<FixedOffset>> {
    let utc = DateTime::from_timestamp_millis(i64::try_from(unix_ms).ok()?)?;
    let offset = local_offset(utc.naive_utc());
    (offset.local_minus_utc() != 0).then(|| utc.with_timezone(&offset))
}

/// Formats milliseconds since the Unix epoch as `2026-11-22T04:04:05+01:00`, or in UTC as `2026-11-22T03:04:05Z`.
#[must_use]
pub fn format_date(unix_ms: u64) -> String {
    match local_time(unix_ms) {
        Some(time) => time.format("%Y-%m-%dT%H:%M:%S%:z").to_string(),
        None => proto::text::format_date(unix_ms),
    }
}

/// Formats the time of day as `15:05:09+01:00`, or in UTC as `14:05:09 UTC`.
#[must_use]
pub fn time_of_day(unix_ms: u64) -> String {
    match local_time(unix_ms) {
        Some(time) => time.format("%H:%M:%S%:z").to_string(),
        None => utc_time_of_day(unix_ms),
    }
}

/// Formats the time of day as `14:05:09 UTC`, for names that must not depend on the machine.
#[must_use]
pub fn utc_time_of_day(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000;
    format!("{:02}:{:02}:{:02} UTC", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

/// Converts the times in a message from UTC to this machine's zone. A time that is part of a snapshot's name stays.
#[must_use]
pub fn localize(text: &str) -> String {
    convert(text, local_offset)
}

fn convert(text: &str, offset_at: impl Fn(NaiveDateTime) -> FixedOffset) -> String {
    let mut converted = String::new();
    for part in text.split_inclusive('Z') {
        let local = FORMS.iter().find_map(|&(form, length)| {
            let rest = part.strip_suffix('Z')?;
            let (before, time) = rest.split_at_checked(rest.len().checked_sub(length)?)?;
            let utc = NaiveDateTime::parse_from_str(time, form).ok()?;
            let offset = offset_at(utc);
            let local = offset.from_utc_datetime(&utc).format(form);
            (offset.local_minus_utc() != 0 && !before.ends_with('@'))
                .then(|| format!("{before}{local}{offset}"))
        });
        converted += local.as_deref().unwrap_or(part);
    }
    converted
}

/// Parses a time with an offset from UTC, as this module writes it, and returns milliseconds since the Unix epoch.
fn parse_with_offset(text: &str) -> Option<u64> {
    let time =
        FORMS.iter().find_map(|(form, _)| DateTime::parse_from_str(text, &format!("{form}%:z")).ok())?;
    u64::try_from(time.timestamp_millis()).ok()
}

/// Parses a date with an optional time of day, and returns milliseconds since the Unix epoch.
///
/// It is in this machine's zone unless it ends in `Z` or an offset. Returns `None` for a time that the clocks have skipped
/// or shown twice.
#[must_use]
pub fn parse_date(text: &str) -> Option<u64> {
    let Ok(as_utc_ms) = proto::text::parse_date(text) else { return parse_with_offset(text) };
    if text.ends_with('Z') {
        return Some(as_utc_ms);
    }

    let shown = DateTime::from_timestamp_millis(i64::try_from(as_utc_ms).ok()?)?.naive_utc();
    u64::try_from(Local.from_local_datetime(&shown).single()?.timestamp_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_in_a_message_become_local_and_names_stay() {
        let text = "Zone ä: from 2026-11-22T23:04:05Z to 2026-11-22T23:10Z, see db@2026-11-22T23:10Z";
        let local =
            "Zone ä: from 2026-11-23T00:04:05+01:00 to 2026-11-23T00:10+01:00, see db@2026-11-22T23:10Z";
        assert_eq!(convert(text, |_| FixedOffset::east_opt(3600).unwrap()), local);
        assert_eq!(convert(text, |_| FixedOffset::east_opt(0).unwrap()), text);
    }

    #[test]
    fn a_time_that_is_shown_can_be_typed() {
        for (local, utc) in [
            ("2026-11-23T00:10+01:00", "2026-11-22T23:10Z"),
            ("2026-11-22T18:04:05-05:00", "2026-11-22T23:04:05Z"),
        ] {
            assert_eq!(parse_with_offset(local), proto::text::parse_date(utc).ok());
        }
        assert_eq!(parse_with_offset("2026-11-23T00:10"), None);
    }
}
