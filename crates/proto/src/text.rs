//! Parsing and formatting of durations, sizes, dates and counts.
//!
//! Every command-line option, setting and message uses these functions, so that the whole project accepts and
//! prints one syntax. Dates are in UTC and are represented as milliseconds since the Unix epoch.

use bytesize::ByteSize;
use chrono::{DateTime, Datelike, NaiveDate, NaiveTime};
use std::time::Duration;

const SECONDS_PER_DAY: u64 = 86_400;

/// Text that could not be parsed. Each variant holds the input, and its message shows the accepted syntax.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ParseError {
    /// The input is not a duration.
    #[error("invalid duration {0:?}: use a number and a unit, such as 500ms, 30s, 10min, 2h or 7d")]
    Duration(String),
    /// The input is not a size.
    #[error(
        "invalid size {0:?}: use an integer with an optional unit, such as 10G or 10GiB (binary), or \
         10GB (decimal)"
    )]
    Size(String),
    /// The input is a small number without a unit, which its author may not have meant as bytes.
    #[error("the size needs a unit, as in {0}GiB or {0}MiB; for bytes, write {0}B")]
    SizeWithoutUnit(u64),
    /// The input is a size that does not fit in 64 bits.
    #[error("size {0:?} is too large: use a size below 16 EiB")]
    SizeOverflow(String),
    /// The input is not a date between 1970 and 9999.
    #[error("invalid date {0:?}: use a UTC date from 1970 on, such as 2026-11-22 or 2026-11-22T03:04:05Z")]
    Date(String),
}

/// Parses a duration in the syntax of [`humantime`]: numbers with units such as `ms`, `s`, `m` or `min`, `h`,
/// `d` and `w`. Only `0` may omit the unit.
///
/// ```
/// # use {proto::text::parse_duration, std::time::Duration};
/// assert_eq!(parse_duration("1h 30min"), Ok(Duration::from_secs(5400)));
/// ```
///
/// # Errors
///
/// Returns [`ParseError::Duration`] if the text is malformed or has a number of more than 11 digits.
pub fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    // humantime panics if the sum reaches exactly 2^64 seconds. Five numbers of 11 digits, in years, stay below that.
    let digits = |number: &str| number.bytes().filter(u8::is_ascii_digit).count();
    let is_short = text.len() <= 64 && text.split(char::is_alphabetic).all(|number| digits(number) <= 11);
    let duration = is_short.then(|| humantime::parse_duration(text.trim()).ok()).flatten();
    duration.ok_or_else(|| ParseError::Duration(text.to_owned()))
}

/// Formats a duration exactly, in a form that [`parse_duration`] accepts.
///
/// The largest unit is the day, because months and years have no fixed length. Round the duration first if
/// the reader does not need its full precision.
///
/// ```
/// # use {proto::text::format_duration, std::time::Duration};
/// assert_eq!(format_duration(Duration::from_secs(90)), "1m 30s");
/// assert_eq!(format_duration(Duration::from_secs(45 * 86_400)), "45d");
/// ```
pub fn format_duration(duration: Duration) -> String {
    let days = duration.as_secs() / SECONDS_PER_DAY;
    let rest = duration - Duration::from_secs(days * SECONDS_PER_DAY);
    match days {
        0 => humantime::format_duration(rest).to_string(),
        _ if rest.is_zero() => format!("{days}d"),
        _ => format!("{days}d {}", humantime::format_duration(rest)),
    }
}

/// Parses a size in bytes: an integer with an optional unit.
///
/// `10G`, `10Gi` and `10GiB` are binary, as in `qemu-img` and LVM. `10GB` is decimal. Fractions are rejected,
/// so the result is always exact.
///
/// ```
/// # use proto::text::parse_size;
/// assert_eq!(parse_size("10G"), Ok(10 << 30));
/// assert_eq!(parse_size("10GB"), Ok(10_000_000_000));
/// ```
///
/// # Errors
///
/// Returns [`ParseError::Size`] if the text is malformed, and [`ParseError::SizeOverflow`] if the value does
/// not fit in 64 bits.
pub fn parse_size(text: &str) -> Result<u64, ParseError> {
    let invalid = || ParseError::Size(text.to_owned());
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = &text[..text.len() - unit.len()];
    let unit = unit.trim();
    // A lowercase `b` usually means bits, so it is rejected as ambiguous.
    if digits.is_empty() || unit.ends_with('b') || !unit.chars().all(|c| c.is_ascii_alphabetic()) {
        return Err(invalid());
    }
    // `bytesize` reads a bare `G` as decimal and multiplies in floating point, so it only resolves the unit.
    let binary = if unit.len() == 1 && unit != "B" { "i" } else { "" };
    let factor: ByteSize = format!("1{unit}{binary}").parse().map_err(|_| invalid())?;
    let bytes = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(factor.as_u64()));
    bytes.ok_or_else(|| ParseError::SizeOverflow(text.to_owned()))
}

/// The smallest size that may be given in bytes without a unit. It is that of the smallest disk that Proxmox VE creates,
/// for the variables of EFI.
const BARE_SIZE_MIN: u64 = 128 << 10;

/// Parses a size that a person has written. A small number needs a unit, because `20` means GiB in Proxmox VE and `4096`
/// means MiB in LVM.
///
/// # Errors
///
/// Returns [`ParseError::SizeWithoutUnit`] for a number from 1 to 131,071, and otherwise fails like [`parse_size`].
pub fn parse_typed_size(text: &str) -> Result<u64, ParseError> {
    if let Ok(number @ 1..BARE_SIZE_MIN) = text.trim().parse() {
        return Err(ParseError::SizeWithoutUnit(number));
    }
    parse_size(text)
}

/// Formats a number of bytes in binary units, rounded to at most one decimal place.
///
/// ```
/// # use proto::text::format_size;
/// assert_eq!(format_size(4 << 30), "4 GiB");
/// assert_eq!(format_size(3 << 39), "1.5 TiB");
/// ```
pub fn format_size(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string().replace(".0 ", " ")
}

/// Parses a UTC date with an optional time of day, and returns milliseconds since the Unix epoch.
///
/// The date and time are separated by `T` or a space. The seconds and a final `Z` are optional.
///
/// ```
/// # use proto::text::parse_date;
/// assert_eq!(parse_date("1970-01-02"), Ok(86_400_000));
/// assert_eq!(parse_date("1970-01-01T00:01Z"), Ok(60_000));
/// ```
///
/// # Errors
///
/// Returns [`ParseError::Date`] if the text is malformed, the date does not exist, or the year is outside
/// 1970 to 9999.
pub fn parse_date(text: &str) -> Result<u64, ParseError> {
    let parse = || {
        let text = text.strip_suffix('Z').unwrap_or(text);
        let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
        let date = NaiveDate::parse_from_str(date, "%Y-%m-%d").ok().filter(|date| date.year() <= 9999)?;
        let time =
            ["%H:%M:%S", "%H:%M"].iter().find_map(|form| NaiveTime::parse_from_str(time, form).ok())?;
        u64::try_from(date.and_time(time).and_utc().timestamp_millis()).ok()
    };
    parse().ok_or_else(|| ParseError::Date(text.to_owned()))
}

/// Formats milliseconds since the Unix epoch as a UTC date, truncated to seconds. The time of day is omitted
/// at midnight. Values beyond the range of [`chrono`] (about 262,000 years) are clamped.
///
/// ```
/// # use proto::text::format_date;
/// assert_eq!(format_date(1_795_316_645_000), "2026-11-22T03:04:05Z");
/// assert_eq!(format_date(0), "1970-01-01");
/// ```
pub fn format_date(unix_ms: u64) -> String {
    let date = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    let midnight = (unix_ms / 1000).is_multiple_of(SECONDS_PER_DAY);
    let form = if midnight { "%Y-%m-%d" } else { "%Y-%m-%dT%H:%M:%SZ" };
    date.unwrap_or(DateTime::<chrono::Utc>::MAX_UTC).format(form).to_string()
}

/// Formats the minute that contains `unix_ms` as `2026-11-22T03:04Z`, which [`parse_date`] accepts. Rewind points are
/// stored under this name, so the format must not change.
pub fn format_minute(unix_ms: u64) -> String {
    let date = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
    date.unwrap_or(DateTime::<chrono::Utc>::MAX_UTC).format("%Y-%m-%dT%H:%MZ").to_string()
}

/// Joins `items` with commas.
pub fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Formats a count with a noun that has a regular plural: `1 chunk`, `2 chunks`, `2 copies`.
pub fn count(number: impl ToString, noun: &str) -> String {
    let number = number.to_string();
    match noun.strip_suffix('y') {
        _ if number == "1" => format!("1 {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{number} {stem}ies"),
        _ => format!("{number} {noun}s"),
    }
}

/// Joins the first few names, and counts the rest.
pub fn abbreviate(names: &[String]) -> String {
    const NAMES_SHOWN_MAX: usize = 10;
    let more = if names.len() > NAMES_SHOWN_MAX {
        format!(" and {} more", names.len() - NAMES_SHOWN_MAX)
    } else {
        String::new()
    };
    format!("{}{more}", names[..names.len().min(NAMES_SHOWN_MAX)].join(", "))
}

/// Formats a duration given in milliseconds.
pub fn format_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

/// Formats the size of a volume without rounding: `528 KiB`, `1.5 GiB` or `1000000512 bytes`.
pub fn exact_size(bytes: u64) -> String {
    // `format_size` prints one decimal place, which is exact for half units.
    let unit = 1_u64 << (bytes.max(1).ilog2() / 10 * 10);
    if bytes.is_multiple_of(unit.div_ceil(2)) { format_size(bytes) } else { format!("{bytes} bytes") }
}

/// Returns `text` if `condition` holds, and an empty string otherwise.
pub fn text_if(condition: bool, text: impl Into<String>) -> String {
    if condition { text.into() } else { String::new() }
}

/// Formats a drive ID. The IDs are random 64-bit numbers, so they are shown in hexadecimal.
pub fn drive_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Formats a number of seconds with at most two units, such as `3m 20s` or `2d 5h`.
pub fn approximate_duration(seconds: u64) -> String {
    let step = match seconds {
        0..3600 => 1,
        3600..86_400 => 60,
        _ => 3600,
    };
    format_duration(Duration::from_secs(seconds - seconds % step))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_and_round_trip() {
        for (text, ms) in [
            ("0", 0),
            ("0 s", 0),
            ("500ms", 500),
            ("10m", 600_000),
            ("10min", 600_000),
            ("10 min", 600_000),
            ("1d", 86_400_000),
            ("2w", 14 * 86_400_000),
            ("400d 1h 5ms", 400 * 86_400_000 + 3_600_005),
        ] {
            let duration = Duration::from_millis(ms);
            assert_eq!(parse_duration(text), Ok(duration), "{text}");
            assert_eq!(parse_duration(&format_duration(duration)), Ok(duration), "{text}");
        }
        for text in
            ["", "10", "s", "-1s", "10 parsecs", "99999999999999999999d", "18446744073709551615s 1000ms"]
        {
            assert_eq!(parse_duration(text), Err(ParseError::Duration(text.into())));
        }
    }

    #[test]
    fn sizes_are_binary_unless_the_unit_is_decimal() {
        for (text, bytes) in [
            ("4096", 4096),
            ("512B", 512),
            ("10G", 10 << 30),
            ("10GiB", 10 << 30),
            ("10Gi", 10 << 30),
            ("10g", 10 << 30),
            ("10GB", 10_000_000_000),
            ("1 MiB", 1 << 20),
            ("9007199254740993", (1 << 53) + 1),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "G", "10X", "10Gb", "-1", "1.5G", "1e3"] {
            assert_eq!(parse_size(text), Err(ParseError::Size(text.into())));
        }
        for text in ["99999999999999P", "18446744073709551616"] {
            assert_eq!(parse_size(text), Err(ParseError::SizeOverflow(text.into())));
        }
        assert_eq!([0, 1023, 1024, 10 << 20].map(format_size), ["0 B", "1023 B", "1 KiB", "10 MiB"]);
    }

    #[test]
    fn dates_parse_and_format() {
        for (text, ms) in [
            ("1970-01-01", 0),
            ("2000-02-29", 951_782_400_000),
            ("2026-11-22T03:04:05Z", 1_795_316_645_000),
            ("2100-03-01", 4_107_542_400_000),
        ] {
            assert_eq!(parse_date(text), Ok(ms), "{text}");
            assert_eq!(format_date(ms), text);
        }
        assert_eq!(parse_date("2026-11-22 03:04"), Ok(1_795_316_640_000));
        for text in [
            "",
            "2026",
            "2026-13-01",
            "2026-02-29",
            "2100-02-29",
            "1969-12-31",
            "2026-11-22T24:00",
            "2026-11-+2",
            "10000-01-01",
        ] {
            assert_eq!(parse_date(text), Err(ParseError::Date(text.into())));
        }
    }

    #[test]
    fn every_day_of_a_400_year_cycle_round_trips() {
        for ms in (0..150_000).map(|day| day * SECONDS_PER_DAY * 1000) {
            assert_eq!(parse_date(&format_date(ms)), Ok(ms));
        }
    }
}
