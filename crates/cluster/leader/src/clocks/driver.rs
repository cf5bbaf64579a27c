//! Commits the uptime, and decides whether the wall clock can be trusted.

use crate::ids::ProposalKey;
use crate::service::Service;
use errors::health_codes;
use meta::MetaState;
use meta::command::Op;
use proto::Span;
use schema::v1::{Health, HealthCheck};

/// The largest tolerated difference between the leader's clock and the nodes' median.
const SKEW_MAX_MS: u64 = 60_000;

/// The uptime is committed at least this often. A restart of all metads loses the uncommitted part.
const TICK_INTERVAL_MS: u64 = 60_000;

/// The delay before a tick that was not committed is proposed again.
const TICK_RETRY: Span = Span::secs(5);

impl Service {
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
            self.propose_internal(ProposalKey::Tick, Op::Tick);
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
            health: Health::Warn.into(),
            code: health_codes::CLOCK_SKEW.into(),
            text: format!("The clock of the metad leader is {by} s {direction} the nodes' clocks"),
            since_ms: None,
            action: "synchronize the clocks (NTP); policies and lifecycle rules are paused until then".into(),
        });
    }
}
