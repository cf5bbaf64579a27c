//! Parsers for argument values that several commands share.
//!
//! Sizes, durations and dates use the grammar of [`proto::text`]. clap prefixes each error with the name of
//! the argument and the rejected value.

use crate::error::{ErrorCode, Failure};
use api::v1;
use proto::text::{parse_date, parse_duration};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// The longest accepted duration, about 1,000 years. The limit keeps time arithmetic from overflowing.
const DURATION_MAX: Duration = Duration::from_secs(1000 * 366 * 86_400);

/// Parses a duration such as `10m`. A number without a unit means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration = text.parse().map(Duration::from_secs).or_else(|_| parse_duration(text));
    let duration = duration.map_err(|error| error.to_string())?;
    if duration > DURATION_MAX { Err("the duration is too long".into()) } else { Ok(duration) }
}

/// Returns a duration that was accepted by [`duration`] in milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("durations are limited to DURATION_MAX")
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
    let expected = "expected a UTC date (2026-12-31 or 2026-12-31T18:00), a duration from now (30d), or none";
    parse_date(text).ok().or(from_now).ok_or_else(|| expected.into())
}

/// The full name of a snapshot, written as `VOLUME@SNAPSHOT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotName {
    pub volume: String,
    pub snapshot: String,
}

impl SnapshotName {
    pub fn new(volume: &str, snapshot: &str) -> SnapshotName {
        SnapshotName { volume: volume.into(), snapshot: snapshot.into() }
    }

    /// Returns the name of a snapshot that metad described.
    pub fn of(snapshot: &v1::Snapshot) -> SnapshotName {
        let name = snapshot.name.clone().unwrap_or_default();
        SnapshotName { volume: name.volume, snapshot: name.snapshot }
    }

    /// Returns the name as a message of the control-plane API.
    pub fn to_api(&self) -> v1::SnapshotName {
        v1::SnapshotName { volume: self.volume.clone(), snapshot: self.snapshot.clone() }
    }
}

impl FromStr for SnapshotName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<SnapshotName, &'static str> {
        match text.split_once('@') {
            Some((volume, snapshot)) if !volume.is_empty() && !snapshot.is_empty() => {
                Ok(SnapshotName::new(volume, snapshot))
            }
            _ => Err("expected VOLUME@SNAPSHOT"),
        }
    }
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.snapshot)
    }
}
