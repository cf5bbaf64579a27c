//! The checks that the leader makes before it proposes an administrator's command.
//!
//! They are not repeated when the command is applied, so members of different releases still decide alike.

use super::commands::{last_minute, rewind_window_ms};
use crate::core::commands::command::Op;
use crate::features::projects::{self, CatalogOp, Owner, Property, Value, WriteMode, property};
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use schema::catalog::Layers;
use schema::refusal::AdminRefusal;

/// Refuses a command whose effect its sender cannot have foreseen.
///
/// Only a command that names the property `rewind` may shorten a history, because clients confirm only those.
pub fn check_proposal(state: &MetaState, op: &Op) -> Result<(), AdminRefusal> {
    let local = |volume: VolumeId| projects::catalog_entry(state, volume).map(|entry| &entry.local);
    match op {
        Op::VolumeRename { volume, to: name, .. } | Op::VolumeRestore { volume, name } => {
            check_window(state, *volume, &state.layers(name, local(*volume)))
        }
        Op::Catalog(CatalogOp::Configure { volume, config, .. })
            if !config.properties.contains_key(&Property::Rewind) =>
        {
            let Some(Some(class)) = config.properties.get(&Property::Class) else { return Ok(()) };
            projects::check_references(state, &config.properties)?;
            let mut own = local(*volume).cloned().unwrap_or_default();
            own.insert(Property::Class, class.clone());
            check_window(state, *volume, &state.layers(&state.live_name(*volume)?, Some(&own)))
        }
        Op::Catalog(CatalogOp::Define { owner, name, mode: WriteMode::Replace, edits })
            if !edits.contains_key(&Property::Rewind) =>
        {
            check_windows_without(state, *owner, name)
        }
        // No other definition can be deleted while it has volumes.
        Op::Catalog(CatalogOp::Delete { owner: Owner::Class, name }) if property::preset(name).is_some() => {
            check_windows_without(state, Owner::Class, name)
        }
        _ => Ok(()),
    }
}

/// Checks the windows that the volumes would have if a class or project did not set `rewind`.
fn check_windows_without(state: &MetaState, owner: Owner, name: &str) -> Result<(), AdminRefusal> {
    let mut definitions = state.catalog.definitions.clone();
    let all = if owner == Owner::Project { &mut definitions.projects } else { &mut definitions.classes };
    all.remove(name);
    state.volumes.iter().try_for_each(|(volume, row)| {
        let local = projects::catalog_entry(state, *volume).map(|entry| &entry.local);
        check_window(state, *volume, &definitions.layers(&row.name, local))
    })
}

fn check_window(state: &MetaState, volume: VolumeId, new: &Layers<'_>) -> Result<(), AdminRefusal> {
    let old_ms = rewind_window_ms(state, volume);
    let new_ms = new.number(Property::Rewind).map_or(0, |(window, _)| window);
    if new_ms >= old_ms || last_minute(state, volume).is_none() {
        return Ok(());
    }
    let name = state.any_volume(volume).map_or("", |row| &row.name);
    let [old, new] = [old_ms, new_ms]
        .map(|ms| Property::Rewind.format(&if ms == 0 { Value::None } else { Value::Number(ms) }));
    let first =
        if state.volumes.contains_key(&volume) { "first" } else { "undelete it within its project, and" };
    let message = format!("The change would drop rewind history of volume {name}");
    Err(Failure::new(ErrorCode::NOT_CONFIRMED, message)
        .cause(format!("the volume would inherit rewind={new} instead of rewind={old}"))
        .fix(format!("{first} give it either value as its own: blockctl volume set {name} rewind={old}"))
        .into())
}
