//! Keeps a change of a volume's class or project from shortening its rewind window as a side effect.
//!
//! Only a command that names the property `rewind` may drop history, because clients confirm only those. The leader
//! makes these checks before it proposes a command.

use super::resolve::{check_references, layers, own_properties};
use super::rows::edits_of;
use crate::core::calls::call::Result;
use crate::features::rewind::check_window;
use crate::state::MetaState;
use crate::stored::VolumeSet;
use proto::VolumeId;
use schema::properties::Property;
use schema::rows::Owner;

/// Checks the window that the volume would have under `name`, which may be in another project.
pub(crate) fn check_window_as(state: &MetaState, volume: VolumeId, name: &str) -> Result<()> {
    check_window(state, volume, &layers(state, name, own_properties(state, volume)))
}

/// Checks the window that a volume would inherit from its new class, if `set` gives it one.
pub(crate) fn check_window_after(state: &MetaState, set: &VolumeSet) -> Result<()> {
    let edits = edits_of(&set.edits);
    if edits.contains_key(&Property::Rewind) {
        return Ok(());
    }
    let Some(Some(class)) = edits.get(&Property::Class) else { return Ok(()) };
    // A misspelt class must not be reported as a loss of history.
    check_references(state, &edits)?;
    let name = state.live_name(set.volume)?;
    let mut own = own_properties(state, set.volume).cloned().unwrap_or_default();
    own.insert(Property::Class, class.clone());
    check_window(state, set.volume, &layers(state, &name, Some(&own)))
}

/// Checks the windows that the volumes would have if a class or project did not set `rewind`.
pub(super) fn check_windows_without(state: &MetaState, owner: Owner, name: &str) -> Result<()> {
    let mut remaining = state.features.projects.clone();
    remaining.definitions_mut(owner).remove(name);
    for (&volume, row) in &state.volumes {
        check_window(state, volume, &remaining.layers(&row.name, own_properties(state, volume)))?;
    }
    Ok(())
}
