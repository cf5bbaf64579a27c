//! Determines the settings of a new volume from its request, its class, its project and the volume that it clones.
//!
//! Most properties keep following the class and the project. The *initial* ones, such as the pool, are fixed here, so
//! that a later change of the class does not move the volume's data. The volume's row records where each came from.

use super::compression::check_edits_of_encrypted;
use super::encryption::resolve_encryption;
use super::media::check_media;
use super::resolve::{WRITE_RULES, catalog_entry, check_references, layers, placement_with};
use super::{Resolved, project_of_volume};
use crate::core::commands::validate::{check_copies, check_labels};
use crate::state::MetaState;
use crate::stored::{Class, ClassChange, InitialValue, VolumeConfig};
use proto::VolumeId;
use proto::keys::WrappedKey;
use proto::names::project_of;
use schema::catalog::{CatalogRefusal, Config, Layers, ON, Source};
use schema::properties::{Inheritance, Properties, Property, Value};
use schema::refusal::{AdminRefusal, KeyRefusal};
use schema::rows::{Owner, Placement};
use std::collections::BTreeMap;

/// Determines the settings of the new volume `name`. `cloned` is the volume that it clones, if any. `replication` is
/// `None` if the request leaves the replication settings to that volume.
///
/// Within a project, a clone without a class of its own is configured like the cloned volume. Any clone there keeps
/// that volume's own limits, so that choosing a class does not lift them.
pub fn resolve_new(
    state: &MetaState,
    name: &str,
    config: &Config,
    replication: Option<Class>,
    cloned: Option<VolumeId>,
) -> Result<Resolved, AdminRefusal> {
    check_labels(&config.labels)?;
    check_references(state, &config.properties)?;

    let mut settings = NewSettings::from_request(state, name, config, replication, cloned);
    match settings.model {
        Some(model) => settings.inherit_from_model(model),
        None => settings.inherit_class_from_project(),
    }
    settings.inherit_limits();

    let placement = settings.fix_placement();
    let class = settings.fix_replication(&placement)?;
    settings.fix_chunk_size()?;
    let expires_after_ms = settings.fix(Property::ExpiresAfter).and_then(|lifetime| lifetime.number());
    settings.fix_media(&placement)?;
    let key = settings.fix_encryption()?;

    Ok(Resolved { class, placement, expires_after_ms, entry: settings.into_entry(), key })
}

/// A request for a volume, and the settings that have been determined so far.
struct NewSettings<'a> {
    state: &'a MetaState,
    name: &'a str,
    config: &'a Config,
    replication: Option<Class>,
    cloned: Option<VolumeId>,
    /// The cloned volume, if it is in the same project or neither volume is in one.
    sibling: Option<VolumeId>,
    /// The sibling, unless the request names a class. The new volume is configured like it.
    model: Option<VolumeId>,
    /// The volume's own properties.
    local: Properties,
    /// The initial values to record, each with its origin.
    initial: BTreeMap<Property, (Value, Source)>,
}

impl<'a> NewSettings<'a> {
    fn from_request(
        state: &'a MetaState,
        name: &'a str,
        config: &'a Config,
        replication: Option<Class>,
        cloned: Option<VolumeId>,
    ) -> NewSettings<'a> {
        let given =
            config.properties.iter().filter_map(|(property, value)| Some((*property, value.clone()?)));
        let local = Properties::from_iter(given);
        let sibling = cloned.filter(|cloned| project_of_volume(state, *cloned) == project_of(name));
        let model = if local.contains_key(&Property::Class) { None } else { sibling };
        NewSettings {
            state,
            name,
            config,
            replication,
            cloned,
            sibling,
            model,
            local,
            initial: BTreeMap::new(),
        }
    }

    fn layers(&self) -> Layers<'_> {
        layers(self.state, self.name, Some(&self.local))
    }

    /// Copies those own properties of `volume` that are wanted and that the request does not mention.
    fn copy_properties(&mut self, volume: VolumeId, is_wanted: impl Fn(Property) -> bool) {
        let Some(entry) = catalog_entry(self.state, volume) else { return };
        for (&property, value) in &entry.local {
            if is_wanted(property) && !self.config.properties.contains_key(&property) {
                self.local.insert(property, value.clone());
            }
        }
    }

    fn inherit_from_model(&mut self, model: VolumeId) {
        // The properties that only a volume can have describe its guest or its claim, and a clone has another.
        self.copy_properties(model, |property| property.applies_to(Owner::Class));
    }

    fn inherit_class_from_project(&mut self) {
        let layers = self.layers();
        let Some((class, origin @ Source::Project(_))) = layers.get(Property::Class) else { return };
        let class = class.clone();
        self.initial.insert(Property::Class, (class.clone(), origin));
        self.local.insert(Property::Class, class);
    }

    fn inherit_limits(&mut self) {
        if let Some(sibling) = self.sibling
            && project_of(self.name).is_some()
        {
            self.copy_properties(sibling, |property| property.is_limit());
        }
    }

    /// Returns whether the model's present value takes precedence over that of the class or the project.
    fn follows_model(&self, property: Property) -> bool {
        // A clone that chooses its copies gives up the other replication settings of its model too.
        let is_given_up = self.replication.is_some() && WRITE_RULES.contains(&property);
        self.model.is_some() && property.spec().inheritance == Inheritance::LikeSource && !is_given_up
    }

    /// Returns the value of an initial property, and records its origin if that is the class or the project.
    fn fix(&mut self, property: Property) -> Option<Value> {
        let (value, origin) = self.layers().get(property).map(|(value, origin)| (value.clone(), origin))?;
        if origin == Source::Local {
            return Some(value);
        }
        if self.follows_model(property) {
            return None;
        }
        self.initial.insert(property, (value.clone(), origin));
        Some(value)
    }

    fn fix_placement(&mut self) -> Placement {
        let state = self.state;
        let base = self.cloned.map(|cloned| state.placement(cloned)).unwrap_or_default();
        placement_with(state, base, |property| self.fix(property))
    }

    /// Returns the replication settings of the request, or else of the cloned volume, with the properties applied.
    fn fix_replication(&mut self, placement: &Placement) -> Result<Class, AdminRefusal> {
        let state = self.state;
        let of_cloned = || Some(state.branches()[&state.any_volume(self.cloned?)?.branch].class);
        let mut class = self.replication.or_else(of_cloned).unwrap_or_default();

        let count = |value: Option<Value>| u32::try_from(value?.number()?).ok();
        let has_explicit_copies = self.replication.is_some_and(|requested| !requested.automatic);
        let copies = if has_explicit_copies { None } else { count(self.fix(Property::Copies)) };
        let min_in_sync = count(self.fix(Property::MinInSync));
        if copies.is_some() || min_in_sync.is_some() {
            // A minimum asks for redundancy that fewer copies might not provide, so it also ends automatic copies.
            class = class.with(ClassChange { copies: copies.or(Some(class.copies)), min_in_sync });
            check_copies(class.copies(), class.min_in_sync())?;
        } else if class.automatic && self.cloned.is_none_or(|cloned| state.placement(cloned) != *placement) {
            class = class.adjusted_to(state.automatic_copies_in(placement));
        }

        if let Some(value) = self.fix(Property::WriteThrough) {
            class.write_through = value == Value::switch(true);
        }
        if let Some(value) = self.fix(Property::FailWhenDegraded) {
            class.wait_when_degraded = value == Value::switch(false);
        }
        Ok(class)
    }

    fn fix_chunk_size(&mut self) -> Result<(), AdminRefusal> {
        if let Some(cloned) = self.cloned {
            return check_chunk_size(self.state, cloned, self.local.get(&Property::ChunkSize));
        }
        // `Resolved::chunk_shift` reads the recorded value.
        self.fix(Property::ChunkSize);
        Ok(())
    }

    /// Checks that the pool has the kind of drives that the volume asks for.
    fn fix_media(&mut self, placement: &Placement) -> Result<(), AdminRefusal> {
        if let Some(media) = self.layers().get(Property::Media) {
            let (_, origin) = &media;
            if self.model.is_none() || *origin == Source::Local {
                check_media(self.state, self.name, &placement.pool, &media)?;
            }
        }
        if let Some(own) = self.local.get(&Property::Media) {
            self.initial.insert(Property::Media, (own.clone(), Source::Local));
        }
        Ok(())
    }

    /// Returns the data key if the volume is to be encrypted.
    fn fix_encryption(&mut self) -> Result<Option<WrappedKey>, AdminRefusal> {
        let Some(origin) = resolve_encryption(self.state, self.name, &self.layers(), self.cloned)? else {
            return Ok(None);
        };
        let key = self.config.key.clone().ok_or(KeyRefusal::KeyNeeded)?;
        if origin != Source::Local {
            self.initial.insert(Property::Encryption, (Value::Name(ON.into()), origin));
        }

        check_edits_of_encrypted(self.name, &self.config.properties)?;
        // An encrypted clone does not take the compression of its model.
        if self.local.get(&Property::Compression) == Some(&Value::switch(true)) {
            self.local.remove(&Property::Compression);
        }
        Ok(Some(key))
    }

    /// Returns the volume's row. Of the initial properties, only the class remains among its own.
    fn into_entry(self) -> VolumeConfig {
        let NewSettings { config, mut local, initial, .. } = self;
        local.retain(|property, value| {
            !property.is_initial() || (*property == Property::Class && *value != Value::None)
        });
        let initial =
            initial.into_iter().map(|(property, (value, origin))| InitialValue::new(property, value, origin));
        VolumeConfig {
            local,
            initial: initial.collect(),
            labels: config.labels.clone(),
            expiry: None,
            created_by_job: config.created_by_job.clone().filter(|tag| !tag.is_empty()),
        }
    }
}

/// Refuses a clone's `own` chunk size unless it is that of the cloned volume.
fn check_chunk_size(state: &MetaState, cloned: VolumeId, own: Option<&Value>) -> Result<(), AdminRefusal> {
    let branch = state.any_volume(cloned).expect("the caller looked it up").branch;
    let size = Value::Number(state.branches()[&branch].geometry.chunk_bytes());
    let Some(own) = own.filter(|own| **own != size) else { return Ok(()) };
    let property = Property::ChunkSize;
    let expected = format!("{}, as in the source of the clone", property.format(&size));
    Err(CatalogRefusal::BadValue { property, value: property.format(own), expected }.into())
}
