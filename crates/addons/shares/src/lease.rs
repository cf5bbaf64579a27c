//! The period in which a server may respond to its clients.
//!
//! Fencing stops the writes of a replaced server, but that server could still respond from its caches, or with errors.
//! A direct read succeeds only while the device has the volume. A read that started at time T therefore proves that no
//! successor had attached before T. The server responds until T + [`DURATION`], and a successor waits longer than that.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The clock of a lease must keep running while the host is suspended.
pub(crate) use kernel_devices::boot_time as now;

/// How long a successful read permits responses, from its start. Only a device that stalls for that long pauses the
/// clients.
const DURATION: Duration = Duration::from_secs(3);
/// How long a new server stays silent. The extra second covers the clocks of two hosts that chrony corrects in opposite
/// directions, each by up to a twelfth.
const SUCCESSOR_DELAY: Duration = Duration::from_secs(4);

/// The evidence that a server is the only one. All times are those of [`now`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Lease {
    /// When every predecessor is silent. It is `None` until a read has succeeded.
    valid_from: Option<Duration>,
    valid_until: Duration,
}

impl Lease {
    /// Records a successful direct read of the device, or a read of its mapper.
    pub fn on_read(&mut self, started: Duration, completed: Duration) {
        // The device may have attached the volume only during its first read.
        self.valid_from.get_or_insert(completed + SUCCESSOR_DELAY);
        self.valid_until = self.valid_until.max(started + DURATION);
    }

    /// Returns for how long the lease has been expired. That is zero before the first read.
    pub fn expired_for(&self, now: Duration) -> Duration {
        self.valid_from.map_or(Duration::ZERO, |_| now.saturating_sub(self.valid_until))
    }

    pub fn is_valid(&self, now: Duration) -> bool {
        self.valid_from.is_some_and(|from| (from..self.valid_until).contains(&now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_slow_read_counts_from_its_start() {
        let mut lease = Lease::default();
        assert!(!lease.is_valid(ms(0)));
        lease.on_read(ms(0), ms(1));
        lease.on_read(ms(10_000), ms(12_900));
        assert!(lease.is_valid(ms(12_999)));
        assert!(!lease.is_valid(ms(13_000)));
    }

    #[test]
    fn a_successor_starts_after_its_predecessor_although_their_clocks_drift_apart() {
        // The successor attaches at 60 s, at the end of its first read and just after the predecessor's last one.
        const ATTACH_MS: u64 = 60_000;
        let slow = |real: u64| ms(real * 11 / 12);
        let fast = |real: u64| ms(real * 13 / 12);
        let mut predecessor = Lease::default();
        predecessor.on_read(slow(0), slow(0));
        predecessor.on_read(slow(ATTACH_MS), slow(ATTACH_MS));
        let mut successor = Lease::default();
        successor.on_read(fast(ATTACH_MS - 5000), fast(ATTACH_MS));

        for real in ATTACH_MS..ATTACH_MS + 5000 {
            successor.on_read(fast(real), fast(real));
            assert!(!(predecessor.is_valid(slow(real)) && successor.is_valid(fast(real))), "at {real} ms");
        }
        assert!(successor.is_valid(fast(ATTACH_MS + 5000)));
    }
}
