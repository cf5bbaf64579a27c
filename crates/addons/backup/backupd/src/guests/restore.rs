//! Takes one step of the restore of a guest. The helper decides everything that concerns Proxmox VE.

use super::helper::Helper;
use crate::format::{GUEST_RECORD, GuestRecord};
use crate::{Daemon, Error, Job, Outcome, Result, repositories, volumes};
use backup_helper::proxmox::Action;
use client::control::Rpc;
use errors::ErrorCode;
use grpc::v1;
use proto::text::abbreviate;
use schema::rows::{GuestPrepared, GuestStep, GuestWork, RecordedDisk};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The helper's answer to a step.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Answer {
    owner: String,
    vmid: u32,
    /// From the first step, the name for each disk of the work.
    names: Vec<String>,
    notes: Vec<String>,
    /// The guest as it is after the step.
    record: Option<GuestRecord>,
    /// If there are any, the step has changed nothing.
    undecided: Vec<HostSetting>,
}

#[derive(Deserialize)]
struct HostSetting {
    id: String,
    name: String,
    value: String,
    reason: String,
}

pub(super) fn vmid(work: &GuestWork) -> Option<u32> {
    work.prepared.as_ref().map(|prepared| prepared.vmid).or(work.vmid)
}

pub(super) fn owner(work: &GuestWork) -> Option<&str> {
    work.prepared.as_ref().map(|prepared| prepared.owner.as_str()).or(work.owner.as_deref())
}

/// Returns the record to restore, or `None` if the step needs none.
async fn load_record(daemon: &Daemon, work: &GuestWork) -> Result<Option<GuestRecord>> {
    let record = if work.step() == GuestStep::Abort {
        return Ok(None);
    } else if let (Some(repository), Some(backup)) = (&work.repository, &work.backup) {
        let manifest = repositories::open(daemon, repository).await?.manifest(backup).await?;
        manifest.properties.get(GUEST_RECORD).and_then(|json| serde_json::from_str::<GuestRecord>(json).ok())
    } else if work.record.is_some() {
        let request = v1::ReadGuestRecordRequest { record: work.record, ..Default::default() };
        daemon.control.call(request, Rpc::read_guest_record).await?.record.map(GuestRecord::from)
    } else {
        return Ok(None);
    };
    record.map(Some).ok_or_else(|| {
        Error::new(ErrorCode::CONFIGURATION_NOT_RESTORED, "the point has no readable configuration")
            .fix("choose another point, or add --disks-only")
    })
}

/// Describes the work for the helper.
async fn input(daemon: &Daemon, work: &GuestWork) -> Result<Value> {
    let describe = |disks: &[RecordedDisk]| {
        Vec::from_iter(
            disks
                .iter()
                .map(|disk| json!({"slot": disk.slot, "volume": disk.volume, "volume_id": disk.volume_id})),
        )
    };
    let record = load_record(daemon, work).await?;
    let named = work.prepared.iter().flat_map(|prepared| &prepared.disks);
    let names = Vec::from_iter(named.map(|disk| &disk.volume));
    // The helper chooses names and IDs that these do not have.
    let volumes =
        BTreeMap::from_iter(volumes::list(daemon).await?.into_iter().map(|volume| (volume.name, volume.id)));
    let guests = daemon.control.call(v1::ListRequest::default(), Rpc::list_guests).await?.guests;
    let guests = Vec::from_iter(guests.into_iter().map(|guest| guest.name));
    Ok(json!({
        "restore": work.restore,
        "record": record,
        "copy": work.copy,
        "is_standby": work.is_standby(),
        "is_own_record": work.record.is_some() && !work.is_standby(),
        "vmid": vmid(work),
        "owner": owner(work),
        "storage": work.storage,
        "disks": describe(&work.disks),
        "current": describe(&work.current),
        "allow": work.allow,
        "omit": work.omit,
        "swapped": work.swapped,
        "names": names,
        "volumes": volumes,
        "guests": guests,
    }))
}

/// Keeps the settings for `ListHostSettings`, and returns an error that has only their names.
fn unconfirmed(job: &Job, undecided: Vec<HostSetting>) -> Error {
    let names = Vec::from_iter(undecided.iter().map(|setting| setting.name.clone()));
    let convert = |HostSetting { id, name, value, reason }| v1::HostSetting { id, name, value, reason };
    job.note(|saved| saved.host_settings = undecided.into_iter().map(convert).collect());
    let message =
        format!("the stored configuration has settings that need a decision: {}", abbreviate(&names));
    Error::new(ErrorCode::HOST_SETTINGS_UNCONFIRMED, message)
        .fix("repeat the restore with --allow or --omit for each")
}

pub async fn run(job: &Job, work: &GuestWork) -> Result<Outcome> {
    let daemon = &*job.daemon;
    let (action, message) = match work.step() {
        GuestStep::Prepare => (Action::Prepare, "Prepared the guest for its restore"),
        GuestStep::Finish => (Action::Finish, "Completed the restore in Proxmox VE"),
        GuestStep::Abort => (Action::Abort, "Released the guest"),
    };
    let input = input(daemon, work).await?.to_string();
    // Opening the repository may have taken long, and a daemon that has lost the task must change nothing.
    job.check_cancelled().await?;
    let answer: Answer = Helper::start(&daemon.options, action).await?.finish(&input).await?;
    if !answer.undecided.is_empty() {
        return Err(unconfirmed(job, answer.undecided));
    }
    // After the first step, this gives the state that the restore replaces its configuration.
    if let Some(record) = answer.record {
        super::report(daemon, record).await?;
    }
    let named =
        work.disks.iter().zip(answer.names).map(|(disk, volume)| RecordedDisk { volume, ..disk.clone() });
    let disks = match &work.prepared {
        Some(prepared) => prepared.disks.clone(),
        None => named.collect(),
    };
    Ok(Outcome::new(
        message,
        &GuestPrepared { owner: answer.owner, vmid: answer.vmid, disks, notes: answer.notes },
    ))
}
