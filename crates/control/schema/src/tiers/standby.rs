//! Standbys: held volumes that follow the backups which another cluster makes.

use crate::backups::matches_pattern;
use crate::rows::{RecoveryPoint, Standby, StandbySource, Start};
use crate::v1::StandbyState;

/// Returns whether `text` has a wildcard, as opposed to being the name of a volume.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?'])
}

impl StandbySource {
    /// Returns whether the patterns ask for a standby of this volume.
    #[must_use]
    pub fn selects(&self, volume: &str) -> bool {
        !self.excluded.contains(volume)
            && self.patterns.iter().any(|pattern| matches_pattern(pattern, volume))
    }

    /// Keeps the patterns from selecting this volume again.
    pub fn exclude(&mut self, volume: &str) {
        if self.selects(volume) {
            self.excluded.insert(volume.into());
        }
    }
}

impl Standby {
    /// Returns the age of the data that a promotion would find without a further update. Before the first update,
    /// it is the time since the standby was added.
    #[must_use]
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.point.as_ref().map_or(self.added_ms, RecoveryPoint::date_ms))
    }

    /// Returns whether the lag exceeds its limit.
    #[must_use]
    pub fn is_lagging(&self, now_ms: u64) -> bool {
        self.replaced || self.lag_ms(now_ms) > self.max_lag_ms
    }

    /// Returns the state at the time `now_ms`.
    #[must_use]
    pub fn state(&self, now_ms: u64) -> StandbyState {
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

impl RecoveryPoint {
    /// Returns the date of the data. A clock that is ahead in the other cluster must not hide a lag.
    fn date_ms(&self) -> u64 {
        if self.synced_ms == 0 { self.taken_ms } else { self.taken_ms.min(self.synced_ms) }
    }
}

impl Start {
    /// Describes a volume that has only zeroes.
    #[must_use]
    pub fn zeroes() -> Start {
        Start { is_zeroes: true, backup: None }
    }

    /// Describes a volume that equals the backup with this ID.
    #[must_use]
    pub fn of_backup(id: &str) -> Start {
        Start { is_zeroes: false, backup: Some(id.into()) }
    }
}
