//! The labels that the backup daemons put on snapshots and volumes.

/// Marks a snapshot that a daemon has created, and may delete once nothing needs it. The value is the policy that
/// retains it, or empty. Removing the label makes the daemons leave the snapshot alone.
pub const MANAGED: &str = "blockd.backup-policy";
/// The repository for which a daemon has created a snapshot.
pub const MANAGED_FOR: &str = "blockd.backup-for";
/// A snapshot of a held volume must have this label.
pub const HELD: &str = "blockd.held";
/// Marks a volume that a task has created and not yet put on hold.
pub const CREATED_BY: &str = "blockd.task";
/// Marks a snapshot that a recall has restored. Its contents are older than its creation time.
pub const RECALLED: &str = "blockd.backup-recalled";
/// The value of [`HELD`] for a snapshot with contents that were about to be overwritten.
pub const SAFETY: &str = "safety";
/// The start of the keys that [`equals_backup`] returns.
pub const EQUALS_BACKUP_PREFIX: &str = "blockd.backup.";

/// Returns the key of the label which says that a snapshot has the same contents as a backup in `repository`. The
/// value is that backup's ID. Such a snapshot is a base for incremental backups and incremental restores.
#[must_use]
pub fn equals_backup(repository: &str) -> String {
    format!("{EQUALS_BACKUP_PREFIX}{repository}")
}
