//! The results of backups and drills, and the daemons' announcements.

use crate::backups::CatalogEntry;
use serde::{Deserialize, Serialize};

/// Returns the name of a record that concerns one volume in one repository.
#[must_use]
pub fn volume_record_name(repository: &str, volume: &str) -> String {
    format!("{repository}/{volume}")
}

/// A failure that is remembered until the next success.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Incident {
    /// When it happened, in Unix milliseconds.
    pub time_ms: u64,
    /// What failed, and why, in one line.
    pub message: String,
}

/// How the latest backups of a volume to a repository went. The record is named by [`volume_record_name`], and is
/// removed within a minute of the volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeStatus {
    /// The repository.
    pub repository: String,
    /// The volume.
    pub volume: String,
    /// The newest backup that this cluster has made. Its `taken_ms` is the recovery point.
    pub last: Option<CatalogEntry>,
    /// When that backup was complete, in Unix milliseconds.
    pub finished_ms: u64,
    /// How long it took, in milliseconds.
    pub duration_ms: u64,
    /// Why the latest backup failed, if it did.
    pub failure: Option<Incident>,
}

/// The latest restore drill of a volume's backups. The record is named by [`volume_record_name`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DrillResult {
    /// The repository.
    pub repository: String,
    /// The volume.
    pub volume: String,
    /// The ID of the backup that was restored. Empty if none was found.
    pub backup: String,
    /// The command that was run on the restored volume, if any.
    pub command: Option<String>,
    /// When the drill ended, in Unix milliseconds.
    pub finished_ms: u64,
    /// How long the restore took, in milliseconds. This is the measured recovery time.
    pub restore_ms: u64,
    /// How long the whole drill took, in milliseconds.
    pub duration_ms: u64,
    /// The bytes that were restored.
    pub bytes: u64,
    /// Why the drill failed. `None` means that it passed.
    pub failure: Option<String>,
    /// When a drill last passed, in Unix milliseconds, or 0 if none has.
    pub passed_ms: u64,
}

/// The announcement of a daemon. The record's name is that of its node.
///
/// An idle daemon writes nothing, so the record does not prove that the daemon is alive.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DaemonStatus {
    /// Its release.
    pub version: String,
    /// When it started, in Unix milliseconds.
    pub started_ms: u64,
    /// Whether it has shut down cleanly since.
    pub stopped: bool,
    /// The path of the Unix socket on which it serves backups over NBD.
    pub socket: String,
    /// The state of its cache of chunks. It is written when it has changed, at most every few seconds.
    pub cache: ChunkCacheStats,
    /// The latest check of everything that its node needs.
    pub checks: Vec<HostCheck>,
}

/// Something outside the cluster that must work on every node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Need {
    /// The repository with this name.
    Repository(String),
    /// The hook with this name.
    Hook(String),
    /// The Redis server at this address.
    Redis(String),
}

impl std::fmt::Display for Need {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Need::Repository(name) => write!(f, "repository {name}"),
            Need::Hook(name) => write!(f, "hook {name}"),
            Need::Redis(address) => write!(f, "Redis server {address}"),
        }
    }
}

/// The result of checking a [`Need`] on one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostCheck {
    /// The object of the check.
    pub need: Need,
    /// The version of the record that named it.
    pub version: u64,
    /// Why the node cannot use it. `None` means that it can.
    pub failure: Option<errors::Failure>,
}

/// The state of a daemon's cache of chunks. The fields are those of `CacheStats` in `records.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChunkCacheStats {
    /// The memory in use, in bytes.
    pub bytes: u64,
    /// The number of entries.
    pub entries: u64,
    /// The bytes that were served from memory.
    pub hit_bytes: u64,
    /// The bytes that were fetched from a repository.
    pub fetched_bytes: u64,
    /// The bytes that Redis has supplied.
    pub redis_hit_bytes: u64,
    /// The number of requests to Redis that failed.
    pub redis_errors: u64,
    /// The number of entries that were dropped because of a limit.
    pub evictions: u64,
}
