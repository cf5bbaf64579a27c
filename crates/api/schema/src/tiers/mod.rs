//! Standbys, tiers and lifecycle rules. `docs/guides/disaster-recovery.md` and `docs/guides/lifecycle.md` describe them.

pub mod cache;
mod lifecycle;
pub mod plan;
mod standby;
mod tier;

pub use lifecycle::{Action, AgeReset, LifecycleStatus, Rule};
pub use standby::{RecoveryPoint, Standby, StandbySource, Start, Update, is_pattern};
pub use tier::{ColdState, ColdVolume, ListedSnapshot, Tier, TierConfig};

use crate::backups::volume_lock;
use crate::v1::JobKind;
use serde::{Deserialize, Serialize};

/// The kinds of the events about tiers and lifecycle rules begin with this.
pub const LIFECYCLE_EVENTS: &str = "Lifecycle";

/// Work on a standby or a tier.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum TierWork {
    /// Brings the standbys `volumes` of `repository` up to date. Their [`Standby`] records must exist.
    Sync { repository: String, volumes: Vec<String> },
    /// Takes the standbys over and makes them writable. With `offline`, the repository is not used. With `latest`,
    /// each gets its newest backup, even if the other members of its group lack that one.
    Promote { repository: String, volumes: Vec<String>, offline: bool, latest: bool },
    /// Turns the standbys into ordinary volumes, without taking them over.
    RemoveStandbys { volumes: Vec<String> },
    /// Moves a volume to the cold tier. With a `rule`, only if that lifecycle rule still asks for it.
    Archive { volume: String, rule: Option<String> },
    /// Backs up a snapshot to the cold tier's repository, verifies the backup, and deletes the snapshot.
    ArchiveSnapshot { volume: String, snapshot: String, rule: String },
    /// Restores a cold volume, into the pool of `tier` if that is given. With `abandon`, it instead keeps its local
    /// contents and gives up its cold copy. With `skip_damaged`, it leaves out the snapshots whose backups are damaged.
    Recall {
        volume: String,
        tier: Option<Tier>,
        abandon: bool,
        #[serde(default)]
        skip_damaged: bool,
    },
    /// Applies the lifecycle rules.
    Lifecycle,
}

impl TierWork {
    /// See [`Work::kind`](crate::backups::Work::kind).
    #[must_use]
    pub fn kind(&self) -> JobKind {
        match self {
            TierWork::Sync { .. } => JobKind::Sync,
            TierWork::Promote { .. } => JobKind::Promote,
            TierWork::RemoveStandbys { .. } => JobKind::Remove,
            TierWork::Archive { .. } | TierWork::ArchiveSnapshot { .. } => JobKind::Archive,
            TierWork::Recall { .. } => JobKind::Recall,
            TierWork::Lifecycle => JobKind::Lifecycle,
        }
    }

    /// Returns the volumes that the work changes.
    #[must_use]
    pub fn volumes(&self) -> &[String] {
        match self {
            TierWork::Sync { volumes, .. }
            | TierWork::Promote { volumes, .. }
            | TierWork::RemoveStandbys { volumes } => volumes,
            TierWork::Archive { volume, .. }
            | TierWork::ArchiveSnapshot { volume, .. }
            | TierWork::Recall { volume, .. } => std::slice::from_ref(volume),
            TierWork::Lifecycle => &[],
        }
    }

    /// See [`Work::target`](crate::backups::Work::target).
    #[must_use]
    pub fn target(&self) -> String {
        match (self, self.volumes()) {
            (TierWork::ArchiveSnapshot { volume, snapshot, .. }, _) => {
                format!("snapshot {volume}@{snapshot}")
            }
            (TierWork::Archive { volume, .. } | TierWork::Recall { volume, .. }, _) => {
                format!("volume {volume}")
            }
            (TierWork::Lifecycle, _) => "rules".into(),
            (_, [first, others @ ..]) if !others.is_empty() => {
                format!("standby {first} and {} more", others.len())
            }
            (_, volumes) => format!("standby {}", volumes.concat()),
        }
    }

    /// See [`Work::locks`](crate::backups::Work::locks).
    #[must_use]
    pub fn locks(&self) -> Vec<String> {
        let shared = match self {
            TierWork::Lifecycle => Some("lifecycle".to_owned()),
            // Rules archive one object at a time, so that they leave slots for the backups.
            TierWork::Archive { rule: Some(_), .. } | TierWork::ArchiveSnapshot { .. } => {
                Some("archive".to_owned())
            }
            _ => None,
        };
        self.volumes().iter().map(|volume| volume_lock(volume)).chain(shared).collect()
    }
}
