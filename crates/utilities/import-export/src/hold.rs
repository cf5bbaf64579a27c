//! Keeps a volume on hold during an incremental import.
//!
//! Until the import ends, the head is a mix of two snapshots. The hold outlives a killed import, so no guest, clone,
//! snapshot or backup can get that mix. The hold records the stream's snapshot ID, by which a repetition recognizes it.

use crate::Result;
use crate::cluster::Cluster;
use crate::stream::SnapshotRef;
use client::backup_rows::Commit;
use errors::{ErrorCode, Failure};
use grpc::v1::{self, SnapshotName};
use std::time::{Duration, Instant};

/// The time allowed for metad to learn that the import's own connection has closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether an earlier import of `to` has left the volume on hold. Fails if it has any other hold.
pub fn is_left_by(volume: &v1::Volume, to: &SnapshotRef) -> Result<bool> {
    let Some(hold) = &volume.hold else { return Ok(false) };
    if hold.imported_snapshot.as_ref() == Some(&to.id) {
        return Ok(true);
    }
    Err(Failure::new(ErrorCode::STREAM_MISMATCH, format!("cannot import into volume {}", volume.name))
        .cause(format!("it is {}", hold.reason)))
}

/// Holds the volume of `latest`, its last complete state, and returns the export name that still opens it.
pub fn place(cluster: &Cluster, latest: &SnapshotName, to: &SnapshotRef) -> Result<String> {
    let ticket = os::random_u64().map_err(|error| Failure::io("the random source", &error))?;
    let reason = format!(
        "incomplete until snapshot {} (ID {}) is imported; if that import was interrupted, repeat it, or run \
         `blockctl volume rollback {latest} --no-safety-snapshot`",
        to.name, to.id
    );
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        let volume = cluster.volume(&latest.volume)?;
        // A commit would replace the hold of a backup daemon.
        is_left_by(&volume, to)?;
        match send(cluster, &Commit::new().hold_for_import(volume.id, &to.id, &reason, ticket)) {
            Err(error) if error.code == ErrorCode::VOLUME_ATTACHED && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(100));
            }
            result => return result.map(|()| format!("{}:{ticket:016x}", volume.name)),
        }
    }
}

/// Releases the hold that the import of `to` has placed on the volume `name`.
pub fn release(cluster: &Cluster, name: &str, to: &SnapshotRef) -> Result<()> {
    let volume = cluster.volume(name)?;
    if is_left_by(&volume, to)? { send(cluster, &Commit::new().release(volume.id)) } else { Ok(()) }
}

fn send(cluster: &Cluster, commit: &Commit) -> Result<()> {
    Ok(cluster.runtime.block_on(commit.send(&cluster.control)).map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_does_not_take_a_hold_whose_reason_only_mentions_its_id() {
        let snapshot = |digit: &str| SnapshotRef { name: "s".into(), id: digit.repeat(32), created_ms: 0 };
        let own = snapshot("a");
        let other = snapshot("b");
        let hold = v1::Hold {
            kind: v1::HoldKind::Importing.into(),
            reason: format!("incomplete until snapshot after-{} is imported", other.id),
            imported_snapshot: Some(own.id.clone()),
            ..Default::default()
        };
        let volume = v1::Volume { hold: Some(hold), ..Default::default() };
        assert!(is_left_by(&volume, &own).unwrap());
        assert_eq!(is_left_by(&volume, &other).unwrap_err().code, ErrorCode::STREAM_MISMATCH);
    }
}
