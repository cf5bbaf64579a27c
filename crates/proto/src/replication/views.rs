//! The state of a branch's generations, as metad distributes it.
//!
//! The branch's session receives [`BranchViews`], and the drives that store the branch receive a
//! [`RetentionList`]. See `docs/internals/consistency.md#snapshots` for the rules, and
//! `docs/design/snapshots.md#retention-lists` for why retention lists also say which replicas are complete.

use crate::generations::Generations;
use crate::ids::{BranchId, ChunkIndex, Generation, Incarnation, LogIndex};
use crate::keys::DataKeyId;
use crate::limits::{LINEAGE_BITS, NAME_MAX, VOLUME_SIZE_MAX};
use serde::{Deserialize, Serialize};

/// Orders the states that metad has committed. It combines the lineage (top 6 bits) with the Raft log index.
///
/// A metad that is restored from a backup has a higher lineage. Its states therefore compare as newer than
/// all earlier ones, even though its log may be shorter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub struct CommitIndex(pub u64);

impl CommitIndex {
    /// Combines a lineage and a log index.
    ///
    /// # Panics
    ///
    /// Panics if the lineage does not fit in 6 bits or the log index does not fit in 58. At a million
    /// commands per second, 58 bits last for 9,000 years.
    pub fn new(lineage: u8, index: LogIndex) -> CommitIndex {
        let shift = 64 - LINEAGE_BITS;
        assert!(index.0 >> shift == 0 && lineage >> LINEAGE_BITS == 0, "lineage or log index out of range");
        CommitIndex(u64::from(lineage) << shift | index.0)
    }
}

/// Whether guests may use a volume. Drives store it in the [`VolumeLabel`].
///
/// The first two variants have the encoding of a `bool`, which is what feature level 14 sends in this place.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub enum VolumeCondition {
    /// The volume has its name, and its contents are complete.
    #[default]
    Live,
    /// The volume is in the trash, where it does not occupy its name. Only a maintenance session can attach it.
    InTrash,
    /// A restore is writing the volume, so its contents may be a mixture of two states. Needs feature level 15.
    Restoring,
}

/// The name, condition, key and compression of a branch's volume. Drives store it for recovery without metad.
///
/// Names are reused, so only the newest label of a branch counts, and of two branches with the same name,
/// only the one with the newer label can still have it.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct VolumeLabel {
    /// The volume's name.
    pub name: String,
    /// Whether the volume is live, in the trash or being restored.
    pub condition: VolumeCondition,
    /// A commit index at which the other fields were true.
    pub as_of: CommitIndex,
    /// The data key of an encrypted branch, which never changes. Without it, a branch that is recovered from the drives
    /// would be taken for an unencrypted one.
    pub key: Option<DataKeyId>,
    /// Whether the drives compress the branch's data once it has settled. It is never set together with `key`.
    pub compression: bool,
}

impl VolumeLabel {
    /// Returns whether the volume is in the trash.
    pub fn in_trash(&self) -> bool {
        self.condition == VolumeCondition::InTrash
    }

    /// Replaces this label with `other` if that is newer. A key that either of them names is kept.
    pub fn update(&mut self, other: &VolumeLabel) {
        let key = self.key.or(other.key);
        if other.as_of > self.as_of {
            self.clone_from(other);
        }
        self.key = key;
    }
}

/// A seal in progress: Raft has advanced the head, but the session has not confirmed the seal yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Sealing {
    /// The generation that is being sealed.
    pub generation: Generation,
    /// Whether the seal is part of a group snapshot. The session then keeps writes paused until Raft has
    /// sealed all members of the group or aborted the seal.
    pub group: bool,
}

/// The committed state of a branch's generations, as its session sees it.
///
/// The head never decreases, and a session ignores states that are not newer than the one it has. It acts on
/// a state only if metad returned it under the session's own epoch
/// (`docs/design/snapshots.md#confirming-a-seal`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BranchViews {
    /// The commit index of this state.
    pub index: CommitIndex,
    /// The head generation in Raft. A session keeps writing an older generation until it has drained and
    /// flushed it.
    pub head: Generation,
    /// The oldest generation that sessions may have written since the branch was last drained and flushed. It
    /// is below the head during a seal, and after an aborted seal, because a session that missed the seal
    /// still writes the older generation. Read it through [`BranchViews::first_unsealed`].
    pub unsealed: Generation,
    /// The seal in progress, if any.
    pub sealing: Option<Sealing>,
    /// The retained generations below the head: snapshots, including one that is being sealed, and the
    /// generations that clones were created from.
    pub retained: Generations,
    /// Whether a volume points at the branch, which makes the head a view too.
    pub has_volume: bool,
    /// The views from which absent blocks are read, nearest first. If there are none, absent blocks read as
    /// zeroes. The list changes when this branch or an ancestor is flattened or consolidated, but the contents
    /// of the retained views do not.
    pub parents: Vec<Level>,
}

impl BranchViews {
    /// Returns the state of a branch that has no snapshots and no parent.
    pub fn without_snapshots(head: Generation) -> BranchViews {
        BranchViews {
            index: CommitIndex::default(),
            head,
            unsealed: head,
            sealing: None,
            retained: Generations::new(),
            has_volume: true,
            parents: Vec::new(),
        }
    }
    /// Returns the oldest generation that is not sealed. Replicas may differ in it and in all later ones.
    ///
    /// It can be more than one below the head, because an aborted seal leaves the head advanced without
    /// sealing anything.
    pub fn first_unsealed(&self) -> Generation {
        self.sealing.map_or(self.unsealed, |s| s.generation.min(self.unsealed))
    }
}

/// Tells a drive which generations of a branch to retain, which are sealed, and which of its replicas are
/// complete.
///
/// A drive applies a list only if it is newer than the last one. A list does not affect generations or
/// replicas that were created after it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RetentionList {
    /// The branch that the list applies to.
    pub branch: BranchId,
    /// The commit index at which metad computed the list.
    pub index: CommitIndex,
    /// The list does not apply to replicas with a higher incarnation, which were placed later.
    pub last_incarnation: Incarnation,
    /// All generations below this one are sealed, so no session writes them any more.
    pub first_unsealed: Generation,
    /// The head generation at `index`. It is at least the first unsealed generation.
    pub head: Generation,
    /// Whether a volume points at the branch, which makes the head a view too.
    pub has_volume: bool,
    /// The retained generations, all below `head`.
    pub retained: Generations,
    /// The replicas on this drive that Raft does not consider in-sync, and which gain no readable view from
    /// this list. This includes removed replicas that may still exist, because a reader with outdated
    /// locations could ask them. All other replicas have every retained generation that is sealed.
    pub incomplete: Vec<(ChunkIndex, Incarnation)>,
    /// The volume's current label. A volume can be renamed or deleted without a session to tell the drives.
    pub label: VolumeLabel,
    /// The volume's size in bytes, or 0 while chunks are being created. It only ever raises the stored size,
    /// for a volume that grew without a session.
    pub size: u64,
}

impl RetentionList {
    /// Returns whether the fields are within their limits and consistent. Check this for every list received
    /// over the network.
    pub fn is_valid(&self) -> bool {
        self.first_unsealed.0 > 0
            && self.first_unsealed <= self.head
            && self.retained.last().is_none_or(|g| g < self.head)
            && self.label.name.len() <= NAME_MAX
            && self.size <= VOLUME_SIZE_MAX
    }
}

/// One immutable view in the chain through which a clone or snapshot reads absent blocks.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Level {
    /// The branch that stores the view.
    pub branch: BranchId,
    /// The view's generation.
    pub generation: Generation,
    /// The view's size in bytes. Blocks beyond it are absent at this level.
    pub size: u64,
}

/// A drive's note that a branch no longer needs the parent that it was created from. Without it, metadata
/// recovery and salvage would look for absent blocks in a view that may have been freed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Relink {
    /// The note holds for the views from this generation on. Older views had been deleted by then.
    pub from: Generation,
    /// The view that supplies absent blocks instead, or `None` if they read as zeroes.
    pub parent: Option<Level>,
}

impl Relink {
    /// Returns the note that skips the most ancestors. An ancestor has a lower branch ID, or a lower
    /// generation in the same branch.
    pub fn furthest(all: impl IntoIterator<Item = Relink>) -> Option<Relink> {
        all.into_iter().min_by_key(|relink| (relink.point(), relink.from))
    }

    /// Returns the branch and generation of the new parent.
    pub fn point(&self) -> Option<(BranchId, Generation)> {
        self.parent.map(|level| (level.branch, level.generation))
    }

    /// Returns whether the note holds for all these generations.
    pub fn covers(&self, retained: &Generations) -> bool {
        retained.before(self.from).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_higher_lineage_outranks_any_log_index() {
        let old = CommitIndex::new(0, LogIndex((1 << 58) - 1));
        assert!(old < CommitIndex::new(1, LogIndex(1)));
        assert!(CommitIndex::new(1, LogIndex(1)) < CommitIndex::new(1, LogIndex(2)));
        assert!(CommitIndex::new(63, LogIndex(5)) > CommitIndex::new(62, LogIndex(9)));
    }

    #[test]
    fn an_aborted_seal_leaves_generations_unsealed() {
        let mut v = BranchViews::without_snapshots(Generation(4));
        assert_eq!(v.first_unsealed(), Generation(4));
        v.sealing = Some(Sealing { generation: Generation(3), group: false });
        assert_eq!(v.first_unsealed(), Generation(3));
        v.unsealed = Generation(2);
        assert_eq!(v.first_unsealed(), Generation(2), "the previous seal was aborted");
        v.sealing = None;
        assert_eq!(v.first_unsealed(), Generation(2));
    }

    #[test]
    fn retained_generations_must_be_below_the_head() {
        let list = |open, head, kept: &[u32]| RetentionList {
            branch: BranchId(1),
            index: CommitIndex(1),
            last_incarnation: Incarnation(1),
            first_unsealed: Generation(open),
            head: Generation(head),
            has_volume: true,
            retained: kept.iter().map(|g| Generation(*g)).collect(),
            incomplete: Vec::new(),
            label: VolumeLabel::default(),
            size: 0,
        };
        assert!(list(3, 3, &[1, 2]).is_valid());
        assert!(list(2, 3, &[1, 2]).is_valid());
        assert!(list(1, 3, &[1]).is_valid(), "after aborted seals");
        for bad in [list(0, 0, &[]), list(3, 2, &[]), list(3, 3, &[3])] {
            assert!(!bad.is_valid(), "{bad:?}");
        }
    }
}
