//! The methods of this feature's tables, and of the messages in `state.proto`.

use super::Tables;
use crate::stored::{InitialValue, PropertyEdit, VolumeConfig};
use proto::compat::FeatureLevel;
use proto::names::project_of;
use schema::catalog::{Layers, Source, property};
use schema::properties::{Edits, Properties, Property, Value};
use schema::rows::{Definition, Owner};
use schema::table::Table;
use std::borrow::Cow;

impl Tables {
    /// Returns the projects or the classes, without the unchanged presets.
    pub(super) fn definitions(&self, owner: Owner) -> &Table<String, Definition> {
        if owner == Owner::Project { &self.projects } else { &self.classes }
    }

    pub(super) fn definitions_mut(&mut self, owner: Owner) -> &mut Table<String, Definition> {
        if owner == Owner::Project { &mut self.projects } else { &mut self.classes }
    }

    /// Returns the properties of a class, which may be a preset.
    pub(super) fn class_named(&self, name: &str) -> Option<Cow<'_, Properties>> {
        let stored = self.classes.get(name).map(|class| Cow::Borrowed(&class.properties));
        stored.or_else(|| property::preset(name).map(Cow::Owned))
    }

    /// Returns the layers of a volume that has this name and these own properties.
    pub(super) fn layers<'a>(&'a self, name: &'a str, local: Option<&'a Properties>) -> Layers<'a> {
        let class_name = local.and_then(|local| local.get(&Property::Class)?.name());
        let class = class_name.and_then(|name| Some((name, self.class_named(name)?)));
        let project = project_of(name).and_then(|name| Some((name, &self.projects.get(name)?.properties)));
        Layers::new(local, class, project)
    }

    /// Returns the projects and classes that set `property` to `name`, as `project NAME` or `class NAME`.
    pub(super) fn naming(&self, property: Property, name: &str) -> Vec<String> {
        let mut users = Vec::new();
        for owner in [Owner::Project, Owner::Class] {
            for (user, row) in self.definitions(owner) {
                if row.properties.get(&property).and_then(Value::name) == Some(name) {
                    users.push(format!("{owner} {user}"));
                }
            }
        }
        users
    }
}

impl VolumeConfig {
    pub(super) fn initial_value(&self, property: Property) -> Option<&InitialValue> {
        self.initial.iter().find(|initial| initial.property == property)
    }

    pub(super) fn forget_initial_value(&mut self, property: Property) {
        self.initial.retain(|initial| initial.property != property);
    }
}

impl InitialValue {
    pub(super) fn new(property: Property, value: Value, source: Source) -> InitialValue {
        let own = InitialValue { property, value, class: None, project: None };
        match source {
            Source::Class(name) => InitialValue { class: Some(name), ..own },
            Source::Project(name) => InitialValue { project: Some(name), ..own },
            // A default is never recorded, because no layer supplies it.
            Source::Local | Source::Default => own,
        }
    }

    pub(super) fn source(&self) -> Source {
        match (&self.class, &self.project) {
            (Some(class), _) => Source::Class(class.clone()),
            (None, Some(project)) => Source::Project(project.clone()),
            (None, None) => Source::Local,
        }
    }
}

/// Converts edits to the form in which a command carries them.
pub fn property_edits(edits: &Edits) -> Vec<PropertyEdit> {
    edits.iter().map(|(&property, value)| PropertyEdit { property, value: value.clone() }).collect()
}

/// The inverse of [`property_edits`].
pub(super) fn edits_of(edits: &[PropertyEdit]) -> Edits {
    edits.iter().map(|edit| (edit.property, edit.value.clone())).collect()
}

/// Returns the lowest feature level that knows all of these properties.
pub(crate) fn level_of(properties: impl Iterator<Item = Property>) -> FeatureLevel {
    properties.map(|property| property.spec().level).fold(FeatureLevel::FIRST, Ord::max)
}
