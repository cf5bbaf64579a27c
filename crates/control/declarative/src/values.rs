//! Parsers for the values that have the same syntax in a configuration file and on the command line.

use proto::text::parse_duration;
use schema::selector::Selector;
use std::time::Duration;

/// The longest accepted duration, about 1,000 years. The limit keeps time arithmetic from overflowing.
pub const DURATION_MAX: Duration = Duration::from_secs(1000 * 366 * 86_400);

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

/// Checks the syntax of a selector.
pub fn parse_selector(text: &str) -> Result<String, String> {
    text.parse::<Selector>().map(|_| text.to_owned()).map_err(|error| error.to_string())
}

/// Parses an age. Unlike other durations it needs a unit, because `90` is more likely days than seconds.
pub fn parse_age(text: &str) -> Result<Duration, String> {
    if text.parse::<u64>().is_ok() { Err("an age needs a unit, as in 90d".into()) } else { duration(text) }
}

/// Parses a price such as `0.03` or `$0.03`.
pub fn parse_price(text: &str) -> Result<f64, &'static str> {
    let price = text.trim_start_matches('$').parse().ok();
    price.filter(|price: &f64| price.is_finite() && *price >= 0.0).ok_or("expected a price such as 0.03")
}

/// Parses the name of a repository, a plan or a hook.
pub fn name(text: &str) -> Result<String, &'static str> {
    let expected = "expected at most 64 letters, digits, '-', '_' or '.', not beginning with '-' or '.'";
    protection_rules::backups::is_valid_name(text).then(|| text.to_owned()).ok_or(expected)
}
