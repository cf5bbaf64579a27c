//! Counters and latency histograms of completed operations, for volumes and drives.
//!
//! Each event loop thread counts its guests' requests and its drives' operations. Its status snapshot has copies of the
//! counters, from which blockd builds its metrics.
//!
//! Recording takes no lock and does not allocate. It does not read the clock either: an operation's start and end are
//! the times of the event loop iterations that handled them.

use grpc::telemetry::LATENCY_BOUNDS_US;
use grpc::v1::{IoTotals, OperationTotals};
use proto::Span;
use replication::GuestOp;

/// The number of buckets: one per bound, and one for the slower operations.
const BUCKETS: usize = LATENCY_BOUNDS_US.len() + 1;

/// The kind of an operation.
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

    /// Classifies a guest's request.
    #[must_use]
    pub fn of(op: &GuestOp) -> Kind {
        match op {
            GuestOp::Read { .. } => Kind::Read,
            GuestOp::Write { .. } | GuestOp::MarkLost { .. } => Kind::Write,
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

/// The totals of one kind of operation.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Totals {
    /// Bytes that the successful operations transferred.
    pub bytes: u64,
    /// Number of failed operations.
    pub errors: u64,
    /// Sum of the latencies in nanoseconds. It wraps around, which takes 200 days with 1,000 requests in flight.
    pub latency_ns: u64,
    /// Number of operations in each bucket of [`LATENCY_BOUNDS_US`], followed by the number of slower ones.
    pub buckets: [u64; BUCKETS],
}

impl Totals {
    /// Records a completed operation. `bytes` is `None` if it has failed.
    pub fn record(&mut self, latency: Span, bytes: Option<u64>) {
        let bucket = LATENCY_BOUNDS_US.iter().position(|bound| latency.0 <= bound * 1000);
        self.buckets[bucket.unwrap_or(BUCKETS - 1)] += 1;
        self.latency_ns = self.latency_ns.wrapping_add(latency.0);
        self.bytes += bytes.unwrap_or(0);
        self.errors += u64::from(bytes.is_none());
    }

    /// Adds the operations of `other`.
    pub fn add(&mut self, other: &Totals) {
        self.bytes += other.bytes;
        self.errors += other.errors;
        self.latency_ns = self.latency_ns.wrapping_add(other.latency_ns);
        for (ours, theirs) in self.buckets.iter_mut().zip(other.buckets) {
            *ours += theirs;
        }
    }

    /// Returns the number of operations, including failed ones.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns what was added after the copy `earlier` was taken, or `None` if nothing was.
    fn since(&self, earlier: &Totals) -> Option<OperationTotals> {
        // The result omits the unchanged buckets at the end.
        let last = (0..BUCKETS).rfind(|&bucket| self.buckets[bucket] != earlier.buckets[bucket])?;
        Some(OperationTotals {
            count: self.count() - earlier.count(),
            bytes: self.bytes - earlier.bytes,
            errors: self.errors - earlier.errors,
            latency_ns: self.latency_ns.wrapping_sub(earlier.latency_ns),
            buckets: (0..=last).map(|bucket| self.buckets[bucket] - earlier.buckets[bucket]).collect(),
        })
    }
}

/// The totals of the reads, writes and flushes of one volume or drive.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct IoCounters([Totals; 3]);

impl IoCounters {
    /// Records a completed operation as [`Totals::record`] does. Other kinds than these three are ignored.
    pub fn record(&mut self, kind: Kind, latency: Span, bytes: Option<u64>) {
        if let Some(totals) = self.0.get_mut(kind as usize) {
            totals.record(latency, bytes);
        }
    }

    /// Adds the operations that `other` has counted.
    pub fn merge(&mut self, other: &IoCounters) {
        for (ours, theirs) in self.0.iter_mut().zip(&other.0) {
            ours.add(theirs);
        }
    }

    /// Returns the totals of the reads, the writes and the flushes.
    pub fn by_kind(&self) -> impl Iterator<Item = (Kind, &Totals)> {
        Kind::ALL.into_iter().zip(&self.0)
    }

    /// Returns what was added in the `period` after `earlier` was copied from these counters.
    #[must_use]
    pub fn since(&self, earlier: &IoCounters, period: Span) -> IoTotals {
        let [read, write, flush] = std::array::from_fn(|kind| self.0[kind].since(&earlier.0[kind]));
        IoTotals { period_ms: period.as_millis(), read, write, flush }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_counted_in_the_first_bucket_that_covers_it() {
        let mut totals = Totals::default();
        for (nanos, bucket) in [(0, 0), (50_000, 0), (50_001, 1), (30_000_000_000, 14), (30_000_000_001, 15)]
        {
            let before = totals.buckets[bucket];
            totals.record(Span(nanos), Some(0));
            assert_eq!(totals.buckets[bucket], before + 1, "{nanos}");
        }
        assert_eq!((totals.count(), totals.latency_ns), (5, 60_000_100_002));
    }

    #[test]
    fn a_difference_has_only_the_newer_operations() {
        let mut counters = IoCounters::default();
        counters.record(Kind::Read, Span::secs(1), Some(512));
        counters.record(Kind::Write, Span::secs(1), Some(512));
        let earlier = counters;
        counters.record(Kind::Write, Span::micros(60), Some(4096));
        counters.record(Kind::Write, Span::micros(10), None);
        counters.record(Kind::Zero, Span::micros(10), Some(0));
        let write =
            OperationTotals { count: 2, bytes: 4096, errors: 1, latency_ns: 70_000, buckets: vec![1, 1] };
        let expected = IoTotals { period_ms: 2000, read: None, write: Some(write), flush: None };
        assert_eq!(counters.since(&earlier, Span::secs(2)), expected);
    }
}
