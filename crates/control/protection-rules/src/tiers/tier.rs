//! The three tiers, and the volumes that are in the cold one.

use crate::backups::state::BackupTables;
use proto::VolumeId;
use schema::rows::{ColdState, ColdVolume, ListedSnapshot};
use schema::v1::TierLevel;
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

    /// Returns what its [`schema::rows::TierConfig::location`] names: `pool` or `repository`.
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

impl Tier {
    /// Returns the tier in the API.
    #[must_use]
    pub fn to_api(self) -> TierLevel {
        match self {
            Tier::Hot => TierLevel::Hot,
            Tier::Warm => TierLevel::Warm,
            Tier::Cold => TierLevel::Cold,
        }
    }

    /// Returns the tier, unless `level` is unspecified.
    #[must_use]
    pub fn from_api(level: TierLevel) -> Option<Tier> {
        Tier::ALL.into_iter().find(|tier| tier.to_api() == level)
    }
}
