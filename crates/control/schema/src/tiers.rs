//! The accessors of the rows of standbys and tiers. The crate `protection-rules` decides from these rows.

use crate::rows::{ColdState, ListedSnapshot, ListedSnapshots, Start, TierConfig};
use crate::v1;
use prost::Message;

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

    /// Returns the value of [`crate::rows::ColdVolume::snapshots`], which is `None` if they would not fit into the row.
    #[must_use]
    pub fn list(snapshots: Vec<ListedSnapshot>) -> Option<ListedSnapshots> {
        let list = ListedSnapshots { all: snapshots };
        (list.encoded_len() <= Self::LIST_MAX).then_some(list)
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

impl v1::EventKind {
    /// Returns whether the event is about tiers or lifecycle rules.
    #[must_use]
    pub fn is_lifecycle(self) -> bool {
        matches!(
            self,
            Self::LifecycleAbandoned
                | Self::LifecycleArchived
                | Self::LifecycleConflict
                | Self::LifecycleDeleted
                | Self::LifecycleFailed
                | Self::LifecycleHeld
                | Self::LifecycleMoved
                | Self::LifecycleRecalled
                | Self::LifecycleReleased
                | Self::LifecycleRuleDeleted
                | Self::LifecycleRuleSet
                | Self::LifecycleTierSet
        )
    }
}
