//! Lets the periodic tasks of a process wake together.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Each process has its own origin, so that the nodes do not all call the leader at the same moment.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns how long a task that runs every `interval` should sleep: more than zero, and at most `interval`.
///
/// In an idle daemon, waking a thread costs more than most tasks do. With this delay, a task that runs every two
/// seconds shares each wakeup with the tasks that run every second.
///
/// # Panics
/// Panics if `interval` is zero.
#[must_use]
pub fn until_tick(interval: Duration) -> Duration {
    until_multiple(ORIGIN.elapsed(), interval)
}

fn until_multiple(elapsed: Duration, interval: Duration) -> Duration {
    let nanos = interval.as_nanos() - elapsed.as_nanos() % interval.as_nanos();
    u64::try_from(nanos).map_or(interval, Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_end_at_different_times_wake_together() {
        for (elapsed, interval) in [(2000, 2000), (2300, 2000), (3001, 1000), (3999, 500)] {
            let elapsed = Duration::from_millis(elapsed);
            let delay = until_multiple(elapsed, Duration::from_millis(interval));
            assert_eq!(elapsed + delay, Duration::from_secs(4));
        }
    }
}
