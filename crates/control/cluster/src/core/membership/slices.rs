//! Groups the slices of a drive.
//!
//! A node can divide a large drive into *slices*, so that several threads serve it. Each slice has an ID and
//! a row of its own, and placement, liveness and recovery treat it as a drive. Administrators see and change
//! only *whole* drives, which have the ID of their first slice. The grouping needs no stored state, because
//! it follows from the IDs (`docs/design/drives.md#slices`).

use crate::state::MetaState;
use proto::DriveId;
use proto::limits::SLICES_MAX;
use schema::v1;

impl MetaState {
    /// Returns the drive of which `id` is a slice, or else `id`.
    pub fn whole_drive(&self, id: DriveId) -> DriveId {
        let node = |id| self.drives.get(&id).map(|row| row.node);
        id.whole(|whole| node(id).is_some() && node(id) == node(whole))
    }

    /// Returns whether `id` names a whole drive, and not one of its further slices.
    pub fn is_whole_drive(&self, id: DriveId) -> bool {
        self.whole_drive(id) == id
    }

    /// Returns the drives as administrators see them.
    pub fn whole_drives(&self) -> impl Iterator<Item = DriveId> {
        self.drives.keys().copied().filter(|id| self.is_whole_drive(*id))
    }

    /// Returns all slices of the drive to which `id` belongs, in order. An ordinary drive is its own only slice, and an
    /// unknown drive has none.
    pub fn slices_of(&self, id: DriveId) -> impl Iterator<Item = DriveId> {
        let whole = self.whole_drive(id);
        let near = self.drives.range(whole..=whole.slice(SLICES_MAX - 1));
        near.map(|(slice, _)| *slice).filter(move |slice| self.whole_drive(*slice) == whole)
    }

    /// Returns whether another slice of the same drive has failed or was rolled back.
    pub fn has_faulty_sibling(&self, id: DriveId) -> bool {
        let is_faulty = |slice| self.drives[&slice].down.is_some() || self.drives[&slice].rolled_back;
        self.slices_of(id).any(|slice| slice != id && is_faulty(slice))
    }
}

/// Merges the faults that have the same reason on the slices of one drive.
pub(crate) fn merge_faults(state: &MetaState, faults: Vec<v1::Fault>) -> Vec<v1::Fault> {
    let mut merged: Vec<v1::Fault> = Vec::new();
    for fault in faults {
        let drive = state.whole_drive(DriveId(fault.drive)).0;
        let is_same = |known: &&mut v1::Fault| known.drive == drive && known.reason == fault.reason;
        let is_further_slice = drive != fault.drive;
        if is_further_slice && let Some(known) = merged.iter_mut().find(is_same) {
            known.chunks += fault.chunks;
        } else {
            merged.push(v1::Fault { drive, ..fault });
        }
    }
    merged
}

/// Sums the orphans on the slices of each drive. `orphans` must be sorted by drive.
pub(crate) fn merge_orphans(
    state: &MetaState,
    orphans: impl Iterator<Item = v1::Orphans>,
) -> Vec<v1::Orphans> {
    let mut merged: Vec<v1::Orphans> = Vec::new();
    for view in orphans {
        let drive = state.whole_drive(DriveId(view.drive)).0;
        match merged.last_mut().filter(|last| last.drive == drive) {
            Some(last) => {
                last.to_erase += view.to_erase;
                last.kept += view.kept;
                last.kept_bytes += view.kept_bytes;
                last.kept_volumes.extend(view.kept_volumes);
                last.kept_volumes.sort();
                last.kept_volumes.dedup();
                last.unknown = last.unknown.saturating_add(view.unknown);
            }
            None => merged.push(v1::Orphans { drive, ..view }),
        }
    }
    merged
}
