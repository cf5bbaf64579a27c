//! The commands in `state.proto`, and the functions through which other commands keep the catalog consistent.

use super::compression;
use super::encryption::{check_all_encrypted, check_encrypted, is_fully_encrypted};
use super::quota::{Demand, check_demand};
use super::resolve::{
    catalog_entry, check_references, class_named, layers, limits, project, volumes_of_class,
    volumes_of_project,
};
use super::rows::{edits_of, level_of};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::commands::validate::{check_copies, check_labels, check_name};
use crate::core::hooks::Fact;
use crate::core::tables::changelog::Change;
use crate::features::keys;
use crate::state::MetaState;
use crate::stored::{
    ClassChange, DefinitionDelete, DefinitionSet, Expiry, VolumeConfig, VolumeCreate, VolumeSet,
};
use proto::VolumeId;
use proto::compat::FeatureLevel;
use proto::names::project_of;
use schema::catalog::property::{self, describe};
use schema::catalog::{CatalogEvent, CatalogRefusal, is_required};
use schema::event::EventKind;
use schema::properties::{Edits, Properties, Property, Value};
use schema::refusal::{AdminRefusal, KeyRefusal};
use schema::rows::{Definition, Owner, Placement};
use schema::v1::WriteMode;

/// The most projects, and also the most classes. One response lists all of them.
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

fn defined(state: &MetaState, owner: Owner, name: &str) -> Option<Properties> {
    match owner {
        Owner::Project => project(state, name).map(|project| project.properties.clone()),
        _ => class_named(state, name).map(|properties| properties.into_owned()),
    }
}

impl Apply for DefinitionSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let owner = self.owner();
        let name = self.name.clone();
        let edits = edits_of(&self.edits);
        check_name(&name)?;
        check_references(state, &edits)?;
        let old = defined(state, owner, &name);
        let mut properties = match (self.mode(), &old) {
            _ if matches!(&*name, "none" | "inherit") => return Err(CatalogRefusal::Reserved { name }.into()),
            (WriteMode::Create, Some(_)) => return Err(CatalogRefusal::Exists { owner, name }.into()),
            (WriteMode::Update, None) => return Err(CatalogRefusal::NotFound { owner, name }.into()),
            (WriteMode::Update, Some(old)) => old.clone(),
            (_, None) if state.features.projects.definitions(owner).len() >= DEFINITIONS_MAX => {
                return Err(CatalogRefusal::TooMany { owner, limit: DEFINITIONS_MAX as u64 }.into());
            }
            (WriteMode::Create | WriteMode::Replace, _) => Properties::new(),
        };
        edit(&mut properties, &edits);
        let count = |property: Property| u8::try_from(properties.get(&property)?.number()?).ok();
        if let Some((copies, minimum)) = count(Property::Copies).zip(count(Property::MinInSync)) {
            check_copies(copies, minimum)?;
        }
        if owner == Owner::Project && is_required(&properties) && !old.as_ref().is_some_and(is_required) {
            check_all_encrypted(state, &name)?;
        }
        if old.as_ref() != Some(&properties) {
            let existing = state.features.projects.definitions(owner).get(&name);
            let created_after_job = existing.map_or(state.header().last_job, |row| row.created_after_job);
            let row = Definition { properties, created_after_job };
            state.features.projects.definitions_mut(owner).insert(name.clone(), row);
            compression::update_members(state, owner, &name);
            definitions_changed(
                state,
                at,
                CatalogEvent::Defined { owner, name, is_new: old.is_none(), settings: describe(&edits) },
            );
        }
        Ok(AdminResponse::Done)
    }

    fn level(&self) -> FeatureLevel {
        level_of(self.edits.iter().map(|edit| edit.property))
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl DefinitionDelete {
    fn is_preset(&self) -> bool {
        self.owner() == Owner::Class && property::preset(&self.name).is_some()
    }
}

impl Apply for DefinitionDelete {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let owner = self.owner();
        let name = self.name.as_str();
        let is_preset = self.is_preset();
        let describe =
            |volume| state.any_volume(volume).map(|row| format!("volume {}", state.branch_name(row.branch)));
        let users: Vec<String> = match owner {
            _ if is_preset => Vec::new(),
            Owner::Project => {
                let trashed =
                    state.trash().iter().filter(|(_, row)| project_of(&row.volume.name) == Some(name));
                volumes_of_project(state, name)
                    .chain(trashed.map(|(volume, _)| *volume))
                    .filter_map(describe)
                    .collect()
            }
            _ => {
                let volumes = volumes_of_class(state, name).filter_map(describe);
                state.features.projects.naming(Property::Class, name).into_iter().chain(volumes).collect()
            }
        };
        let name = name.to_owned();
        if !users.is_empty() && defined(state, owner, &name).is_some() {
            return Err(CatalogRefusal::in_use(format!("{} {name}", owner.capitalized()), users).into());
        }
        if !state.features.projects.definitions(owner).contains_key(&name) {
            let refusal = if is_preset {
                CatalogRefusal::Preset { name }
            } else {
                CatalogRefusal::NotFound { owner, name }
            };
            return Err(refusal.into());
        }
        if owner == Owner::Project {
            state.announce(Fact::ProjectDeleted { at, name: &name });
        }
        state.features.projects.definitions_mut(owner).remove(&name);
        compression::update_members(state, owner, &name);
        definitions_changed(state, at, CatalogEvent::Deleted { owner, name, is_preset });
        Ok(AdminResponse::Done)
    }
}

fn definitions_changed(state: &mut MetaState, at: u64, event: CatalogEvent) {
    state.record_change(Change::Limits);
    state.log_event(at, EventKind::Catalog(event));
}

/// Checks a new volume against the rules and the quotas of its class and its project.
pub(crate) fn check_creation(
    state: &MetaState,
    create: &VolumeCreate,
    placement: &Placement,
) -> Result<(), AdminRefusal> {
    let name = create.name.as_str();
    let local = &create.config.local;
    check_encrypted(state, name, create.key.is_some())?;
    check_references(state, &local.iter().map(|(key, value)| (*key, Some(value.clone()))).collect())?;
    let layers = layers(state, name, Some(local));
    let size = create.geometry.size;
    let copies = create.class.copies();
    check_demand(
        state,
        &Demand {
            volume: None,
            name,
            size,
            added_chunks: create.geometry.chunks(),
            copies,
            pool: &placement.pool,
            layers,
        },
    )
}

/// Stores the properties, the labels and the expiry of a new volume.
pub(crate) fn catalog_created(state: &mut MetaState, at: u64, volume: VolumeId, create: &VolumeCreate) {
    let expiry = create.expires_after_ms.map(|lifetime| expiry_after(state, at, lifetime));
    set_entry(state, volume, VolumeConfig { expiry, ..create.config.clone() });
    end_expiry_of_managed_disk(state, volume);
    limits_changed(state, volume);
}

fn expiry_after(state: &MetaState, at: u64, lifetime_ms: u64) -> Expiry {
    Expiry {
        uptime_ms: state.uptime_ms().saturating_add(lifetime_ms),
        wall_ms: at.saturating_add(lifetime_ms),
    }
}

/// Checks the edits of `set`, and returns the volume's new row and the whole change of its replication settings.
pub(crate) fn edited_settings(
    state: &MetaState,
    at: u64,
    set: &VolumeSet,
) -> Result<(VolumeConfig, ClassChange), AdminRefusal> {
    let volume = set.volume;
    let name = state.live_name(volume)?;
    let edits = edits_of(&set.edits);
    check_references(state, &edits)?;
    if keys::key_of_volume(state, volume).is_some() {
        compression::check_edits_of_encrypted(&name, &edits)?;
    }
    let mut change = set.change;
    let mut entry = catalog_entry(state, volume).cloned().unwrap_or_default();
    entry.labels.retain(|key, _| !set.remove_labels.contains(key));
    entry.labels.extend(set.labels.clone());
    check_labels(&entry.labels)?;
    if let Some(tag) = &set.created_by_job {
        entry.created_by_job = (!tag.is_empty()).then(|| tag.clone());
    }
    for (&property, value) in &edits {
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
        entry.forget_initial_value(property);
    }
    if edits.contains_key(&Property::Class)
        && let Some(source) = layers(state, &name, Some(&entry.local)).requirement()
        && !is_fully_encrypted(state, volume)
    {
        return Err(KeyRefusal::Required { name, source }.into());
    }
    Ok((entry, change))
}

/// Stores the row that [`edited_settings`] has returned for `set`, and logs the edits if they have changed it.
pub(crate) fn catalog_edited(state: &mut MetaState, at: u64, set: &VolumeSet, entry: VolumeConfig) {
    let old = catalog_entry(state, set.volume).cloned().unwrap_or_default();
    let is_removed = |key: &str| old.labels.contains_key(key) && !entry.labels.contains_key(key);
    if schema::guests::TIES.iter().any(|key| set.labels.contains_key(*key) || is_removed(key)) {
        state.announce(Fact::GuestNamed(set.volume));
    }
    if entry == old {
        return;
    }
    let mut settings = describe(&edits_of(&set.edits));
    settings.extend(set.labels.iter().map(|(key, value)| format!("label {key}={value}")));
    let removed = set.remove_labels.iter().filter(|key| old.labels.contains_key(*key));
    settings.extend(removed.map(|key| format!("no label {key}")));
    if entry.created_by_job != old.created_by_job {
        settings.push(format!("created_by_job={}", entry.created_by_job.as_deref().unwrap_or("none")));
    }
    set_entry(state, set.volume, entry);
    state.record_change(Change::Limits);
    let name = state.volumes()[&set.volume].name.clone();
    state.log_event(at, EventKind::Catalog(CatalogEvent::Configured { name, settings }));
}

pub(super) fn set_entry(state: &mut MetaState, volume: VolumeId, entry: VolumeConfig) {
    let entries = &mut state.features.projects.volumes;
    if entry == VolumeConfig::default() {
        entries.remove(&volume);
    } else {
        entries.insert(volume, entry);
    }
    state.announce(Fact::VolumeChanged(volume));
}

/// Gives a volume a label on the cluster's own account.
pub(crate) fn add_label(state: &mut MetaState, volume: VolumeId, (key, value): (&str, &str)) {
    let mut entry = state.features.projects.volumes.get(&volume).cloned().unwrap_or_default();
    entry.labels.insert(key.to_owned(), value.to_owned());
    set_entry(state, volume, entry);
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
    set_entry(state, volume, VolumeConfig { expiry: None, ..entry });
    limits_changed(state, volume);
}

/// Ends the expiry of a volume that enters service, if it came from the class or the project or has passed.
pub(crate) fn end_unintended_expiry(state: &mut MetaState, volume: VolumeId) {
    let mut entry = catalog_entry(state, volume).cloned().unwrap_or_default();
    let is_inherited = entry.initial_value(Property::ExpiresAfter).is_some();
    let ended = entry.expiry.take_if(|expiry| is_inherited || expiry.uptime_ms <= state.uptime_ms());
    if ended.is_some() {
        entry.forget_initial_value(Property::ExpiresAfter);
        set_entry(state, volume, entry);
    }
}

/// Ends the inherited expiry of a disk whose lifetime belongs to Proxmox VE or Kubernetes. A disk that an
/// administrator creates for them has no labels, so only the name identifies it.
fn end_expiry_of_managed_disk(state: &mut MetaState, volume: VolumeId) {
    let name = &state.volumes()[&volume].name;
    let is_inherited =
        catalog_entry(state, volume).and_then(|entry| entry.initial_value(Property::ExpiresAfter)).is_some();
    if is_inherited && (is_proxmox_disk(name) || schema::claim::is_volume_name(name)) {
        end_unintended_expiry(state, volume);
    }
}
