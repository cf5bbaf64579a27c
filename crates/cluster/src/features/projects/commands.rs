//! The handlers of [`CatalogOp`], and the calls through which other commands keep the catalog consistent.

use super::encryption::{check_all_encrypted, check_encrypted, is_fully_encrypted};
use super::property::{self, describe};
use super::quota::{Demand, check_demand, check_new_name};
use super::resolve::{
    catalog_entry, check_references, class_named, layers, limits, project, volumes_of_class,
    volumes_of_project,
};
use super::{
    CatalogEvent, CatalogOp, CatalogRefusal, Contents, Edits, Owner, Properties, Property, Resolved, Value,
};
use crate::core::branches::rows::ClassChange;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::command::Plan;
use crate::core::commands::dispatch::Decision;
use crate::core::commands::validate::{check_copies, check_labels, check_name};
use crate::core::tables::Key;
use crate::core::tables::changelog::Change;
use crate::features::keys::KeyRefusal;
use crate::features::{access, keys, snapshots, volumes};
use crate::state::MetaState;
use proto::names::project_of;
use proto::{Geometry, VolumeId};
use schema::catalog::{Config, Definition, Entry, Expiry, WriteMode, is_required};
use schema::event::EventKind;
use schema::placement::Placement;
use schema::refusal::AdminRefusal;
use std::collections::BTreeMap;

/// The number of projects, and also of classes. Each change rewrites all of them.
const DEFINITIONS_MAX: usize = 1000;

fn edit(properties: &mut Properties, edits: &Edits) {
    for (property, value) in edits {
        match value {
            Some(value) => properties.insert(*property, value.clone()),
            None => properties.remove(property),
        };
    }
}

/// Recognizes names such as `vm-100-data`. After a storage's prefix without a separator, only the usual kinds of disk
/// count, so that `database-1-copy` does not.
fn is_proxmox_disk(name: &str) -> bool {
    Vec::from_iter(name.split(['/', '-', '_', '.'])).windows(3).any(|words| {
        let prefix = words[0].strip_suffix("vm").or(words[0].strip_suffix("base"));
        words[1].parse::<u32>().is_ok()
            && prefix
                .is_some_and(|prefix| prefix.is_empty() || matches!(words[2], "disk" | "cloudinit" | "state"))
    })
}

pub(crate) fn dispatch_catalog(state: &mut MetaState, at: u64, op: &CatalogOp) -> Decision {
    match op {
        CatalogOp::Define { owner, name, mode, edits } => apply_define(state, at, *owner, name, *mode, edits),
        CatalogOp::Delete { owner, name } => apply_undefine(state, at, *owner, name),
        CatalogOp::Create { name, size, contents, plan, resolved } => {
            apply_create(state, at, name, *size, *contents, plan, resolved)
        }
        CatalogOp::Configure { volume, change, config } => {
            apply_configure(state, at, *volume, *change, config)
        }
        CatalogOp::Expire { volume } => apply_expire(state, at, *volume),
    }
}

fn definitions_mut(state: &mut MetaState, owner: Owner) -> &mut BTreeMap<String, Definition> {
    let definitions = &mut state.catalog.definitions;
    if owner == Owner::Project { &mut definitions.projects } else { &mut definitions.classes }
}

fn defined(state: &MetaState, owner: Owner, name: &str) -> Option<Properties> {
    match owner {
        Owner::Project => project(state, name).map(|project| project.properties.clone()),
        _ => class_named(state, name).map(|properties| properties.into_owned()),
    }
}

fn apply_define(
    state: &mut MetaState,
    at: u64,
    owner: Owner,
    name: &str,
    mode: WriteMode,
    edits: &Edits,
) -> Decision {
    check_name(name)?;
    check_references(state, edits)?;
    let old = defined(state, owner, name);
    let name = name.to_owned();
    let mut properties = match (mode, &old) {
        _ if matches!(&*name, "none" | "inherit") => return Err(CatalogRefusal::Reserved { name }.into()),
        (WriteMode::Create, Some(_)) => return Err(CatalogRefusal::Exists { owner, name }.into()),
        (WriteMode::Update, None) => return Err(CatalogRefusal::NotFound { owner, name }.into()),
        (WriteMode::Update, Some(old)) => old.clone(),
        (_, None) if definitions_mut(state, owner).len() >= DEFINITIONS_MAX => {
            return Err(CatalogRefusal::TooMany { owner, limit: DEFINITIONS_MAX as u64 }.into());
        }
        (WriteMode::Create | WriteMode::Replace, _) => Properties::new(),
    };
    edit(&mut properties, edits);
    let count = |property: Property| u8::try_from(properties.get(&property)?.number()?).ok();
    if let Some((copies, minimum)) = count(Property::Copies).zip(count(Property::MinInSync)) {
        check_copies(copies, minimum)?;
    }
    if owner == Owner::Project && is_required(&properties) && !old.as_ref().is_some_and(is_required) {
        check_all_encrypted(state, &name)?;
    }
    if old.as_ref() != Some(&properties) {
        definitions_mut(state, owner).insert(name.clone(), Definition { properties });
        definitions_changed(
            state,
            at,
            CatalogEvent::Defined { owner, name, is_new: old.is_none(), settings: describe(edits) },
        );
    }
    Ok(AdminResponse::Done)
}

fn apply_undefine(state: &mut MetaState, at: u64, owner: Owner, name: &str) -> Decision {
    let is_preset = owner == Owner::Class && property::preset(name).is_some();
    let describe =
        |volume| state.any_volume(volume).map(|row| format!("volume {}", state.branch_name(row.branch)));
    let users: Vec<String> = match owner {
        _ if is_preset => Vec::new(),
        Owner::Project => {
            let trashed = state.trash.iter().filter(|(_, row)| project_of(&row.volume.name) == Some(name));
            volumes_of_project(state, name)
                .chain(trashed.map(|(volume, _)| *volume))
                .filter_map(describe)
                .collect()
        }
        _ => {
            let volumes = volumes_of_class(state, name).filter_map(describe);
            state.catalog.definitions.naming(Property::Class, name).into_iter().chain(volumes).collect()
        }
    };
    let name = name.to_owned();
    if !users.is_empty() && defined(state, owner, &name).is_some() {
        return Err(CatalogRefusal::in_use(format!("{} {name}", owner.capitalized()), users).into());
    }
    if owner == Owner::Project {
        access::revoke_project_members(state, at, &name);
    }
    match definitions_mut(state, owner).remove(&name) {
        Some(_) => definitions_changed(state, at, CatalogEvent::Deleted { owner, name, is_preset }),
        None if is_preset => return Err(CatalogRefusal::Preset { name }.into()),
        None => return Err(CatalogRefusal::NotFound { owner, name }.into()),
    }
    Ok(AdminResponse::Done)
}

fn definitions_changed(state: &mut MetaState, at: u64, event: CatalogEvent) {
    state.mark_dirty(Key::Definitions);
    state.record_change(Change::Limits);
    state.log_event(at, EventKind::Catalog(event));
}

fn apply_create(
    state: &mut MetaState,
    at: u64,
    name: &str,
    size: u64,
    contents: Contents,
    plan: &Plan,
    resolved: &Resolved,
) -> Decision {
    let Resolved { class, ref placement, ref entry, .. } = *resolved;
    check_new_name(state, name)?;
    check_encrypted(state, name, resolved.key.is_some())?;
    check_references(state, &entry.local.iter().map(|(key, value)| (*key, Some(value.clone()))).collect())?;
    if *placement != Placement::default() {
        state.check_placement(placement, class.copies)?;
    }
    state.check_plan_in(plan, placement)?;
    let policy = resolved.policy.as_ref().map(|name| snapshots::find_policy(state, name)).transpose()?;
    let layers = layers(state, name, Some(&entry.local));
    let needs = policy.map_or(0, |policy| state.policies[&policy].max_snapshots);
    if let Some((limit, source)) = layers.number(Property::MaxSnapshots).filter(|(limit, _)| needs > *limit) {
        return Err(CatalogRefusal::TooManySnapshots { name: name.into(), needs, limit, source }.into());
    }
    // A client that repeats a creation must learn that the volume exists, even if that has used the quota up.
    if state.volume_named(name).is_none() {
        check_demand(
            state,
            &Demand { volume: None, name, size, copies: class.copies, pool: &placement.pool, layers },
        )?;
    }

    let response = match contents {
        Contents::Empty { chunk_shift } => {
            volumes::apply_volume_create(state, at, name, Geometry { size, chunk_shift }, class, plan)
        }
        Contents::Clone { branch, generation } => {
            volumes::apply_clone_create(state, at, (branch, generation), name, size, class, plan)
        }
    }?;
    let AdminResponse::VolumeCreated { volume } = response else {
        unreachable!("both operations create a volume")
    };
    state.set_initial_placement(volume, placement.clone());
    if let Some(key) = &resolved.key {
        keys::store_key(state, key);
        state.bind_key(state.volumes[&volume].branch, Some(key.id));
    }
    let expiry = resolved.expires_after_ms.map(|lifetime| expiry_after(state, at, lifetime));
    set_entry(state, volume, Entry { expiry, ..entry.clone() });
    end_expiry_of_managed_disk(state, volume);
    limits_changed(state, volume);
    if let Some(policy) = policy {
        snapshots::apply_policy_attach(state, at, policy, volume)
            .expect("a new volume has no quota of its own");
    }
    Ok(response)
}

fn expiry_after(state: &MetaState, at: u64, lifetime_ms: u64) -> Expiry {
    Expiry {
        uptime_ms: state.uptime_ms().saturating_add(lifetime_ms),
        wall_ms: at.saturating_add(lifetime_ms),
    }
}

fn apply_configure(
    state: &mut MetaState,
    at: u64,
    volume: VolumeId,
    mut change: ClassChange,
    config: &Config,
) -> Decision {
    let name = state.live_name(volume)?;
    check_references(state, &config.properties)?;
    let old = catalog_entry(state, volume).cloned().unwrap_or_default();
    let mut entry = old.clone();
    entry.labels.retain(|key, _| !config.remove_labels.contains(key));
    entry.labels.extend(config.labels.clone());
    check_labels(&entry.labels)?;
    for (&property, value) in &config.properties {
        let number = value.as_ref().and_then(Value::number);
        match (property, value) {
            (Property::Copies, Some(_)) => change.copies = number.and_then(|copies| copies.try_into().ok()),
            (Property::MinInSync, Some(_)) => {
                change.min_in_sync = number.and_then(|minimum| minimum.try_into().ok())
            }
            (Property::ExpiresAfter, Some(_)) => {
                entry.expiry = number.map(|lifetime| expiry_after(state, at, lifetime))
            }
            (Property::Class, Some(Value::None)) => drop(entry.local.remove(&property)),
            (Property::Class, Some(_)) => edit(&mut entry.local, &[(property, value.clone())].into()),
            _ if property.is_initial() => {
                return Err(CatalogRefusal::OnlyAtCreation { name, property }.into());
            }
            _ => edit(&mut entry.local, &[(property, value.clone())].into()),
        }
        entry.initial.remove(&property);
    }
    if config.properties.contains_key(&Property::Class)
        && let Some(source) = layers(state, &name, Some(&entry.local)).requirement()
        && !is_fully_encrypted(state, volume)
    {
        return Err(KeyRefusal::Required { name, source }.into());
    }
    // This is the last step that can fail.
    if change != ClassChange::default() {
        volumes::apply_volume_set(state, at, volume, change)?;
    }
    if entry != old {
        let labels = config.labels.iter().map(|(key, value)| format!("label {key}={value}"));
        let removed = config.remove_labels.iter().filter(|key| old.labels.contains_key(*key));
        let settings = describe(&config.properties).into_iter().chain(labels);
        let settings = settings.chain(removed.map(|key| format!("no label {key}"))).collect();
        set_entry(state, volume, entry);
        state.record_change(Change::Limits);
        state.log_event(at, EventKind::Catalog(CatalogEvent::Configured { name, settings }));
    }
    Ok(AdminResponse::Done)
}

fn apply_expire(state: &mut MetaState, at: u64, volume: VolumeId) -> Decision {
    let name = state.live_name(volume)?;
    let expiry = catalog_entry(state, volume).and_then(|entry| entry.expiry);
    if expiry.is_none_or(|expiry| expiry.uptime_ms > state.uptime_ms()) || state.has_frozen(volume) {
        return Err(AdminRefusal::Changed { name });
    }
    volumes::check_delete(state, at, volume, None, true, true)?;
    state.log_event(at, EventKind::Catalog(CatalogEvent::Expired { name }));
    volumes::apply_volume_trash(state, at, volume, None, true, true)
}

fn set_entry(state: &mut MetaState, volume: VolumeId, entry: Entry) {
    let is_change = match entry == Entry::default() {
        true => state.catalog.entries.remove(&volume).is_some(),
        false => state.catalog.entries.insert(volume, entry.clone()) != Some(entry),
    };
    if is_change {
        state.mark_dirty(Key::CatalogEntry(volume));
    }
}

/// Records that the nodes need the limits of a new volume, if it has any.
fn limits_changed(state: &mut MetaState, volume: VolumeId) {
    if limits(state, volume) != Default::default() {
        state.record_change(Change::Limits);
    }
}

/// Takes note of a volume's new name, which may be in another project.
pub(crate) fn catalog_renamed(state: &mut MetaState, from: &str, to: &str) {
    if project_of(from) != project_of(to) {
        state.record_change(Change::Limits);
    }
}

/// Ends the expiry of a volume that has returned from the trash, which would otherwise go straight back.
pub(crate) fn catalog_restored(state: &mut MetaState, volume: VolumeId) {
    let entry = catalog_entry(state, volume).cloned().unwrap_or_default();
    set_entry(state, volume, Entry { expiry: None, ..entry });
    limits_changed(state, volume);
}

/// Ends the expiry of a volume that enters service, if it came from the class or the project or has passed.
pub(crate) fn end_unintended_expiry(state: &mut MetaState, volume: VolumeId) {
    let mut entry = catalog_entry(state, volume).cloned().unwrap_or_default();
    let is_inherited = entry.initial.remove(&Property::ExpiresAfter).is_some();
    let ended = entry.expiry.take_if(|expiry| is_inherited || expiry.uptime_ms <= state.uptime_ms());
    if ended.is_some() {
        set_entry(state, volume, entry);
    }
}

/// Ends the inherited expiry of a disk whose lifetime belongs to Proxmox VE or Kubernetes. A disk that an
/// administrator creates for them has no labels, so only the name identifies it.
fn end_expiry_of_managed_disk(state: &mut MetaState, volume: VolumeId) {
    let name = &state.volumes[&volume].name;
    let is_inherited =
        catalog_entry(state, volume).is_some_and(|entry| entry.initial.contains_key(&Property::ExpiresAfter));
    if is_inherited && (is_proxmox_disk(name) || schema::claim::is_volume_name(name)) {
        end_unintended_expiry(state, volume);
    }
}

/// Removes the row of an erased volume.
pub(crate) fn catalog_erased(state: &mut MetaState, volume: VolumeId) {
    set_entry(state, volume, Entry::default());
}
