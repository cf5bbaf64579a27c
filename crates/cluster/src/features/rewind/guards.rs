//! The checks that the leader makes before it proposes an administrator's command.
//!
//! They are not repeated when the command is applied, so members of different releases still decide alike.

use crate::core::commands::command::Op;
use crate::features::projects::{CatalogOp, Owner, Property, Value, WriteMode, property};
use crate::state::MetaState;
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use schema::catalog::Layers;
use schema::refusal::AdminRefusal;

impl MetaState {
    /// Refuses a command whose effect its sender cannot have foreseen.
    ///
    /// Only a command that names the property `rewind` may shorten a history, because clients confirm only those.
    pub fn check_proposal(&self, op: &Op) -> Result<(), AdminRefusal> {
        let local = |volume: VolumeId| self.catalog_entry(volume).map(|entry| &entry.local);
        match op {
            Op::VolumeRename { volume, to: name, .. } | Op::VolumeRestore { volume, name } => {
                self.check_window(*volume, &self.layers(name, local(*volume)))
            }
            Op::Catalog(CatalogOp::Configure { volume, config, .. })
                if !config.properties.contains_key(&Property::Rewind) =>
            {
                let Some(Some(class)) = config.properties.get(&Property::Class) else { return Ok(()) };
                self.check_references(&config.properties)?;
                let mut own = local(*volume).cloned().unwrap_or_default();
                own.insert(Property::Class, class.clone());
                self.check_window(*volume, &self.layers(&self.live_name(*volume)?, Some(&own)))
            }
            Op::Catalog(CatalogOp::Define { owner, name, mode: WriteMode::Replace, edits })
                if !edits.contains_key(&Property::Rewind) =>
            {
                self.check_windows_without(*owner, name)
            }
            // No other definition can be deleted while it has volumes.
            Op::Catalog(CatalogOp::Delete { owner: Owner::Class, name })
                if property::preset(name).is_some() =>
            {
                self.check_windows_without(Owner::Class, name)
            }
            _ => Ok(()),
        }
    }

    /// Checks the windows that the volumes would have if a class or project did not set `rewind`.
    fn check_windows_without(&self, owner: Owner, name: &str) -> Result<(), AdminRefusal> {
        let mut definitions = self.catalog.definitions.clone();
        let all = if owner == Owner::Project { &mut definitions.projects } else { &mut definitions.classes };
        all.remove(name);
        self.volumes.iter().try_for_each(|(volume, row)| {
            let local = self.catalog_entry(*volume).map(|entry| &entry.local);
            self.check_window(*volume, &definitions.layers(&row.name, local))
        })
    }

    fn check_window(&self, volume: VolumeId, new: &Layers<'_>) -> Result<(), AdminRefusal> {
        let old_ms = self.rewind_window_ms(volume);
        let new_ms = new.number(Property::Rewind).map_or(0, |(window, _)| window);
        if new_ms >= old_ms || self.last_minute(volume).is_none() {
            return Ok(());
        }
        let name = self.any_volume(volume).map_or("", |row| &row.name);
        let [old, new] = [old_ms, new_ms]
            .map(|ms| Property::Rewind.format(&if ms == 0 { Value::None } else { Value::Number(ms) }));
        let first =
            if self.volumes.contains_key(&volume) { "first" } else { "undelete it within its project, and" };
        let message = format!("The change would drop rewind history of volume {name}");
        Err(Failure::new(ErrorCode::NOT_CONFIRMED, message)
            .cause(format!("the volume would inherit rewind={new} instead of rewind={old}"))
            .fix(format!("{first} give it either value as its own: blockctl volume set {name} rewind={old}"))
            .into())
    }
}
