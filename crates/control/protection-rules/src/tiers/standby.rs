//! Standbys: held volumes that follow the backups which another cluster makes.

use crate::backups::matches_pattern;
use schema::rows::{RecoveryPoint, Standby, StandbySource};
use schema::v1::StandbyState;

/// Returns whether `text` has a wildcard, as opposed to being the name of a volume.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?'])
}

/// The choice of the volumes that get a standby.
pub trait StandbySelection {
    /// Returns whether the patterns ask for a standby of this volume.
    #[must_use]
    fn selects(&self, volume: &str) -> bool;

    /// Keeps the patterns from selecting this volume again.
    fn exclude(&mut self, volume: &str);
}

impl StandbySelection for StandbySource {
    fn selects(&self, volume: &str) -> bool {
        !self.excluded.contains(volume)
            && self.patterns.iter().any(|pattern| matches_pattern(pattern, volume))
    }

    fn exclude(&mut self, volume: &str) {
        if self.selects(volume) {
            self.excluded.insert(volume.into());
        }
    }
}

/// How far a standby is behind its source.
pub trait StandbyLag {
    /// Returns the age of the data that a promotion would find without a further update. Before the first update,
    /// it is the time since the standby was added.
    #[must_use]
    fn lag_ms(&self, now_ms: u64) -> u64;

    /// Returns whether the lag exceeds its limit.
    #[must_use]
    fn is_lagging(&self, now_ms: u64) -> bool;

    /// Returns the state at the time `now_ms`.
    #[must_use]
    fn state(&self, now_ms: u64) -> StandbyState;
}

impl StandbyLag for Standby {
    fn lag_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.point.as_ref().map_or(self.added_ms, date_ms))
    }

    fn is_lagging(&self, now_ms: u64) -> bool {
        self.replaced || self.lag_ms(now_ms) > self.max_lag_ms
    }

    fn state(&self, now_ms: u64) -> StandbyState {
        match self {
            Standby { promoting: true, .. } => StandbyState::Promoting,
            Standby { failure: Some(_), .. } => StandbyState::Failed,
            Standby { update: Some(_), .. } => StandbyState::Updating,
            Standby { point: None, .. } => StandbyState::Waiting,
            _ if self.is_lagging(now_ms) => StandbyState::Lagging,
            _ => StandbyState::Current,
        }
    }
}

/// Returns the date of the data. A clock that is ahead in the other cluster must not hide a lag.
fn date_ms(point: &RecoveryPoint) -> u64 {
    if point.synced_ms == 0 { point.taken_ms } else { point.taken_ms.min(point.synced_ms) }
}
