//! Detects when the leader's wall clock is wrong, by comparing it with the clocks that nodes send in
//! heartbeats.
//!
//! Actions that are triggered by the calendar alone (purging the trash, scheduled snapshots and their expiry)
//! are paused while the leader's clock differs from the nodes' median, or while no node has reported.
//! Administrative requests are always executed. Consistency never depends on these clocks.

use crate::api::view::{Health, HealthCheck};
use crate::leader::service::Service;
use crate::state::MetaState;
use proto::{NodeId, Span, Time};
use std::collections::BTreeMap;

/// The largest tolerated difference between the leader's clock and the nodes' median.
const SKEW_MAX_MS: u64 = 60_000;
/// Samples older than this are ignored.
const SAMPLE_MAX_AGE: Span = Span::secs(30);

#[derive(Debug, Default)]
pub(crate) struct Clocks {
    /// For each node: when its sample arrived, and by how many milliseconds its clock was ahead of the
    /// leader's.
    ahead: BTreeMap<NodeId, (Time, i64)>,
}

impl Clocks {
    pub fn record(&mut self, now: Time, own_ms: u64, node: NodeId, wall_ms: u64) {
        let ms = |t: u64| i64::try_from(t).unwrap_or(i64::MAX);
        self.ahead.insert(node, (now, ms(wall_ms).saturating_sub(ms(own_ms))));
    }
    /// Returns the median offset of the nodes' clocks, or `None` if there is no recent sample.
    fn median_ms(&self, now: Time) -> Option<i64> {
        let recent = self.ahead.values().filter(|(at, _)| now.since(*at) < SAMPLE_MAX_AGE);
        let mut all: Vec<i64> = recent.map(|(_, ms)| *ms).collect();
        all.sort_unstable();
        // With an even count, take the middle value closer to zero, so that a tie is decided in the leader's
        // favor.
        let low = all.get(all.len().saturating_sub(1) / 2)?;
        let high = all.get(all.len() / 2)?;
        Some(if low.abs() <= high.abs() { *low } else { *high })
    }
}

impl Service {
    /// Returns the timestamp for a new command. If the leader's clock is skewed, the nodes' median is used
    /// instead, so that, for example, a deleted volume still gets its full time in the trash.
    pub(crate) fn stamp_ms(&self) -> u64 {
        let ahead = self.clocks.median_ms(self.now).filter(|ms| ms.unsigned_abs() > SKEW_MAX_MS);
        self.wall_ms.saturating_add_signed(ahead.unwrap_or(0))
    }

    /// Returns whether the wall clock may trigger scheduled actions.
    pub(crate) fn clock_is_trusted(&self, state: &MetaState) -> bool {
        match self.clocks.median_ms(self.now) {
            Some(ms) => ms.unsigned_abs() <= SKEW_MAX_MS,
            None => state.nodes().is_empty(),
        }
    }

    /// Adds a health warning if the leader's clock is skewed.
    pub(crate) fn clock_check(&self, checks: &mut Vec<HealthCheck>) {
        let Some(ms) = self.clocks.median_ms(self.now).filter(|ms| ms.unsigned_abs() > SKEW_MAX_MS) else {
            return;
        };
        let by = ms.unsigned_abs() / 1000;
        let direction = if ms > 0 { "behind" } else { "ahead of" };
        checks.push(HealthCheck {
            health: Health::Warn,
            code: "CLOCK_SKEW".into(),
            message: format!("The clock of the metad leader is {by} s {direction} the nodes' clocks"),
            since_ms: None,
            action: "synchronize the clocks (NTP); trash expiry and snapshot policies are paused until then"
                .into(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_ignores_expired_samples() {
        let mut c = Clocks::default();
        let at = Time::ZERO + Span::secs(100);
        assert_eq!(c.median_ms(at), None);
        c.record(at, 1_000_000, NodeId(1), 1_000_100);
        assert_eq!(c.median_ms(at), Some(100));
        c.record(at, 1_000_000, NodeId(2), 9_000_000);
        assert_eq!(c.median_ms(at), Some(100), "one of two nodes agrees with the leader");
        c.record(at, 1_000_000, NodeId(3), 9_000_000);
        assert_eq!(c.median_ms(at), Some(8_000_000));
        assert_eq!(c.median_ms(at + SAMPLE_MAX_AGE), None);
        c.record(at + SAMPLE_MAX_AGE, 1_000_000, NodeId(3), 900_000);
        assert_eq!(c.median_ms(at + SAMPLE_MAX_AGE), Some(-100_000));
    }
}
