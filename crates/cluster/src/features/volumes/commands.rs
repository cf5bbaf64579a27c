//! Commands that create, delete, rename and grow volumes.

use super::trash::commands::erase_volume;
use crate::core::branches::rows::{Class, Phase, Volume};
use crate::core::branches::verbs::no_volume;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::Plan;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::{check_chunk_shift, check_copies, check_size, check_volume_name};
use crate::core::jobs::rows::JobState;
use crate::core::sessions::in_use::Part;
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::features::{projects, snapshots};
use crate::state::MetaState;
use proto::{BranchId, Geometry, Level, VolumeId};
use schema::event::EventKind;
use schema::refusal::{AdminRefusal, ObjectKind};

/// Accepts the loss of unflushed writes. The acceptance lasts until the next session has opened, whether
/// or not that session needed it.
pub(crate) fn apply_loss_accept(
    state: &mut MetaState,
    at: u64,
    id: VolumeId,
    reason: &str,
    branches: &[BranchId],
) -> Decision {
    let volume = state.any_volume(id).ok_or_else(|| no_volume(id))?;
    let name = volume.name.clone();
    for branch in branches {
        state.check_not_frozen(*branch)?;
    }
    for branch in branches {
        state.set_loss_accepted(*branch, true);
    }
    state.log_event(at, EventKind::LossAccepted { name, reason: reason.to_owned() });
    Ok(AdminResponse::Done)
}

pub(crate) fn apply_volume_create(
    state: &mut MetaState,
    at: u64,
    name: &str,
    geometry: Geometry,
    class: Class,
    plan: &Plan,
) -> Decision {
    if state.header.cluster.is_none() {
        return Err(AdminRefusal::NoCluster);
    }
    check_volume_name(name)?;
    check_size(geometry.size)?;
    check_chunk_shift(geometry.chunk_shift)?;
    check_copies(class.copies, class.min_in_sync)?;
    if state.index.volume_names.contains_key(name) {
        return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: name.to_owned() });
    }
    state.check_plan(plan, geometry.chunks(), class.copies)?;
    let (volume, branch) = add_volume(state, at, name, geometry, class, None, plan);
    state.log_event(at, EventKind::VolumeCreated { name: name.to_owned(), size: geometry.size });
    state.assign_creator(at, branch, plan);
    Ok(AdminResponse::VolumeCreated { volume })
}

pub(super) fn add_volume(
    state: &mut MetaState,
    at: u64,
    name: &str,
    geometry: Geometry,
    class: Class,
    parent: Option<Level>,
    plan: &Plan,
) -> (VolumeId, BranchId) {
    state.header.last_volume += 1;
    let volume = VolumeId(state.header.last_volume);
    let branch = state.add_branch(at, volume, geometry, class, parent, plan);
    state.volumes.insert(volume, Volume { name: name.to_owned(), branch, created_ms: at });
    state.index.volume_names.insert(name.to_owned(), volume);
    state.mark_dirty(Key::Volume(volume));
    (volume, branch)
}

pub(crate) fn apply_volume_delete(
    state: &mut MetaState,
    at: u64,
    id: VolumeId,
    force: Option<&String>,
    with_snapshots: bool,
) -> Decision {
    let branch = check_delete(state, at, id, force, with_snapshots, false)?;
    state.check_inventory_complete(id)?;
    let name = state.volumes.remove(&id).expect("checked above").name;
    state.index.volume_names.remove(&name);
    state.mark_dirty(Key::Volume(id));
    state.end_job(at, branch, JobState::Aborted);
    erase_volume(state, at, id, branch, &name);
    state.log_event(at, EventKind::VolumeDeleted { name, forced: force.cloned() });
    Ok(AdminResponse::Done)
}

/// Checks that the volume can be deleted now, and returns its branch.
pub fn check_delete(
    state: &MetaState,
    at: u64,
    id: VolumeId,
    force: Option<&String>,
    with_snapshots: bool,
    allow_clones: bool,
) -> Result<BranchId, AdminRefusal> {
    let volume = state.live_volume(id)?;
    if force.is_none() {
        // The refusal of a deletion also mentions `--force`.
        state.check_unused(id, Part::Whole).map_err(|refusal| match refusal {
            AdminRefusal::InUse { name, node, node_name, epoch } => {
                AdminRefusal::Attached { name, node, node_name, epoch }
            }
            other => other,
        })?;
    }
    snapshots::check_snapshots_allow_delete(state, at, id, with_snapshots, allow_clones)?;
    Ok(volume.branch)
}

pub(crate) fn apply_volume_rename(
    state: &mut MetaState,
    at: u64,
    id: VolumeId,
    from: &str,
    to: &str,
) -> Decision {
    check_volume_name(to)?;
    let volume = state.live_volume(id)?;
    if volume.name != from {
        return Err(AdminRefusal::Changed { name: volume.name.clone() });
    }
    if state.index.volume_names.contains_key(to) {
        return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: to.to_owned() });
    }
    let name = from.to_owned();
    let branch = volume.branch;
    state.check_not_frozen(branch)?;
    let row = &state.branches[&branch];
    // NBD clients reconnect by name, so a guest would lose its disk or get the name's next owner.
    state.check_unused(id, Part::Contents)?;
    // A holder knows the volume by its name.
    state.check_not_held(id)?;
    // Drives without replica records would not store the new label.
    if row.phase == Phase::Creating {
        return Err(AdminRefusal::NotReady { name });
    }
    state.index.volume_names.remove(from);
    state.index.volume_names.insert(to.to_owned(), id);
    to.clone_into(&mut state.volumes.get_mut(&id).expect("looked up above").name);
    state.mark_dirty(Key::Volume(id));
    state.label_changed(id, branch);
    projects::catalog_renamed(state, from, to);
    state.restart_age(id);
    state.log_event(at, EventKind::VolumeRenamed { from: from.to_owned(), to: to.to_owned() });
    Ok(AdminResponse::Done)
}

/// Grows a volume. The current session creates the records of the new chunks. If there is none, the
/// planner assigns one.
pub(crate) fn apply_volume_resize(
    state: &mut MetaState,
    at: u64,
    id: VolumeId,
    from: u64,
    to: u64,
    plan: &Plan,
) -> Decision {
    check_size(to)?;
    let volume = state.live_volume(id)?;
    let name = volume.name.clone();
    let branch = volume.branch;
    let row = &state.branches[&branch];
    if row.geometry.size != from {
        return Err(AdminRefusal::Changed { name });
    }
    if row.phase != Phase::Ready {
        return Err(AdminRefusal::NotReady { name });
    }
    if to < from {
        return Err(AdminRefusal::Shrink { name, size: from, to });
    }
    state.check_not_shrinking(branch)?;
    state.check_not_frozen(branch)?;
    if to == from {
        return Ok(AdminResponse::Done);
    }
    // Chunks that remain from before a shrink are reused.
    let old_chunks = state.chunks[&branch].count();
    let geometry = Geometry { size: to, ..row.geometry };
    let added = geometry.chunks().saturating_sub(old_chunks);
    state.check_plan(plan, added, row.class.copies)?;
    state.check_plan_in(plan, &state.placement(id))?;
    let row = state.branches.get_mut(&branch).expect("looked up above");
    row.geometry = geometry;
    if added > 0 {
        row.phase = Phase::Growing;
        row.placement += 1;
        state.append_chunks(at, branch, plan);
    } else {
        // A session stores the size too, but only the index of a list reveals a rollback of the metadata.
        state.queue_retention_lists(branch);
    }
    state.mark_dirty(Key::Branch(branch));
    state.record_change(Change::Resized(branch));
    state.log_event(at, EventKind::VolumeResized { name, from, to });
    Ok(AdminResponse::Done)
}
