//! The two conditions for every automatic deletion: the clock must be credible, and the metadata must be current.
//!
//! `docs/design/protection.md#automatic-deletions` has the reasons.

use crate::backups::state::BackupState;
use proto::limits::JUMP_HOLD_MS;
use schema::rows::Timeline;

impl BackupState {
    /// Returns whether backups, their snapshots and their pins may expire. They may not within an hour after a jump of
    /// the clock. Nor may they during the pause after a restore of the metadata, whose policies may be outdated.
    #[must_use]
    pub fn may_expire(&self, now_ms: u64) -> bool {
        let Timeline { past, start_ms } = &self.timeline;
        let is_steady = past.is_empty() || now_ms.saturating_sub(*start_ms) >= JUMP_HOLD_MS;
        is_steady && !self.is_paused
    }

    /// Returns [`Timeline::age_ms`] for the recorded jumps.
    #[must_use]
    pub fn age_ms(&self, date_ms: u64, now_ms: u64) -> u64 {
        self.timeline.age_ms(date_ms, now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use schedule::calendar::DAY;

    #[test]
    fn nothing_expires_soon_after_a_jump_or_during_the_pause() {
        let mut state = BackupState::default();
        assert!(state.may_expire(0));
        state.timeline.jump(DAY, 100 * DAY);
        let steady_ms = 100 * DAY + JUMP_HOLD_MS;
        assert!(!state.may_expire(steady_ms - 1));
        assert!(state.may_expire(steady_ms));
        assert_eq!(state.age_ms(0, steady_ms), DAY + JUMP_HOLD_MS);
        state.is_paused = true;
        assert!(!state.may_expire(steady_ms));
    }
}
