//! The cluster's two clocks: the wall clock, which gives dates, and the uptime, which measures durations.
//!
//! A *jump* is a change of the wall clock that the uptime does not match. `commands.rs` detects jumps, and
//! [`ClusterClock`] stores both clocks and the time of the latest jump.
//!
//! The *uptime* is the time for which metad has been running since the cluster was initialized. Leaders count
//! it on their monotonic clocks (`core/clock/leader.rs`), and every command carries it. It stands still while all
//! metads are stopped, so it never advances faster than real time, whatever happens to the wall clock. See
//! `docs/design/control-plane.md#uptime`.

mod commands;
pub(crate) mod leader;
#[cfg(test)]
mod tests;

use crate::registry::Registry;
use crate::stored::{ClusterClock, Tick};
use proto::limits::JUMP_HOLD_MS;
use schema::clock::JUMP_MIN_MS;

pub(super) fn register(registry: &mut Registry<()>) {
    registry.command::<Tick>();
}

impl ClusterClock {
    /// Returns whether the wall clock has jumped within the last `JUMP_HOLD_MS`.
    pub(crate) fn jumped_recently(&self) -> bool {
        self.jumped_uptime_ms.is_some_and(|jumped| self.uptime_ms - jumped < JUMP_HOLD_MS)
    }

    /// Continues at another date without counting that as a jump. Used when a backup is restored.
    pub(crate) fn resume_at(&mut self, wall_ms: u64) {
        self.wall_ms = Some(wall_ms);
    }

    /// Returns the date (Unix ms) at which the uptime will reach `uptime_ms`. The date that was `announced`
    /// is kept while it is about right, so that status output does not change from call to call.
    pub(crate) fn date_of(&self, uptime_ms: u64, announced: u64) -> u64 {
        let date = self.wall_ms().saturating_add(uptime_ms).saturating_sub(self.uptime_ms);
        if date.abs_diff(announced) > JUMP_MIN_MS { date } else { announced }
    }
}
