//! Latency histograms of guest requests, one per kind of request.
//!
//! Recording takes no lock and does not allocate, because the histograms have a fixed range. It does not read
//! the clock either: a request's start and end are the times of the event loop iterations that handled them.

use hdrhistogram::Histogram;
use proto::Span;
use volume::GuestOp;

/// Upper bounds of the buckets that `/metrics` reports, in microseconds. A final bucket holds the rest.
pub const BOUNDS: [u64; 15] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 500_000, 1_000_000, 5_000_000,
    30_000_000,
];
const LAST_BOUND: u64 = BOUNDS[BOUNDS.len() - 1];
/// The value that is recorded for every latency above the last bound.
const OVERFLOW: u64 = 2 * LAST_BOUND;
/// Precision of the histograms. Two digits give an error below 1% with about 20 KiB per histogram.
const SIGNIFICANT_DIGITS: u8 = 2;

/// The kind of a guest request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A read.
    Read,
    /// A write.
    Write,
    /// A flush.
    Flush,
    /// A discard or a write of zeroes.
    Zero,
    /// A query for allocated or changed blocks.
    BlockStatus,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Kind; 5] = [Kind::Read, Kind::Write, Kind::Flush, Kind::Zero, Kind::BlockStatus];

    /// Classifies a request.
    #[must_use]
    pub fn of(op: &GuestOp) -> Kind {
        match op {
            GuestOp::Read { .. } => Kind::Read,
            GuestOp::Write { .. } => Kind::Write,
            GuestOp::Flush => Kind::Flush,
            GuestOp::Discard { .. } | GuestOp::WriteZeroes { .. } => Kind::Zero,
            GuestOp::Map { .. } | GuestOp::Changes { .. } | GuestOp::Verify { .. } => Kind::BlockStatus,
        }
    }

    /// Returns the value of the `kind` label in `/metrics`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        ["read", "write", "flush", "zero", "block_status"][self as usize]
    }
}

/// The latencies of all completed requests.
#[derive(Clone, Debug)]
pub struct Latencies {
    /// Latencies in microseconds, by kind.
    histograms: [Histogram<u64>; Kind::ALL.len()],
    /// Exact sums of the latencies, by kind.
    totals: [Span; Kind::ALL.len()],
}

impl Default for Latencies {
    fn default() -> Latencies {
        let histogram = |_| Histogram::new_with_max(OVERFLOW, SIGNIFICANT_DIGITS).expect("valid constants");
        Latencies { histograms: Kind::ALL.map(histogram), totals: [Span(0); Kind::ALL.len()] }
    }
}

impl Latencies {
    /// Records one completed request.
    pub fn record(&mut self, kind: Kind, latency: Span) {
        // Round up, because a request that took 50.1 us does not belong in the 50 us bucket.
        let micros = latency.0.div_ceil(1000);
        self.histograms[kind as usize].saturating_record(if micros > LAST_BOUND { OVERFLOW } else { micros });
        self.totals[kind as usize].0 = self.total(kind).0.saturating_add(latency.0);
    }

    /// Returns the sum of all latencies of one kind.
    #[must_use]
    pub fn total(&self, kind: Kind) -> Span {
        self.totals[kind as usize]
    }

    /// Returns the number of requests in each bucket of [`BOUNDS`], followed by the number of slower ones.
    #[must_use]
    pub fn buckets(&self, kind: Kind) -> [u64; BOUNDS.len() + 1] {
        let histogram = &self.histograms[kind as usize];
        let mut buckets = [0; BOUNDS.len() + 1];
        for step in histogram.iter_recorded() {
            let micros = histogram.lowest_equivalent(step.value_iterated_to());
            buckets[BOUNDS.partition_point(|&bound| bound < micros)] += step.count_at_value();
        }
        buckets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_counted_in_the_first_bucket_that_covers_it() {
        let mut latencies = Latencies::default();
        for (nanos, bucket) in [(0, 0), (50_000, 0), (50_001, 1), (30_000_000_000, 14), (30_000_000_001, 15)]
        {
            let before = latencies.buckets(Kind::Read)[bucket];
            latencies.record(Kind::Read, Span(nanos));
            assert_eq!(latencies.buckets(Kind::Read)[bucket], before + 1, "{nanos}");
        }
        assert_eq!(latencies.buckets(Kind::Read).iter().sum::<u64>(), 5);
        assert_eq!(latencies.total(Kind::Read), Span(60_000_100_002));
        assert_eq!(latencies.buckets(Kind::Flush), [0; 16]);
        assert!(BOUNDS.is_sorted());
    }
}
