//! After a metadata restore, gives recovered volumes their names, and puts deleted ones back in the trash.
//! This runs when a *branch* (one line of a volume's history) has been reconstructed from the drives'
//! reports.
//!
//! Guests open volumes by name, so a wrong name gives a guest another guest's disk. Drives therefore store a
//! [`VolumeLabel`], which metad sends again whenever it changes. The newest label on any drive overrides the
//! backup. If a drive missed a change and two volumes claim one name, the newer claim wins, whichever is
//! reported first, and the other volume gets its branch ID as a suffix.

use crate::core::commands::validate::check_volume_name;
use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::state::MetaState;
use crate::stored::{Hold, Trashed, Volume};
use proto::checksum::xxh3;
use proto::limits::NAME_MAX;
use proto::{BranchId, CommitIndex, VolumeCondition, VolumeId, VolumeLabel};
use schema::event::EventKind;
use schema::v1::HoldKind;

/// The minimum retention of a volume that recovery puts in the trash. Its real deadline is lost, and so may
/// be the cluster's setting.
const RETENTION_MIN_MS: u64 = 30 * 86_400_000;

impl MetaState {
    /// Records that an administrator has renamed, deleted or restored a volume, and notifies its drives.
    pub(crate) fn label_changed(&mut self, volume: VolumeId, branch: BranchId) {
        if let Some(recovery) = self.recovery_mut() {
            recovery.labels_as_of.remove(&volume.0);
        }
        self.queue_retention_lists(branch);
    }

    /// Returns the newest label that any drive has reported for the branch.
    pub(super) fn found_label(&self, branch: BranchId) -> Option<&VolumeLabel> {
        self.found_of(branch).map(|(_, found)| &found.label).max_by_key(|label| label.as_of)
    }

    /// Returns whether the drives record this name for a branch that recovery has yet to examine. The volume that has the
    /// name now may be about to lose it.
    pub(crate) fn may_be_reclaimed(&self, name: &str) -> bool {
        let Some(holder) = self.index.volume_names.get(name) else { return false };

        let waiting = self.unexamined.keys().filter(|branch| !self.is_installed(**branch));
        // A remounted or added drive suspends the examination until it has reported.
        let suspended = self.frozen.keys().filter(|branch| !self.drafted.contains_key(*branch));
        let mut labels = waiting.chain(suspended).filter_map(|branch| self.found_label(*branch));
        labels.any(|label| {
            label.name == name && !label.in_trash() && self.is_newer_than_label(label.as_of, *holder)
        })
    }

    /// Returns whether a label from `as_of` is newer than the volume's current one.
    fn is_newer_than_label(&self, as_of: CommitIndex, volume: VolumeId) -> bool {
        let Some(recovery) = self.recovery() else { return false };
        match recovery.labels_as_of.get(&volume.0) {
            Some(known) => *known < as_of,
            // An administrator has set the label since the restore, which overrides anything on the drives.
            None => false,
        }
    }

    /// Applies the label on the drives to a volume from the backup, if the label is newer.
    pub(super) fn recover_label(&mut self, at: u64, branch: BranchId, recorded: &VolumeLabel) {
        let id = self.branches[&branch].volume;
        let Some(volume) = self.any_volume(id).cloned() else { return };
        // Only the branch to which the volume points decides its name, and not one that a rollback has
        // replaced.
        if volume.branch != branch {
            return;
        }
        if self.is_newer_than_label(recorded.as_of, id) && check_volume_name(&recorded.name).is_ok() {
            self.place_volume(at, id, volume, recorded);
            self.hold_if_incomplete(at, id, recorded);
            self.announce(Fact::CompressionFound { volume: id, is_on: recorded.compression });
        }
        self.correct_label(branch, recorded);
    }

    /// Puts a volume on hold if its drives have `recorded` that a restore was writing it. The restored metadata may
    /// predate that restore, and a guest would then start from a mixture of two states.
    pub(super) fn hold_if_incomplete(&mut self, at: u64, id: VolumeId, recorded: &VolumeLabel) {
        if recorded.condition != VolumeCondition::Restoring || self.hold(id).is_some() {
            return;
        }
        let hold = Hold {
            kind: HoldKind::Restoring.into(),
            reason: "left over from a restore that may be incomplete; see: blockctl recovery review".into(),
            // No job holds the volume. The ticket only has to differ from that of the restore's daemon.
            ticket: xxh3(at, &recorded.as_of.0.to_le_bytes()),
            imported_snapshot: None,
        };
        self.replace_hold(at, id, Some(hold));
    }

    /// Sends the volume's label to its drives if they have `recorded` a different one.
    pub(super) fn correct_label(&mut self, branch: BranchId, recorded: &VolumeLabel) {
        if self.label(branch) != (VolumeLabel { as_of: self.list_index(), ..recorded.clone() }) {
            self.queue_retention_lists(branch);
        }
    }

    /// Stores a new or existing volume under `label`.
    pub(super) fn place_volume(&mut self, at: u64, id: VolumeId, mut volume: Volume, label: &VolumeLabel) {
        let trashed = self.trash.remove(&id);
        if let Some(old) = self.volumes.remove(&id) {
            self.index.volume_names.remove(&old.name);
        }
        volume.name.clone_from(&label.name);
        self.record_change(Change::Branch(volume.branch));

        if label.in_trash() {
            self.place_in_trash(at, id, volume, trashed);
        } else {
            self.place_under_name(at, id, volume, label.as_of);
        }

        self.announce(Fact::VolumeChanged(id));
        if let Some(recovery) = self.recovery_mut() {
            recovery.labels_as_of.insert(id.0, label.as_of);
        }
    }

    /// Puts a volume in the trash. It keeps the deadline of its `earlier` row there, if it had one.
    fn place_in_trash(&mut self, at: u64, id: VolumeId, volume: Volume, earlier: Option<Trashed>) {
        let retention_ms = self.settings.trash_ms.max(RETENTION_MIN_MS);
        let row = match earlier {
            Some(earlier) => Trashed { volume, ..earlier },
            None => Trashed {
                volume,
                trashed_ms: at,
                trashed_index: self.applied(),
                until_ms: at.saturating_add(retention_ms),
                until_uptime_ms: self.uptime_ms().saturating_add(retention_ms),
            },
        };
        self.trash.insert(id, row);
        self.forget_usage(id);
    }

    /// Stores a live volume. If another volume has its name, the one with the older claim gets a substitute.
    fn place_under_name(&mut self, at: u64, id: VolumeId, mut volume: Volume, claimed_as_of: CommitIndex) {
        if let Some(&holder) = self.index.volume_names.get(&volume.name) {
            if self.is_newer_than_label(claimed_as_of, holder) {
                self.displace(at, holder);
            } else {
                volume.name = self.substitute_name(at, &volume);
            }
        }
        self.index.volume_names.insert(volume.name.clone(), id);
        self.volumes.insert(id, volume);
    }

    /// Takes the name from a volume whose claim to it has turned out to be outdated.
    fn displace(&mut self, at: u64, id: VolumeId) {
        let old = self.volumes[&id].clone();
        let name = self.substitute_name(at, &old);
        self.index.volume_names.remove(&old.name);
        self.index.volume_names.insert(name.clone(), id);
        self.volumes.insert(id, Volume { name, ..old });
        self.announce(Fact::VolumeChanged(id));
        self.queue_retention_lists(old.branch);
    }

    /// Chooses an unused name for a volume that cannot have its own, and logs a warning.
    fn substitute_name(&mut self, at: u64, volume: &Volume) -> String {
        let mut suffix = format!("-{}", volume.branch);
        loop {
            let stem = volume.name.chars().take(NAME_MAX.saturating_sub(suffix.len()));
            let name: String = stem.chain(suffix.chars()).collect();
            if !self.index.volume_names.contains_key(&name) {
                self.log_event(
                    at,
                    EventKind::NameSuperseded { name: volume.name.clone(), instead: name.clone() },
                );
                return name;
            }
            suffix.push('x');
        }
    }
}
