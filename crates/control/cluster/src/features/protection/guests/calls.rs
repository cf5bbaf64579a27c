//! The calls with which the backup daemons store and read records.

use super::commands::resolve;
use super::{Leader, record_at};
use crate::core::calls::call::{Call, Reply, Result, invalid};
use crate::features::projects;
use crate::features::protection::plans;
use crate::registry::{Context, View};
use crate::state::MetaState;
use crate::stored::{GuestReport, Snapshot};
use prost::Message;
use proto::names::project_of;
use proto::{BranchId, Generation};
use schema::guests::{GuestKey, key_of};
use schema::rows::{BackupGuest, GuestRecord};
use schema::selector::{PVE_GUEST, PVE_OWNER};
use schema::v1;
use std::collections::BTreeMap;

/// Keeps a Raft entry small. A host sends at most 64 KiB of files, whose encoding can double them.
const RECORD_MAX: usize = 192 << 10;

pub(super) fn report(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::ReportGuestRequest,
) -> Result<Reply<v1::Done>> {
    let record = request.record.unwrap_or_default();
    if record.encoded_len() > RECORD_MAX {
        return Err(invalid("the record of a guest may have 192 KiB"));
    }
    if resolve(cx.state, &record).is_none() {
        return Ok(Reply::Now(v1::Done {}));
    }
    if !matches!(record.kind(), v1::GuestKind::Vm | v1::GuestKind::Container) {
        return Err(invalid("a record must describe a VM or a container"));
    }
    Ok(Reply::propose(GuestReport { record }))
}

pub(super) fn read(view: &View, _: &Call, request: v1::ReadGuestRecordRequest) -> Result<v1::RecordedGuest> {
    let state = view.state;
    if let Some(number) = request.record {
        return Ok(v1::RecordedGuest {
            record: state.features.guests.records.get(&number).cloned(),
            guest: None,
        });
    }
    let key = (BranchId(request.branch), Generation(request.generation));
    let Some(snapshot) = state.snapshots().get(&key) else { return Ok(v1::RecordedGuest::default()) };
    let record = record_at(state, snapshot.volume, key).map(|(_, record)| record);
    Ok(describe(view, snapshot, record).unwrap_or_default())
}

fn describe(view: &View, snapshot: &Snapshot, record: Option<&GuestRecord>) -> Option<v1::RecordedGuest> {
    let key = plans::guest_of(view.state, snapshot.volume)?;
    let volume = &view.state.volumes().get(&snapshot.volume)?.name;
    // No host reports that a guest is gone, so a disk that was taken out of the trash still has its record.
    let record = record.filter(|record| {
        let labels =
            [(PVE_OWNER.to_owned(), record.owner.clone()), (PVE_GUEST.to_owned(), record.vmid.to_string())];
        key_of(volume, &BTreeMap::from(labels)) == key
    });
    let details = match record {
        Some(record) => from_record(record, snapshot, volume),
        None => from_labels(view.state, snapshot, &key, volume),
    };
    let guest = BackupGuest {
        id: plans::guest_id(view.state, snapshot.volume),
        name: key.name,
        owner: key.owner.unwrap_or_default(),
        frozen: snapshot.marks.as_ref().is_some_and(|marks| marks.quiesced),
        ..details
    };
    let record = record.filter(|_| guest.has_configuration).cloned();
    Some(v1::RecordedGuest { record, guest: Some(guest) })
}

fn from_record(record: &GuestRecord, snapshot: &Snapshot, volume: &str) -> BackupGuest {
    let own = record.disks.iter().find(|disk| disk.volume_id == snapshot.volume.0);
    let disks = record.disks.iter().filter(|disk| project_of(&disk.volume) == project_of(volume)).count();
    BackupGuest {
        kind: record.kind,
        uuid: record.uuid.clone(),
        title: record.title.clone(),
        slot: own.map(|disk| disk.slot.clone()).unwrap_or_default(),
        disks: u32::try_from(disks).unwrap_or(u32::MAX),
        has_configuration: !record.configuration.is_empty(),
        ..BackupGuest::default()
    }
}

fn from_labels(state: &MetaState, snapshot: &Snapshot, key: &GuestKey, volume: &str) -> BackupGuest {
    let mut others = plans::disks_of(state, key);
    others.retain(|disk| {
        *disk != snapshot.volume
            && state.hold(*disk).is_none()
            && state.volumes()[disk].created_ms <= snapshot.created_ms
    });
    let kind = if key.owner.is_some() {
        v1::GuestKind::Vm
    } else if others.is_empty() && key.name == volume {
        v1::GuestKind::Volume
    } else {
        v1::GuestKind::Group
    };
    let entry = projects::catalog_entry(state, snapshot.volume).filter(|_| others.is_empty());
    BackupGuest {
        kind: kind.into(),
        title: entry.and_then(|entry| schema::claim::of(&entry.labels)).unwrap_or_default(),
        disks: u32::try_from(others.len() + 1).unwrap_or(u32::MAX),
        ..BackupGuest::default()
    }
}
