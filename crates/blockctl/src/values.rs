//! Parsers for argument values that several commands share.
//!
//! Sizes, durations and dates use the grammar of [`proto::text`]. clap prefixes each error with the name of
//! the argument and the rejected value.

use crate::error::{ErrorCode, Failure};
use os::local_time::parse_date;
use proto::text::parse_duration;
use std::collections::BTreeMap;

pub use declarative::values::{DURATION_MAX, duration, millis};
pub use grpc::v1::SnapshotName;

/// Parses a size. A small number needs a unit.
pub fn size(text: &str) -> Result<u64, String> {
    proto::text::parse_typed_size(text).map_err(|error| error.to_string())
}

/// Parses `KEY=VALUE`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.trim().to_owned(), value.trim().to_owned()))
}

/// Collects the pairs of [`key_value`] as properties, in whose keys `-` stands for `_`. Each key may occur once.
pub fn unique_keys(pairs: &[(String, String)]) -> Result<BTreeMap<String, String>, Failure> {
    let mut properties = BTreeMap::new();
    for (key, value) in pairs {
        if properties.insert(key.replace('-', "_"), value.clone()).is_some() {
            let message = format!("{key}={value} repeats an earlier key");
            return Err(Failure::new(ErrorCode::USAGE, message).fix("give each key once"));
        }
    }
    Ok(properties)
}

/// Formats pairs as `KEY=VALUE` words.
pub fn describe_pairs(pairs: &[(String, String)]) -> String {
    Vec::from_iter(pairs.iter().map(|(key, value)| format!("{key}={value}"))).join(" ")
}

/// Parses `HOST:PORT`.
pub fn endpoint(text: &str) -> Result<String, String> {
    if client::control::is_endpoint(text) { Ok(text.to_owned()) } else { Err("expected HOST:PORT".into()) }
}

/// Parses a metad's ID and address, written as `ID=HOST:PORT`.
pub fn metad(text: &str) -> Result<(u64, String), String> {
    let (id, address) = text.split_once('=').ok_or("expected ID=HOST:PORT")?;
    let id = id.parse().ok().filter(|id| *id > 0).ok_or("the ID must be a positive integer")?;
    Ok((id, endpoint(address)?))
}

/// Parses a local date with an optional time of day, and returns milliseconds since the Unix epoch.
pub fn date(text: &str) -> Result<u64, &'static str> {
    parse_date(text).ok_or("expected a local time such as 2026-11-22T03:00, or one that ends in Z or +01:00")
}

/// Parses the end of a snapshot's protection: a date, a duration from now, or `none`. Returns milliseconds
/// since the Unix epoch, or 0 for `none`.
pub fn expiry(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    // A bare number is rejected, because `2027` is more likely a year than a number of seconds.
    let from_now = parse_duration(text).ok().filter(|duration| *duration <= DURATION_MAX);
    // Round up to a second, because dates are displayed in seconds.
    let from_now =
        from_now.map(|duration| (crate::output::now_ms() + millis(duration)).next_multiple_of(1000));
    let expected = "expected a date (2026-12-31 or 2026-12-31T18:00), a duration from now (30d), or none";
    parse_date(text).or(from_now).ok_or_else(|| expected.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_size_needs_a_unit() {
        for text in ["20", "4096", "102400"] {
            assert!(size(text).unwrap_err().contains(&format!("{text}GiB")));
        }
        assert_eq!(["0", "4096B", "131072", "20G"].map(size), [0, 4096, 131_072, 20 << 30].map(Ok));
    }
}
