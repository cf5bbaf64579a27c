//! A limit on the bytes in flight that keeps a path busy, and its queues short.
//!
//! The send window of each connection uses one, and so does the limiter for streams of large writes. The owner reports
//! each confirmed piece of data as a [`Sample`], and sends no more than [`DelayWindow::size`] allows.
//!
//! The window compares the delay of the data with the path's *base* delay, which is the shortest that it has seen
//! lately. The difference is time in queues. Once per *round*, in which one window of data arrives, the size moves
//! towards the one at which that time equals a tolerance. The size thus follows the speed of whichever link, core or
//! drive is slowest.
//!
//! See `docs/design/write-path.md#windows-follow-the-delay`.

use crate::{Span, Time};
use std::ops::RangeInclusive;

/// The base delay is the shortest of this period and the previous one, so that a path may become slower. Each period
/// begins with the smallest window. A queue that never emptied would become a part of the base, and grow without end.
const PERIOD: Span = Span::secs(2);
/// The bytes that each round adds. Windows that share a queue see the same delay, and this makes their sizes converge.
const INCREMENT: u64 = 8 << 10;
const UNKNOWN: Span = Span(u64::MAX);

/// Data that has arrived.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// Its length.
    pub bytes: usize,
    /// The time from its sending to its confirmation.
    pub delay: Span,
    /// The bytes that were in flight until now, including these.
    pub in_flight: usize,
}

const NO_SAMPLES: Sample = Sample { bytes: 0, delay: UNKNOWN, in_flight: 0 };

/// The number of bytes that may be in flight on one path.
#[derive(Clone, Debug)]
pub struct DelayWindow {
    size: usize,
    limits: RangeInclusive<usize>,
    /// The number of the current period. All shards of a host share the clock, and so empty their queues together.
    period: u64,
    /// The shortest delays of the previous period and of the current one.
    shortest: [Span; 2],
    /// The bytes still in flight that were sent before the period began, under a larger window.
    draining: usize,
    /// The total bytes, the shortest delay and the most bytes in flight in the current round.
    round: Sample,
}

impl DelayWindow {
    /// Creates a window with the smallest of the sizes in `limits`, which are in bytes.
    pub fn new(limits: RangeInclusive<usize>) -> DelayWindow {
        DelayWindow {
            size: *limits.start(),
            limits,
            period: 0,
            shortest: [UNKNOWN; 2],
            draining: 0,
            round: NO_SAMPLES,
        }
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Adjusts the size, so that data waits in queues for about `tolerance`, or for half the base delay if that is longer.
    pub fn on_sample(&mut self, now: Time, tolerance: Span, sample: Sample) {
        let period = now.0 / PERIOD.0;
        if period != self.period {
            let shortest = [self.shortest[1], UNKNOWN];
            let draining = sample.in_flight;
            *self = DelayWindow { period, shortest, draining, ..DelayWindow::new(self.limits.clone()) };
        }
        self.shortest[1] = self.shortest[1].min(sample.delay);

        // If the window grew before the old queue had emptied, it would never see the base delay.
        if self.draining > 0 {
            self.draining = self.draining.saturating_sub(sample.bytes);
            return;
        }

        // The shortest delay of a round shows the lasting queue, and ignores a thread that was late once.
        self.round.delay = self.round.delay.min(sample.delay);
        self.round.bytes += sample.bytes;
        self.round.in_flight = self.round.in_flight.max(sample.in_flight);
        if self.round.bytes < self.size {
            return;
        }
        let round = std::mem::replace(&mut self.round, NO_SAMPLES);
        self.resize(round, tolerance);
    }

    /// Moves the size halfway to the one at which the finished `round` would have had the target delay.
    fn resize(&mut self, round: Sample, tolerance: Span) {
        let base = self.shortest[0].min(self.shortest[1]).0;
        let target = base + tolerance.0.max(base / 2);
        let size = self.size as u64;
        let ideal = size.saturating_mul(target) / round.delay.0.max(1);

        // The delays show a change one round late, so a full step would oscillate.
        let next = usize::try_from(size.midpoint(ideal) + INCREMENT).unwrap_or(usize::MAX);
        // Short delays say nothing about a size that was never used.
        let proven = 2 * round.in_flight.min(self.size);
        self.size = next.min(proven).clamp(*self.limits.start(), *self.limits.end());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: usize = 64 << 10;
    const MIN: usize = 2 * PIECE;
    const TOLERANCE: Span = Span::millis(1);

    /// Senders that keep their windows full, on one path.
    struct Path {
        now: Time,
        windows: Vec<DelayWindow>,
    }

    impl Path {
        fn new() -> Path {
            Path { now: Time::ZERO, windows: vec![DelayWindow::new(MIN..=64 << 20)] }
        }

        /// Runs for `millis` at `rate` MB/s with a `base` delay in microseconds. Returns the last delay in microseconds, and
        /// the percentage of the rate that was used.
        fn run(&mut self, millis: u64, rate: u64, base: u64) -> (u64, u64) {
            let end = self.now + Span::millis(millis);
            let mut sent = 0;
            let mut delay = base;
            while self.now < end {
                let total: u64 = self.windows.iter().map(|window| window.size() as u64).sum();
                delay = base.max(total / rate);
                self.now = self.now + Span::micros(delay);
                sent += total;
                for window in &mut self.windows {
                    let bytes = window.size();
                    window.on_sample(
                        self.now,
                        TOLERANCE,
                        Sample { bytes, delay: Span::micros(delay), in_flight: bytes },
                    );
                }
            }
            (delay, sent / (10 * rate * millis))
        }
    }

    #[test]
    fn window_fills_any_path_and_its_queue_stays_short_for_a_minute() {
        for (rate, base, longest) in
            [(125, 100, 2300), (1200, 200, 1300), (3000, 200, 1300), (400, 5000, 7600)]
        {
            let (delay, percent) = Path::new().run(61_000, rate, base);
            assert!(delay <= longest && percent >= 97, "{rate} MB/s: {delay} µs, {percent} %");
        }
    }

    #[test]
    fn window_recovers_after_the_path_has_become_longer() {
        let mut path = Path::new();
        path.run(1000, 1200, 200);
        path.run(4000, 1200, 5000);
        assert!(path.run(2000, 1200, 5000).1 >= 95);
    }

    #[test]
    fn late_sender_gets_its_share() {
        let mut path = Path::new();
        path.run(100, 1200, 200);
        path.windows.push(DelayWindow::new(MIN..=64 << 20));
        path.run(4900, 1200, 200);
        let [first, second] = [0, 1].map(|index| path.windows[index].size());
        assert!(2 * first.min(second) > first.max(second), "{first} and {second} bytes");
    }

    #[test]
    fn new_window_does_not_take_an_existing_queue_for_the_base_delay() {
        let mut window = DelayWindow::new(MIN..=64 << 20);
        for pieces in (1..=64).rev() {
            let sample = Sample { bytes: PIECE, delay: Span::millis(8), in_flight: pieces * PIECE };
            window.on_sample(Time::ZERO + PERIOD, TOLERANCE, sample);
            assert_eq!(window.size(), MIN);
        }
    }

    #[test]
    fn unused_window_does_not_grow() {
        let mut window = DelayWindow::new(MIN..=64 << 20);
        for _ in 0..1000 {
            window.on_sample(
                Time::ZERO,
                TOLERANCE,
                Sample { bytes: PIECE, delay: Span::micros(50), in_flight: PIECE },
            );
        }
        assert_eq!(window.size(), MIN);
    }
}
