//! Finds the volumes and the backups that belong, or once belonged, to a guest or to one disk.

use crate::core::calls::call::Result;
use crate::core::commands::validate::check_volume_name;
use crate::features::projects;
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::order::Found;
use crate::features::protection::backups::recovery::{holder, lineage_of, visible_backups};
use crate::features::protection::{guests, plans};
use crate::state::MetaState;
use crate::stored::ReplacedDisk;
use proto::names::project_of;
use proto::{JobId, VolumeId};
use schema::guests::{GuestKey, LABEL, key_of};
use schema::rows::{CatalogEntry, GuestRecord, Lineage};
use schema::selector::{PVE_DISK, PVE_GUEST, PVE_OWNER};
use std::collections::{BTreeMap, BTreeSet};

/// The relation of a volume to its guest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Standing {
    Present,
    /// The guest's configuration no longer lists it.
    Detached,
    Trashed,
    /// It may be in the trash too.
    Replaced(JobId),
}

/// A present or former disk.
pub(super) struct Member {
    pub volume: VolumeId,
    /// For a replaced volume, its former name.
    pub name: String,
    pub slot: String,
    pub standing: Standing,
    pub identity: String,
    pub created_ms: u64,
    /// When it was trashed or replaced.
    pub until_ms: u64,
}

/// A guest or a single disk, which need not exist any more.
pub(super) struct Subject<'a> {
    /// The name that the caller has given, which may end with an owner.
    pub name: String,
    pub key: GuestKey,
    pub is_disk: bool,
    /// Ordered by name.
    pub members: Vec<Member>,
    /// The backups that the caller sees, each with the index of its member.
    pub backups: Vec<(Found<'a>, Option<usize>)>,
}

pub(super) fn replaced(state: &MetaState, volume: VolumeId) -> Option<&ReplacedDisk> {
    let row = state.features.restore.replaced.get(&volume)?;
    (state.any_volume(volume)?.name == row.kept_as).then_some(row)
}

/// Returns whether the volume only keeps the state that a restore has replaced.
pub(crate) fn is_replaced(state: &MetaState, volume: VolumeId) -> bool {
    replaced(state, volume).is_some()
}

/// Returns a text that the volume shares with those that restores have exchanged for it.
pub(crate) fn identity(state: &MetaState, volume: VolumeId) -> String {
    match state.features.restore.identities.get(&volume) {
        Some(row) => row.lineage.clone(),
        None => Lineage::hash(&lineage_of(state, volume).id),
    }
}

pub(super) fn label<'a>(state: &'a MetaState, volume: VolumeId, key: &str) -> Option<&'a String> {
    projects::catalog_entry(state, volume)?.labels.get(key)
}

pub(super) fn proxmox_labels(owner: &str, vmid: u32) -> BTreeMap<String, String> {
    BTreeMap::from([(PVE_OWNER.to_owned(), owner.to_owned()), (PVE_GUEST.to_owned(), vmid.to_string())])
}

/// Returns the guest to which a volume belongs, or belonged last.
pub(super) fn last_guest(state: &MetaState, volume: VolumeId) -> Option<GuestKey> {
    if let Some(row) = replaced(state, volume) {
        // The guest may have been renamed since. One of Proxmox VE never is.
        let stored = plans::guest_id(state, volume).and_then(|id| plans::guest_with_id(state, id));
        let named = GuestKey { name: row.guest.clone(), owner: row.owner.clone() };
        return Some(stored.filter(|_| row.owner.is_none()).unwrap_or(named));
    }
    // Proxmox VE removes the label when it detaches or deletes a disk.
    if [PVE_GUEST, LABEL].iter().all(|key| label(state, volume, key).is_none())
        && let Some((_, record)) = guests::latest_record(state, volume)
    {
        return Some(key_of(&state.any_volume(volume)?.name, &proxmox_labels(&record.owner, record.vmid)));
    }
    plans::guest_of(state, volume)
}

/// Returns the guest of a backup, under its present name if it still exists.
pub(super) fn guest_of_backup(cx: &BackupContext, backup: &CatalogEntry) -> GuestKey {
    let id = backup.guest.as_ref().and_then(|guest| guest.id).filter(|_| cx.is_own(backup));
    // The ID is from a repository, so it must not lead into another project.
    if let Some(key) = id.and_then(|id| plans::guest_with_id(cx.state, id))
        && project_of(&key.name) == project_of(&backup.volume)
    {
        return key;
    }
    match backup.guest.as_ref().filter(|guest| project_of(&guest.name) == project_of(&backup.volume)) {
        Some(guest) => GuestKey {
            name: guest.name.clone(),
            owner: (!guest.owner.is_empty()).then(|| guest.owner.clone()),
        },
        None => key_of(&backup.volume, &BTreeMap::new()),
    }
}

/// Returns the slot that a volume has, or had last, or an empty text.
pub(super) fn slot_of(state: &MetaState, volume: VolumeId) -> String {
    let recorded = guests::latest_record(state, volume)
        .and_then(|(_, record)| record.disks.iter().find(|disk| disk.volume_id == volume.0))
        .map(|disk| &disk.slot);
    let former = replaced(state, volume).map(|row| &row.slot);
    former.or(recorded).or(label(state, volume, PVE_DISK)).cloned().unwrap_or_default()
}

/// Returns the ID in a name such as `lab/vm-100` or `100`.
pub(super) fn vmid_in(name: &str) -> Option<u32> {
    let name = name.rsplit('/').next()?;
    name.strip_prefix("vm-").unwrap_or(name).parse().ok()
}

impl Member {
    fn of(state: &MetaState, volume: VolumeId, is_present: bool) -> Option<Member> {
        let row = state.any_volume(volume)?;
        let (standing, name, until_ms) = match (replaced(state, volume), state.trash().get(&volume)) {
            _ if is_present => (Standing::Present, &row.name, u64::MAX),
            (Some(old), _) => (Standing::Replaced(old.job), &old.name, old.replaced_ms),
            (None, Some(trashed)) => (Standing::Trashed, &row.name, trashed.trashed_ms),
            // Only the stored configurations tell for how long it was a disk.
            (None, None) => (Standing::Detached, &row.name, 0),
        };
        Some(Member {
            volume,
            name: name.clone(),
            slot: slot_of(state, volume),
            standing,
            identity: identity(state, volume),
            created_ms: row.created_ms,
            until_ms,
        })
    }

    /// Returns whether a guest could open the volume under [`Member::name`].
    pub fn has_its_name(&self) -> bool {
        matches!(self.standing, Standing::Present | Standing::Detached)
    }
}

impl<'a> Subject<'a> {
    /// Resolves a name to an existing guest or disk, or else to a former one. The result may be empty.
    pub fn find(cx: &BackupContext<'a>, name: &str) -> Result<Subject<'a>> {
        let state = cx.state;
        let (base, owner) = name.split_once(':').map_or((name, None), |(base, owner)| (base, Some(owner)));
        check_volume_name(base)?;
        let volume = state.volume_named(name).map(|(id, _)| id);
        if let Some(key) = plans::find_guest(state, name)? {
            let disks = plans::disks_of(state, &key);
            let is_lone = |id: VolumeId| {
                disks == [id] && [LABEL, PVE_GUEST].iter().all(|key| label(state, id, key).is_none())
            };
            return Ok(Subject::gather(cx, name, key, volume.is_some_and(is_lone), &disks));
        }
        let key = GuestKey { name: base.into(), owner: owner.map(String::from) };
        if volume.is_none() {
            let guest = Subject::gather(cx, name, key.clone(), false, &[]);
            if owner.is_some() || !guest.is_empty() {
                return Ok(guest);
            }
        }
        Ok(Subject::gather(cx, name, key, true, volume.as_slice()))
    }

    fn gather(
        cx: &BackupContext<'a>,
        name: &str,
        key: GuestKey,
        is_disk: bool,
        present: &[VolumeId],
    ) -> Subject<'a> {
        let state = cx.state;
        // A new Proxmox VE cluster has a new identity, so the owner matters only while it has such a guest itself.
        let existing = state.volumes().keys().filter_map(|volume| plans::guest_of(state, *volume));
        let rivals = BTreeSet::from_iter(existing.filter(|other| other.name == key.name && *other != key));
        let is_guest = |other: GuestKey| {
            other.name == key.name && !rivals.contains(&other) && (!present.is_empty() || other.matches(name))
        };
        let was_member = |volume: VolumeId| {
            if is_disk {
                let trashed = state.trash().get(&volume).map(|row| &row.volume.name);
                let former = replaced(state, volume).map(|row| &row.name);
                return former.or(trashed) == Some(&key.name);
            }
            last_guest(state, volume).is_some_and(is_guest)
        };
        let volumes = state.volumes().keys().chain(state.trash().keys()).copied();
        let own = volumes.filter(|volume| present.contains(volume) || was_member(*volume));
        let mut members = Vec::from_iter(own.filter_map(|id| Member::of(state, id, present.contains(&id))));
        members.sort_by(|a, b| a.name.cmp(&b.name));

        let mut backups = Vec::new();
        for found in visible_backups(cx) {
            let backup = found.backup;
            let volume = holder(cx, backup);
            let member = members.iter().position(|member| Some(member.volume) == volume);
            // Backups follow a volume to its new name, unless its former guest is incomplete without them.
            let has_left = volume.is_some_and(|volume| state.volumes().contains_key(&volume));
            let is_needed =
                backup.guest.as_ref().is_some_and(|guest| guest.disks > 1 || guest.has_configuration);
            let is_named = if is_disk {
                !has_left && backup.volume == key.name
            } else {
                (!has_left || is_needed) && is_guest(guest_of_backup(cx, backup))
            };
            if member.is_some() || is_named {
                backups.push((found, member));
            }
        }
        Subject { name: name.into(), key, is_disk, members, backups }
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.backups.is_empty()
    }

    pub fn present(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.standing == Standing::Present)
    }

    pub fn exists(&self) -> bool {
        self.present().next().is_some()
    }

    /// Returns the newest of the records that describe this guest. A disk may have been another guest's before.
    pub fn newest_record<'r>(
        &self,
        records: impl Iterator<Item = (u64, &'r GuestRecord)>,
    ) -> Option<(u64, &'r GuestRecord)> {
        let vmid = vmid_in(&self.key.name).filter(|_| !self.is_disk)?;
        records.filter(|(_, record)| record.vmid == vmid).max_by_key(|(number, _)| *number)
    }

    /// Returns the description of the existing guest by Proxmox VE.
    pub fn present_record<'r>(&self, state: &'r MetaState) -> Option<&'r GuestRecord> {
        let records = self.present().filter_map(|member| guests::latest_record(state, member.volume));
        Some(self.newest_record(records)?.1)
    }
}
