//! The three tiers, and the volumes that are in the cold one.

use crate::backups::state::BackupTables;
use crate::rows::{ColdState, ColdVolume, ListedSnapshot, ListedSnapshots, TierConfig};
use crate::v1;
use prost::Message;
use proto::VolumeId;
use std::fmt;
use std::str::FromStr;

/// A tier. A colder one compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tier {
    /// A pool of fast drives.
    Hot,
    /// A pool of cheaper drives.
    Warm,
    /// A backup repository.
    Cold,
}

impl Tier {
    /// All tiers, from hot to cold.
    pub const ALL: [Tier; 3] = [Tier::Hot, Tier::Warm, Tier::Cold];

    /// Returns its name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Tier::Hot => "hot",
            Tier::Warm => "warm",
            Tier::Cold => "cold",
        }
    }

    /// Returns what its [`TierConfig::location`] names: `pool` or `repository`.
    #[must_use]
    pub fn location_kind(self) -> &'static str {
        if self == Tier::Cold { "repository" } else { "pool" }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Tier {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Tier, &'static str> {
        let tier = Tier::ALL.into_iter().find(|tier| tier.as_str().eq_ignore_ascii_case(text));
        tier.ok_or("expected hot, warm or cold")
    }
}

impl TierConfig {
    /// Returns the price of storing `bytes` for one month.
    #[must_use]
    pub fn cost(&self, bytes: u64) -> f64 {
        bytes as f64 / 1e9 * self.cost_per_gb
    }
}

impl ColdState {
    /// Returns the state as users see it.
    #[must_use]
    pub fn to_api(self) -> v1::ColdState {
        match self {
            ColdState::Archiving => v1::ColdState::Archiving,
            ColdState::Freeing => v1::ColdState::Freeing,
            ColdState::Cold => v1::ColdState::Cold,
            ColdState::Recalling => v1::ColdState::Recalling,
            ColdState::Recalled => v1::ColdState::Unspecified,
            ColdState::Conflict => v1::ColdState::Conflict,
        }
    }

    /// Returns whether the volume belongs to the cold tier in this state.
    #[must_use]
    pub fn is_cold(self) -> bool {
        matches!(self, ColdState::Freeing | ColdState::Cold | ColdState::Recalling)
    }
}

impl ListedSnapshot {
    /// The longest list in bytes. A row can have 256 KiB.
    const LIST_MAX: usize = 240 << 10;

    /// Returns the value of [`ColdVolume::snapshots`], which is `None` if they would not fit into the row.
    #[must_use]
    pub fn list(snapshots: Vec<ListedSnapshot>) -> Option<ListedSnapshots> {
        let list = ListedSnapshots { all: snapshots };
        (list.encoded_len() <= Self::LIST_MAX).then_some(list)
    }
}

impl BackupTables {
    /// Returns the manual snapshots that a recall of the volume would restore, or `None` if they are not known.
    #[must_use]
    pub fn cold_snapshots(&self, volume: VolumeId) -> Option<&[ListedSnapshot]> {
        match self.find::<ColdVolume>(&volume.0.to_string()) {
            Some(cold) if cold.state().is_cold() || cold.state() == ColdState::Conflict => {
                cold.snapshots.as_ref().map(|list| list.all.as_slice())
            }
            _ => Some(&[]),
        }
    }
}
