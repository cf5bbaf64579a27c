//! Remembers the pool of each drive in the state directory.
//!
//! metad decides about pools. It uses the node's record only for a drive that it does not know: one that is being
//! added, or one that a recovery finds again. Such a drive therefore never spends a moment in the wrong pool.

use super::member::Member;
use crate::state_dir::{StateDir, StateError};
use grpc::v1::{DriveRecord, RegisterDrive};
use proto::DriveId;
use proto::limits::NAME_MAX;
use std::path::Path;

/// The pool that needs no record.
const DEFAULT_POOL: &str = "default";

/// Returns whether metad would accept the name of a pool. The empty name means the default pool.
pub(super) fn is_valid(pool: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    pool.len() <= NAME_MAX && pool.bytes().all(is_allowed) && !pool.starts_with(['-', '.'])
}

/// Describes a drive for its registration. This can block.
pub(super) fn registration(
    state: &StateDir,
    drive: DriveId,
    capacity: u64,
    path: &Path,
) -> Result<RegisterDrive, StateError> {
    Ok(RegisterDrive {
        drive: drive.0,
        capacity,
        path: path.display().to_string(),
        pool: state.pool(drive)?,
        media: os::devices::media::detect(path).unwrap_or_default().into(),
    })
}

/// Adopts the pools that metad has recorded.
pub async fn reconcile(member: &Member, records: Vec<DriveRecord>) {
    for record in records {
        let pool = if record.pool == DEFAULT_POOL { String::new() } else { record.pool };
        let Some(known) = member.registered_drive(record.drive) else { continue };
        if known.pool == pool {
            continue;
        }
        let drive = DriveId(record.drive);
        let stored = pool.clone();
        if let Err(error) = member.update_state_dir(move |state| state.set_pool(drive, &stored)).await {
            tracing::warn!(%drive, %error, "cannot record the drive's pool in state_dir");
        }
        member.add_drive(RegisterDrive { pool, ..known });
    }
}
