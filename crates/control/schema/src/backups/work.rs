//! The accessors of the work that a backup daemon carries out.

use crate::rows::task_work::Work;
use crate::rows::{BackupWork, GuestStep};
use crate::v1::JobKind;
use proto::JobId;
use std::slice;

impl BackupWork {
    /// Returns the policy for which the backup is made, whether on its schedule or in an extra run.
    #[must_use]
    pub fn made_by(&self) -> Option<&str> {
        self.policy.as_deref().or(self.extra_run_of.as_deref())
    }
}

impl Work {
    /// Returns the kind of work.
    #[must_use]
    pub fn kind(&self) -> JobKind {
        match self {
            Work::Connect(_) => JobKind::Connect,
            Work::Scan(_) => JobKind::Scan,
            Work::Backup(_) | Work::Metadata(_) => JobKind::Backup,
            Work::Restore(_) | Work::Guest(_) => JobKind::Restore,
            Work::Drill(_) => JobKind::RestoreTest,
            Work::Verify(_) => JobKind::Verify,
            Work::Prune(_) => JobKind::Prune,
            Work::Delete(_) => JobKind::Delete,
            Work::Sync(_) => JobKind::Sync,
            Work::Promote(_) => JobKind::Promote,
            Work::RemoveStandbys(_) => JobKind::Remove,
            Work::Archive(_) | Work::ArchiveSnapshot(_) => JobKind::Archive,
            Work::Recall(_) => JobKind::Recall,
            Work::Lifecycle(_) => JobKind::Lifecycle,
        }
    }

    /// Returns whether the work concerns standbys, tiers or lifecycle rules.
    #[must_use]
    pub fn is_tier(&self) -> bool {
        matches!(
            self,
            Work::Sync(_)
                | Work::Promote(_)
                | Work::RemoveStandbys(_)
                | Work::Archive(_)
                | Work::ArchiveSnapshot(_)
                | Work::Recall(_)
                | Work::Lifecycle(_)
        )
    }

    /// Returns the object of the work, such as `volume web`.
    #[must_use]
    pub fn target(&self) -> String {
        let volumes = |noun: &str| match self.volumes() {
            all @ [first, _, ..] => format!("{noun} {first} and {} more", all.len() - 1),
            all => format!("{noun} {}", all.concat()),
        };
        match self {
            Work::Backup(_) | Work::Archive(_) | Work::Recall(_) => volumes("volume"),
            Work::Sync(_) | Work::Promote(_) | Work::RemoveStandbys(_) => volumes("standby"),
            Work::Metadata(_) => "metadata".into(),
            Work::Restore(work) => format!("volume {}", work.volume),
            Work::Guest(work) => format!("guest of job {}", JobId(work.restore)),
            Work::Drill(work) => format!("backup {}", work.backup),
            Work::ArchiveSnapshot(work) => format!("snapshot {}@{}", work.volume, work.snapshot),
            Work::Lifecycle(_) => "rules".into(),
            Work::Connect(_) | Work::Scan(_) | Work::Verify(_) | Work::Prune(_) | Work::Delete(_) => {
                format!("repository {}", self.repository().unwrap_or_default())
            }
        }
    }

    /// Returns the kind and the object, such as `backup volume web`.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("{} {}", self.kind(), self.target())
    }

    /// Returns the repository that the work uses. For standbys and tiers, only `BackupState::repository_of` does.
    #[must_use]
    pub fn repository(&self) -> Option<&str> {
        match self {
            Work::Connect(work) => Some(&work.repository),
            Work::Scan(work) => Some(&work.repository),
            Work::Backup(work) => Some(&work.repository),
            Work::Metadata(work) => Some(&work.repository),
            Work::Restore(work) => Some(&work.repository),
            // A guest must be unlocked even if the repository is gone.
            Work::Guest(work) if work.step() != GuestStep::Abort => work.repository.as_deref(),
            Work::Drill(work) => Some(&work.repository),
            Work::Verify(work) => Some(&work.repository),
            Work::Prune(work) => Some(&work.repository),
            Work::Delete(work) => Some(&work.repository),
            _ => None,
        }
    }

    /// Returns the names of the existing volumes that the work reads or changes.
    #[must_use]
    pub fn volumes(&self) -> &[String] {
        match self {
            Work::Backup(work) => &work.volumes,
            Work::Prune(work) => work.volume.as_slice(),
            Work::Sync(work) => &work.volumes,
            Work::Promote(work) => &work.volumes,
            Work::RemoveStandbys(work) => &work.volumes,
            Work::Archive(work) => slice::from_ref(&work.volume),
            Work::ArchiveSnapshot(work) => slice::from_ref(&work.volume),
            Work::Recall(work) => slice::from_ref(&work.volume),
            _ => &[],
        }
    }
}
