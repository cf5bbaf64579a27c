//! Restores a backup over the disk from which it was made, so that only the difference takes time and space.
//!
//! The disk gets a safety snapshot, and is put on hold. If it has changed much, it is first rolled back to the snapshot
//! that is probably most like the backup. A backup daemon then compares every chunk with the backup's hash, and writes
//! those that differ. The choice of the snapshot therefore affects only the cost. The hold ends with the switch, or after a
//! return to the safety snapshot, so no guest sees a mixture.

use super::points::is_unreadable;
use super::steps::Restore;
use crate::core::calls::call::{Result, invalid};
use crate::core::commands::op::Apply;
use crate::core::placement::new_chunks::Plan;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::recovery::{hold_for_restore, own_volume, release_restored};
use crate::features::protection::clones::{apply_rollback, check_safety, safety_name};
use crate::features::{keys, shares};
use crate::state::MetaState;
use crate::stored::{
    DiskRoute, Overwrite, RecoverDisk, RecoverJob, RecoverStage, Rewind, RewindItem, SnapshotState, ViewId,
};
use errors::Failure;
use proto::checksum::xxh3;
use proto::compat::FeatureLevel;
use proto::text::format_size;
use proto::{BranchId, VolumeId};
use schema::rows::CatalogEntry;
use schema::v1::SnapshotPurpose;

/// A disk is not rolled back if the data that it has replaced is at most one part in this many of its size. A rollback
/// saves the download, but only a consolidation frees the layer below it, and that needs room for a second copy.
const SMALL_DIFFERENCE_PARTS: u64 = 32;

/// Returns where the restore of `backup` over `volume` begins, or `None` if no state of the volume has the backup's size.
/// A clone cannot shrink without copying all its data. The volume and its snapshots occupy `used` bytes.
fn choose_start(
    state: &MetaState,
    volume: VolumeId,
    repository: &str,
    backup: &CatalogEntry,
    used: Option<u64>,
) -> Option<Overwrite> {
    let replaced = used.map(|used| used.saturating_sub(backup.data_bytes.unwrap_or(backup.size)));
    if state.size_of(volume) == backup.size
        && replaced.is_some_and(|bytes| bytes <= backup.size / SMALL_DIFFERENCE_PARTS)
    {
        return Some(Overwrite::default());
    }

    let snapshots = Vec::from_iter(
        state
            .snapshots_of(volume)
            .filter(|(_, row)| row.state() == SnapshotState::Sealed && row.size == backup.size),
    );
    let equal = snapshots.iter().find(|(_, row)| {
        row.marks.as_ref().is_some_and(|marks| marks.backups.get(repository) == Some(&backup.id))
    });
    // A safety snapshot holds the damage that an earlier restore has replaced.
    let next = snapshots
        .iter()
        .filter(|(_, row)| row.created_ms >= backup.taken_ms && row.purpose() != SnapshotPurpose::Safety)
        .min_by_key(|(_, row)| row.created_ms);

    match equal.or(next) {
        None if state.size_of(volume) == backup.size => Some(Overwrite::default()),
        chosen => chosen
            .or(snapshots.last())
            .map(|(view, _)| Overwrite { start: Some((*view).into()), saved: None }),
    }
}

impl RecoverDisk {
    /// Decides to write the disk's backup over its occupant, if that is the same disk and can be read and saved.
    /// Returns a note for the user if the disk will then be larger than its backup.
    pub(super) fn prefer_overwrite(&mut self, cx: &BackupContext) -> Option<String> {
        let state = cx.state;
        let (backup, work, volume) = (self.backup.as_ref()?, self.restore.as_ref()?, self.occupant?);
        let is_suitable = state.level() >= FeatureLevel::V0_4
            && self.is_past_of(state, volume)
            && !is_unreadable(state, volume)
            && !state.is_being_rescued(state.volumes()[&volume].branch)
            && keys::key_of_volume(state, volume).is_some() == backup.encrypted
            && shares::check_replacement(state, volume, volume, Some(backup)).is_ok();
        if !is_suitable {
            return None;
        }

        let mut note = None;
        let overwrite = match choose_start(state, volume, &work.repository, backup, cx.volume(volume).used) {
            Some(overwrite) => overwrite,
            None => {
                // A second volume has the backup's exact size, so it is preferred as long as it fits.
                let size = state.size_of(volume);
                let data_bytes = backup.data_bytes.unwrap_or(backup.size);
                if size < backup.size || cx.core.has_room_beside(state, volume, data_bytes) {
                    return None;
                }
                note = Some(format!(
                    "Disk {} keeps its size of {}, because a second copy does not fit. It reads as zeroes beyond the backup's {}",
                    self.name,
                    format_size(size),
                    format_size(backup.size)
                ));
                self.size = size;
                Overwrite::default()
            }
        };
        self.overwrite = Some(overwrite);
        self.volume = Some(volume);
        self.source.clone_from(&self.name);
        self.set_route(DiskRoute::Stay);
        note
    }

    /// Returns the volume and its safety snapshot, while the volume may be partly overwritten.
    pub(super) fn saved(&self) -> Option<(VolumeId, ViewId)> {
        self.volume.zip(self.overwrite?.saved)
    }

    /// Returns whether the backup was written to `branch` next to the disk's old snapshots.
    pub(super) fn shares_branch(&self, branch: BranchId) -> bool {
        self.saved().is_some_and(|(_, saved)| saved.branch == branch)
    }
}

impl RecoverJob {
    pub(super) fn overwrites(&self) -> bool {
        self.disks.iter().any(|disk| disk.overwrite.is_some())
    }

    /// Returns each volume that is to be overwritten, with its safety snapshot and the snapshot to which it is first rolled
    /// back, if any.
    pub(super) fn overwrite_starts(&self) -> Vec<(VolumeId, ViewId, Option<ViewId>)> {
        let start = |disk: &RecoverDisk| {
            let guarded = self.guarded.iter().find(|guarded| Some(guarded.volume) == disk.volume)?;
            let safety = ViewId::from((guarded.branch, guarded.safety?));
            Some((guarded.volume, safety, disk.overwrite?.start))
        };
        self.disks.iter().filter_map(start).collect()
    }

    /// Returns the volumes that can return to their safety snapshots, with those.
    pub(super) fn to_undo(&self, state: &MetaState) -> Vec<(VolumeId, ViewId)> {
        let exists = |(volume, saved): &(VolumeId, ViewId)| {
            state.volumes().contains_key(volume) && state.snapshots().contains_key(&saved.key())
        };
        self.disks.iter().filter_map(RecoverDisk::saved).filter(exists).collect()
    }
}

impl Restore {
    /// Returns a ticket that differs with each stage. Only the daemon's own ticket must be secret, because the daemon
    /// compares every chunk after it has set that.
    fn ticket(&self) -> u64 {
        xxh3(self.progress.stage() as u64, &self.work.safety_id.0.to_le_bytes())
    }

    /// Rolls the disks back that begin at a snapshot, puts all on hold, and has their backups read.
    pub(super) fn begin_overwrite(&mut self, state: &mut MetaState, plans: &[Plan]) -> Result<()> {
        self.check_saved(state)?;
        let starts = self.work.overwrite_starts();
        let rollbacks = Vec::from_iter(
            starts.iter().filter_map(|&(volume, safety, point)| Some((volume, safety, point?))),
        );
        if rollbacks.len() != plans.len() {
            return Err(invalid("the step does not fit its job"));
        }
        for &(volume, safety, _) in &starts {
            check_safety(state, volume, safety.branch, Some(safety.generation))?;
        }
        let holds = Vec::from_iter(
            starts.iter().map(|(volume, ..)| hold_for_restore(*volume, self.job, self.ticket())),
        );
        holds.iter().try_for_each(|hold| hold.check(state, self.at))?;

        let item = |(&(volume, safety, point), plan): (&(VolumeId, ViewId, ViewId), &Plan)| RewindItem {
            volume,
            safety,
            point,
            plan: plan.clone(),
        };
        if !rollbacks.is_empty() {
            Rewind { items: rollbacks.iter().zip(plans).map(item).collect() }.apply(state, self.at)?;
        }
        for hold in holds {
            hold.write(state, self.at);
        }

        for (volume, safety, _) in starts {
            // From now on, the hold keeps guests away.
            self.work.guarded.retain(|guarded| guarded.volume != volume);
            for disk in self.work.disks.iter_mut().filter(|disk| disk.volume == Some(volume)) {
                disk.overwrite = Some(Overwrite { start: None, saved: Some(safety) });
            }
        }
        self.read_backups(state)
    }

    /// Releases the overwritten disks as a part of the switch.
    pub(super) fn end_overwrite(&mut self, state: &mut MetaState) {
        for disk in &mut self.work.disks {
            let Some((volume, _)) = disk.saved() else { continue };
            disk.overwrite = Some(Overwrite::default());
            release_restored(state, self.at, volume);
            if let Some(backup) = &disk.backup
                && let Some(source) = own_volume(state, backup)
            {
                shares::note_restored(state, volume, source, backup);
            }
            self.progress.previous = Some(format!("@{}", safety_name(self.work.safety_id.0)));
        }
    }

    /// Disconnects the writers of a restore that has failed, and makes the undo its next step.
    pub(super) fn begin_undo(&mut self, state: &mut MetaState, failure: Failure) {
        self.progress.failure = Some(failure.into());
        self.progress.set_stage(RecoverStage::Undo);
        for (volume, _) in self.work.to_undo(state) {
            hold_for_restore(volume, self.job, self.ticket()).write(state, self.at);
        }
    }

    /// Returns the disks to their safety snapshots, and ends their holds.
    pub(super) fn undo(&mut self, state: &mut MetaState, plans: &[Plan]) -> Result<()> {
        let undoable = self.work.to_undo(state);
        if undoable.len() != plans.len() {
            return Err(invalid("the step does not fit its job"));
        }
        for ((volume, saved), plan) in undoable.into_iter().zip(plans) {
            apply_rollback(state, self.at, volume, state.volumes()[&volume].branch, saved.key(), plan)?;
            release_restored(state, self.at, volume);
            for disk in self.work.disks.iter_mut().filter(|disk| disk.volume == Some(volume)) {
                disk.overwrite = Some(Overwrite::default());
            }
        }
        let failure = Failure::from(self.progress.failure.take().unwrap_or_default());
        self.end_after_failure(state, failure);
        Ok(())
    }

    /// Adds to `failure` the disks that stay on hold, because they may be partly overwritten.
    pub(super) fn name_mixed_disks(&self, state: &MetaState, mut failure: Failure) -> Failure {
        let held = self.work.disks.iter().filter_map(RecoverDisk::saved).map(|(volume, _)| volume);
        for row in held.filter_map(|volume| state.volumes().get(&volume)) {
            failure = failure.cause(format!(
                "disk {} may be partly restored, and stays on hold; see blockctl recovery review",
                row.name
            ));
        }
        failure
    }
}
