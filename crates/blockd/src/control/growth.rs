//! Notices devices that were enlarged, and adds the space to their drives on an operator's request.
//!
//! [`growth`] divides the space among the slices. Each store records its addition in its own superblock, and metad learns
//! the capacity from heartbeats and mounts. A crash therefore leaves nothing to repair.

use super::member::Member;
use errors::{ErrorCode, Failure};
use event_loop::device::claims::Claims;
use event_loop::device::growth::{self, ADDITION_MIN, ALIGNMENT, Addition, Slice};
use event_loop::device::{self, Access, signature};
use event_loop::status::Status;
use event_loop::to_control::GrowCallback;
use event_loop::to_shard::ToShard;
use grpc::v1::{DriveGrowth, GrowthOrder};
use node::DriveState;
use proto::DriveId;
use std::fmt::Display;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;
use store::layout::LayoutError;

/// A device counts as enlarged if it has grown by at least this fraction of the drive's size.
const GROWTH_DIVISOR: u64 = 100;
/// How long a device may take for its check. A hung device must not keep the node's other drives from growing.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the slices of a drive in order, or `None` unless all of them are serving.
fn slices_of(status: &Status, drive: DriveId) -> Option<Vec<Slice>> {
    let find = |id: DriveId| {
        let mut serving = status.drives.iter().filter(|one| one.state == DriveState::Serving);
        serving.find(|one| one.superblock_id == id)?.slice.clone()
    };
    let first = find(drive).filter(|first| first.offset == 0)?;
    (0..first.count).map(|index| find(drive.slice(index))).collect()
}

/// Measures the unused space of each device, for the next heartbeat.
pub(super) async fn measure(member: &Arc<Member>) {
    let Some(status) = member.shard_status().await else { return };
    let member = member.clone();
    let measure = move || {
        let unused = |drive: DriveId| {
            let slices = slices_of(&status, drive)?;
            let size = device::current_size(&member.mounts.claims().current_path(drive)?)?;
            let bytes: u64 = growth::divide(&slices, size).iter().map(|addition| addition.length).sum();
            (bytes >= growth::end(&slices) / GROWTH_DIVISOR).then_some((drive, bytes))
        };
        member
            .mounts
            .set_growth(status.drives.iter().map(|one| one.superblock_id).filter_map(unused).collect());
    };
    let _ = tokio::task::spawn_blocking(measure).await;
}

/// Makes a drive use all of its device. The caller must not cancel the future, because a store could then still be
/// adding a range while the space is divided again.
pub(crate) async fn grow(member: &Arc<Member>, order: GrowthOrder) -> Result<DriveGrowth, Failure> {
    let drive = DriveId(order.drive);
    let turn = member.mounts.growing.lock().await;
    let slices = member.shard_status().await.and_then(|status| slices_of(&status, drive));
    let slices = slices.ok_or_else(|| not_serving(drive))?;

    let check = {
        let claims = member.mounts.claims().clone();
        let slices = slices.clone();
        let force = !order.force.is_empty();
        tokio::task::spawn_blocking(move || checked_additions(&claims, &slices, force))
    };
    let Ok(Ok(additions)) = tokio::time::timeout(CHECK_TIMEOUT, check).await else {
        return Err(unreadable(drive, "its device does not respond"));
    };

    let mut added = 0;
    for addition in additions?.into_iter().filter(|_| !order.check_only) {
        let slice = &slices[addition.slice];
        let result = add_range(member, slice, addition).await.ok_or_else(|| not_serving(drive))?;
        let capacity = result.map_err(|error| unsupported(drive, error))?;
        added += capacity.saturating_sub(slice.layout.capacity());
        tracing::info!(drive = %slice.id, capacity, force = %order.force, "drive has grown");
    }
    drop(turn);
    measure(member).await;
    let before: u64 = slices.iter().map(|slice| slice.layout.capacity()).sum();
    Ok(DriveGrowth { drive: drive.0, capacity: before + added, added })
}

/// Returns the store's response, or `None` if the drive has failed. The drive's I/O timeout bounds the wait.
async fn add_range(member: &Member, slice: &Slice, addition: Addition) -> Option<Result<u64, LayoutError>> {
    let (sender, response) = tokio::sync::oneshot::channel();
    let on_grown: GrowCallback = Box::new(move |result| {
        let _ = sender.send(result);
    });
    let shard = member.shard_of_drive(slice.id)?;
    member.shards().get(shard).send(ToShard::Grow { handle: slice.handle, addition, on_grown });
    response.await.ok()
}

/// Divides the added space, and makes every check that can refuse it before the first slice changes. This blocks.
fn checked_additions(claims: &Claims, slices: &[Slice], force: bool) -> Result<Vec<Addition>, Failure> {
    let drive = slices[0].id;
    let path = claims.current_path(drive).ok_or_else(|| {
        refusal(
            ErrorCode::DRIVE_CANNOT_GROW,
            drive,
            "its path no longer names the device that blockd has open",
        )
        .fix("restore the path or restart blockd, and run the command again")
    })?;
    let opened = device::open(&path, Access::ReadOnlyShared, Duration::ZERO)
        .map_err(|error| unreadable(drive, error))?;
    let additions = growth::divide(slices, opened.size);
    if additions.is_empty() {
        return Ok(additions);
    }
    for addition in &additions {
        slices[addition.slice]
            .layout
            .grown(addition.offset, addition.length)
            .map_err(|error| unsupported(drive, error))?;
    }

    // A partition that was extended over its neighbour has the neighbour's signature near its own former end.
    let file = File::from(opened.fd);
    let end = growth::end(slices);
    let aligned =
        (0..ADDITION_MIN / ALIGNMENT).map(|index| end.next_multiple_of(ALIGNMENT) + index * ALIGNMENT);
    for offset in aligned.chain([end]) {
        let found = signature::find_known_at(&file, offset).map_err(|error| unreadable(drive, error))?;
        if let Some(contents) = found.filter(|_| !force) {
            let cause = format!("the added space contains {contents} at byte {offset} of {}", path.display());
            let fix = format!("to overwrite it: blockctl drive grow {drive} --force=REASON");
            return Err(refusal(ErrorCode::DRIVE_NOT_EMPTY, drive, cause).fix(fix));
        }
    }
    if !opened.is_device {
        // `truncate` does not make the size durable, and a drive that is larger than its file cannot be mounted.
        file.sync_all().map_err(|error| unreadable(drive, error))?;
    }
    Ok(additions)
}

fn refusal(code: ErrorCode, drive: DriveId, cause: impl Display) -> Failure {
    Failure::new(code, format!("cannot grow drive {drive}")).cause(cause.to_string())
}

fn not_serving(drive: DriveId) -> Failure {
    refusal(ErrorCode::DRIVE_CANNOT_GROW, drive, "it is not serving")
        .fix("run the command again when blockctl drive list shows the drive as up")
}

fn unreadable(drive: DriveId, cause: impl Display) -> Failure {
    refusal(ErrorCode::DRIVE_IO_ERROR, drive, cause).fix("check the kernel log of its host")
}

fn unsupported(drive: DriveId, error: LayoutError) -> Failure {
    let (cause, fix) = match error {
        LayoutError::TooSmall => ("the added space is too small", "enlarge the device further"),
        LayoutError::TooLarge => ("the device exceeds 128 TiB", "add the space as another drive"),
        LayoutError::TooManyRegions => ("it has grown 63 times", "add the space as another drive"),
        LayoutError::Overlap | LayoutError::Busy => {
            ("it is starting, stopping or growing", "run the command again")
        }
    };
    refusal(ErrorCode::DRIVE_CANNOT_GROW, drive, cause).fix(fix)
}
