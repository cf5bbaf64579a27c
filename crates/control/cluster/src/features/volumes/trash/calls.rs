//! The handlers of the calls that delete volumes and manage the trash.

use super::commands::trash_views;
use crate::core::calls::call::{Call, Reply, Result, non_empty};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::core::calls::scope::changes_readers;
use crate::core::commands::answer::AdminResponse;
use crate::core::sessions::in_use::Part;
use crate::features::volumes::Leader;
use crate::registry::{Context, Registry, View};
use crate::stored::{VolumeDelete, VolumePurge, VolumeRestore, VolumeTrash, VolumeTrashed};
use schema::refusal::AdminRefusal;
use schema::roles::privileges::{CHANGE_PROJECT, ERASE, FORCE};
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::DeleteVolume, delete, deleted);
    registry.read(rpc::ListTrash, list);
    registry.change(rpc::RestoreVolume, restore, finish::created);
    registry.change(rpc::PurgeVolume, purge, finish::done);
}

fn delete(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::DeleteVolumeRequest,
) -> Result<Reply<v1::VolumeDeleted>> {
    let force = non_empty(request.force);
    if force.is_some() {
        call.require(FORCE)?;
    }
    if request.now {
        call.require(ERASE)?;
    }
    let volume = find_volume(cx.state, &request.name)?;
    if request.expected_id.is_some_and(|id| id != volume.0) {
        return Err(AdminRefusal::Changed { name: request.name });
    }
    if force.is_none()
        && let Some(until) = cx.core.wait_for_guests(cx.state, call, &[volume], Part::Whole)
    {
        return Ok(Reply::Wait(until));
    }
    let with_snapshots = request.with_snapshots;
    let allow_clones = request.despite_clones;
    // Even a trash without retention keeps a volume for its clones.
    let to_trash = !request.now && (allow_clones || cx.state.settings().trash_ms > 0);
    Ok(Reply::Propose(if to_trash {
        VolumeTrash { volume, force, with_snapshots, allow_clones }.into()
    } else {
        VolumeDelete { volume, force, with_snapshots }.into()
    }))
}

fn deleted(_: &View, _: &Call, output: &AdminResponse) -> Result<Option<v1::VolumeDeleted>> {
    let retained_until_ms = match output {
        AdminResponse::Done => None,
        _ => Some(output.get::<VolumeTrashed>()?.until_ms),
    };
    Ok(Some(v1::VolumeDeleted { retained_until_ms }))
}

fn list(view: &View, call: &Call, _: v1::ListTrashRequest) -> Result<v1::Trash> {
    let mut volumes = trash_views(view.state);
    volumes.retain(|volume| call.contains(&volume.name));
    call.hide_relatives(volumes.iter_mut().flat_map(|volume| &mut volume.clones));
    Ok(v1::Trash { volumes })
}

fn restore(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RestoreVolumeRequest,
) -> Result<Reply<v1::VolumeCreated>> {
    let volume = cx.state.find_trashed(&request.name)?;
    let old_name = &cx.state.trash()[&volume].volume.name;
    let name = non_empty(request.to).unwrap_or_else(|| old_name.clone());
    if changes_readers(old_name, &name) {
        call.require(CHANGE_PROJECT)?;
    }
    Ok(Reply::propose(VolumeRestore { volume, name }))
}

fn purge(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::PurgeVolumeRequest,
) -> Result<Reply<v1::Done>> {
    Ok(Reply::propose(VolumePurge { volume: cx.state.find_trashed(&request.name)?, early: true }))
}
