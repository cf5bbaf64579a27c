//! Lists the devices of any host, adds and replaces drives, and records which disk holds each drive.

use super::calls::submit_start;
use super::orders::{self, order};
use crate::access::gate;
use crate::rpc::convert::refused;
use crate::rpc::dry_run;
use crate::rpc::execute::ClusterRpc;
use cluster::exports::hosts::procedure::check_alone;
use cluster::stored::{DriveIdentified, ProcedureStart};
use errors::{ErrorCode, Failure};
use grpc::error::refusal;
use grpc::v1::{self, HostAction, HostOrder};
use proto::text::text_if;
use proto::{DriveId, MountId};
use schema::placement::DEFAULT_POOL;
use schema::{audit, rpc};
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::Status;

const HARDWARE_INTERVAL: Duration = Duration::from_secs(5);
/// The most characters that are stored of a model name or a serial number.
const HARDWARE_TEXT_MAX: usize = 64;

async fn find_node(metad: &ClusterRpc, node: String) -> Result<v1::Node, Status> {
    metad.members.call(rpc::ShowNode, v1::ShowNodeRequest { node }).await
}

/// Serves `ListDevices`.
pub async fn list_devices(
    metad: ClusterRpc,
    request: v1::ListDevicesRequest,
) -> Result<v1::HostDevices, Status> {
    let node = find_node(&metad, request.node).await?;
    Ok(v1::HostDevices {
        devices: orders::send(&metad, node.id, order(HostAction::ListDevices)).await?.devices,
    })
}

/// Serves `AddDevice`.
pub async fn add(metad: ClusterRpc, mut request: v1::AddDeviceRequest) -> Result<v1::DeviceAdded, Status> {
    let node = find_node(&metad, request.node.clone()).await?;
    if request.no_format && (!request.force.is_empty() || request.slices > 0) {
        return Err(refusal(Failure::usage("force and slices apply only to formatting", "leave them out")));
    }
    if request.pool == DEFAULT_POOL {
        request.pool.clear();
    }
    let pools = metad.members.call(rpc::ListPools, v1::ListPoolsRequest {}).await?.pools;
    if !request.pool.is_empty() && pools.iter().all(|pool| pool.name != request.pool) {
        let failure = Failure::new(ErrorCode::NOT_FOUND, format!("pool \"{:.80}\" not found", request.pool));
        return Err(refusal(failure.fix("blockctl pool list")));
    }
    let for_device = |action| HostOrder { device: Some(request.clone()), ..order(action) };
    orders::send(&metad, node.id, for_device(HostAction::CheckDevice)).await?;
    dry_run::stop()?;
    // The record precedes the order, because the device is formatted even if the result is lost.
    if let Some(caller) = gate::caller() {
        metad.driver.recorder.record(audit::Entry {
            object: format!("{} {}", node.name, request.path),
            detail: text_if(!request.force.is_empty(), format!("force={}", request.force)),
            result: audit::OK.into(),
            ..caller.entry
        });
    }
    Ok(orders::send(&metad, node.id, for_device(HostAction::AddDevice)).await?.added.unwrap_or_default())
}

/// Serves `ReplaceDrive`.
pub async fn replace(metad: ClusterRpc, request: v1::ReplaceDriveRequest) -> Result<v1::Job, Status> {
    let v1::ReplaceDriveRequest { drive, path, serial, force } = request;
    let old = metad.members.call(rpc::ShowDrive, v1::ShowDriveRequest { drive }).await?;
    let id = DriveId(old.id);
    // The command checks this too, but only after the new device has been formatted.
    let read = metad.driver.read(move |state| check_alone(state, Some(id)).map(|()| state.hardware_note(id)));
    let note = read.await?.map_err(|error| refused(&error))?;
    let target = format!("drive {id}{note} on host {}", old.node_name);

    // An earlier call may have been interrupted after it had added the device.
    let drives = metad.members.call(rpc::ListDrives, v1::ListDrivesRequest {}).await?.drives;
    let is_added =
        drives.iter().filter(|new| new.id != old.id && new.state() == v1::DriveState::Up).any(|new| {
            let has_serial =
                serial.is_empty() || new.hardware.as_ref().is_some_and(|disk| disk.serial == serial);
            new.node == old.node && new.pool == old.pool && new.path == path && has_serial
        });
    if !is_added {
        let new = v1::AddDeviceRequest {
            node: old.node_name,
            pool: old.pool,
            path,
            serial,
            force,
            ..Default::default()
        };
        add(metad.clone(), new).await?;
    }
    submit_start(&metad, ProcedureStart::of_drive(id, target)).await
}

/// Keeps the stored models and serial numbers current while this metad leads. Never returns.
pub async fn follow_hardware(metad: ClusterRpc) {
    let mut asked = BTreeMap::new();
    loop {
        tokio::time::sleep(os::until_tick(HARDWARE_INTERVAL)).await;
        if metad.leadership.check().is_err() || record_hardware(&metad, &mut asked).await.is_err() {
            asked.clear();
        }
    }
}

/// Asks about each drive once per mount. `asked` has the mounts for which a node has replied.
async fn record_hardware(metad: &ClusterRpc, asked: &mut BTreeMap<DriveId, MountId>) -> Result<(), Status> {
    let read = metad.driver.read(|state| {
        let up =
            state.drives().iter().filter(|(id, _)| state.is_whole_drive(**id) && !state.drive_down(**id));
        let up = up.filter_map(|(id, row)| Some((*id, row.node, *row.mounts.last()?, state.hardware(*id))));
        Vec::from_iter(up)
    });
    for (id, node, mount, known) in read.await? {
        if asked.get(&id) == Some(&mount) {
            continue;
        }
        let reply =
            orders::send(metad, node.0, HostOrder { drive: id.0, ..order(HostAction::Identify) }).await;
        let Ok(v1::HostReply { hardware: Some(found), .. }) = reply else { continue };
        asked.insert(id, mount);
        // A disk that is about to fail may no longer identify itself.
        if found != v1::DriveHardware::default() && known.as_ref() != Some(&found) {
            let [model, serial] = [found.model, found.serial].map(|text| {
                String::from_iter(
                    text.chars().filter(|character| !character.is_control()).take(HARDWARE_TEXT_MAX),
                )
            });
            let op = DriveIdentified { drive: id, hardware: v1::DriveHardware { model, serial } };
            metad.members.submit(&[], op.into()).await?;
        }
    }
    Ok(())
}
