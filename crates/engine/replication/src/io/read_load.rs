//! Estimates how long a drive would take for another read, so that reads can avoid a drive with a long queue.
//!
//! A remote read costs network bandwidth and CPU time on two nodes. The local drive therefore keeps all reads
//! unless it has had a queue for a while, and another drive has proved to be clearly faster. Queue lengths
//! alone would not do: a fast drive is the best choice even with a queue.
//!
//! The session keeps one [`ReadLoad`] per drive, and `Context::choose_for_data` consults it for each read.
//! The estimate affects only speed, because it chooses among replicas that are all safe to read.

use proto::{Span, Time};

/// A drive has a queue if this many reads are in flight.
const QUEUE_MIN: u32 = 4;
/// The number of reads that the averages cover. A drive loses no reads to others before it has completed as
/// many.
const SAMPLES: u64 = 32;
/// Measurements are discarded after this long without a read.
const SAMPLE_LIFETIME: Span = Span::secs(1);
/// Another drive must be faster by this much, and by a third.
const ADVANTAGE_MIN: Span = Span::micros(500);
/// The unit of the average queue length, which is a fixed-point number.
const ONE_READ: u64 = 1 << 10;

/// The reads of one session on one drive.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadLoad {
    in_flight: u32,
    /// The average latency in nanoseconds, and the average number of reads in flight when one was sent.
    latency: u64,
    depth: u64,
    samples: u64,
    sampled_at: Time,
}

impl ReadLoad {
    pub fn in_flight(&self) -> u32 {
        self.in_flight
    }

    /// Counts a new read, and returns the number that are now in flight.
    pub fn begin(&mut self) -> u32 {
        self.in_flight += 1;
        self.in_flight
    }

    pub fn end(&mut self) {
        self.in_flight -= 1;
    }

    /// Records a successful read that was sent at `since`. `depth` is the result of its
    /// [`begin`](Self::begin).
    pub fn measure(&mut self, now: Time, since: Time, depth: u32) {
        let samples = (self.recent_samples(now) + 1).min(SAMPLES);
        let average = |old: u64, new: u64| (old * (samples - 1) + new) / samples;
        self.latency = average(self.latency, now.since(since).0);
        self.depth = average(self.depth, u64::from(depth) * ONE_READ);
        self.samples = samples;
        self.sampled_at = now;
    }

    fn recent_samples(&self, now: Time) -> u64 {
        if now.since(self.sampled_at) < SAMPLE_LIFETIME { self.samples } else { 0 }
    }

    /// The expected latency of another read. A drive without measurements attracts one read, which provides
    /// the first.
    pub fn expected_latency(&self, now: Time) -> Option<Span> {
        if self.recent_samples(now) == 0 {
            return if self.in_flight == 0 { Some(Span(0)) } else { None };
        }

        let per_read = self.latency * ONE_READ / self.depth;
        Some(Span(per_read.saturating_mul(u64::from(self.in_flight) + 1)))
    }

    /// Returns the latency that another drive must beat to take the next read, or `None` if this drive keeps
    /// it.
    pub fn latency_to_beat(&self, now: Time) -> Option<Span> {
        let has_queue = self.in_flight >= QUEUE_MIN && self.recent_samples(now) == SAMPLES;
        if !has_queue {
            return None;
        }

        // The estimate is too high at the end of a burst if the drive works in parallel, so the measured
        // latency limits it.
        let expected = self.expected_latency(now)?.0.min(self.latency);
        let with_advantage = expected.checked_sub(ADVANTAGE_MIN.0)?;
        Some(Span(with_advantage / 3 * 2))
    }
}
