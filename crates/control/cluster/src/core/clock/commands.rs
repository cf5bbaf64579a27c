//! The replicated side of the cluster's clocks, which every command advances.
//!
//! A command carries the leader's wall clock and the cluster's *uptime*, the time for which metad has run since the
//! cluster was created. Both normally advance by the same amount. If they do not, the wall clock has *jumped*. The
//! *timeline* records each jump, so that an object does not suddenly look old enough to expire. An idle leader proposes
//! a [`Tick`] to commit the time.

use crate::core::commands::op::{Apply, HoldRule};
use crate::state::MetaState;
use crate::stored::Tick;
use schema::clock::JUMP_MIN_MS;
use schema::event::EventKind;
use schema::rows::Timeline;

impl MetaState {
    /// Returns the cluster's uptime as of the newest command, in milliseconds. It never decreases.
    pub fn uptime_ms(&self) -> u64 {
        self.header.clock.uptime_ms
    }

    /// Returns whether the wall clock, which now shows `wall_ms`, has run steadily for the last hour. It is
    /// meaningful only on the leader, which commits a command at least once a minute.
    pub fn is_clock_steady(&self, wall_ms: u64) -> bool {
        let clock = &self.header.clock;
        !clock.jumped_recently() && clock.wall_ms().abs_diff(wall_ms) <= JUMP_MIN_MS
    }

    /// Takes both clocks from a command, and logs a jump of the wall clock.
    pub(crate) fn advance_clock(&mut self, wall_ms: u64, uptime_ms: u64) {
        let clock = self.header.clock;
        // A command that was overtaken by a newer one is no evidence about the present.
        let Some(elapsed) = uptime_ms.checked_sub(clock.uptime_ms) else { return };
        let expected_ms = clock.wall_ms.map_or(wall_ms, |last| last.saturating_add(elapsed));

        if wall_ms.abs_diff(expected_ms) > JUMP_MIN_MS {
            self.timeline.jump(expected_ms, wall_ms);
            self.header.clock.jumped_uptime_ms = Some(uptime_ms);
            self.log_event(wall_ms, EventKind::ClockJumped { from_ms: expected_ms, to_ms: wall_ms });
        }
        self.header.clock.wall_ms = Some(wall_ms);
        self.header.clock.uptime_ms = uptime_ms;
    }

    /// Returns the periods between the jumps of the wall clock, from which ages are computed.
    pub fn timeline(&self) -> Timeline {
        Timeline::clone(&self.timeline)
    }
}

impl Apply for Tick {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, _: &mut MetaState, _: u64) -> bool {
        // `MetaState::apply` has already advanced the clocks, as it does for every command.
        true
    }
}
