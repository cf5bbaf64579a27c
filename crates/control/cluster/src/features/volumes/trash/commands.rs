//! The trash, from which deleted volumes can be restored with their snapshots and policies.
//!
//! A volume in the trash gives up its name, which another volume may take. It cannot be attached, its snapshots
//! cannot be opened, and only the restore of a guest can clone it. Clones keep reading from it, and its replicas are
//! healed as usual.
//!
//! The leader purges the volume when its retention expires (`features/volumes/trash/mod.rs`), and an administrator can
//! do so earlier. A volume with clones is never purged. Neither deleting nor purging waits for any node.

use crate::core::branches::verbs::not_trashed;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::check_volume_name;
use crate::features::volumes::commands::check_delete;
use crate::features::{keys, projects};
use crate::registry::View;
use crate::state::MetaState;
use crate::stored::{TrashEvict, Trashed, Volume, VolumePurge, VolumeRestore, VolumeTrash, VolumeTrashed};
use errors::{ErrorCode, Failure};
use proto::{BranchId, DriveId, LogIndex, VolumeId};
use schema::event::EventKind;
use schema::refusal::AdminRefusal;
use schema::v1::{self, JobState};
use std::cell::LazyCell;
use std::collections::BTreeSet;

impl Apply for VolumeTrash {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        if self.force.is_some() { HoldRule::Free } else { HoldRule::BetweenJobs(self.volume) }
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let force = self.force.as_ref();
        let branch = check_delete(state, at, self.volume, force, self.with_snapshots, self.allow_clones)?;
        let retention_ms = state.settings().trash_ms;
        let trashed = move_to_trash(state, at, self.volume, branch, force, retention_ms);
        Ok(AdminResponse::of(&trashed))
    }
}

/// Moves a volume that has passed [`check_delete`] to the trash.
pub(crate) fn move_to_trash(
    state: &mut MetaState,
    at: u64,
    id: VolumeId,
    branch: BranchId,
    force: Option<&String>,
    retention_ms: u64,
) -> VolumeTrashed {
    state.end_job(at, branch, JobState::Aborted);
    if state.branches()[&branch].guest().is_some() {
        state.end_session(branch);
    }
    let name = state.volumes()[&id].name.clone();
    let until_ms = state.trash_volume(at, id, retention_ms);
    state.log_event(at, EventKind::VolumeTrashed { name, until_ms, forced: force.cloned() });
    VolumeTrashed { until_ms }
}

impl Apply for VolumeRestore {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        projects::check_share_arrival(view.state, self.volume, &self.name)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let id = self.volume;
        let name = self.name.as_str();
        projects::check_arrival(state, id, name)?;
        check_volume_name(name)?;
        let row = state.trash().get(&id).ok_or_else(|| not_trashed(id.to_string()))?;
        if state.index().volume_names.contains_key(name) {
            let message = format!("Cannot restore the volume: the name {name} is in use");
            let failure = Failure::new(ErrorCode::TRASHED_NAME_IN_USE, message)
                .cause("another volume took the name after the deletion")
                .fix(format!("blockctl volume undelete {id} --as {name}-restored"));
            return Err(failure.into());
        }
        let was = row.volume.name.clone();
        state.undelete_volume(id, name);
        projects::catalog_restored(state, id);
        state.restart_age(id);
        state.log_event(at, EventKind::VolumeRestored { name: name.to_owned(), was });
        Ok(AdminResponse::of(&v1::VolumeCreated { id: id.0 }))
    }
}

impl Apply for VolumePurge {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let VolumePurge { volume: id, early } = *self;
        let row = state.trash().get(&id).ok_or_else(|| not_trashed(id.to_string()))?;
        let name = row.volume.name.clone();
        let is_retained = row.until_uptime_ms > state.uptime_ms() || state.has_frozen(id);
        if !early && (is_retained || state.restore_sources().contains(&id)) {
            return Err(AdminRefusal::Changed { name });
        }
        state.check_inventory_complete(id)?;
        let clones = state.clones_of_volume(id);
        if !clones.is_empty() {
            return Err(AdminRefusal::TrashedHasClones { name, clones });
        }
        let branch = state.remove_volume(id).branch;
        erase_volume(state, at, id, branch, &name);
        state.log_event(at, EventKind::VolumeDeleted { name, forced: None });
        Ok(AdminResponse::Done)
    }
}

impl Apply for TrashEvict {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let TrashEvict { volume: id, trashed, drive } = *self;
        if !evictable_trash(state, at, drive).contains(&(trashed, id)) {
            return false;
        }
        let is_excessive = projects::project_of_volume(state, id)
            .is_some_and(|project| projects::keeps_too_much(state, project, 0));
        let cause = if is_excessive {
            "its project kept more than its quota while space was short"
        } else {
            "a guest needed its space"
        };
        let Volume { name, branch, .. } = state.remove_volume(id);
        erase_volume(state, at, id, branch, &name);
        let reason = format!("it was in the trash, and {cause} on drive {}", state.whole_drive(drive));
        state.log_event(at, EventKind::VolumeDeleted { name, forced: Some(reason) });
        true
    }
}

/// Returns the volumes in the trash that have replicas on the drive and may give way to a guest at the date `at`.
/// Each has the log index of its deletion, and the oldest comes first.
pub fn evictable_trash(state: &MetaState, at: u64, drive: DriveId) -> BTreeSet<(LogIndex, VolumeId)> {
    let Some(stored) = state.branches_on(drive) else { return BTreeSet::new() };
    let sources = LazyCell::new(|| state.restore_sources());
    let may_go = |id: VolumeId| {
        state.branches_of(id).any(|branch| stored.contains_key(&branch))
            && gives_way(state, at, id)
            && !sources.contains(&id)
    };
    state.trash().iter().filter(|(id, _)| may_go(**id)).map(|(id, row)| (row.trashed_index, *id)).collect()
}

/// Returns whether a volume in the trash may be erased for a guest's write at the date `at`.
pub fn gives_way(state: &MetaState, at: u64, id: VolumeId) -> bool {
    state.settings().trash_gives_way
        && !state.is_paused()
        && !state.has_frozen(id)
        && state.check_inventory_complete(id).is_ok()
        && state.clones_of_volume(id).is_empty()
        && state.longest_protection(at, id).is_none()
}

/// Erases the snapshots, policy bindings, unreferenced branches and key of the volume `name`, whose row has
/// been removed.
pub(crate) fn erase_volume(state: &mut MetaState, at: u64, id: VolumeId, branch: BranchId, name: &str) {
    let key = keys::key_of_volume(state, id);
    // A snapshot group is atomic, so the seals of the other members are aborted too.
    if let Some(seal) = state.branches()[&branch].sealing {
        state.apply_seal_abort(at, branch, seal.generation);
    }
    state.forget_volume(at, id);
    state.erase_branches(id, branch);
    keys::log_key_destroyed(state, at, key, name);
}

/// Lists the trash, most recently deleted first.
pub fn trash_views(state: &MetaState) -> Vec<v1::TrashedVolume> {
    let view = |(id, t): (&VolumeId, &Trashed)| {
        let row = &state.branches()[&t.volume.branch];
        let snapshots = state.snapshot_count(*id);
        v1::TrashedVolume {
            id: id.0,
            name: t.volume.name.clone(),
            claim: projects::catalog_entry(state, *id)
                .and_then(|entry| schema::claim::of(&entry.labels))
                .unwrap_or_default(),
            size: row.geometry.size,
            snapshots: u32::try_from(snapshots).unwrap_or(u32::MAX),
            trashed_ms: t.trashed_ms,
            until_ms: state.header().clock.date_of(t.until_uptime_ms, t.until_ms),
            clones: state.clones_of_volume(*id),
        }
    };
    let mut all: Vec<v1::TrashedVolume> = state.trash().iter().map(view).collect();
    all.sort_by_key(|t| std::cmp::Reverse(state.trash()[&VolumeId(t.id)].trashed_index));
    all
}
