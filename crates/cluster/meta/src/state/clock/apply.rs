//! Advances the clocks with each command.

use crate::state::MetaState;
use crate::state::clock::JUMP_MIN_MS;
use schema::event::EventKind;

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
        let clock = &mut self.header.clock;
        // A command that was overtaken by a newer one is no evidence about the present.
        let Some(elapsed) = uptime_ms.checked_sub(clock.uptime_ms) else { return };
        let expected_ms = clock.wall_ms.map_or(wall_ms, |last| last.saturating_add(elapsed));
        (clock.wall_ms, clock.uptime_ms) = (Some(wall_ms), uptime_ms);
        if wall_ms.abs_diff(expected_ms) > JUMP_MIN_MS {
            clock.jumped_uptime_ms = Some(uptime_ms);
            self.log_event(wall_ms, EventKind::ClockJumped { from_ms: expected_ms, to_ms: wall_ms });
        }
    }
}
