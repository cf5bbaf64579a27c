//! Standbys: held volumes that follow the backups which another cluster makes.

use crate::backups::{Incident, matches_pattern};
use crate::v1::StandbyState;
use schedule::calendar::MINUTE;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Returns whether `text` has a wildcard, as opposed to being the name of a volume.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?'])
}

/// How the standbys of one repository are kept current. The record has the repository's name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbySource {
    /// A volume in the repository gets a standby if its name matches one of these.
    pub patterns: BTreeSet<String>,
    /// The volumes that get none despite the patterns, because their standby was removed or promoted.
    pub excluded: BTreeSet<String>,
    /// How often the repository is checked for new backups, in milliseconds.
    pub interval_ms: u64,
    /// The [`Standby::max_lag_ms`] of new standbys.
    pub max_lag_ms: u64,
}

impl Default for StandbySource {
    fn default() -> StandbySource {
        let (patterns, excluded) = Default::default();
        StandbySource { patterns, excluded, interval_ms: MINUTE, max_lag_ms: 45 * MINUTE }
    }
}

impl StandbySource {
    /// Returns whether the patterns ask for a standby of this volume.
    #[must_use]
    pub fn selects(&self, volume: &str) -> bool {
        // The backups of a cluster's metadata have a name that begins with a dot.
        !volume.starts_with('.')
            && !self.excluded.contains(volume)
            && self.patterns.iter().any(|pattern| matches_pattern(pattern, volume))
    }

    /// Keeps the patterns from selecting this volume again.
    pub fn exclude(&mut self, volume: &str) {
        if self.selects(volume) {
            self.excluded.insert(volume.into());
        }
    }
}

/// A standby. The record has the name of its volume, which stays if the other cluster renames the original.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// The repository that it follows.
    pub repository: String,
    /// The ID of its volume, or 0 until that has been created.
    pub volume_id: u64,
    /// When it was added, in Unix milliseconds.
    pub added_ms: u64,
    /// The lag above which the cluster warns, in milliseconds.
    pub max_lag_ms: u64,
    /// Its latest complete update.
    pub point: Option<RecoveryPoint>,
    /// The update that has begun to write to the volume and has not ended.
    pub update: Option<Update>,
    /// Whether a promotion has begun, so that this cluster may already own the volume.
    pub promoting: bool,
    /// Why the latest update failed, if it did.
    pub failure: Option<Incident>,
    /// Whether the other cluster now backs up a different volume under the name of the one that the standby follows.
    pub replaced: bool,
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

/// A backup that a standby holds completely.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryPoint {
    /// The backup's ID.
    pub backup: String,
    /// The standby's snapshot that equals it.
    pub snapshot: String,
    /// The name of the cluster that made it.
    pub cluster: String,
    /// The name that it shares with the other backups of its group, if it has one.
    pub group: Option<String>,
    /// When that cluster took its snapshot, in Unix milliseconds.
    pub taken_ms: u64,
    /// When the standby had it, in Unix milliseconds.
    pub synced_ms: u64,
    /// The backup's [`Lineage::id`](crate::backups::Lineage::id).
    pub lineage: String,
}

impl RecoveryPoint {
    /// Returns the date of the data. A clock that is ahead in the other cluster must not hide a lag.
    fn date_ms(&self) -> u64 {
        if self.synced_ms == 0 { self.taken_ms } else { self.taken_ms.min(self.synced_ms) }
    }
}

/// An update in progress. Until it has ended, the volume is a mixture of `from` and `to`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Update {
    /// The previous contents of the volume.
    pub from: Start,
    /// The ID of the backup that is being written.
    pub to: String,
    /// The volume's branch and its newest snapshot at that time. If they change, this description is outdated.
    pub position: String,
}

/// The contents of a volume before a backup is written to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    /// Only zeroes.
    Zeroes,
    /// The backup with this ID.
    Backup(String),
    /// Anything.
    Unknown,
}
