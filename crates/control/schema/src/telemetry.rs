//! Arithmetic on the measurements of `telemetry.proto`.

use crate::v1::{IoRates, IoTotals, OperationTotals};
use std::time::Duration;

/// The interval between a node's reports.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The upper bounds of the latency buckets, in microseconds. A final bucket holds the slower operations.
///
/// Nodes of different releases must agree on them, so they cannot change.
pub const LATENCY_BOUNDS_US: [u64; 15] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 500_000, 1_000_000, 5_000_000,
    30_000_000,
];
const BUCKETS: usize = LATENCY_BOUNDS_US.len() + 1;

/// Estimates the `quantile` (0 to 1) of a latency histogram in seconds, by linear interpolation within a bucket as
/// Prometheus does. The result is 0 for an empty histogram, and at most the last bound.
fn quantile_of(buckets: &[f64; BUCKETS], quantile: f64) -> f64 {
    let mut rank = buckets.iter().sum::<f64>() * quantile;
    if rank <= 0.0 {
        return 0.0;
    }
    let mut lower = 0.0;
    for (count, bound) in buckets.iter().zip(LATENCY_BOUNDS_US) {
        let upper = bound as f64 / 1e6;
        if rank <= *count {
            return lower + (upper - lower) * rank / count;
        }
        rank -= count;
        lower = upper;
    }
    lower
}

impl OperationTotals {
    /// Returns the mean latency in seconds, or 0 if there were no operations.
    #[must_use]
    pub fn mean_seconds(&self) -> f64 {
        if self.count == 0 { 0.0 } else { self.latency_ns as f64 / 1e9 / self.count as f64 }
    }

    /// Estimates a `quantile` (0 to 1) of the latency in seconds. It is 0 if there were no operations.
    #[must_use]
    pub fn quantile_seconds(&self, quantile: f64) -> f64 {
        let count = |index: usize| self.buckets.get(index).map_or(0.0, |count| *count as f64);
        quantile_of(&std::array::from_fn(count), quantile)
    }
}

impl IoTotals {
    /// Divides the totals by their period.
    #[must_use]
    pub fn rates(&self) -> IoRates {
        [self].into_iter().collect::<RateSum>().rates()
    }
}

impl IoRates {
    /// Returns the reads and writes per second.
    #[must_use]
    pub fn iops(&self) -> f64 {
        self.read_iops + self.write_iops
    }

    /// Returns the bytes that are read and written per second.
    #[must_use]
    pub fn bytes_per_second(&self) -> f64 {
        self.read_bytes_per_second + self.write_bytes_per_second
    }
}

/// The per-second values of one kind of operation.
#[derive(Clone, Copy, Default, Debug)]
struct KindRate {
    count: f64,
    bytes: f64,
    latency_seconds: f64,
}

/// Adds up the rates of several [`IoTotals`], whose periods may differ. Latencies are weighted by their operations.
#[derive(Clone, Default, Debug)]
pub struct RateSum {
    /// Reads, writes and flushes.
    kinds: [KindRate; 3],
    errors: f64,
    buckets: [f64; BUCKETS],
}

impl RateSum {
    /// Adds the rates of `totals`. Totals without a period are ignored.
    pub fn add(&mut self, totals: &IoTotals) {
        if totals.period_ms == 0 {
            return;
        }
        let per_second = |total: u64| total as f64 * 1000.0 / totals.period_ms as f64;
        for (sum, kind) in self.kinds.iter_mut().zip([&totals.read, &totals.write, &totals.flush]) {
            let Some(kind) = kind else { continue };
            sum.count += per_second(kind.count);
            sum.bytes += per_second(kind.bytes);
            sum.latency_seconds += per_second(kind.latency_ns) / 1e9;
            self.errors += per_second(kind.errors);
            self.buckets.iter_mut().zip(&kind.buckets).for_each(|(sum, count)| *sum += per_second(*count));
        }
    }

    /// Returns the sum.
    #[must_use]
    pub fn rates(&self) -> IoRates {
        let [read, write, flush] = self.kinds;
        let mean = |kind: KindRate| if kind.count > 0.0 { kind.latency_seconds / kind.count } else { 0.0 };
        IoRates {
            read_iops: read.count,
            write_iops: write.count,
            flush_iops: flush.count,
            read_bytes_per_second: read.bytes,
            write_bytes_per_second: write.bytes,
            read_latency_seconds: mean(read),
            write_latency_seconds: mean(write),
            flush_latency_seconds: mean(flush),
            p99_latency_seconds: quantile_of(&self.buckets, 0.99),
            errors_per_second: self.errors,
        }
    }
}

impl<'a> FromIterator<&'a IoTotals> for RateSum {
    fn from_iter<I: IntoIterator<Item = &'a IoTotals>>(all: I) -> RateSum {
        let mut sum = RateSum::default();
        all.into_iter().for_each(|totals| sum.add(totals));
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(period_ms: u64, count: u64, latency_us: u64) -> IoTotals {
        let mut buckets = vec![0; LATENCY_BOUNDS_US.partition_point(|bound| *bound < latency_us)];
        buckets.push(count);
        let latency_ns = count * latency_us * 1000;
        let read = OperationTotals { count, bytes: count * 4096, errors: 0, latency_ns, buckets };
        IoTotals { period_ms, read: Some(read), write: None, flush: None }
    }

    #[test]
    fn rates_add_up_and_latencies_are_weighted() {
        let rates = [reads(2000, 1800, 100), reads(1000, 100, 9000), reads(0, 5, 1)]
            .iter()
            .collect::<RateSum>()
            .rates();
        assert_eq!((rates.read_iops, rates.read_bytes_per_second), (1000.0, 4_096_000.0));
        assert!((rates.read_latency_seconds - 0.00099).abs() < 1e-9);
        assert!((rates.p99_latency_seconds - 0.0095).abs() < 1e-9, "{rates:?}");
        assert_eq!((rates.write_iops, rates.write_latency_seconds), (0.0, 0.0));
    }

    #[test]
    fn quantiles_of_empty_and_overflowing_histograms_are_finite() {
        assert_eq!(OperationTotals::default().quantile_seconds(0.99), 0.0);
        assert_eq!(reads(1000, 3, 40_000_000).read.unwrap().quantile_seconds(0.5), 30.0);
    }
}
