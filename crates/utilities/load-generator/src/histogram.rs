//! A latency histogram with bounded memory use.

use std::time::Duration;

/// Durations, recorded in nanoseconds with three significant digits.
pub struct Histogram {
    buckets: hdrhistogram::Histogram<u64>,
    /// The exact maximum. The buckets would round it up.
    max: Duration,
}

impl Default for Histogram {
    fn default() -> Histogram {
        let buckets = hdrhistogram::Histogram::new_with_max(u64::MAX, 3).expect("the parameters are valid");
        Histogram { buckets, max: Duration::ZERO }
    }
}

impl Histogram {
    pub fn add(&mut self, duration: Duration) {
        self.buckets.saturating_record(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
        self.max = self.max.max(duration);
    }

    pub fn count(&self) -> u64 {
        self.buckets.len()
    }

    /// Returns the duration that `percent` of the samples do not exceed, or zero if there are none.
    pub fn percentile(&self, percent: u8) -> Duration {
        Duration::from_nanos(self.buckets.value_at_percentile(percent.into())).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_accurate() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.percentile(50), Duration::ZERO);
        (1..=1000).for_each(|micros| histogram.add(Duration::from_micros(micros)));
        for percent in [1, 50, 99, 100] {
            let expected = Duration::from_micros(10) * percent.into();
            let actual = histogram.percentile(percent);
            assert!(actual.abs_diff(expected) <= expected / 1000, "p{percent}: {actual:?}");
        }
        assert_eq!(histogram.percentile(100), Duration::from_micros(1000));
        assert_eq!(histogram.count(), 1000);
    }
}
