//! The property `compression`. Each branch stores the value that applies to it, so that a change reaches its drives.

use super::commands::set_entry;
use super::resolve::{catalog_entry, layers_of, volumes_of_class};
use crate::features::keys;
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use proto::names::project_of;
use schema::properties::{Edits, Property, Value};
use schema::refusal::AdminRefusal;
use schema::rows::Owner;

/// Returns whether the volume, its class or its project turns compression on, or else the cluster's setting.
fn is_requested(state: &MetaState, volume: VolumeId) -> bool {
    match layers_of(state, volume).get(Property::Compression) {
        Some((value, _)) => *value == Value::switch(true),
        None => state.settings().compression(),
    }
}

/// Returns whether the volume inherits `compression=on`, which does not apply because it is encrypted.
pub fn ignores_compression(state: &MetaState, volume: VolumeId) -> bool {
    is_requested(state, volume) && keys::key_of_volume(state, volume).is_some()
}

/// Refuses `edits` of the encrypted volume `name` if they turn compression on.
pub(super) fn check_edits_of_encrypted(name: &str, edits: &Edits) -> Result<(), AdminRefusal> {
    if edits.get(&Property::Compression) != Some(&Some(Value::switch(true))) {
        return Ok(());
    }
    let message = format!("Volume {name} cannot be both encrypted and compressed");
    Err(Failure::new(ErrorCode::COMPRESSION_OF_ENCRYPTED, message)
        .cause("the drives receive its blocks as ciphertext, which does not shrink")
        .fix("omit compression=on, or compress the data in the guest")
        .into())
}

/// Passes the volume's current value to its branches. Those of an erased volume keep theirs.
pub(super) fn update(state: &mut MetaState, volume: VolumeId) {
    if state.any_volume(volume).is_some() {
        state.set_compression(volume, is_requested(state, volume));
    }
}

/// Updates all volumes, including those in the trash.
pub(super) fn update_all(state: &mut MetaState) {
    for volume in Vec::from_iter(state.volumes().keys().chain(state.trash().keys()).copied()) {
        update(state, volume);
    }
}

/// Updates the volumes of a project or a class, including those in the trash.
pub(super) fn update_members(state: &mut MetaState, owner: Owner, name: &str) {
    let volumes: Vec<VolumeId> = if owner == Owner::Project {
        let trashed = state.trash().iter().filter(|(_, row)| project_of(&row.volume.name) == Some(name));
        super::volumes_of_project(state, name).chain(trashed.map(|(volume, _)| *volume)).collect()
    } else {
        volumes_of_class(state, name).collect()
    };
    volumes.into_iter().for_each(|volume| update(state, volume));
}

/// Keeps the value that recovery has found on the drives. They do not record whether it was inherited, so it becomes the
/// volume's own if the rows say otherwise.
pub(super) fn recover(state: &mut MetaState, volume: VolumeId, is_on: bool) {
    if is_requested(state, volume) != is_on && keys::key_of_volume(state, volume).is_none() {
        let mut entry = catalog_entry(state, volume).cloned().unwrap_or_default();
        entry.local.insert(Property::Compression, Value::switch(is_on));
        set_entry(state, volume, entry);
    }
    update(state, volume);
}
