//! The leader's clocks: it counts the cluster's uptime, and checks its wall clock against those that nodes send in
//! heartbeats.
//!
//! The *uptime* is the time for which metad has run since the cluster was created. Timers count it, because it cannot
//! jump. Every command carries both clocks into the replicated state.
//!
//! Schedules follow the calendar, so they pause while the leader's clock differs from the nodes'
//! median, or while no node has reported. Administrative requests are always executed. Consistency never
//! depends on these clocks.

use crate::core::calls::ids::ProposalKey;
use crate::core::leader::Core;
use crate::state::MetaState;
use crate::stored::Tick;
use proto::{NodeId, Span, Time};
use std::collections::BTreeMap;

/// Samples older than this are ignored.
const SAMPLE_MAX_AGE: Span = Span::secs(30);

/// Counts the cluster's uptime on this process's monotonic clock. Followers count too, so that an election
/// loses no time.
#[derive(Debug, Default)]
pub(crate) struct Uptime {
    /// The uptime in the replicated state when it was last examined. `None` before the first event.
    committed_ms: Option<u64>,
    /// The uptime was `base_ms` at `base_at`.
    base_ms: u64,
    base_at: Time,
    next_tick: Time,
}

impl Uptime {
    /// Follows the replicated state. A leader keeps its own count, because the state lags behind that count by
    /// the time that a commit takes.
    pub(crate) fn observe(&mut self, now: Time, state: &MetaState, leader: bool) {
        let committed = state.uptime_ms();
        let before = self.committed_ms.replace(committed);
        if before == Some(committed) {
            return;
        }

        // A value between the previous one and the present count comes from this leader's own commands.
        let is_own = leader && before.is_some_and(|before| (before..=self.at(now)).contains(&committed));
        if !is_own {
            self.base_ms = committed;
            self.base_at = now;
        }
    }

    /// Returns the uptime in milliseconds at the time `now`.
    fn at(&self, now: Time) -> u64 {
        self.base_ms.saturating_add(now.since(self.base_at).as_millis())
    }

    pub(crate) fn next_wake(&self) -> Time {
        self.next_tick
    }
}

/// The differences between the nodes' wall clocks and the leader's.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    /// For each node: when its sample arrived, and by how many milliseconds its clock was ahead of the
    /// leader's.
    ahead: BTreeMap<NodeId, (Time, i64)>,
}

impl Clocks {
    /// Notes that the node's clock showed `wall_ms` when the leader's showed `own_ms`.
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

/// The largest tolerated difference between the leader's clock and the nodes' median.
const SKEW_MAX_MS: u64 = 60_000;

/// The uptime is committed at least this often. A restart of all metads loses the uncommitted part.
const TICK_INTERVAL_MS: u64 = 60_000;

/// The delay before a tick that was not committed is proposed again.
const TICK_RETRY: Span = Span::secs(5);

impl Core {
    /// Returns the cluster's uptime in milliseconds.
    pub(crate) fn uptime_ms(&self) -> u64 {
        self.uptime.at(self.now)
    }

    /// Commits the uptime if no other command has done so for `TICK_INTERVAL_MS`.
    pub(crate) fn maintain_uptime(&mut self, state: &MetaState) {
        if self.now < self.uptime.next_tick {
            return;
        }
        let left = TICK_INTERVAL_MS.saturating_sub(self.uptime_ms().saturating_sub(state.uptime_ms()));
        self.uptime.next_tick = self.now + Span::millis(left).max(TICK_RETRY);
        if left == 0 && state.header().cluster.is_some() {
            self.propose_internal(ProposalKey::Tick, Tick {}.into());
        }
    }

    /// Returns the timestamp for a new command. If the leader's clock is skewed, the nodes' median is used
    /// instead.
    pub(crate) fn stamp_ms(&self) -> u64 {
        self.cluster_time(self.wall_ms)
    }

    /// Returns `wall_ms`, a reading of this host's clock, or the nodes' median if that clock is skewed.
    pub fn cluster_time(&self, wall_ms: u64) -> u64 {
        let ahead = self.clocks.median_ms(self.now).filter(|ms| ms.unsigned_abs() > SKEW_MAX_MS);
        wall_ms.saturating_add_signed(ahead.unwrap_or(0))
    }

    /// Returns why [`Self::clock_is_trusted`] is false.
    pub(crate) fn clock_doubt(&self) -> &'static str {
        match self.clocks.median_ms(self.now) {
            Some(_) => "the cluster leader's clock differs from the hosts' clocks",
            None => "no host is reporting, so the leader cannot check its clock",
        }
    }

    /// Returns whether the wall clock may trigger scheduled actions.
    pub(crate) fn clock_is_trusted(&self, state: &MetaState) -> bool {
        match self.clocks.median_ms(self.now) {
            Some(ms) => ms.unsigned_abs() <= SKEW_MAX_MS,
            None => state.nodes().is_empty(),
        }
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
        assert_eq!(c.median_ms(at), Some(100), "one of two hosts agrees with the leader");
        c.record(at, 1_000_000, NodeId(3), 9_000_000);
        assert_eq!(c.median_ms(at), Some(8_000_000));
        assert_eq!(c.median_ms(at + SAMPLE_MAX_AGE), None);
        c.record(at + SAMPLE_MAX_AGE, 1_000_000, NodeId(3), 900_000);
        assert_eq!(c.median_ms(at + SAMPLE_MAX_AGE), Some(-100_000));
    }
}
