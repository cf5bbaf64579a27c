//! The orders about block devices.
//!
//! An administrator of the cluster need not be root on this host, and cannot look at it. An order may therefore
//! overwrite less than the local `drive add --force`.

use crate::control::admin;
use crate::control::member::Member;
use crate::smart::Disks;
use errors::{ErrorCode, Failure};
use grpc::v1;
use os::devices::inventory::{self, Device};
use os::devices::signature::BLOCKD;
use proto::DriveId;
use std::path::Path;
use std::sync::Arc;

fn all() -> Result<Vec<Device>, Failure> {
    os::helper::list_devices().map_err(|error| Failure::io("the block devices", &error))
}

/// Lists the host's devices. This blocks.
pub fn list() -> Result<Vec<v1::HostDevice>, Failure> {
    let describe =
        |Device { path, model, serial, size, signature, reason, is_only_occupied, .. }| v1::HostDevice {
            path: path.display().to_string(),
            model,
            serial,
            size,
            available: reason.is_none(),
            is_only_occupied,
            has_blockd_drive: signature.as_deref() == Some(BLOCKD),
            signature,
            reason,
        };
    Ok(all()?.into_iter().map(describe).collect())
}

/// Returns the disk below a drive, or `None` unless the drive is open under its path. This blocks.
pub fn identify(member: &Member, drive: DriveId) -> Option<v1::DriveHardware> {
    let path = member.mounts.claims().current_path(drive)?;
    let disks = Disks { dev: "/dev".into(), sys: "/sys/class/block".into() };
    let Device { model, serial, .. } = inventory::unread(&disks.behind(&path).unwrap_or(path)).ok()?;
    Some(v1::DriveHardware { model: model.unwrap_or_default(), serial: serial.unwrap_or_default() })
}

/// Adds a device as a drive. Returns `None` if the caller wants only the checks.
pub async fn add(
    member: &Arc<Member>,
    request: v1::AddDeviceRequest,
    check_only: bool,
) -> Result<Option<v1::DeviceAdded>, Failure> {
    let refused =
        |message: String| Failure::new(ErrorCode::BLOCKD_REFUSED, message).fix("correct the request");
    let checked = tokio::task::spawn_blocking(move || check(&request).map(|()| request)).await;
    let v1::AddDeviceRequest { path, force, pool, slices, no_format, .. } =
        checked.map_err(|error| refused(error.to_string()))??;
    let request = v1::AddDriveRequest { path, format: !no_format, force, pool, slices };
    let added = admin::add_drive(member, request, check_only).await.map_err(|status| {
        grpc::error::detail(&status).map_or_else(|| refused(status.message().into()), Failure::from)
    })?;
    Ok(added.map(|v1::AddDriveResponse { drive, capacity, slices }| v1::DeviceAdded {
        drive,
        capacity,
        slices,
    }))
}

fn check(request: &v1::AddDeviceRequest) -> Result<(), Failure> {
    let unreadable = |error: std::io::Error| Failure::io(&request.path, &error);
    let path = Path::new(&request.path).canonicalize().map_err(unreadable)?;
    let is_file = path.is_file();
    let device = match is_file {
        // The helper describes no files, and the format examines this one anyway.
        true if os::helper::is_configured() && request.force.is_empty() => {
            Some(inventory::unread(&path).map_err(unreadable)?)
        }
        true => Some(inventory::at(&path).map_err(unreadable)?),
        // The list leaves out mapped volumes and the devices of other storage systems.
        false => {
            all()?.into_iter().find(|device| device.path.canonicalize().is_ok_and(|found| found == path))
        }
    };
    let Some((cause, fix)) = objection(device.as_ref(), is_file, request) else { return Ok(()) };
    let message = format!("cannot add {} on host {}", request.path, request.node);
    Err(Failure::new(ErrorCode::DEVICE_NOT_AVAILABLE, message).cause(cause).fix(fix))
}

/// Returns why the device must not be added, and the remedy.
fn objection(
    device: Option<&Device>,
    is_file: bool,
    request: &v1::AddDeviceRequest,
) -> Option<(String, &'static str)> {
    let choose = "choose a device from blockctl drive list --available --host HOST";
    let Some(device) = device else { return Some(("it is not a disk of that host".into(), choose)) };
    if !request.serial.is_empty() && device.serial.as_ref() != Some(&request.serial) {
        return Some((format!("its serial number is not {}", request.serial), choose));
    }
    let reason = device.reason.clone().filter(|_| !request.no_format)?;
    if !device.is_only_occupied {
        Some((reason, choose))
    } else if is_file || device.signature.as_deref() == Some(BLOCKD) {
        // A failed drive may hold the last copy of a volume.
        Some((
            reason,
            "to overwrite it, run blockctl drive add PATH --force=REASON on its host, without --host",
        ))
    } else {
        request.force.is_empty().then_some((
            reason,
            "to overwrite it, add --force=REASON, and run the command as root on its host",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_overwrites_only_foreign_data_on_an_idle_disk() {
        let forced = v1::AddDeviceRequest { force: "old".into(), ..Default::default() };
        for (reason, signature, is_only_occupied, is_file, is_allowed) in [
            ("contains swap space", Some("swap space"), true, false, true),
            ("has partitions", None, false, false, false),
            ("contains swap space", Some("swap space"), true, true, false),
            ("in use, contains swap space", Some("swap space"), false, false, false),
            ("contains a blockd drive", Some("a blockd drive"), true, false, false),
            ("a disk of a Proxmox VE guest", None, false, false, false),
        ] {
            let signature = signature.map(String::from);
            let device =
                Device { reason: Some(reason.into()), signature, is_only_occupied, ..Device::default() };
            assert_eq!(objection(Some(&device), is_file, &forced).is_none(), is_allowed, "{reason}");
            assert!(objection(Some(&device), is_file, &v1::AddDeviceRequest::default()).is_some());
        }
        assert!(objection(None, false, &forced).is_some());
    }
}
