//! The settings of a new volume, and the read-only views of the catalog. [`Layers`] has the rules of inheritance.

use super::Resolved;
use super::compression::{check_edits_of_encrypted, ignores_compression};
use super::encryption::resolve_encryption;
use super::media::{check_media, pool_for};
use crate::core::commands::validate::{check_copies, check_labels};
use crate::features::keys;
use crate::state::MetaState;
use crate::stored::{Branch, Class, ClassChange, InitialValue, VolumeConfig};
use proto::limits::CHUNK_SHIFT_DEFAULT;
use proto::names::project_of;
use proto::qos::Limits;
use proto::text::format_date;
use proto::{NodeId, SortedSet, Span, VolumeId};
use schema::catalog::property::PRESETS;
use schema::catalog::{CatalogRefusal, Config, Layers, OFF, ON, Source};
use schema::claim;
use schema::properties::{Edits, Inheritance, Properties, Property, Value};
use schema::refusal::{AdminRefusal, KeyRefusal};
use schema::rows::{Definition, Owner, Placement};
use schema::selector::PVE_GUEST;
use schema::v1::{self, FailureDomain};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The properties that say when a write completes.
const WRITE_RULES: [Property; 3] = [Property::MinInSync, Property::WriteThrough, Property::FailWhenDegraded];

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

/// Determines the settings of the new volume `name`. `class` is `None` if the request leaves the replication
/// settings to `source`, which is the volume that it clones.
///
/// Within a project, a clone without a class of its own is configured like its source. Any clone there keeps the
/// source's own limits, so that choosing a class does not lift them.
pub fn resolve_new(
    state: &MetaState,
    name: &str,
    config: &Config,
    class: Option<Class>,
    source: Option<VolumeId>,
) -> Result<Resolved, AdminRefusal> {
    check_labels(&config.labels)?;
    check_references(state, &config.properties)?;
    let given = config.properties.iter().filter_map(|(property, value)| Some((*property, value.clone()?)));
    let mut local = Properties::from_iter(given);
    let mut initial = BTreeMap::new();
    let is_sibling = |source: &VolumeId| super::project_of_volume(state, *source) == project_of(name);
    let model = source.filter(|source| !local.contains_key(&Property::Class) && is_sibling(source));
    if let Some(entry) = model.and_then(|model| catalog_entry(state, model)) {
        // The properties that only a volume can have describe its guest or its claim, and a clone has another.
        let others = entry.local.iter().filter(|(property, _)| {
            property.applies_to(Owner::Class) && !config.properties.contains_key(property)
        });
        local.extend(others.map(|(property, value)| (*property, value.clone())));
    } else if let Some((class, source @ Source::Project(_))) =
        layers(state, name, Some(&local)).get(Property::Class)
        && model.is_none()
    {
        initial.insert(Property::Class, (class.clone(), source));
    }
    if let Some(source) = source.filter(|source| project_of(name).is_some() && is_sibling(source)) {
        local.extend(own_limits(state, source).filter(|(limit, _)| !config.properties.contains_key(limit)));
    }
    local.extend(initial.iter().map(|(property, (value, _))| (*property, value.clone())));

    let layers = layers(state, name, Some(&local));
    // A clone that chooses its copies gives up the other replication settings of its source too.
    let is_like_source = |property: Property| {
        model.is_some()
            && property.spec().inheritance == Inheritance::LikeSource
            && !(class.is_some() && WRITE_RULES.contains(&property))
    };
    let mut take = |property| {
        let is_kept = |source: &Source| is_like_source(property) && *source != Source::Local;
        let (value, source) = layers.get(property).filter(|(_, source)| !is_kept(source))?;
        if source != Source::Local {
            initial.insert(property, (value.clone(), source));
        }
        Some(value.clone())
    };
    let placement =
        placement_with(state, source.map(|source| state.placement(source)).unwrap_or_default(), &mut take);
    let class = replication_with(state, class, source, &placement, &mut take)?;
    match source {
        None => drop(take(Property::ChunkSize)),
        Some(source) => check_chunk_size(state, source, local.get(&Property::ChunkSize))?,
    }
    let expires_after_ms = take(Property::ExpiresAfter).and_then(|lifetime| lifetime.number());
    let media = layers.get(Property::Media).filter(|(_, from)| model.is_none() || *from == Source::Local);
    media.iter().try_for_each(|media| check_media(state, name, &placement.pool, media))?;
    initial.extend(local.get(&Property::Media).map(|own| (Property::Media, (own.clone(), Source::Local))));
    let encrypted_by = resolve_encryption(state, name, &layers, source)?;
    let key = encrypted_by.as_ref().map(|_| config.key.clone().ok_or(KeyRefusal::KeyNeeded)).transpose()?;
    let origin = encrypted_by.filter(|origin| *origin != Source::Local);
    initial.extend(origin.map(|origin| (Property::Encryption, (Value::Name(ON.into()), origin))));
    if key.is_some() {
        check_edits_of_encrypted(name, &config.properties)?;
        // An encrypted clone does not take the compression of its source.
        local.retain(|property, value| *property != Property::Compression || *value != Value::switch(true));
    }
    local.retain(|property, value| {
        !property.is_initial() || (*property == Property::Class && *value != Value::None)
    });
    let initial =
        initial.into_iter().map(|(property, (value, source))| InitialValue::new(property, value, source));
    let entry = VolumeConfig {
        local,
        initial: initial.collect(),
        labels: config.labels.clone(),
        expiry: None,
        created_by_job: config.created_by_job.clone().filter(|tag| !tag.is_empty()),
    };
    Ok(Resolved { class, placement, expires_after_ms, entry, key })
}

/// Refuses a clone's `own` chunk size unless it is that of its source.
fn check_chunk_size(state: &MetaState, source: VolumeId, own: Option<&Value>) -> Result<(), AdminRefusal> {
    let branch = state.any_volume(source).expect("the caller looked it up").branch;
    let size = Value::Number(state.branches()[&branch].geometry.chunk_bytes());
    let Some(own) = own.filter(|own| **own != size) else { return Ok(()) };
    let property = Property::ChunkSize;
    let expected = format!("{}, as in the source of the clone", property.format(&size));
    Err(CatalogRefusal::BadValue { property, value: property.format(own), expected }.into())
}

/// Returns the replication settings of the request, or else of `source`, with the properties that `get` yields.
fn replication_with(
    state: &MetaState,
    requested: Option<Class>,
    source: Option<VolumeId>,
    placement: &Placement,
    mut get: impl FnMut(Property) -> Option<Value>,
) -> Result<Class, AdminRefusal> {
    let inherited = || Some(state.branches()[&state.any_volume(source?)?.branch].class);
    let mut class = requested.or_else(inherited).unwrap_or_default();
    let count = |value: Option<Value>| u32::try_from(value?.number()?).ok();
    let is_explicit = requested.is_some_and(|class| !class.automatic);
    let copies = if is_explicit { None } else { count(get(Property::Copies)) };
    let [min_in_sync, write_through, fails] = WRITE_RULES.map(get);
    let min_in_sync = count(min_in_sync);
    if copies.is_some() || min_in_sync.is_some() {
        // A minimum asks for redundancy that fewer copies might not provide, so it also ends automatic copies.
        class = class.with(ClassChange { copies: copies.or(Some(class.copies)), min_in_sync });
        check_copies(class.copies(), class.min_in_sync())?;
    } else if class.automatic && source.is_none_or(|source| state.placement(source) != *placement) {
        class = class.adjusted_to(state.automatic_copies_in(placement));
    }
    class.write_through = write_through.map_or(class.write_through, |value| value == Value::switch(true));
    class.wait_when_degraded = fails.map_or(class.wait_when_degraded, |value| value == Value::switch(false));
    Ok(class)
}

/// Returns the limits that are set on the volume itself.
fn own_limits(state: &MetaState, volume: VolumeId) -> impl Iterator<Item = (Property, Value)> {
    let local = catalog_entry(state, volume).into_iter().flat_map(|entry| entry.local.clone());
    local.filter(|(property, _)| property.is_limit())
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
