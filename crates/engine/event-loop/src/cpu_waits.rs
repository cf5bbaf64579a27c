//! Measures how long a shard's thread waits for a CPU while it has work.
//!
//! A shard is one event loop thread. It samples the waits at the end of an iteration, at most once per second, and passes
//! each new mean to its state machine.
//!
//! The kernel's scheduler counts that time (`Documentation/scheduler/sched-stats.rst`). Unlike the delay of the event
//! loop, it does not include the time for which a drive blocks the thread. A kernel without these counters reports no
//! waits.

use proto::{Span, Time};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The shortest time between two samples.
const SAMPLE_INTERVAL: Span = Span::secs(1);
/// A shorter mean wait counts as none, so that the state machine of an idle host gets no events.
const NEGLIGIBLE: Span = Span::micros(200);

/// The waits of one thread since its start.
#[derive(Clone, Copy, Default, Debug)]
pub struct CpuWaits {
    /// Their total duration.
    pub total: Span,
    /// How often the thread has got a CPU.
    pub count: u64,
}

impl CpuWaits {
    /// Returns the mean of the waits after the copy `earlier` was taken.
    #[must_use]
    pub fn mean_since(self, earlier: CpuWaits) -> Span {
        Span(self.total.0.saturating_sub(earlier.total.0) / self.count.saturating_sub(earlier.count).max(1))
    }

    fn parse(line: &[u8]) -> Option<CpuWaits> {
        // The first field is the time on a CPU.
        let mut fields = std::str::from_utf8(line).ok()?.split_ascii_whitespace().skip(1);
        Some(CpuWaits { total: Span(fields.next()?.parse().ok()?), count: fields.next()?.parse().ok()? })
    }
}

/// Samples the waits of the thread that first uses it.
#[derive(Default)]
pub(crate) struct CpuWaitMeter {
    file: Option<File>,
    sampled_at: Time,
    sampled: CpuWaits,
    mean: Span,
}

impl CpuWaitMeter {
    /// Returns the current totals.
    pub fn read(&mut self) -> CpuWaits {
        if self.file.is_none() {
            self.file = File::open("/proc/thread-self/schedstat").ok();
        }
        let mut line = [0; 64];
        let len = self.file.as_ref().and_then(|file| file.read_at(&mut line, 0).ok()).unwrap_or(0);
        CpuWaits::parse(&line[..len]).unwrap_or(self.sampled)
    }

    /// Returns the mean wait since the previous sample, if a sample is due and the mean has changed.
    pub fn sample(&mut self, now: Time) -> Option<Span> {
        if now.since(self.sampled_at) < SAMPLE_INTERVAL {
            return None;
        }

        let current = self.read();
        let measured = current.mean_since(self.sampled);
        let mean = if measured < NEGLIGIBLE { Span(0) } else { measured };
        self.sampled_at = now;
        self.sampled = current;
        if mean == self.mean {
            return None;
        }
        self.mean = mean;
        Some(mean)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mean_wait_follows_from_two_readings() {
        let earlier = CpuWaits::parse(b"7000 1000 10\n").unwrap();
        assert_eq!(CpuWaits::parse(b"9000 1600 13\n").unwrap().mean_since(earlier), Span(200));
        assert_eq!(earlier.mean_since(earlier), Span(0));
    }
}
