//! Formatting of rates, latencies and capacities.

use grpc::v1::{self, CapacitySummary};
use proto::text::{approximate_duration, format_size, text_if};

/// Formats operations per second. A low rate keeps a decimal place, so that it differs from none.
pub fn per_second(rate: f64) -> String {
    if rate > 0.0 && rate < 9.95 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

/// Formats the magnitude of a number of bytes that is not a whole number.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub fn size(bytes: f64) -> String {
    format_size(bytes.abs().round() as u64)
}

/// Formats how long a condition has lasted as ` (for 3m 20s)`. Returns an empty string for `None`.
pub fn lasting(since_unix_ms: Option<u64>) -> String {
    let seconds = since_unix_ms.map(|since| os::wall_ms().saturating_sub(since) / 1000);
    seconds.map(|seconds| format!(" (for {})", approximate_duration(seconds))).unwrap_or_default()
}

/// Formats bytes per second.
pub fn throughput(bytes_per_second: f64) -> String {
    format!("{}/s", size(bytes_per_second))
}

/// Formats a latency. The result is empty for 0, which means that there was no operation.
pub fn latency(seconds: f64) -> String {
    match seconds * 1000.0 {
        ..=0.0 => String::new(),
        ..0.01 => "<0.01ms".into(),
        ms @ ..9.995 => format!("{ms:.2} ms"),
        ms @ ..99.95 => format!("{ms:.1} ms"),
        ms @ ..999.5 => format!("{ms:.0} ms"),
        _ => format!("{seconds:.1} s"),
    }
}

/// Formats the mean latency of operations that occur at `rate`. It is 0 if they are too fast for blockd's clock.
pub fn mean_latency(rate: f64, seconds: f64) -> String {
    latency(if rate > 0.0 { seconds.max(f64::MIN_POSITIVE) } else { 0.0 })
}

/// Formats `part` as a percentage of `whole`. The result is empty if `whole` is 0.
pub fn percent(part: u64, whole: u64) -> String {
    (u128::from(part) * 100)
        .checked_div(whole.into())
        .map(|percent| format!("{percent}%"))
        .unwrap_or_default()
}

/// Returns the state of a node in one word.
pub fn node_state(node: &v1::Node) -> &'static str {
    match node {
        v1::Node { up: false, .. } => "down",
        v1::Node { draining: true, .. } => "draining",
        v1::Node { maintenance_since_ms: Some(_), .. } => "maintenance",
        _ => "up",
    }
}

/// Formats an amount as `1 GiB of 4 GiB used (25%), 3 GiB free`.
pub fn usage_text(used: u64, total: u64) -> String {
    let share = text_if(total > 0, format!(" ({})", percent(used, total)));
    let [used, free, total] = [used, total.saturating_sub(used), total].map(format_size);
    format!("{used} of {total} used{share}, {free} free")
}

/// Describes the usable capacity. `status` and `top` show the same text.
pub fn usable_text(capacity: &CapacitySummary) -> String {
    let copies = if capacity.copies == 1 { "1 copy".into() } else { format!("{} copies", capacity.copies) };
    text_if(capacity.raw > 0, format!("{} with {copies}", usage_text(capacity.stored, capacity.usable)))
}

/// Formats the effect of compression, as `saves 1 GiB (ratio 1.95)`. `used` is the space after compression.
pub fn saving_text(used: u64, saved: u64) -> String {
    let ratio = 1.0 + saved as f64 / used.max(1) as f64;
    format!("saves {} (ratio {ratio:.2})", format_size(saved))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_keep_about_three_digits() {
        let latencies = [0.0, 0.000_054, 0.009_999, 0.25, 0.999_9, 31.0].map(latency);
        assert_eq!(latencies, ["", "0.05 ms", "10.0 ms", "250 ms", "1.0 s", "31.0 s"]);
        assert_eq!([mean_latency(0.0, 0.0), mean_latency(1.0, 0.0)], ["", "<0.01ms"]);
        assert_eq!([0.0, 0.5, 9.99, 12_345.6].map(per_second), ["0", "0.5", "10", "12346"]);
        assert_eq!([percent(1, 0), percent(999, 1000), percent(u64::MAX, u64::MAX)], ["", "99%", "100%"]);
    }
}
