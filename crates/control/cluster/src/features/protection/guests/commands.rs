//! Stores records, and drops them once nothing needs them.

use super::{END, PeriodKey, record_at};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::features::projects;
use crate::features::protection::{plans, restore};
use crate::state::MetaState;
use crate::stored::{GuestRecordsDrop, GuestReport, RecordPeriod, RecordPeriodId, VolumeSet};
use proto::{Generation, VolumeId};
use schema::rows::{GuestRecord, RecordedDisk};
use schema::selector::{PVE_DISK, PVE_GUEST, PVE_NEW, PVE_OWNER};
use std::collections::{BTreeMap, BTreeSet};

/// The most periods, and the most records, that one command removes.
const DROP_MAX: usize = 512;

fn label<'a>(state: &'a MetaState, volume: VolumeId, key: &str) -> Option<&'a str> {
    projects::catalog_entry(state, volume)?.labels.get(key).map(String::as_str)
}

/// Returns whether the volume may be captured with the record's guest. A shared disk belongs to only one guest.
fn may_belong(state: &MetaState, volume: VolumeId, record: &GuestRecord) -> bool {
    label(state, volume, PVE_OWNER) == Some(record.owner.as_str())
        && plans::created_by(state, volume).is_none()
        && label(state, volume, PVE_GUEST).is_none_or(|guest| guest.parse::<u32>() == Ok(record.vmid))
}

/// Returns the live volumes whose present record is the newest one of the guest, each with that record's number.
fn members(state: &MetaState, guest: &GuestRecord) -> Vec<(VolumeId, u64)> {
    let Some((number, newest)) = state.features.guests.newest_of(&guest.owner, guest.vmid) else {
        return Vec::new();
    };
    let listed = newest.disks.iter().map(|disk| VolumeId(disk.volume_id));
    listed
        .filter(|volume| state.volumes().contains_key(volume))
        .filter(|volume| record_at(state, *volume, END).is_some_and(|(present, _)| present == number))
        .map(|volume| (volume, number))
        .collect()
}

/// Returns the record to store for a report, or `None` if the report changes nothing.
pub(super) fn resolve(state: &MetaState, reported: &GuestRecord) -> Option<GuestRecord> {
    let newest = state.features.guests.newest_of(&reported.owner, reported.vmid).map(|(_, record)| record);
    let mut record = GuestRecord { disks: Vec::new(), ..reported.clone() };
    for disk in &reported.disks {
        let has_disk = |record: &GuestRecord| record.disks.iter().any(|other| other.volume == disk.volume);
        match state.volume_named(&disk.volume) {
            Some((id, _)) if may_belong(state, id, reported) && !has_disk(&record) => {
                record.disks.push(RecordedDisk { volume_id: id.0, ..disk.clone() });
            }
            // Proxmox VE destroys a guest disk by disk, without a lock. The trash needs the record that has them all.
            None if newest.is_some_and(has_disk) => return None,
            _ => record.outside.push(disk.slot.clone()),
        }
    }
    let is_stored = record.disks.is_empty() || newest == Some(&record);
    if is_stored && members(state, &record).len() == record.disks.len() { None } else { Some(record) }
}

fn begin_period(state: &mut MetaState, volume: VolumeId, period: RecordPeriod) {
    let branch = state.volumes()[&volume].branch;
    let head = state.branches()[&branch].generation;
    state.features.guests.periods.insert((volume, branch, head), period);
}

/// Makes a disk part of its guest now. The plugin would do so only after captures that lack it.
fn add_labels(state: &mut MetaState, at: u64, vmid: u32, disk: &RecordedDisk) {
    let volume = VolumeId(disk.volume_id);
    let mut labels =
        BTreeMap::from([(PVE_GUEST.to_owned(), vmid.to_string()), (PVE_DISK.to_owned(), disk.slot.clone())]);
    labels.retain(|key, _| label(state, volume, key).is_none());
    let is_new = label(state, volume, PVE_NEW).is_some();
    if (is_new || !labels.is_empty()) && state.hold(volume).is_none() {
        let remove_labels = [PVE_NEW.to_owned()].into();
        // A volume with too many labels is refused. The record lists it, so the guest's points show that they lack it.
        let _ = VolumeSet { volume, labels, remove_labels, ..VolumeSet::default() }.apply(state, at);
    }
}

impl Apply for GuestReport {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let Some(record) = resolve(state, &self.record) else { return Ok(AdminResponse::Done) };
        // The disks that the guest still has get another period at the same position below.
        for (volume, number) in members(state, &record) {
            begin_period(state, volume, RecordPeriod { record: number, is_detached: true });
        }
        if record.disks.is_empty() {
            return Ok(AdminResponse::Done);
        }
        // The log index keeps the number apart from those of dropped records.
        let last = state.features.guests.records.last_key_value().map_or(0, |(number, _)| *number);
        let number = state.applied().0.max(last + 1);
        for disk in &record.disks {
            add_labels(state, at, record.vmid, disk);
            begin_period(
                state,
                VolumeId(disk.volume_id),
                RecordPeriod { record: number, is_detached: false },
            );
        }
        let tables = &mut state.features.guests;
        tables.by_guest.insert((record.owner.clone(), record.vmid, number));
        tables.records.insert(number, record);
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

/// Returns whether the period is the present one of an existing volume, or contains one of its views.
fn is_needed(state: &MetaState, key: PeriodKey) -> bool {
    let (volume, branch, generation) = key;
    if state.any_volume(volume).is_none() {
        return false;
    }
    let mut later = state.features.guests.periods.range(key..=(volume, END.0, END.1)).map(|(key, _)| *key);
    let Some((_, end_branch, end_generation)) = later.find(|other| *other != key) else { return true };
    state.branches_of(volume).filter(|own| (branch..=end_branch).contains(own)).any(|own| {
        let from = (own, Generation(0)).max((branch, generation));
        let to = (own, END.1).min((end_branch, end_generation));
        state.snapshots().range(from..to).next().is_some()
    })
}

/// Returns the next part of the rows that nothing needs.
pub(super) fn unneeded(state: &MetaState) -> Option<GuestRecordsDrop> {
    let tables = &state.features.guests;
    if tables.records.is_empty() || state.is_paused() {
        return None;
    }
    let periods = tables.periods.keys().filter(|key| !is_needed(state, **key)).take(DROP_MAX);
    let periods =
        Vec::from_iter(periods.map(|&(volume, branch, generation)| RecordPeriodId {
            volume,
            start: (branch, generation).into(),
        }));
    let mut used = BTreeSet::from_iter(tables.periods.values().map(|period| period.record));
    used.extend(restore::records_in_use(state));
    let records =
        Vec::from_iter(tables.records.keys().copied().filter(|number| !used.contains(number)).take(DROP_MAX));
    if periods.is_empty() && records.is_empty() { None } else { Some(GuestRecordsDrop { periods, records }) }
}

impl Apply for GuestRecordsDrop {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, _: u64) -> bool {
        let mut has_changed = false;
        for period in &self.periods {
            let key = (period.volume, period.start.branch, period.start.generation);
            if !is_needed(state, key) {
                has_changed |= state.features.guests.periods.remove(&key).is_some();
            }
        }
        // A record without periods never gets one again, but a restore of it may have started since the proposal.
        let used = restore::records_in_use(state);
        let tables = &mut state.features.guests;
        for number in &self.records {
            if !used.contains(number)
                && let Some(record) = tables.records.remove(number)
            {
                tables.by_guest.remove(&(record.owner, record.vmid, *number));
                has_changed = true;
            }
        }
        has_changed
    }
}
