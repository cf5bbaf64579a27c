//! Measures the share of a core that a shard uses.

use node::LOAD_INTERVAL;
use proto::Time;
use std::time::Duration;

/// Samples the load. It needs no timer, because heartbeats wake even an idle shard.
#[derive(Default)]
pub(crate) struct LoadMeter {
    sampled_at: Time,
    busy: Duration,
}

impl LoadMeter {
    /// Returns the load in percent if a sample is due. `busy` returns the CPU time of the shard's work so far.
    pub fn sample(&mut self, now: Time, busy: impl FnOnce() -> Duration) -> Option<u8> {
        let elapsed = now.since(self.sampled_at);
        if elapsed < LOAD_INTERVAL {
            return None;
        }
        let previous = std::mem::replace(self, LoadMeter { sampled_at: now, busy: busy() });
        let percent = self.busy.saturating_sub(previous.busy).as_nanos() * 100 / u128::from(elapsed.0);
        u8::try_from(percent.min(100)).ok()
    }
}
