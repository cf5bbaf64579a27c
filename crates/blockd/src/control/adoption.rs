//! Takes over a drive from another node of the cluster (`docs/design/drives.md#moving-a-drive`).
//!
//! metad decides first, and the superblocks change afterwards. Every step can be repeated, so the operator completes
//! an interrupted adoption by running the command again.

use super::member::Member;
use super::mount::MountError;
use crate::tools::format;
use event_loop::device::{self, Access, Drive};
use grpc::v1::{AdoptDriveRequest, MountHistory};
use proto::limits::LEASE_EXPIRY_WAIT;
use std::path::Path;
use std::time::Duration;
use store::event::Failure;

/// Returns whether a mount has failed only because the drive belongs to another node of this cluster.
pub(super) fn is_needed(member: &Member, error: &MountError) -> bool {
    matches!(error, MountError::Failed { source: Failure::Foreign(owner), .. } if owner.cluster == member.cluster)
}

/// Makes this node the owner of the drive at `path`. Call it on a blocking thread of the control thread's runtime.
pub(super) fn adopt(member: &Member, path: &Path, check_only: bool) -> Result<(), MountError> {
    let _claim = member.mounts.claims().claim(path)?;
    let device = device::open(path, Access::ReadWrite, device::LOCK_WAIT)?;
    let first = format::drive_superblock(&device)?;
    let in_cluster = first.check_owner(member.cluster, first.node, device.size);
    in_cluster.map_err(|source| MountError::Failed { path: path.into(), source })?;
    // The previous owner's record of failures is lost, so the drive may have lost its cache.
    let slices = format::checked_slices(Drive { failed: true, ..device }, &first)?;

    let histories = slices.iter().map(|(_, superblock)| MountHistory {
        drive: superblock.drive.0,
        mounts: superblock.mounts.iter().map(|mount| mount.0).collect(),
    });
    let request = AdoptDriveRequest { drive: first.drive.0, slices: histories.collect(), check_only };
    match tokio::runtime::Handle::current().block_on(member.metad.adopt_drive(&request)) {
        Err(source) => return Err(MountError::AdoptionUndecided { path: path.into(), source }),
        Ok(Some(refusal)) => return Err(MountError::AdoptionRefused(Box::new(refusal))),
        Ok(None) if check_only => return Ok(()),
        Ok(None) => {}
    }

    // This node does not know the read leases that the previous owner has granted, so they must expire first.
    std::thread::sleep(Duration::from_nanos(LEASE_EXPIRY_WAIT.0));
    // The first slice goes last, because its owner decides whether the next attempt comes here again.
    for (slice, _) in slices.iter().rev() {
        format::set_owner(slice, member.node)
            .map_err(|source| MountError::Io { path: path.into(), source })?;
    }
    tracing::info!(path = %path.display(), drive = %first.drive, from = %first.node, "drive adopted");
    Ok(())
}
