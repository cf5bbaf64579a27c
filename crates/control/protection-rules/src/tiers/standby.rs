//! Standbys: held volumes that follow the backups which another cluster makes.

use crate::backups::matches_pattern;
use schema::guests::key_of;
use schema::rows::{CatalogEntry, RecoveryPoint, Standby, StandbySource};
use schema::v1::StandbyState;
use std::collections::BTreeMap;

/// Returns whether `text` has a wildcard, as opposed to being the name of a volume.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?'])
}

/// The choice of the volumes that get a standby.
pub trait StandbySelection {
    /// Returns whether the patterns ask for a standby of this volume, by its own name or by that of its guest.
    #[must_use]
    fn selects(&self, volume: &str, guest: &str) -> bool;

    /// Keeps the volume from getting a standby again, through a pattern or through its guest.
    fn exclude(&mut self, volume: &str);
}

impl StandbySelection for StandbySource {
    fn selects(&self, volume: &str, guest: &str) -> bool {
        let matches = |pattern: &String| matches_pattern(pattern, volume) || matches_pattern(pattern, guest);
        !self.excluded.contains(volume) && self.patterns.iter().any(matches)
    }

    fn exclude(&mut self, volume: &str) {
        self.excluded.insert(volume.into());
    }
}

/// Returns the name of the guest to which a backup's volume belonged.
#[must_use]
pub fn guest_of(backup: &CatalogEntry) -> String {
    match &backup.guest {
        Some(guest) => guest.name.clone(),
        None => key_of(&backup.volume, &BTreeMap::new()).name,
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
        !self.is_detached() && (self.replaced || self.lag_ms(now_ms) > self.max_lag_ms)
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
