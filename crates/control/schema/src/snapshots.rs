//! The rules that follow from a snapshot's purpose, and the editing of its marks.
//!
//! No rule depends on a snapshot's name or labels, which its users can change. Every `match` lists all purposes, so
//! that a new purpose needs a decision for each rule. A program reads a purpose that it does not know as `Unspecified`,
//! and never deletes such a snapshot by itself.

use crate::v1::{self, Marks, SnapshotPurpose};

/// The limit against which a snapshot counts. The limits are separate, so that one kind cannot crowd out another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    /// The volume's quota, and `max_snapshots` of its class or project.
    Quota,
    /// The fixed limit for safety snapshots.
    Safety,
    /// The fixed limit for the snapshots of backups and other jobs.
    Jobs,
}

/// The callers that may ask for a snapshot with a certain purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Creator {
    /// Every caller that may take snapshots.
    User,
    /// The backup daemons and the cluster's administrators.
    Administrator,
    /// Only metad itself.
    Cluster,
}

/// What decides when a snapshot is deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keeper {
    /// A user or a lifecycle rule. This includes the snapshots that an interrupted archive or import has left.
    User,
    /// A user who may erase data, because the snapshot may be the only copy of its contents.
    Administrator,
    /// The retention of a plan.
    Policy,
    /// The job or the mechanism that has taken it. It does not prevent the deletion of its volume.
    System,
}

impl SnapshotPurpose {
    /// Returns the limit for such snapshots. Hidden snapshots have none.
    #[must_use]
    pub fn limit(self) -> Option<Limit> {
        match self {
            Self::Unspecified
            | Self::Manual
            | Self::Scheduled
            | Self::Group
            | Self::Readers
            | Self::Found => Some(Limit::Quota),
            Self::Safety => Some(Limit::Safety),
            Self::Backup | Self::Standby | Self::Cold | Self::Import | Self::Incomplete => Some(Limit::Jobs),
            Self::ForkPoint | Self::Rewind => None,
        }
    }

    /// Returns whether such a snapshot counts against the quotas even while it is not protected.
    #[must_use]
    pub fn uses_quota(self) -> bool {
        self.limit() == Some(Limit::Quota)
    }

    /// Returns whether such a snapshot appears in no list, and cannot be opened.
    #[must_use]
    pub fn is_hidden(self) -> bool {
        self.limit().is_none()
    }

    /// Returns the callers that may choose this purpose.
    #[must_use]
    pub fn creator(self) -> Creator {
        match self {
            Self::Unspecified | Self::Manual | Self::Group | Self::Readers => Creator::User,
            Self::Safety
            | Self::Backup
            | Self::Standby
            | Self::Cold
            | Self::Import
            | Self::Incomplete
            | Self::Found => Creator::Administrator,
            Self::Scheduled | Self::ForkPoint | Self::Rewind => Creator::Cluster,
        }
    }

    /// Returns what decides when such a snapshot is deleted.
    #[must_use]
    pub fn keeper(self) -> Keeper {
        match self {
            Self::Manual | Self::Group | Self::Readers | Self::Cold | Self::Import => Keeper::User,
            Self::Unspecified | Self::Safety | Self::Found => Keeper::Administrator,
            Self::Scheduled => Keeper::Policy,
            Self::Backup | Self::Standby | Self::Incomplete | Self::ForkPoint | Self::Rewind => {
                Keeper::System
            }
        }
    }

    /// Returns whether such a snapshot has no retention of its own. It keeps a retired volume out of the trash, and
    /// stays listed while its volume is cold.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        match self.keeper() {
            Keeper::User | Keeper::Administrator => true,
            Keeper::Policy | Keeper::System => false,
        }
    }

    /// Returns whether the job that holds a volume may take such a snapshot of it. Any other snapshot could capture
    /// contents that the job has written only in part.
    #[must_use]
    pub fn is_allowed_on_hold(self) -> bool {
        match self {
            Self::Safety | Self::Standby | Self::Cold | Self::Import | Self::Incomplete => true,
            Self::Unspecified
            | Self::Manual
            | Self::Scheduled
            | Self::ForkPoint
            | Self::Rewind
            | Self::Backup
            | Self::Group
            | Self::Readers
            | Self::Found => false,
        }
    }
}

impl Marks {
    /// Returns the mark of a snapshot that has the contents of the backup `id`.
    #[must_use]
    pub fn equal_to(repository: &str, id: &str) -> Marks {
        Marks { backups: [(repository.into(), id.into())].into(), ..Marks::default() }
    }

    /// Returns `None` if no mark is set. Rows and responses use that form.
    #[must_use]
    pub fn non_empty(self) -> Option<Marks> {
        (self != Marks::default()).then_some(self)
    }

    /// Sets the marks that `other` has, and keeps the rest.
    pub fn set(&mut self, other: &Marks) {
        let Marks { policy, repository, imported, recalled, backups, quiesced } = other.clone();
        self.policy = policy.or(self.policy.take());
        self.repository = repository.or(self.repository.take());
        self.imported |= imported;
        self.recalled |= recalled;
        self.backups.extend(backups);
        self.quiesced |= quiesced;
    }

    /// Removes the marks that `other` has, whatever their values.
    pub fn remove(&mut self, other: &Marks) {
        let Marks { policy, repository, imported, recalled, backups, quiesced } = other;
        if policy.is_some() {
            self.policy = None;
        }
        if repository.is_some() {
            self.repository = None;
        }
        self.imported &= !imported;
        self.recalled &= !recalled;
        self.backups.retain(|name, _| !backups.contains_key(name));
        self.quiesced &= !quiesced;
    }
}

impl v1::Snapshot {
    /// Returns the snapshot's marks, which may be empty.
    #[must_use]
    pub fn marks(&self) -> Marks {
        self.marks.clone().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_changes_only_the_marks_that_it_names() {
        let first = Marks { policy: Some("daily".into()), quiesced: true, ..Marks::equal_to("near", "b1") };
        let mut marks = first.clone();
        marks.set(&Marks::equal_to("far", "b2"));
        assert_eq!(marks.backups["far"], "b2");
        marks.remove(&Marks::equal_to("far", ""));
        assert_eq!(marks, first);
        marks.remove(&first);
        assert_eq!(marks.non_empty(), None);
    }
}
