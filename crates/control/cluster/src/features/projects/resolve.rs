//! The read-only views of the catalog, and the lookups of properties. [`Layers`] has the rules of inheritance.

use super::compression::ignores_compression;
use super::media::pool_for;
use crate::features::keys;
use crate::state::MetaState;
use crate::stored::{Branch, Class, InitialValue, VolumeConfig};
use proto::limits::CHUNK_SHIFT_DEFAULT;
use proto::qos::Limits;
use proto::text::format_date;
use proto::{NodeId, SortedSet, Span, VolumeId};
use schema::catalog::property::PRESETS;
use schema::catalog::{CatalogRefusal, Layers, OFF, ON, Source};
use schema::claim;
use schema::properties::{Edits, Properties, Property, Value};
use schema::refusal::AdminRefusal;
use schema::rows::{Definition, Owner, Placement};
use schema::selector::PVE_GUEST;
use schema::v1::{self, FailureDomain};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// The properties that say when a write completes.
pub(super) const WRITE_RULES: [Property; 3] =
    [Property::MinInSync, Property::WriteThrough, Property::FailWhenDegraded];

/// The default of `follow_after` for Proxmox VE and Kubernetes, in milliseconds. It outlasts a reboot and most
/// maintenance, because following may copy the whole volume.
static FOLLOW_AFTER_DEFAULT: Value = Value::Number(6 * 3_600_000);

/// Looks up a project by name.
pub fn project<'a>(state: &'a MetaState, name: &str) -> Option<&'a Definition> {
    state.features.projects.projects.get(name)
}

/// Returns the properties of a class, which may be a preset.
pub fn class_named<'a>(state: &'a MetaState, name: &str) -> Option<Cow<'a, Properties>> {
    state.features.projects.class_named(name)
}

/// Returns the volume's class, own properties, labels and expiry, if it has any.
pub fn catalog_entry(state: &MetaState, volume: VolumeId) -> Option<&VolumeConfig> {
    state.features.projects.volumes.get(&volume)
}

pub(super) fn own_properties(state: &MetaState, volume: VolumeId) -> Option<&Properties> {
    catalog_entry(state, volume).map(|entry| &entry.local)
}

/// Returns the name of the volume's class.
pub fn class_of(state: &MetaState, volume: VolumeId) -> Option<&str> {
    catalog_entry(state, volume)?.local.get(&Property::Class)?.name()
}

/// Returns the layers of a volume that has this name and these own properties.
pub(crate) fn layers<'a>(state: &'a MetaState, name: &'a str, local: Option<&'a Properties>) -> Layers<'a> {
    state.features.projects.layers(name, local)
}

pub(crate) fn layers_of(state: &MetaState, volume: VolumeId) -> Layers<'_> {
    let name = state.any_volume(volume).map_or("", |row| &row.name);
    layers(state, name, own_properties(state, volume))
}

/// Returns the limits on the volume's I/O.
pub fn limits(state: &MetaState, volume: VolumeId) -> Limits {
    layers_of(state, volume).limits()
}

/// Returns the size in bytes up to which the volume may grow by itself.
pub fn growth_ceiling(state: &MetaState, volume: VolumeId) -> Option<u64> {
    let layers = layers_of(state, volume);
    let limit = layers.number(Property::MaxVolumeSize).map_or(u64::MAX, |(limit, _)| limit);
    Some(layers.number(Property::GrowUpTo)?.0.min(limit))
}

/// Returns the node of the volume's guest and the value of `follow_after`, if the volume has both.
pub fn followed_guest(state: &MetaState, volume: VolumeId) -> Option<(NodeId, Span)> {
    let node = state.branches().get(&state.volumes().get(&volume)?.branch)?.guest()?.node;
    Some((node, follow_after(state, volume)?))
}

/// Returns the volume's `follow_after`, unless that is off.
pub fn follow_after(state: &MetaState, volume: VolumeId) -> Option<Span> {
    let layers = layers_of(state, volume);
    let (value, _) = layers.get(Property::FollowAfter).unwrap_or_else(|| default_follow_after(state, volume));
    value.number().map(Span::millis)
}

/// Only the disks of Proxmox VE's guests and the volumes of Kubernetes claims follow by default. Other clients often
/// attach a volume from a host on which no guest runs.
fn default_follow_after(state: &MetaState, volume: VolumeId) -> (&'static Value, Source) {
    let has_guest = catalog_entry(state, volume)
        .is_some_and(|entry| [PVE_GUEST, claim::NAME].into_iter().any(|key| entry.labels.contains_key(key)));
    (if has_guest { &FOLLOW_AFTER_DEFAULT } else { &Value::None }, Source::Default)
}

/// Returns the volumes outside the trash that expire, each with its deadline in uptime.
pub fn expiries(state: &MetaState) -> impl Iterator<Item = (VolumeId, u64)> + '_ {
    let entries = state.features.projects.volumes.iter();
    let all = entries.filter_map(|(volume, entry)| Some((*volume, entry.expiry?.uptime_ms)));
    all.filter(|(volume, _)| state.volumes().contains_key(volume))
}

/// Returns the projects and classes that name the pool, as `project NAME` or `class NAME`.
pub fn pool_users(state: &MetaState, pool: &str) -> Vec<String> {
    state.features.projects.naming(Property::Pool, pool)
}

/// Returns the volumes of a project, without those in the trash.
pub fn volumes_of_project<'a>(
    state: &'a MetaState,
    project: &str,
) -> impl Iterator<Item = VolumeId> + use<'a> {
    // `0` follows `/` in ASCII.
    state.index().volume_names.range(format!("{project}/")..format!("{project}0")).map(|(_, volume)| *volume)
}

/// Returns `base` with the placement properties that `get` yields.
pub(super) fn placement_with(
    state: &MetaState,
    base: Placement,
    mut get: impl FnMut(Property) -> Option<Value>,
) -> Placement {
    let pool = get(Property::Pool).and_then(|pool| pool.name().map(String::from));
    let pool = pool.or_else(|| pool_for(state, &get(Property::Media)?, &base.pool));
    let domain = match get(Property::FailureDomain) {
        Some(domain) if domain == domain_value(FailureDomain::Zone) => FailureDomain::Zone,
        Some(_) => FailureDomain::Node,
        None => base.domain(),
    };
    let zones = match get(Property::Zones) {
        Some(Value::Names(zones)) => SortedSet::from_iter(zones),
        Some(_) => SortedSet::new(),
        None => base.zones,
    };
    Placement { pool: pool.unwrap_or(base.pool), domain: domain.into(), zones }
}

/// Fails unless the class and the pool that `edits` name exist.
pub(super) fn check_references(state: &MetaState, edits: &Edits) -> Result<(), AdminRefusal> {
    let named = |property| edits.get(&property)?.as_ref()?.name();
    if let Some(name) = named(Property::Class).filter(|name| class_named(state, name).is_none()) {
        return Err(CatalogRefusal::NotFound { owner: Owner::Class, name: name.into() }.into());
    }
    if let Some(name) = named(Property::Pool).filter(|name| !state.pool_exists(name)) {
        return Err(CatalogRefusal::NoPool { name: name.into() }.into());
    }
    Ok(())
}

/// Describes the properties of a volume that is not in the trash.
pub fn property_views(state: &MetaState, volume: VolumeId) -> Vec<v1::PropertyValue> {
    let layers = layers_of(state, volume);
    let entry = catalog_entry(state, volume).cloned().unwrap_or_default();
    // The built-in default is the volume's own choice where its class or project says otherwise.
    let overrides = |property, value: &Value| {
        (WRITE_RULES.contains(&property) || property == Property::ChunkSize)
            && layers.get(property).is_some_and(|(inherited, _)| inherited != value)
    };
    // A value that has changed since the volume was created no longer comes from its class or project.
    let initial = initial_values(state, volume).into_iter().map(|(property, value, is_default)| {
        let text = property.format(&value);
        let by_media =
            entry.initial_value(Property::Media).filter(|_| property == Property::Pool && !is_default);
        let source = match (entry.initial_value(property), by_media) {
            (Some(then), _) if property.format(&then.value) == text => then.source(),
            (None, Some(media)) => media.source(),
            _ if overrides(property, &value) => Source::Local,
            _ if is_default || value == Value::None => Source::Default,
            _ => Source::Local,
        };
        property_view(property.key(), text, &source)
    });
    let expiry = entry.expiry.map(|at| format_date(state.header().clock.date_of(at.uptime_ms, at.wall_ms)));
    let source = entry.initial_value(Property::ExpiresAfter).map_or(Source::Local, InitialValue::source);
    let (value, source) = expiry.map_or(("none".into(), Source::Default), |date| (date, source));
    let shown = Property::all()
        .filter(|property| property.applies_to(Owner::Class) || entry.local.contains_key(property));
    let current = shown.filter(|property| !property.is_initial()).map(|property| {
        let follows = || (property == Property::FollowAfter).then(|| default_follow_after(state, volume));
        let mut view = match layers.get(property).or_else(follows) {
            Some((value, source)) => property_view(property.key(), property.format(value), &source),
            None if property == Property::Compression => {
                let value = Value::switch(state.settings().compression());
                property_view(property.key(), property.format(&value), &Source::Default)
            }
            None => property_view(
                property.key(),
                property.spec().default.unwrap_or("none").into(),
                &Source::Default,
            ),
        };
        if property == Property::Compression && ignores_compression(state, volume) {
            view.ignored_because = "the volume is encrypted".into();
        }
        view
    });
    initial.chain([property_view("expires", value, &source)]).chain(current).collect()
}

fn property_view(key: &str, value: String, source: &Source) -> v1::PropertyValue {
    v1::PropertyValue { key: key.into(), value, source: source.to_string(), ignored_because: String::new() }
}

/// Returns the present values of the properties that a volume takes at its creation, and whether each is the default.
fn initial_values(state: &MetaState, volume: VolumeId) -> [(Property, Value, bool); 10] {
    let Branch { class, geometry, .. } = state.branches()[&state.volumes()[&volume].branch];
    let placement = state.placement(volume);
    let domain = placement.domain();
    let Placement { pool, zones, .. } = placement;
    let names = |names: BTreeSet<String>| if names.is_empty() { Value::None } else { Value::Names(names) };
    let is_plain = keys::key_of_volume(state, volume).is_none();
    let encryption = Value::Name(if is_plain { OFF } else { ON }.into());
    [
        (
            Property::Class,
            class_of(state, volume).map_or(Value::None, |name| Value::Name(name.into())),
            false,
        ),
        (Property::Pool, Value::Name(pool.clone()), pool == Placement::default().pool),
        (Property::Copies, Value::Number(class.copies.into()), class.automatic),
        (
            Property::MinInSync,
            Value::Number(class.min_in_sync.into()),
            class.min_in_sync == Class::of_copies(class.copies()).min_in_sync,
        ),
        (Property::WriteThrough, Value::switch(class.write_through), !class.write_through),
        (Property::FailWhenDegraded, Value::switch(!class.wait_when_degraded), class.wait_when_degraded),
        (
            Property::ChunkSize,
            Value::Number(geometry.chunk_bytes()),
            geometry.chunk_shift == CHUNK_SHIFT_DEFAULT,
        ),
        (Property::FailureDomain, domain_value(domain), domain == FailureDomain::Node),
        (Property::Zones, names(zones.0), false),
        (Property::Encryption, encryption, is_plain),
    ]
}

/// Lists the projects or the classes by name.
pub fn definition_views(state: &MetaState, owner: Owner) -> Vec<v1::Definition> {
    let view = |name: &str, properties: &Properties, volumes: &mut dyn Iterator<Item = VolumeId>| {
        let sizes: Vec<u64> = volumes.map(|volume| state.size_of(volume)).collect();
        v1::Definition {
            name: name.into(),
            properties: properties
                .iter()
                .map(|(key, value)| v1::Setting { key: key.to_string(), value: key.format(value) })
                .collect(),
            preset: owner == Owner::Class && !state.features.projects.classes.contains_key(name),
            volumes: sizes.len() as u64,
            provisioned: sizes.into_iter().fold(0, u64::saturating_add),
        }
    };
    let definitions = &state.features.projects;
    if owner == Owner::Project {
        let project = |(name, row): (&String, &Definition)| {
            view(name, &row.properties, &mut volumes_of_project(state, name))
        };
        return definitions.projects.iter().map(project).collect();
    }
    let names: BTreeSet<&str> = definitions.classes.keys().map(String::as_str).chain(PRESETS).collect();
    let class = |name| {
        let mut volumes = volumes_of_class(state, name).filter(|volume| state.volumes().contains_key(volume));
        Some(view(name, &*class_named(state, name)?, &mut volumes))
    };
    names.into_iter().filter_map(class).collect()
}

/// Returns the volumes of a class, including those in the trash.
pub(super) fn volumes_of_class<'a>(
    state: &'a MetaState,
    class: &'a str,
) -> impl Iterator<Item = VolumeId> + 'a {
    let configured = state.features.projects.volumes.keys().copied();
    configured.filter(move |volume| class_of(state, *volume) == Some(class))
}

pub(super) fn domain_value(domain: FailureDomain) -> Value {
    Value::Name(domain.noun().into())
}
