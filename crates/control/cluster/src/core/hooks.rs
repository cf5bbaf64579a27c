//! Lets features take part in the core's commands, without the core naming them.
//!
//! A *feature*, such as backups or projects, keeps its own rows in the replicated state, and registers its [`Hooks`].
//! The core asks all features before an action that they may refuse, and *announces* a [`Fact`] after a change that
//! they may have to follow.
//!
//! The facts name the core's objects. A *branch* holds the data of a volume, and its *session* is its only writer. A
//! snapshot is *sealed* once its writes are flushed. A *hold* reserves a volume for a job. The *feature level* is
//! unrelated to features: it numbers the formats that the cluster uses.
//!
//! Hooks run inside `MetaState::apply`, in the order of the list of features. Every metad runs them, so they must be
//! deterministic.

use crate::registry::REGISTERED;
use crate::state::MetaState;
use crate::stored::{Requester, RunOrigin};
use proto::compat::FeatureLevel;
use proto::{BranchId, Generation, NodeId, VolumeId};
use schema::refusal::AdminRefusal;
use schema::v1::{HoldKind, SnapshotPurpose};

/// Something that the current command has done. `at` is its timestamp in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fact<'a> {
    /// The state was loaded from its rows. A feature now derives its indexes, and changes no row.
    Loaded,
    /// The cluster has been created, or a rebuild of its metadata from the drives has begun.
    ClusterCreated {
        at: u64,
    },
    /// A backup of the metadata is being restored, so the rows may be outdated.
    MetadataRestored,
    /// The feature level has risen. A feature now derives the rows that the lower level could not store.
    LevelRaised {
        at: u64,
        from: FeatureLevel,
    },
    /// The setting `compression` has been set.
    DefaultCompressionChanged,
    NodeRenamed {
        from: &'a str,
        to: &'a str,
    },
    NodeRemoved(NodeId),
    /// A project without volumes is being deleted. Its row still exists.
    ProjectDeleted {
        at: u64,
        name: &'a str,
    },
    /// A guest has got the branch's session, and may write anything.
    GuestAttached(BranchId),
    /// A volume has got a hold of a kind that it did not have.
    HoldPlaced {
        at: u64,
        volume: VolumeId,
        kind: HoldKind,
    },
    /// No earlier guest of the branch may resume, because the contents may change behind it.
    GuestsInvalidated(BranchId),
    /// A volume was added, renamed, removed or undeleted, or its labels or properties have changed.
    VolumeChanged(VolumeId),
    /// A label that names the volume's guest was removed or set, perhaps to the value that it had.
    GuestNamed(VolumeId),
    /// Recovery has found the volume's compression on the drives, in a label that is newer than the rows.
    CompressionFound {
        volume: VolumeId,
        is_on: bool,
    },
    /// The command has made all its other changes, so a feature sees none of its intermediate states.
    CommandEnded {
        at: u64,
        /// `None` if the cluster acts by itself.
        caller: Option<&'a Requester>,
    },
    /// A volume is gone for good. A feature now removes its rows for that volume.
    VolumeErased(VolumeId),
    /// A branch was created. It is empty, or equals its parent. Adopting a branch from the drives does not count.
    BranchAdded(BranchId),
    BranchRemoved(BranchId),
    /// A snapshot or a rewind point has been sealed.
    Sealed((BranchId, Generation)),
    /// A scheduled snapshot has been sealed, and so has the rest of its group.
    RunSealed {
        at: u64,
        volume: VolumeId,
        origin: RunOrigin,
    },
    /// A client has closed one of the volume's snapshots.
    ReaderLeft {
        at: u64,
        volume: VolumeId,
    },
}

/// A feature's part in the core's commands. Each method does nothing by default.
pub(crate) trait Hooks: Sync {
    /// Fails if the feature has given the volume to a user, even though no guest may be attached.
    fn check_unused(&self, _state: &MetaState, _volume: VolumeId) -> Result<(), AdminRefusal> {
        Ok(())
    }

    /// Fails if the volume may not have another snapshot with this purpose.
    fn check_snapshot(
        &self,
        _state: &MetaState,
        _volume: VolumeId,
        _purpose: SnapshotPurpose,
    ) -> Result<(), AdminRefusal> {
        Ok(())
    }

    /// Checks that the feature's rows refer only to objects that exist. The error says what is wrong.
    fn verify(&self, _state: &MetaState) -> Result<(), &'static str> {
        Ok(())
    }

    /// Updates the feature's rows. It cannot refuse, because the command has already changed the state.
    fn on(&self, _state: &mut MetaState, _fact: Fact) {}
}

impl MetaState {
    /// Lets every feature update its rows, within the current command.
    pub(crate) fn announce(&mut self, fact: Fact) {
        for hooks in &REGISTERED.hooks {
            hooks.on(self, fact);
        }
    }

    /// Returns the first refusal of [`Hooks::check_unused`].
    pub(crate) fn check_unused_by_features(&self, volume: VolumeId) -> Result<(), AdminRefusal> {
        REGISTERED.hooks.iter().try_for_each(|hooks| hooks.check_unused(self, volume))
    }

    /// Returns the first refusal of [`Hooks::check_snapshot`].
    pub(crate) fn check_snapshot_with_features(
        &self,
        volume: VolumeId,
        purpose: SnapshotPurpose,
    ) -> Result<(), AdminRefusal> {
        REGISTERED.hooks.iter().try_for_each(|hooks| hooks.check_snapshot(self, volume, purpose))
    }
}
