//! Finds the guest of a volume, and the disks of a guest.

use super::identity::{guest_id, guest_with_id, member};
use crate::core::calls::call::Result;
use crate::features::protection::restore;
use crate::features::{projects, publications};
use crate::state::MetaState;
use errors::Failure;
use proto::VolumeId;
use proto::text::abbreviate;
use schema::guests::{GuestKey, is_temporary, key_of};
use schema::selector::PVE_NEW;
use schema::v1::HoldKind;
use std::collections::{BTreeMap, BTreeSet};

/// The volumes outside the trash, by their guests. It is derived from the rows.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Members {
    by_guest: BTreeMap<GuestKey, BTreeSet<VolumeId>>,
    by_volume: BTreeMap<VolumeId, GuestKey>,
}

/// Updates the index for a volume that has changed, and notes its old and its new guest for a reassignment.
pub(super) fn index(state: &mut MetaState, volume: VolumeId) {
    let new = state.volumes().get(&volume).map(|row| labelled_guest(state, volume, &row.name));
    let super::Tables { members, changed, .. } = &mut state.features.plans;
    if let Some(old) = members.by_volume.remove(&volume) {
        let disks = members.by_guest.get_mut(&old).expect("both maps have every volume");
        disks.remove(&volume);
        if disks.is_empty() {
            members.by_guest.remove(&old);
        }
        changed.insert(old);
    }
    if let Some(new) = new {
        members.by_guest.entry(new.clone()).or_default().insert(volume);
        members.by_volume.insert(volume, new.clone());
        changed.insert(new);
    }
}

/// Returns the volume's stored guest. A volume without one is filed under the guest for which it asks.
fn labelled_guest(state: &MetaState, volume: VolumeId, name: &str) -> GuestKey {
    let stored = guest_id(state, volume).and_then(|id| guest_with_id(state, id));
    stored.unwrap_or_else(|| asked_guest(state, volume, name))
}

/// Returns the guest that the volume's name and labels give.
pub(super) fn asked_guest(state: &MetaState, volume: VolumeId, name: &str) -> GuestKey {
    match projects::catalog_entry(state, volume) {
        Some(entry) => key_of(name, &entry.labels),
        None => key_of(name, &BTreeMap::new()),
    }
}

/// Returns the guests, each with its volumes outside the trash. Some of those may [stand alone](stands_alone).
pub(super) fn labelled(state: &MetaState) -> &BTreeMap<GuestKey, BTreeSet<VolumeId>> {
    &state.features.plans.members.by_guest
}

/// Returns whether a restore has replaced the volume, or it remains only for its snapshots.
pub(super) fn is_kept_for_its_past(state: &MetaState, volume: VolumeId) -> bool {
    restore::is_replaced(state, volume) || publications::retired_name(state, volume).is_some()
}

/// Returns whether the volume has the name or the label that Proxmox VE gives to a volume without a guest's data.
pub(super) fn looks_temporary(state: &MetaState, volume: VolumeId, name: &str) -> bool {
    is_temporary(name)
        || projects::catalog_entry(state, volume).is_some_and(|entry| entry.labels.contains_key(PVE_NEW))
}

/// Returns whether a volume holds none of a guest's present data.
fn stands_alone(state: &MetaState, volume: VolumeId, name: &str) -> bool {
    is_kept_for_its_past(state, volume)
        || member(state, volume).map_or_else(|| looks_temporary(state, volume, name), |row| row.is_temporary)
}

pub(super) fn belongs_to_job(state: &MetaState, volume: VolumeId) -> bool {
    projects::catalog_entry(state, volume).is_some_and(|entry| entry.created_by_job.is_some())
}

/// Returns whether the volume gets its guest's plan. A held volume does, so that it resumes when it is released.
pub(super) fn takes_plan(state: &MetaState, volume: VolumeId) -> bool {
    let row = state.volumes().get(&volume);
    row.is_some_and(|row| !stands_alone(state, volume, &row.name)) && !belongs_to_job(state, volume)
}

/// Returns whether a plan would capture the volume now.
pub(crate) fn is_captured(state: &MetaState, volume: VolumeId) -> bool {
    takes_plan(state, volume) && state.hold(volume).is_none()
}

/// Returns the guest of a volume, which may be in the trash.
pub fn guest_of(state: &MetaState, volume: VolumeId) -> Option<GuestKey> {
    let name = &state.any_volume(volume)?.name;
    if stands_alone(state, volume, name) {
        return Some(GuestKey { name: name.clone(), owner: None });
    }
    Some(labelled_guest(state, volume, name))
}

/// Returns the same volumes as [`disks_of`], in any order.
fn unsorted_disks<'a>(state: &'a MetaState, guest: &GuestKey) -> impl Iterator<Item = VolumeId> + use<'a> {
    let is_alone = move |volume: &VolumeId| stands_alone(state, *volume, &state.volumes()[volume].name);
    let named = state.volume_named(&guest.name).map(|(volume, _)| volume);
    let alone = named.filter(|volume| guest.owner.is_none() && is_alone(volume));
    let members = labelled(state).get(guest).into_iter().flatten().copied();
    members.filter(move |volume| !is_alone(volume)).chain(alone).filter(move |volume| {
        let hold = state.hold(*volume).map(|hold| hold.kind());
        !belongs_to_job(state, *volume) && !matches!(hold, Some(HoldKind::Restoring | HoldKind::Drill))
    })
}

/// Returns a guest's volumes outside the trash by name, without those that a job is creating.
pub fn disks_of(state: &MetaState, guest: &GuestKey) -> Vec<VolumeId> {
    let mut disks = Vec::from_iter(unsorted_disks(state, guest));
    disks.sort_by_key(|disk| state.volumes()[disk].name.as_str());
    disks
}

/// Returns the disks that a plan would now capture of this volume's guest, by name.
pub(crate) fn captured_with(state: &MetaState, volume: VolumeId) -> Vec<VolumeId> {
    let mut disks = guest_of(state, volume).map(|guest| disks_of(state, &guest)).unwrap_or_default();
    disks.retain(|disk| is_captured(state, *disk));
    disks
}

/// Returns whether lists show the guest. They omit volumes that can have no plan, or that are still being filled.
pub(super) fn is_listed(state: &MetaState, guest: &GuestKey) -> bool {
    unsorted_disks(state, guest).any(|disk| {
        takes_plan(state, disk) && state.hold(disk).is_none_or(|hold| hold.kind() != HoldKind::Importing)
    })
}

/// Returns the existing guests with this name, whatever their owners.
fn named(state: &MetaState, name: &str) -> impl Iterator<Item = GuestKey> {
    let ownerless = GuestKey { name: name.into(), owner: None };
    let following = labelled(state).range(ownerless.clone()..).map(|(guest, _)| guest);
    let owned = following.take_while(move |guest| guest.name == name).filter(|guest| guest.owner.is_some());
    owned.cloned().chain([ownerless]).filter(move |guest| unsorted_disks(state, guest).next().is_some())
}

/// Returns the guest's name, with its owner only if another existing guest has the same name.
pub(super) fn display_name(state: &MetaState, guest: &GuestKey) -> String {
    if named(state, &guest.name).any(|other| other != *guest) {
        guest.full_name()
    } else {
        guest.name.clone()
    }
}

/// Returns the name by which users know the volume's guest.
pub(crate) fn guest_name(state: &MetaState, volume: VolumeId) -> String {
    guest_of(state, volume).map(|guest| display_name(state, &guest)).unwrap_or_default()
}

/// Looks up an existing guest by `NAME` or `NAME:OWNER`. Fails if several match.
pub(crate) fn find_guest(state: &MetaState, name: &str) -> Result<Option<GuestKey>> {
    let bare = name.split_once(':').map_or(name, |(bare, _)| bare);
    let mut found = Vec::from_iter(named(state, bare).filter(|guest| guest.matches(name)));
    if found.len() > 1 {
        let names = Vec::from_iter(found.iter().map(GuestKey::full_name));
        let fix = format!("name one of {}", abbreviate(&names));
        return Err(Failure::usage(format!("Several guests are named {name}"), fix).into());
    }
    Ok(found.pop())
}
