//! Decides whether a restored volume gets the grants and the share of the volume that it replaces.
//!
//! A restore finds the volume to replace by names, slots and lineages. A provisioner can choose the first two, and
//! another cluster the third, so none of them passes a right. Rights pass only if the restored contents are from the
//! replaced volume itself, or from one of its recorded *predecessors*: the volumes of this cluster that were the same
//! disk until a restore took their place.

use super::subject::is_replaced;
use crate::core::calls::call::Result;
use crate::features::protection::backups::recovery::{lineage_of, own_volume};
use crate::features::{access, shares};
use crate::state::MetaState;
use crate::stored::{DiskPredecessors, DiskRoute, RecoverDisk, RecoverJob};
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use proto::compat::FeatureLevel;
use proto::text::abbreviate;
use schema::rows::{Catalog, Lineage};
use std::collections::BTreeSet;

fn is_recorded(state: &MetaState) -> bool {
    state.level() >= FeatureLevel::V0_4
}

/// Returns whether the volume is erased, in the trash or replaced. Any other has a life of its own.
fn is_former(state: &MetaState, volume: VolumeId) -> bool {
    !state.volumes().contains_key(&volume) || is_replaced(state, volume)
}

fn predecessors(state: &MetaState, volume: VolumeId) -> BTreeSet<VolumeId> {
    if !is_recorded(state) {
        return predecessors_at_level_14(state, volume);
    }
    let row = state.features.restore.predecessors.get(&volume);
    row.into_iter().flat_map(|row| row.volumes.iter().copied()).collect()
}

/// Returns the volumes whose series of backups a restore has handed to this one. Level 14 did that only for the same
/// disk, whereas it merged the identities of any two volumes that it exchanged.
fn predecessors_at_level_14(state: &MetaState, volume: VolumeId) -> BTreeSet<VolumeId> {
    // Without a restore, a volume can have another's lineage only as a standby, on the word of another cluster.
    if !state.features.restore.identities.contains_key(&volume) {
        return BTreeSet::new();
    }
    let lineage = Lineage::hash(&lineage_of(state, volume).id);
    let backups = state.backups().values::<Catalog>().flat_map(|catalog| &catalog.backups);
    let sources =
        backups.filter(|backup| backup.lineage == lineage).filter_map(|backup| own_volume(state, backup));
    sources.filter(|source| *source != volume && is_former(state, *source)).collect()
}

fn store(state: &mut MetaState, volume: VolumeId, predecessors: BTreeSet<VolumeId>) {
    let table = &mut state.features.restore.predecessors;
    if predecessors.is_empty() {
        table.remove(&volume);
    } else {
        table.insert(volume, DiskPredecessors { volumes: Vec::from_iter(predecessors) });
    }
}

/// Stores the predecessors that the restores of level 14 have left, once the level has risen.
pub(super) fn record_earlier_restores(state: &mut MetaState) {
    if !is_recorded(state) {
        return;
    }
    for volume in Vec::from_iter(state.features.restore.identities.keys().copied()) {
        store(state, volume, predecessors_at_level_14(state, volume));
    }
}

/// Separates a former disk from its successors once a guest uses it as an ordinary volume, for any data.
pub(super) fn note_guest(state: &mut MetaState, volume: VolumeId) {
    if is_replaced(state, volume) {
        return;
    }
    let rows = state.features.restore.predecessors.iter().filter(|(_, row)| row.volumes.contains(&volume));
    for successor in Vec::from_iter(rows.map(|(successor, _)| *successor)) {
        let mut remaining = predecessors(state, successor);
        remaining.remove(&volume);
        store(state, successor, remaining);
    }
}

/// Names the rights of a volume, for a message. Returns `None` if it has none.
fn describe_rights(state: &MetaState, volume: VolumeId) -> Option<String> {
    let users = Vec::from_iter(access::grants_for(state, volume).into_iter().map(|(user, _)| user));
    match (users.is_empty(), shares::is_share(state, volume)) {
        (true, false) => None,
        (true, true) => Some("the share's clients".into()),
        (false, false) => Some(format!("the grants of {}", abbreviate(&users))),
        (false, true) => Some(format!("the share's clients and the grants of {}", abbreviate(&users))),
    }
}

impl RecoverDisk {
    /// Returns the volume of this cluster that had the contents first. For another cluster's backup, there is none.
    fn origin(&self, state: &MetaState) -> Option<VolumeId> {
        match &self.backup {
            Some(backup) => own_volume(state, backup),
            None => self.volume,
        }
    }

    /// Returns whether the contents are recorded as an earlier state of `volume`.
    pub(super) fn is_past_of(&self, state: &MetaState, volume: VolumeId) -> bool {
        self.origin(state)
            .is_some_and(|origin| origin == volume || predecessors(state, volume).contains(&origin))
    }

    /// Passes the rights of `old` to `new`, which has taken its place, or else returns a note on those that stay.
    pub(super) fn pass_rights(&self, state: &mut MetaState, old: VolumeId, new: VolumeId) -> Option<String> {
        // The effect at level 14 is frozen. `RecoverJob::check_level` keeps other volumes' rights away from it.
        if !is_recorded(state) || self.is_past_of(state, old) {
            access::move_grants(state, old, new);
            shares::move_share(state, old, new);
            return None;
        }
        let rights = describe_rights(state, old)?;
        let kept_as = &state.any_volume(old)?.name;
        Some(format!(
            "Disk {} is not recorded as an earlier state of the volume that it has replaced, so {rights} stay with {kept_as}",
            self.name
        ))
    }

    /// Records the predecessors of `new`, which has become this disk. The rights must have been passed before.
    pub(super) fn record_predecessors(&self, state: &mut MetaState, new: VolumeId) {
        if !is_recorded(state) {
            return;
        }
        let replaced = self.occupant.filter(|old| self.is_past_of(state, *old));
        let origin = self.origin(state).filter(|origin| is_former(state, *origin));
        let mut all = predecessors(state, new);
        for volume in replaced.into_iter().chain(origin) {
            all.insert(volume);
            all.extend(predecessors(state, volume));
        }
        all.remove(&new);
        if let Some(old) = replaced {
            store(state, old, BTreeSet::new());
        }
        store(state, new, all);
    }
}

impl RecoverJob {
    /// Refuses a restore in place if a disk would return from the trash with a grant that another disk lacks.
    ///
    /// The disks in the trash are matched by name and time. A provisioner that has reused the name of a deleted disk
    /// would otherwise get its own volume into the guest, and could read whatever the guest then writes.
    pub(super) fn check_returning_grants(&self, state: &MetaState) -> Result<()> {
        // These are the volumes whose grants the guest's disks will have.
        let mut holders = BTreeSet::from_iter(self.guarded.iter().map(|guarded| guarded.volume));
        for disk in &self.disks {
            if !disk.occupant.is_some_and(|occupant| disk.is_past_of(state, occupant)) {
                holders.retain(|holder| Some(*holder) != disk.occupant);
                holders.extend(disk.volume);
            }
        }

        for disk in &self.disks {
            let Some(volume) = disk.volume.filter(|volume| state.trash().contains_key(volume)) else {
                continue;
            };
            for (user, read_only) in access::grants_for(state, volume) {
                let covers =
                    |(other, only_reads): &(String, bool)| *other == user && (read_only || !only_reads);
                if holders.iter().all(|holder| access::grants_for(state, *holder).iter().any(covers)) {
                    continue;
                }
                let name = &disk.source;
                let cause = format!(
                    "disk {name} ({volume}) would return from the trash with a grant for {user} that another disk \
                     lacks, so it may be that user's own volume"
                );
                let fix = format!(
                    "restore a copy without grants with --copy, or choose and restore each disk by itself: blockctl \
                     timeline {name}"
                );
                return Err(self.refusal(cause, fix));
            }
        }
        Ok(())
    }

    /// Refuses the remaining steps if level 14 would pass rights by name, or would let a host mount unknown contents.
    /// Only the leader may call this, because the effect of the steps at that level is frozen.
    pub(super) fn check_level(&self, state: &MetaState) -> Result<()> {
        if is_recorded(state) || self.copy {
            return Ok(());
        }
        for disk in &self.disks {
            let replaced = disk.occupant.filter(|_| disk.route() == DiskRoute::Move);
            if let Some(old) = replaced
                && !disk.is_past_of(state, old)
                && let Some(rights) = describe_rights(state, old)
            {
                let message = format!("Cannot replace volume {} before the upgrade is finished", disk.name);
                let cause =
                    format!("the point is not known to be an earlier state of it, but would get {rights}");
                let fix = "finish the upgrade, rename that volume, or restore a copy with --copy";
                return Err(Failure::new(ErrorCode::FEATURE_LEVEL_TOO_LOW, message)
                    .cause(cause)
                    .fix(fix)
                    .into());
            }
            if disk.view.is_some() || disk.backup.is_some() {
                for volume in replaced.into_iter().chain(disk.volume) {
                    shares::check_may_rewrite(state, volume)?;
                }
            }
        }
        Ok(())
    }
}
