//! The three tiers, and the volumes that are in the cold one.

use crate::v1;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A tier. A colder one compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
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

/// The settings of a tier. The record has the tier's name.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TierConfig {
    /// The name of its pool, or for the cold tier, of its repository.
    pub location: String,
    /// No volume is moved into the tier if its data would then exceed this number of bytes, counting one copy.
    pub max_bytes: Option<u64>,
    /// The price of 10^9 bytes for one month.
    pub cost_per_gb: f64,
}

impl TierConfig {
    /// Returns the price of storing `bytes` for one month.
    #[must_use]
    pub fn cost(&self, bytes: u64) -> f64 {
        bytes as f64 / 1e9 * self.cost_per_gb
    }
}

/// Where the data of a [`ColdVolume`] is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ColdState {
    /// The cold copy is being made. All local data is intact.
    Archiving,
    /// The cold copy is verified, and the local data is being freed.
    Freeing,
    /// Only the repository has the data.
    Cold,
    /// The cold copy is being restored.
    Recalling,
    /// The volume is back and no longer held. The record remains until the pins of the cold copy are removed.
    Recalled,
    /// After a loss of metadata, a guest has used the volume although its data is in the repository. It is not held.
    Conflict,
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

/// A volume that has a cold copy. The record is named by the volume's ID in decimal, and lasts through the trash.
///
/// The description of the copy is in the repository, in its pins, so that it does not depend on this record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColdVolume {
    /// The volume's name when it went cold.
    pub volume: String,
    /// The volume's branch, by which the pins refer to it. It survives any loss of metadata.
    pub branch: u64,
    /// The repository.
    pub repository: String,
    /// Where the data is.
    pub state: ColdState,
    /// The space that one replica of the volume and its snapshots had occupied, in bytes.
    pub bytes: u64,
    /// When the volume began to go cold, in Unix milliseconds.
    pub since_ms: u64,
    /// The volume's size in bytes when a recall began, or 0. The recall gives it the size of each snapshot in turn.
    #[serde(default)]
    pub size: u64,
    /// The snapshots in the copy that no policy has taken. `None` if they are not known, because
    /// [`ListedSnapshot::list`] has a limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<Vec<ListedSnapshot>>,
}

/// A snapshot in a cold copy. Kubernetes still refers to it, so it must be found without the repository.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// Its name, without the volume.
    pub name: String,
    /// Its ID of 16 bytes.
    pub id: Vec<u8>,
    /// The size of the volume in it in bytes, or 0 if that is not known.
    pub size: u64,
    /// When it was taken, or else when the volume went cold, in Unix milliseconds.
    pub created_ms: u64,
}

impl ListedSnapshot {
    /// The longest list in bytes. A record can have 256 KiB.
    const LIST_MAX: usize = 240 << 10;

    /// Returns the value of [`ColdVolume::snapshots`], which is `None` if they would not fit into the record.
    #[must_use]
    pub fn list(snapshots: Vec<ListedSnapshot>) -> Option<Vec<ListedSnapshot>> {
        (serde_json::json!(snapshots).to_string().len() <= Self::LIST_MAX).then_some(snapshots)
    }
}
