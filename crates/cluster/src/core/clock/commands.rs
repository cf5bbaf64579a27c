//! Advances the clocks with each command.

use crate::core::clock::JUMP_MIN_MS;
use crate::state::MetaState;
use schema::backups::guard::Timeline;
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
        let clock = self.header.clock;
        // A command that was overtaken by a newer one is no evidence about the present.
        let Some(elapsed) = uptime_ms.checked_sub(clock.uptime_ms) else { return };
        let expected_ms = clock.wall_ms.map_or(wall_ms, |last| last.saturating_add(elapsed));

        if wall_ms.abs_diff(expected_ms) > JUMP_MIN_MS {
            self.record_jump(expected_ms, wall_ms);
            self.header.clock.jumped_uptime_ms = Some(uptime_ms);
            self.log_event(wall_ms, EventKind::ClockJumped { from_ms: expected_ms, to_ms: wall_ms });
        }
        self.header.clock.wall_ms = Some(wall_ms);
        self.header.clock.uptime_ms = uptime_ms;
    }

    /// Returns the periods between the jumps of the wall clock, from which ages are computed.
    pub fn timeline(&self) -> Timeline {
        // Without the record, only the last jump or restore is known, and nothing counts as older than that.
        let clock = &self.header.clock;
        let jump_ms =
            clock.jumped_uptime_ms.map(|jumped| clock.wall_ms().saturating_sub(clock.uptime_ms - jumped));
        let start_ms = jump_ms.max(self.recovery().map(|recovery| recovery.restored_ms)).unwrap_or(0);
        self.backups().value("").unwrap_or_else(|| Timeline::starting_at(start_ms))
    }

    /// Begins a new period of the timeline.
    pub(crate) fn record_jump(&mut self, from_ms: u64, to_ms: u64) {
        let mut timeline = self.timeline();
        timeline.jump(from_ms, to_ms);
        self.put_record("", &timeline);
    }
}
